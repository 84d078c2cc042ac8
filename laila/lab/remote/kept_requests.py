"""Keeps the test's requests, and sends them again. They hold credentials, so their bytes never leave the relay."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

from .duplicates import RequestCopy
from .protocols.base import OpenCall, UnreadableError
from .recording import CallLog
from .relay import Onward

MAX_KEPT = 64 << 20
_OVERHEAD = 1024
"""About the bytes that a kept request takes besides its data."""
_TIMEOUT = 30.0


@dataclass(frozen=True, slots=True)
class KeptRequest:
    """The bytes of a request, and the arguments with which a `RequestCopy` sends them."""

    data: bytes
    onward: Onward
    is_encrypted: bool
    record: Callable[[str, OpenCall], CallLog | None]
    """Notes a copy, given the other node that gets it, if any."""


class KeptRequests:
    """Requests by the numbers of their calls. Without capacity, the oldest reads go first, and then the oldest writes.

    Attributes:
        sources: The clients whose requests are being kept.
    """

    def __init__(self) -> None:
        self.sources: Sequence[str] = ()
        self._reads: dict[int, KeptRequest] = {}
        self._writes: dict[int, KeptRequest] = {}
        self._size = 0
        self._in_flight: dict[int, asyncio.Task[None]] = {}

    def add(self, call: OpenCall, request: KeptRequest) -> None:
        (self._writes if call.write else self._reads)[call.number] = request
        self._size += len(request.data) + _OVERHEAD
        while self._size > MAX_KEPT:
            requests = self._reads or self._writes
            self._size -= len(requests.pop(next(iter(requests))).data) + _OVERHEAD

    def resend(self, number: int, to: str, detour: Callable[[Onward, str], Onward]) -> int | None:
        """Begin to send a request again. Return the number of the new call, or None if the request is not kept."""
        if (request := self._writes.get(number) or self._reads.get(number)) is None:
            return None
        copy = RequestCopy(
            OpenCall("", copy=bytearray(request.data)),
            partial(request.record, to),
            is_encrypted=request.is_encrypted,
        )
        copy.send()
        assert copy.call is not None
        new_number = copy.call.number
        task = asyncio.create_task(_deliver(copy, detour(request.onward, to)))
        self._in_flight[new_number] = task
        task.add_done_callback(lambda _: self._in_flight.pop(new_number))
        return new_number

    async def has_ended(self, number: int, seconds: float) -> bool:
        if (task := self._in_flight.get(number)) is None:
            return True
        await asyncio.wait([task], timeout=seconds)
        return task.done()


async def _deliver(copy: RequestCopy, onward: Onward) -> None:
    with closing(copy), suppress(OSError, UnreadableError):  # the recorded call then has no reply
        async with asyncio.timeout(_TIMEOUT):
            await copy.connect(onward)
            await copy.answered()
    copy.cut_off()
