"""The history of a run: one JSON object per line, in order. Part of it is kept in memory for the report.

`t` (and `end`, for operations) are seconds since the start of the run, on the controller's monotonic clock. A node's
clock is used only where it is known to be the same clock. `what` is one of:

- `invoke`: an operation of a workload's client (`laila.lab.checkers.operations`).
- `workload`: the options of a workload.
- `end`: the last line of a history with workloads. Their lines announce it, so a file without it is incomplete.
  A history that another program wrote announces none, and needs none.
- `assertion`: an assertion inside a service (`laila.lab.history.assertions`).
- `op`: an operation issued by a step.
- The kind of an event: step, up, link, lost, kill, refused, role, role-end, note.

Events are flushed immediately, and operations within FLUSH_INTERVAL seconds, because thousands of system calls per
second would slow the clients down. A killed controller therefore loses at most that interval.
"""

from __future__ import annotations

import json
import threading
import time
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from laila.lab.checkers.operations import FAIL, INVOKED, OK, UNKNOWN, Op
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.history.assertions import ASSERTION, AssertionRecord
from laila.lab.history.client_errors import ErrorCounts
from laila.lab.topology.passwords import Passwords
from laila.system.closable import Closable
from laila.system.runtime.threads import PollingLock


@dataclass(slots=True)
class Sample[T]:
    """An evenly spaced sample of at most `capacity` of the added items."""

    capacity: int
    every: int = 1
    """The number of added items for each kept one."""
    seen: int = 0
    kept: list[T] = field(default_factory=list)

    def add(self, item: T) -> None:
        if self.seen % self.every == 0:
            if len(self.kept) == self.capacity:
                self.kept = self.kept[::2]
                self.every *= 2
            if self.seen % self.every == 0:
                self.kept.append(item)
        self.seen += 1


MAX_SAMPLED = 200_000
"""The maximum number of successful operations kept in memory for the report; half as many others are kept. Beyond that
they are sampled. The file has all of them.
"""
FLUSH_INTERVAL = 0.05
"""Seconds that a line may stay in the buffer."""
WORKLOAD = "workload"
END = "end"
STEP = "op"
READS = frozenset({"remember", "exists", "load", "read"})
"""Operations of steps that change nothing: a failed one certainly had no effect."""
PLOTTED = READS | {"memorize", "forget", "create", "write"}
"""Operations of steps that are drawn: on a node's memory, on a shared volume, on a replicated store."""
EXPECT_REFUSALS = frozenset({"damage", "full", "read-only"})
"""Steps that expect refusals and judge them themselves."""

_FROM_CLIENTS = ("key", "value", "result", "error")
_encode = json.JSONEncoder(separators=(",", ":"), default=str).encode

Invoked = tuple[str, Op]
"""The name of a workload or of a step, and one of its operations."""


def _of_step(record: Mapping[str, Any]) -> Invoked:
    """The operation of a step's client. A refusal that the step expects counts as ok."""
    phase = record["phase"]
    error = record["outcome"]
    outcome = OK
    result = None
    if phase in EXPECT_REFUSALS or (phase == "memory" and error == "EntryNotFound"):
        result = None if error == OK else f"refused as expected: {error}"
    elif error != OK:
        outcome = FAIL if record.get("executed") == "no" or record["op"] in READS else UNKNOWN
    key = str(record.get("name") or record.get("pool") or "")
    what = (record["client"], record["at"], record["op"], key, None, result)
    message = f"{error}: {record.get('message', '')}" if outcome != OK else ""
    return phase, Op(*what, record["t"], record["end"], outcome, message)


class HistorySummary:
    """The part of a history that is kept in memory."""

    def __init__(self) -> None:
        self.events: list[dict[str, Any]] = []
        self.counts: Counter[str] = Counter()
        self.succeeded: Sample[Invoked] = Sample(MAX_SAMPLED)
        """Successful operations."""
        self.unsuccessful: Sample[Invoked] = Sample(MAX_SAMPLED // 2)
        """Operations that failed, or whose outcome is unknown."""
        self.errors = ErrorCounts()

    def add_record(self, record: dict[str, Any]) -> None:
        """Add one line of a history. Raises KeyError if a required field is missing."""
        what = record["what"]
        if what == STEP:
            self.counts[f"{record['phase']} {record['op']} {record['outcome']}"] += 1
            if record["op"] in PLOTTED:
                self._add(_of_step(record))
        elif what == INVOKED:
            self._invoked(record["workload"], Op.from_record(record))
        elif record.keys() >= {"t", "text"}:
            self.events.append(record)
        elif what not in (WORKLOAD, ASSERTION, END):
            raise KeyError(f"a {what} record needs t and text")

    def _invoked(self, workload: str, op: Op) -> None:
        self.counts[f"{workload} {op.op} {op.outcome}"] += 1
        self._add((workload, op))

    def _add(self, invoked: Invoked) -> None:
        (self.succeeded if invoked[1].outcome == OK else self.unsuccessful).add(invoked)
        if invoked[1].outcome != OK:
            self.errors.add(invoked[1])


class History(HistorySummary, Closable):
    """The history of a run in progress, written to a file. Append-only, thread-safe, and a context manager.

    Neither the file nor the part in memory has any of the `passwords`.
    """

    def __init__(self, path: Path, passwords: Passwords | None = None) -> None:
        super().__init__()
        self._passwords = passwords or Passwords()
        self.began = time.monotonic()
        self.started = time.time()
        """When the run began, in seconds since the epoch."""
        self._file = path.open("wb", buffering=1 << 16)
        self._lock = PollingLock()
        self._failure: OSError | None = None
        self._has_workloads = False
        self._closing = threading.Event()
        self._flusher = threading.Thread(target=self._flush_periodically, name="history", daemon=True)
        self._flusher.start()

    def now(self) -> float:
        """Seconds since the run began."""
        return time.monotonic() - self.began

    def event(
        self, what: str, text: str, *, node: str = "", peer: str = "", role: str = "", at: float | None = None
    ) -> None:
        """Add an event of a node, of its view of a peer, or of the run. `at` is a monotonic time."""
        record = {"t": round((at or time.monotonic()) - self.began, 6), "what": what, "text": text}
        record |= {key: value for key, value in (("node", node), ("peer", peer), ("role", role)) if value}
        self._append(record, flush=True)

    def op(
        self, op: str, outcome: OperationResult, *, client: str, at: str, phase: str, **fields: Any
    ) -> None:
        """Add an operation of a step, sent by the client on node `client` to node `at`."""
        record: dict[str, Any] = {
            "t": round(outcome.started - self.began, 6),
            "end": round(outcome.ended - self.began, 6),
            "what": STEP,
            "op": op,
            "client": client,
            "at": at,
            "phase": phase,
            "outcome": outcome.error or "ok",
            **fields,
        }
        if not outcome.ok:
            record |= {"message": outcome.message, "executed": outcome.executed}
        self._append(record)

    def workload(self, name: str, options: Mapping[str, Any]) -> None:
        """Add the options of a workload that is about to begin."""
        self._has_workloads = True
        self._append({"what": WORKLOAD, "workload": name, "options": dict(options), "until": END}, flush=True)

    def invoke(self, workload: str, op: Op) -> None:
        """Add a workload operation that has finished, or that its client has stopped waiting for."""
        record = {"what": INVOKED, "workload": workload, **op.to_record()}
        line = _encode(record)
        if self._passwords.may_be_in(line):
            record = json.loads(line)
            hidden = {name: self._passwords.hide_in(record.get(name)) for name in _FROM_CLIENTS}
            changed = {name: value for name, value in hidden.items() if value != record.get(name)}
            op = replace(op, **changed)
            line = _encode(record | changed)
        with self._lock:
            if self._write(line):
                self._invoked(workload, op)

    def assertion(self, record: AssertionRecord) -> None:
        """Add an assertion that a service has made, or the reason why its assertions cannot be read."""
        self._append(record.to_record())

    def _append(self, record: dict[str, Any], flush: bool = False) -> None:
        line = _encode(record)
        if self._passwords.may_be_in(line):
            record = self._passwords.hide_in(json.loads(line))
            line = _encode(record)
        with self._lock:
            if self._write(line):
                self.add_record(record)
                if flush:
                    self._file.flush()

    def _write(self, line: str) -> bool:
        """Write a line. Returns False if the history is closed, in which case late results are dropped."""
        if self._failure is not None:
            raise self._failure
        if self._file.closed:
            return False
        self._file.write(f"{line}\n".encode())
        return True

    def _flush_periodically(self) -> None:
        while not self._closing.wait(FLUSH_INTERVAL):
            with self._lock:
                if not self._file.closed:
                    try:
                        self._file.flush()  # no system call when the buffer is empty
                    except OSError as error:  # raised by the next write
                        self._failure = error
                        return

    def close(self) -> None:
        """Write everything to the file and close it. Later lines are dropped."""
        self._closing.set()
        with self._lock:
            try:
                if self._has_workloads and self._failure is None:
                    self._write(_encode({"what": END}))
            finally:
                self._file.close()
        self._flusher.join()
