"""How the system has handled the requests of one run in a race experiment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property

from laila.finder.effects.case import Setting
from laila.finder.effects.names import general_name
from laila.finder.effects.recording import Background, Recording
from laila.finder.effects.rows import Operation, RowChange
from laila.finder.effects.state import State, state_after
from laila.finder.effects.writes import Effect, Target, effects_of
from laila.lab.remote.calls import Call, Protocol

NO_REPLY = "nothing"


class Handling:
    """The part of a recording that belongs to its `sending`.

    Attributes:
        requests: The raced requests, in the order in which they were sent.
        calls: The calls that the nodes have made meanwhile.
    """

    def __init__(self, recording: Recording, setting: Setting) -> None:
        if recording.sending is None:
            raise ValueError("a recording does not belong to a race experiment")
        self.recording = recording
        self.order = recording.sending.order
        self.setting = setting
        self.requests = [recording.calls[index] for index in recording.sending.calls]
        self._start = min(call.start for call in self.requests)
        self._end = recording.sending.until
        self.calls = [
            call
            for call in recording.calls
            if self._start <= call.start <= self._end
            and recording.roots.get(call) is not call
            and call not in self.requests
        ]

    def name(self, call: Call) -> str:
        return general_name(call, self.setting.patterns)

    @property
    def names(self) -> tuple[str, ...]:
        """The name of the request, or of two different ones in the order of the test."""
        by_number = dict(zip(self.order, map(self.name, self.requests), strict=True))
        return tuple(by_number[number] for number in sorted(by_number))

    @property
    def statuses(self) -> list[tuple[int, str]]:
        """The number and the status of each request. Two copies of one request are interchangeable."""
        return sorted(zip(self.order, (call.status or NO_REPLY for call in self.requests), strict=True))

    def calls_of(self, request: Call | None) -> list[Call]:
        """Return the calls that were made for one of the requests."""
        return [call for call in self.calls if self.recording.roots.get(call) is request]

    @cached_property
    def _effects_of_run(self) -> Sequence[Effect]:
        return effects_of(self.recording, Background(self.setting.idle), self.setting.patterns)

    @cached_property
    def effects(self) -> Sequence[Effect]:
        return [
            effect
            for effect in self._effects_of_run
            if self._start <= effect.time <= self._end
            and (effect.call is None or effect.call not in (effect.root, *self.requests))
        ]

    @property
    def changes(self) -> list[RowChange]:
        return [effect.change for effect in self.effects if effect.change]

    @cached_property
    def state(self) -> State:
        return state_after(self.effects)

    @cached_property
    def later_targets(self) -> set[Target]:
        """The kinds of effect that have come only after the replies."""
        later = {effect.target for effect in self._effects_of_run if effect.time > self._end}
        return later - {effect.target for effect in self.effects}

    @property
    def attempted_inserts(self) -> int:
        """The number of INSERT statements. Each may use up an id, even if it stores no row."""
        return sum(call.verb == Operation.INSERT for call in self.calls)

    @property
    def mails(self) -> int:
        """The mails of the whole run, since many applications send them after their reply."""
        return sum(call.protocol is Protocol.SMTP and call.succeeded for call in self.recording.calls)

    @cached_property
    def later_requests(self) -> Mapping[tuple[int, str], Call]:
        """The test's next requests, by their number and name. Polls vary in number, and count once."""
        calls = [call for call in self.recording.own if call.name and call.start > self._end]
        requests: dict[tuple[int, str], Call] = {}
        for index, call in enumerate(calls, 1):
            is_repeated = index < len(calls) and calls[index].digest == call.digest
            if call.write or not is_repeated:
                requests[len(requests), self.name(call)] = call
        return requests

    # -- causes that the recording shows

    def _reads(self, table: str) -> list[Call]:
        return [call for call in self.calls if not call.write and table in call.tables and call.end]

    def have_both_missed(self, table: str) -> bool:
        """Whether the same query has found nothing in a table twice."""
        misses = [call.name for call in self._reads(table) if call.empty]
        return len(set(misses)) < len(misses)

    def have_both_read_and_updated(self, table: str) -> bool:
        """Whether a table was read twice before the first of two updates was committed."""
        updates = [call for call in self.calls if call.write and call.subject == table and call.end]
        is_updated = any(effect.target[1:] == (table, Operation.UPDATE) for effect in self.effects)
        if len(updates) < 2 or not is_updated:
            return False
        committed = min(self.recording.transactions[call][-1].end for call in updates)
        return sum(call.end < committed for call in self._reads(table)) > 1

    def has_revived(self, table: str) -> bool:
        """Whether a row was deleted, and then inserted with the same key. Django's `save` does that."""
        deleted = set()
        for change in self.changes:
            if change.table == table and change.operation is Operation.DELETE:
                deleted.add(change.row)
            elif change.table == table and change.operation is Operation.INSERT and change.row in deleted:
                return True
        return False
