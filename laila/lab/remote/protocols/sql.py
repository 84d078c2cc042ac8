"""What the readers of SQL databases share: the names of statements, and the transaction that a COMMIT ends.

Nothing here decides whether a statement has taken effect. The server's reply does.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Sequence
from dataclasses import dataclass

from ..calls import Control, Outcome, Write
from .base import REPLY, REQUEST, OpenCall, fingerprint, table_template
from .tables import Scan
from .writes import PROCEDURE_VERBS, QUOTED_TEXT, ROW_VERBS, is_sql_write

_MAX_STATEMENT = 20_000
"""How many bytes are read at either end of a statement."""
_CONTROLS = {
    **dict.fromkeys(("BEGIN", "START"), Control.BEGIN),
    **dict.fromkeys(("COMMIT", "END"), Control.COMMIT),
    **dict.fromkeys(("ROLLBACK", "ABORT"), Control.ROLLBACK),
    **dict.fromkeys(("SAVEPOINT", "RELEASE"), Control.SAVEPOINT),
    **dict.fromkeys(("CREATE", "ALTER", "DROP", "RENAME", "TRUNCATE"), Control.SCHEMA),
}
_ON_ROWS = (*ROW_VERBS, "select", "with", "call")
_OUTCOMES = {
    "23": Outcome.CONFLICT,
    **dict.fromkeys(("08", "40", "53", "57", "55P03", "25006"), Outcome.UNAVAILABLE),
    **dict.fromkeys(("58", "XX"), Outcome.SERVER_ERROR),
}
"""The outcome of an error, by its SQLSTATE or the class of that code."""
_LITERAL = re.compile(rf"(?sx) {QUOTED_TEXT} | \$\d+ | (?<![A-Za-z\d])\d+(?:\.\d+)? | \d{{3,}}")
_LIST = re.compile(r"[(\[][?,\s-]*[)\]](?:\s*,\s*\([?,\s-]*\))*")
_TABLE_CHANGE = re.compile(r"(?i)\b(?:create|alter|drop)\s+table\b")
_SAVEPOINT = re.compile(
    r"""(?ix) \s* (?: (savepoint) | (release) (?:\s+savepoint)? | rollback (?:\s+\w+)?? \s+ to (?:\s+savepoint)? )
    \s+ "?([^\s";]+)"? \s* (?: ;? \s* $ | ; \s* release \s )"""
)
_UPSERT = re.compile(r"(?i)\son\s+(?:conflict|duplicate\s+key)\b|^insert ignore ")


@dataclass(frozen=True, slots=True)
class Statement:
    """What the text of a query shows; see `calls.Call`. An empty query has no name.

    Attributes:
        can_conflict: Whether it may touch a table. No server reports a conflict for `SELECT 1`.
        is_procedural: Whether it runs code that may write to any table.
    """

    name: str
    verb: str = ""
    subject: str = ""
    tables: tuple[str, ...] = ()
    control: Control = Control.NONE
    writes: bool = False
    selects: bool = False
    can_conflict: bool = False
    is_procedural: bool = False


def outcome_of(sqlstate: str) -> Outcome:
    return _OUTCOMES.get(sqlstate) or _OUTCOMES.get(sqlstate[:2], Outcome.REJECTED)


def excerpt(statement: bytes) -> str:
    """Return a statement, or the beginning of a long one. An upsert keeps the clause that follows its rows."""
    head = statement[:_MAX_STATEMENT].decode(errors="replace")
    if len(statement) <= _MAX_STATEMENT:
        return head
    tail = statement[-_MAX_STATEMENT:].decode(errors="replace")
    if clause := _UPSERT.search(tail):
        return re.split(r"['$]", head, maxsplit=1)[0] + tail[clause.start() :]  # no literal may stay open
    return head


def is_upsert(sql: str) -> bool:
    """Whether a statement inserts a row, or else replaces or skips the one that has its key."""
    plain = _without_literals(sql)
    return plain.startswith("replace ") or bool(_UPSERT.search(plain))


@functools.lru_cache(256)
def describe(sql: str, *, folds_case: bool = True) -> Statement:
    """Describe a query. Its name has its verb, its table and a fingerprint of its text without literals.

    Example:
        >>> describe("insert into users values (7, 'a')") == describe("INSERT INTO users VALUES ($1, $2)")
        True
    """
    plain = _without_literals(sql)
    if savepoint := _SAVEPOINT.match(plain):
        verb = "SAVEPOINT" if savepoint[1] else "RELEASE" if savepoint[2] else "ROLLBACK TO"
        return Statement(verb, verb, control=Control.SAVEPOINT)
    scan = Scan(sql, folds_case=folds_case)
    if not scan.verbs:
        return Statement("")
    verb = scan.verbs[0]
    control = _joint_control([_CONTROLS.get(each, Control.NONE) for each in scan.verbs])
    if "DO" in scan.verbs and _TABLE_CHANGE.search(sql):  # a migration with a condition
        control = Control.SCHEMA
    if control not in (Control.NONE, Control.SCHEMA) and not re.search(r";| prepared ", plain):
        return Statement(verb, verb, control=control)
    writes = is_sql_write(sql)
    # Of several writes, the reply does not say which it has counted.
    if writes and len(scan.targets) == 1 and not control:
        verb = scan.targets[0][0]
    label = table_template(".".join(scan.main).lower())
    return Statement(
        name=" ".join(filter(None, (verb, label, fingerprint(plain)))),
        verb=verb,
        subject=scan.main[-1] if scan.main else "",
        tables=tuple(dict.fromkeys(table.parts[-1] for table in scan.tables)),
        control=control,
        writes=writes,
        selects=bool(re.search(r"\bselect\b", plain)),
        can_conflict=verb.lower() in _ON_ROWS and bool(label) and not label.startswith("pg_"),
        is_procedural=any(each.lower() in PROCEDURE_VERBS for each in scan.verbs),
    )


def _joint_control(controls: Sequence[Control]) -> Control:
    """Return the role of statements that are sent together."""
    if Control.SCHEMA in controls:
        return Control.SCHEMA
    if controls[0] in (Control.COMMIT, Control.ROLLBACK):
        return controls[0]
    roles = Control.NONE, Control.COMMIT, Control.BEGIN
    return next((role for role in roles if role in controls), controls[0])


@functools.lru_cache(256)
def _without_literals(sql: str) -> str:
    plain = _LITERAL.sub(lambda literal: " " if literal[0][0] in "-/" else "?", sql)
    return " ".join(_LIST.sub("()", plain).lower().split()).rstrip(" ;")


class SqlSession:
    """Makes the calls of one connection."""

    def __init__(self) -> None:
        self._transaction: dict[str, Statement] = {}
        self._counted: set[str] = set()

    def call(self, statements: Sequence[Statement], text: bytes) -> OpenCall:
        """Return the call for statements that are sent together. `text` is `OpenCall.text`."""
        parts = [part for part in statements if part.control is not Control.BEGIN] or statements
        first = parts[0]
        names = list(dict.fromkeys(part.name for part in parts))
        main = next((part for part in parts if part.writes), first)
        call = OpenCall("; ".join(names[:3]), text, verb=main.verb, subject=main.subject)
        call.tables = tuple(dict.fromkeys(table for part in parts for table in part.tables))
        call.control = _joint_control([part.control for part in parts])
        if main.writes:
            call.write = Write.STATEMENT
            call.has_subquery = any(part.selects for part in parts)
            call.may_write_elsewhere = len(call.tables) > 1 or any(part.is_procedural for part in parts)
        if first.control in (Control.COMMIT, Control.ROLLBACK):
            call.context = self._context()
        self._transaction |= {
            part.name: part for part in parts if part.control in (Control.NONE, Control.SCHEMA)
        }
        at_stake = list(self._transaction.values()) if first.control is Control.COMMIT else [first]
        if any(statement.can_conflict for statement in at_stake):
            call.failable = REQUEST, REPLY
        return call

    def _context(self) -> str:
        """Identify the open transaction by its writes, because its reads vary with the state of caches."""
        writes = [name for name, part in self._transaction.items() if part.writes or name in self._counted]
        names = writes or list(self._transaction)
        return f"{names[-1]} in {fingerprint(str(sorted(names)))}" if len(names) > 1 else "".join(names)

    def count(self, call: OpenCall, rows: int) -> None:
        """Note that the server has counted written rows. That also shows the write of an EXECUTE."""
        call.write = Write.STATEMENT
        call.rows = (call.rows or 0) + rows
        self._counted.add(call.name)

    def end_transaction(self) -> None:
        self._transaction.clear()
        self._counted.clear()
