"""A real replica behind a fault: it can be made to fail, hang, lie or answer late, call by call."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from laila.stores.replicated.model.replica import Replica


def _passed_on(what: str) -> Callable[..., Any]:
    return lambda self, *arguments: self._do(what, *arguments)


_PassesOn: Any = type(
    "_PassesOn", (Replica,), {what: _passed_on(what) for what in (*Replica.__abstractmethods__, "close")}
)


class Faulty(_PassesOn):
    """Passes everything on, unless `faults[call]` says what to do: raise it, or call it with the answer's maker.

    `calls` counts what was asked. `hold()` makes every call wait until `release()`.
    """

    def __init__(self, replica: Replica) -> None:
        self.replica = replica
        self.where = replica.where
        self.faults: dict[str, Exception | Callable[..., Any]] = {}
        self.calls: dict[str, int] = {}
        self._counting = threading.Lock()
        self._open = threading.Event()
        self._open.set()

    def hold(self) -> None:
        self._open.clear()

    def release(self) -> None:
        self._open.set()

    def down(self, error: Exception) -> None:
        """Let every call fail."""
        self.faults = {"": error}

    def up(self) -> None:
        self.faults = {}

    def _do(self, what: str, *arguments: Any) -> Any:
        with self._counting:
            self.calls[what] = self.calls.get(what, 0) + 1
        self._open.wait(60)
        fault = self.faults.get(what, self.faults.get(""))
        method = getattr(self.replica, what)
        if isinstance(fault, Exception):
            raise fault
        return method(*arguments) if fault is None else fault(method, *arguments)

    def close(self) -> None:
        self.release()
        self.replica.close()
