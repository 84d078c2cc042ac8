"""The controller's side of a client program: each call ends, and its outcome is data.

An `Outcome` is ok, a typed error of the node, or one of two errors that only the controller can see: `ClientGone` (the
program beside the node ended) and `NoAnswer` (it did not answer within the operation's timeout plus a margin, so it
hangs). Times are from the controller's monotonic clock, so that all outcomes of a run can be compared.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from laila.common.line_channel import JsonLineClient, LineChannel
from laila.errors import LabError, LinkError

BAD_ANSWER = "BadAnswer"
"""The error of a malformed answer: its parts do not have the types that the protocol requires."""
DEAD = ("ClientGone", "NoAnswer")
"""Errors of a call after which the client does not work any more."""
MARGIN = 3.0
"""Seconds that an answer may be late before it counts as a hang: time for scheduling and for the way there and back."""
AGENT_START = 30.0
"""Seconds that a fault agent may take to start."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The outcome of one operation. `error` is the class name of the error raised beside the node, empty when ok."""

    started: float
    ended: float
    result: dict[str, Any] = field(default_factory=dict)
    error: str = ""
    message: str = ""
    executed: str | None = None
    reason: str = ""
    """The system's error name, such as ENOSPC, if the error has one."""

    @property
    def ok(self) -> bool:
        return not self.error

    def __str__(self) -> str:
        return "ok" if self.ok else f"{self.error}: {self.message}"


class RemoteClient(JsonLineClient):
    """A client program beside `node` that has already started: see `Driver.client`. Thread-safe."""

    def call(self, op: str, *, timeout: float = 10.0, **words: Any) -> Outcome:
        """Run one operation beside the node and wait for its outcome, at most timeout + MARGIN."""
        started = time.monotonic()
        try:
            answer = self.exchange({"op": op, "timeout": timeout, **words}, timeout + MARGIN)
        except LinkError as gone:
            return Outcome(started, time.monotonic(), error="ClientGone", message=str(gone))
        except TimeoutError:
            late = f"no answer to {op} for {timeout + MARGIN:g} s, though it was bounded by {timeout:g} s"
            return Outcome(started, time.monotonic(), error="NoAnswer", message=late)
        ended = time.monotonic()
        done, result, error = answer.get("ok", False), answer.get("result") or {}, answer.get("error") or {}
        if not isinstance(done, bool) or not isinstance(result, dict) or not isinstance(error, dict):
            said = json.dumps(answer)[:200]
            return Outcome(started, ended, error=BAD_ANSWER, message=f"not an answer to {op}: {said}")
        if done:
            return Outcome(started, ended, result=result)
        return Outcome(
            started,
            ended,
            error=str(error.get("code") or "an error without a code"),
            message=str(error.get("message", "")),
            executed=error.get("executed"),
            reason=str(error.get("reason") or ""),
        )

    def must(self, op: str, *, timeout: float = 10.0, **words: Any) -> dict[str, Any]:
        """The result of an operation that must succeed. Raises LabError with the node and the reason."""
        outcome = self.call(op, timeout=timeout, **words)
        if not outcome.ok:
            raise LabError(f"{op} beside {self.node}: {outcome}{self.complaints()}")
        return outcome.result

    def greet(
        self, what: str, timeout: float, *, optional: bool = False, wanted: Callable[[], bool] = lambda: True
    ) -> dict[str, Any]:
        """Wait for the program's answer to `hello`, as long as it is `wanted`, and return the result.

        Without one, it ends the program and raises LabError: `what` did not start. `optional`: an error is an answer
        too, because not every client knows `hello`.
        """
        answers: list[Outcome] = []
        asking = threading.Thread(
            target=lambda: answers.append(self.call("hello", timeout=timeout)), daemon=True
        )
        asking.start()
        asking.join(0.25)
        while asking.is_alive() and wanted():
            asking.join(0.25)
        if answers and (answers[0].ok or (optional and answers[0].error not in DEAD)):
            return answers[0].result
        said = self.complaints() or "".join(f" ({hello})" for hello in answers)
        self.close(0.5)
        raise LabError(f"{what} did not start{said}")

    def complaints(self) -> str:
        """The program's last line on stderr, in parentheses, for messages."""
        lines = self._channel.stderr().strip().splitlines()
        return f" ({lines[-1]})" if lines else ""


class AgentClient(RemoteClient):
    """The controller's side of a fault agent. `must` raises LabError with the agent's message."""

    def __init__(self, channel: LineChannel, node: str) -> None:
        super().__init__(channel, node)
        self._closed = threading.Event()
        self.lease = float(self.greet(f"the fault agent of {node}", AGENT_START)["lease"])
        if self.lease:
            threading.Thread(target=self._renew, name=f"lease of {node}", daemon=True).start()

    @property
    def stale(self) -> bool:
        """Whether the agent has ended, or its node has another network now."""
        if self.gone:
            return True
        hello = self.call("hello")
        return not (hello.ok and hello.result["alive"])

    def close(self, timeout: float = 10.0) -> None:
        """End the agent. It undoes its faults, and has `timeout` seconds for it."""
        self._closed.set()
        super().close(timeout)

    def _renew(self) -> None:
        while not self._closed.wait(self.lease / 4) and not self.gone:
            self.call("lease", seconds=self.lease, timeout=self.lease / 4)
