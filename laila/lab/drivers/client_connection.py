"""The controller's end of the connection to a client program. Every call returns, and its outcome is data.

An `OperationResult` is a success, a typed error from the node, or one of two errors that only the controller can
detect: `ClientGone` (the program exited) and `NoAnswer` (it did not reply within the operation's timeout plus a
margin). Times are on the controller's monotonic clock, so all outcomes of a run are comparable.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from laila.errors import LabError, LinkError
from laila.lab.remote.supervisor import last_line
from laila.system.line_channel import JsonLineClient, LineChannel

BAD_ANSWER = "BadAnswer"
"""The error for a reply whose fields do not have the types that the protocol requires."""
DEAD = ("ClientGone", "NoAnswer")
"""Errors after which the client is unusable."""
MARGIN = 3.0
"""Seconds that a reply may be late before it counts as a hang. Allows for scheduling and the round trip."""
AGENT_START = 30.0
"""Seconds that a fault agent may take to start."""


@dataclass(frozen=True, slots=True)
class OperationResult:
    """The outcome of one operation. `error` is the class name of the error raised on the node; empty on success."""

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
    """A connection to a running client program on `node`. Thread-safe."""

    def call(self, op: str, *, timeout: float = 10.0, **fields: Any) -> OperationResult:
        """Run one operation and return its outcome, waiting at most `timeout + MARGIN` seconds."""
        started = time.monotonic()
        try:
            answer = self.exchange({"op": op, "timeout": timeout, **fields}, timeout + MARGIN)
        except LinkError as gone:
            return OperationResult(started, time.monotonic(), error="ClientGone", message=str(gone))
        except TimeoutError:
            late = f"no answer to {op} within {timeout + MARGIN:g} s (its timeout was {timeout:g} s)"
            return OperationResult(started, time.monotonic(), error="NoAnswer", message=late)
        ended = time.monotonic()
        done = answer.get("ok", False)
        result = answer.get("result") or {}
        error = answer.get("error") or {}
        if not isinstance(done, bool) or not isinstance(result, dict) or not isinstance(error, dict):
            details = json.dumps(answer)[:200]
            return OperationResult(
                started, ended, error=BAD_ANSWER, message=f"malformed answer to {op}: {details}"
            )
        if done:
            return OperationResult(started, ended, result=result)
        return OperationResult(
            started,
            ended,
            error=str(error.get("code") or "an error without a code"),
            message=str(error.get("message", "")),
            executed=error.get("executed"),
            reason=str(error.get("reason") or ""),
        )

    def must(self, op: str, *, timeout: float = 10.0, **fields: Any) -> dict[str, Any]:
        """Run an operation that must succeed and return its result. Raises LabError otherwise."""
        outcome = self.call(op, timeout=timeout, **fields)
        if not outcome.ok:
            raise LabError(f"{op} on {self.node}: {outcome}{self.last_stderr()}")
        return outcome.result

    def handshake(
        self, what: str, timeout: float, *, optional: bool = False, wanted: Callable[[], bool] = lambda: True
    ) -> dict[str, Any]:
        """Send `hello` and return the result, waiting only while `wanted()` is true.

        If there is no reply, stops the program and raises LabError saying that `what` did not start. With `optional`,
        an error counts as a reply, because not every client implements `hello`.
        """
        answers: list[OperationResult] = []
        caller = threading.Thread(
            target=lambda: answers.append(self.call("hello", timeout=timeout)), daemon=True
        )
        caller.start()
        caller.join(0.25)
        while caller.is_alive() and wanted():
            caller.join(0.25)
        if answers and (answers[0].ok or (optional and answers[0].error not in DEAD)):
            return answers[0].result
        details = self.last_stderr() or "".join(f" ({hello})" for hello in answers)
        self.close(0.5)
        raise LabError(f"{what} did not start{details}")

    def last_stderr(self) -> str:
        """Return the program's last line on stderr, in parentheses, for use in messages."""
        line = last_line(self._channel.stderr(), "")
        return f" ({line})" if line else ""


class AgentClient(RemoteClient):
    """A connection to a fault agent. `must` raises LabError with the agent's message."""

    def __init__(self, channel: LineChannel, node: str) -> None:
        super().__init__(channel, node)
        self._closed = threading.Event()
        self.lease = float(self.handshake(f"the fault agent of {node}", AGENT_START)["lease"])
        if self.lease:
            threading.Thread(target=self._renew, name=f"lease of {node}", daemon=True).start()

    @property
    def stale(self) -> bool:
        """Whether the agent has exited or its node now has a different network namespace."""
        if self.gone:
            return True
        hello = self.call("hello")
        return not (hello.ok and hello.result["alive"])

    def close(self, timeout: float = 10.0) -> None:
        """Stop the agent, giving it `timeout` seconds to undo its faults."""
        self._closed.set()
        super().close(timeout)

    def _renew(self) -> None:
        while not self._closed.wait(self.lease / 4) and not self.gone:
            self.call("lease", seconds=self.lease, timeout=self.lease / 4)
