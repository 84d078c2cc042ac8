"""Connects a gate to the relay's event loop and its connections. `gate` itself must not load asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from .gate import LONGEST_STOP, Gate, Gatekeeper, GateStop
from .protocols.base import OpenCall
from .relay import End


class TimedGate:
    """A gate that can be awaited, and that admits its calls by itself if the lab does not."""

    def __init__(self) -> None:
        self.keeper = Gatekeeper(self._changed)
        self._has_stopped = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None

    def _changed(self, has_stopped: bool) -> None:
        if has_stopped and self._timer is None:
            self._has_stopped.set()
            self._timer = asyncio.get_running_loop().call_later(LONGEST_STOP, self.keeper.admit)
        elif not has_stopped and self._timer is not None:
            self._has_stopped.clear()
            self._timer.cancel()
            self._timer = None

    async def wait(self, seconds: float) -> GateStop | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._has_stopped.wait()
        return self.keeper.report()


class Lane:
    """The way of one connection through a gate. `admitted` is called for each call that had to wait."""

    def __init__(
        self, keeper: Gatekeeper, client: End, connection: int, admitted: Callable[[OpenCall], None]
    ) -> None:
        self._keeper = keeper
        self._client = client
        self._connection = connection
        self._admitted = admitted
        self._passed: set[OpenCall] = set()

    def began(self, call: OpenCall) -> None:
        if self._keeper.mode is not Gate.OPEN and call.protocol.has_rows:
            self._client.add_checkpoint(partial(self._stops, call))

    def _stops(self, call: OpenCall) -> bool:
        must_wait = self._keeper.stops(call, self._connection, partial(self._resume, call))
        if not must_wait:
            self._pass(call)
        return must_wait

    def _resume(self, call: OpenCall) -> None:
        self._admitted(call)
        self._pass(call)
        self._client.leave_checkpoint()

    def _pass(self, call: OpenCall) -> None:
        self._passed.add(call)
        if call.done:  # it needs no reply
            self.ended(call)

    def ended(self, call: OpenCall) -> None:
        if call in self._passed:
            self._passed.remove(call)
            self._keeper.ended(call, self._connection)

    def close(self) -> None:
        """Tell the gate that the connection's calls have ended. One without a reply may have taken effect too."""
        for call in self._passed.copy():
            self.ended(call)
        self._keeper.transaction_ended(self._connection)
