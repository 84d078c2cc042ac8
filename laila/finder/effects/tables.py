"""Recognizes the entries of logs and of caches among new rows.

A row is data unless there is strong evidence against that: a false alarm can be accepted, but a duplicate that passes
the gate goes unnoticed. Only the row and the name of its table count. How other requests use the table would say more,
but that changes with the tests that run.
"""

from __future__ import annotations

import re
from collections.abc import Collection

from laila.finder.effects.facts import is_identifier
from laila.finder.effects.rows import Operation, RowChange, is_number, is_time

# These patterns are for names in snake case. A table's noun may follow another word directly, as Django joins them.
_LOG_TABLE = re.compile(r"(?:event|(?<!ex)change|journal|outbox|timeline|^(?:user_|admin_)?action)s?$")
_CACHE_TABLE = re.compile(r"(?:markup|(?:rendering|rendition|thumbnail|preview|embed|embedding|geocode)s?)$")

_VERB = re.compile(r"(?:action|event|operation|op|change)(?:_(?:type|name|flag))?|verb")
_DETAILS = re.compile(r"type|kind|what|message|text|details?|payload|(?:event_|meta)?data")
_ACTOR = re.compile(r"actor(?:_\w+)?|(?:changed|performed)_by(?:_id)?")
_ANY_OBJECT = re.compile(r"\w*(?:content|object|entity|resource|target|subject|record|model)_type(?:_id)?")
_DIFFERENCE = re.compile(r"changes|diff|before|after|(?:old|new|prechange|postchange)_(?:values?|data|state)")
_CONTINUUM_COLUMNS = frozenset({"id", "issued_at", "remote_addr", "user_id"})
"""The columns of the table `transaction`, by which SQLAlchemy-Continuum groups the rows of its histories."""

_PLAN = re.compile(r"title|date|location|venue|(?:dt)?(?:start|begin|end|due|scheduled|recipient)s?(?:_\w+)?")
"""Matches the columns of something that is yet to take place or to be delivered, such as an event in a calendar."""
_NO_QUANTITY = re.compile(
    r"(?:^|_)(?:type|kind|flag|code|level|status|action|version|sequence|attempts|user|actor|by|at|timestamp)$"
)


def is_log_entry(change: RowChange | None) -> bool:
    """Whether a change inserts a row that only tells what has happened, unlike a payment or a ticket."""
    if change is None or change.operation is not Operation.INSERT:
        return False
    columns = {_in_snake_case(name.partition(".")[0]) for name in change.new}
    if change.table == "transaction" and columns <= _CONTINUUM_COLUMNS:
        return True
    if _has_quantity(change) or _has(columns, _PLAN):
        return False
    if _LOG_TABLE.search(_in_snake_case(change.table)):
        return any(_has(columns, sign) for sign in (_VERB, _DETAILS, _ACTOR, _DIFFERENCE))
    # Data often has two of these: a permission has an action and an object, and an approval an action and an actor.
    signs = [sign for sign in (_VERB, _ACTOR, _ANY_OBJECT, _DIFFERENCE) if _has(columns, sign)]
    return len(signs) >= 3 and any(map(is_time, change.new.values()))


def is_named_like_derived_content(table: str) -> bool:
    """Whether a table is named after something that can be computed again, such as `thumbnails`."""
    return bool(_CACHE_TABLE.search(_in_snake_case(table)))


def _has_quantity(change: RowChange) -> bool:
    """Whether a row has a number that somebody may add up. One in a payload only describes another row."""
    return any(
        is_number(value) and not (is_identifier(name) or _NO_QUANTITY.search(_in_snake_case(name)))
        for name, value in change.new.items()
        if "." not in name and not name.startswith("len(")
    )


def _has(columns: Collection[str], pattern: re.Pattern[str]) -> bool:
    return any(map(pattern.fullmatch, columns))


def _in_snake_case(name: str) -> str:
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
