"""Stops calls in front of a database, so that the lab can read its rows at the right moments.

The gate comes after all interferences: a call that a fault holds reaches it only when it is released.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass

from .calls import Control
from .protocols.base import OpenCall

LONGEST_STOP = 20.0
"""Seconds after which a gate admits its calls without the lab."""


class Gate(enum.StrEnum):
    """The calls that a gate stops."""

    OPEN = "open"
    SCHEMA = "schema"
    """The first of a series of schema changes, and the first other call after them and after their transaction."""
    WRITES = "writes"
    """Every write and every COMMIT, and the calls that `SCHEMA` stops."""


@dataclass(frozen=True, slots=True)
class GateStop:
    """What has happened since the previous stop.

    Attributes:
        written: The subjects of the writes that have ended. Empty if unknown, or if a call may have written elsewhere.
    """

    written: tuple[str, ...] = ()
    schema_changed: bool = False


class Gatekeeper:
    """The state of one gate, without I/O. `on_change` is told whether any call waits."""

    def __init__(self, on_change: Callable[[bool], None]) -> None:
        self.mode = Gate.OPEN
        self._on_change = on_change
        self._waiting: list[Callable[[], None]] = []
        self._stop: GateStop | None = None
        self._written: set[str] | None = None
        """The subjects that were written since the previous stop; None if they are unknown."""
        self._follows_schema_call = False
        self._schema_changed = False
        self._is_stop_due = False
        self._in_transaction: set[int] = set()
        self._migrating: set[int] = set()
        """The connections whose open transaction has changed the schema."""

    def set_mode(self, mode: Gate) -> None:
        if self.mode is Gate.OPEN:  # it has not seen the calls in between
            self._written = None
            self._follows_schema_call = False
        self.mode = mode
        if mode is Gate.OPEN:
            self.admit()

    def stops(self, call: OpenCall, connection: int, resume: Callable[[], None]) -> bool:
        """Note a call that is about to reach the server. Return whether it must wait until `resume` is called."""
        if self.mode is Gate.OPEN:
            return False
        if call.control is Control.SCHEMA:
            must_wait = not self._follows_schema_call
        else:
            is_write = bool(call.write) or call.control is Control.COMMIT
            # Other connections must not slip past the first call, unless they may hold locks that the lab needs.
            is_due = self._is_stop_due and not (self._waiting and connection in self._in_transaction)
            must_wait = is_due or (is_write and self.mode is Gate.WRITES)
        self._follows_schema_call = call.control is Control.SCHEMA
        if must_wait:
            self._waiting.append(resume)
            self._on_change(True)
        return must_wait

    def ended(self, call: OpenCall, connection: int) -> None:
        if call.control is Control.SCHEMA:
            self._migrating.add(connection)
            self._note_schema_change()
        if call.control is Control.COMMIT or call.may_write_elsewhere or (call.write and not call.subject):
            self._written = None
        elif call.write and self._written is not None:
            self._written.add(call.subject)
        if call.uncommitted:
            self._in_transaction.add(connection)
        else:
            self.transaction_ended(connection)

    def transaction_ended(self, connection: int) -> None:
        self._in_transaction.discard(connection)
        if connection in self._migrating:
            self._migrating.remove(connection)
            self._note_schema_change()

    def _note_schema_change(self) -> None:
        self._written = None
        self._schema_changed = True
        self._is_stop_due = True

    def report(self) -> GateStop | None:
        """Return the current stop, if a call waits. Whatever ends from now on belongs to the next stop."""
        if self._waiting and self._stop is None:
            self._stop = GateStop(tuple(sorted(self._written or ())), self._schema_changed)
            self._written = set()
            self._schema_changed = False
        return self._stop

    def admit(self) -> None:
        if not self._waiting:
            return
        # A change after the report needs another stop. If the lab has not even asked, more stops would only stall.
        self._is_stop_due = self._schema_changed and self._stop is not None
        waiting, self._waiting = self._waiting, []
        self._stop = None
        self._on_change(False)
        for resume in waiting:
            resume()
