"""The typed facts behind a finding, on which the conventions decide."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass

from laila.finder.effects.findings import Symptom
from laila.finder.effects.recording import Recording
from laila.finder.effects.rows import RowChange
from laila.finder.effects.writes import Effect, Target
from laila.lab.remote.calls import Call, Protocol, Write

_IDENTIFIER = re.compile(r"(?i:(?:\b|_)(?:id|ids|pk|uuid))$|[a-z]I[dD]s?$")
_MEANINGLESS = frozenset({
    "api", "app", "test", "tests", "public", "core", "with", "the", "and", "for", "new", "all", "not",
})  # fmt: skip


def is_identifier(column: str) -> bool:
    return bool(_IDENTIFIER.search(column))


def tables_read(recording: Recording, calls: Collection[Call]) -> set[str]:
    """Return the tables that some calls may have read. A function or an unread call may read whatever it writes."""
    opaque = {change.table for change, call in recording.writers.items() if not call.write}
    return opaque.union(*(call.tables for call in calls if not call.write))


@dataclass(frozen=True, slots=True)
class Role:
    """The part that an effect plays in its request.

    Attributes:
        request: The name of the request or the test that causes it.
        write: The kind of write, if it is a call.
        is_awaited: Whether the caller gets its reply only afterwards.
        is_side_effect: Whether its request asks for no write.
        is_linked: Whether it carries an id that the command has chosen or been told.
        transaction: The first call of its transaction.
    """

    target: Target
    request: str
    change: RowChange | None = None
    write: Write = Write.NONE
    protocol: Protocol = Protocol.UNKNOWN
    is_awaited: bool = True
    is_side_effect: bool = False
    is_linked: bool = False
    transaction: Call | None = None

    @classmethod
    def of(cls, effect: Effect, recording: Recording, request: str) -> Role:
        call = effect.call
        transaction = recording.transactions[call][0] if call else None
        if effect.change or call is None:
            return cls(effect.target, request, effect.change, transaction=transaction)
        expires = call.write is not Write.SUBMISSION and any(
            other.write is Write.EXPIRING and (other.target, other.subject) == (call.target, call.subject)
            for other in recording.calls
        )
        write = Write.EXPIRING if expires and call.write is not Write.REMOVAL else call.write
        return cls(effect.target, request, write=write, protocol=call.protocol, transaction=transaction)

    @property
    def words(self) -> set[str]:
        """The words in the name of the effect's table, key or route."""
        return words_in(self.target.subject)

    @property
    def is_named_by_request(self) -> bool:
        """Whether the request's name mentions the effect's subject, as POST /pay does `payments`."""
        return is_named_by(self.target.subject, self.request)

    def refers_to(self, other: Role) -> bool:
        """Whether this effect's row has a column for the other's table, like `order_id` for `orders`."""
        columns = [*self.change.key, *self.change.new] if self.change else []
        return any(map(other._is_named_by_column, columns))

    def is_keyed_by(self, other: Role) -> bool:
        """Whether this effect's row has no other primary key than its column for the other's table."""
        key = self.change.key if self.change else ()
        return len(key) == 1 and all(map(other._is_named_by_column, key))

    def _is_named_by_column(self, column: str) -> bool:
        return _has_all_words(column, self.target.subject.rpartition("_")[2])

    def is_named_after(self, other: Role) -> bool:
        """Whether this effect's table is named after the other's, like `order_lines` after `orders`."""
        return _has_all_words(self.target.subject, other.target.subject)


def is_named_by(subject: str, request: str) -> bool:
    """Whether a table, a key or a route shares a word with the name of a request."""
    wanted = words_in(request)
    return any(
        _is_part(word, other) or _is_part(other, word) for word in words_in(subject) for other in wanted
    )


def _has_all_words(name: str, other: str) -> bool:
    wanted = words_in(other)
    return bool(wanted) and all(any(_is_part(word, own) for own in words_in(name)) for word in wanted)


def words_in(text: str) -> set[str]:
    return {word.lower() for word in re.findall(r"[A-Z]?[a-z]{3,}", text)} - _MEANINGLESS


def _is_part(word: str, other: str) -> bool:
    """Whether a word's stem is part of another word. Django joins words without a separator: `shop_orderline`."""
    stem = re.sub(r"(?<=...)(ies|es|s|y|e|ing)$", "", word)
    return other.startswith(stem) or (len(stem) > 3 and stem in other)


NO_ROLE = Role(Target("", ""), "")
"""The role in a finding that concerns no effect."""


@dataclass(frozen=True, slots=True)
class Facts:
    """An observation that may be a bug.

    Attributes:
        trial: The recording that shows it.
        role: The effect that it concerns, and `column` the column or the field of a reply.
        siblings: All effects of the same request, in their order.
        new_effects: The effects that only the trial has.
        usual_calls: The calls of the run that the trial is compared with.
        reply: The request whose reply is unusual.
        failed_call: A call that has failed while that request was handled.
        is_read_by_request: Whether the requests of a race read the table.
        is_referenced: Whether they have written the id of its row to another table.
        is_as_if_once: Whether two copies of a request have left what one of them leaves.
        is_duplicate: Whether two rows have got the same value in the column.
        accumulates: Whether the column grows or shrinks steadily with each request.
        varies: Whether the column gets other values in every run.
        is_background: Whether the effect has also come while no request was in progress.
        may_hold_skipped_id: Whether it is a value in a reply, such as a link, after more INSERTs than usual.
    """

    symptom: Symptom
    trial: Recording
    role: Role = NO_ROLE
    column: str = ""
    siblings: Sequence[Role] = ()
    new_effects: Sequence[Role] = ()
    usual_calls: Sequence[Call] = ()
    reply: Call | None = None
    failed_call: Call | None = None
    is_read_by_request: bool = True
    is_referenced: bool = True
    is_as_if_once: bool = False
    is_duplicate: bool = False
    accumulates: bool = False
    varies: bool = False
    is_background: bool = False
    may_hold_skipped_id: bool = False
