"""What the readers of SQL databases share: the names of statements, and the transaction that a COMMIT ends.

Nothing here decides whether a statement has taken effect. The server's reply does.
"""

from __future__ import annotations

import functools
import re
import zlib
from collections.abc import Sequence

from .base import (
    ADDITIVE,
    IDEMPOTENT,
    RELEASE,
    REPLY,
    REQUEST,
    ROLLBACK_TO,
    SAVEPOINT,
    SCRIPT,
    TOUCH,
    Call,
    fingerprint,
    is_last_use,
    template,
)

_MAX_STATEMENT = 20_000
"""How many bytes are read at either end of a statement."""
BEGINS, COMMITS, ROLLBACKS = ("BEGIN", "START"), ("COMMIT", "END"), ("ROLLBACK", "ABORT")
_LITERAL = re.compile(
    r"""(?sx) --[^\n]* | /\*.*?(?:\*/|\Z) | \b[eE]'(?:[^'\\]|\\.|'')*(?:'|\Z) | '(?:[^']|'')*(?:'|\Z)
    | \$(?P<tag>[A-Za-z_]*)\$.*?\$(?P=tag)\$
    | \$\d+ | (?<![A-Za-z\d])\d+(?:\.\d+)? | \d{3,}"""
)
"""An excerpt may end inside one."""
_LIST = re.compile(r"[(\[][?,\s-]*[)\]](?:\s*,\s*\([?,\s-]*\))*")
_OBJECT = re.compile(
    r"""(?ix) \b(?:into|update|from|table) \s+ (?:only\ |ignore\ |if\ (?:not\ )?exists\ )? ([\w."]+)
    | \b(?:select|call) \s+ ([\w.]+) \("""
)
_INNER_WRITE = re.compile(r"[();] ?(insert|update|delete) ")
_CAN_CONFLICT = re.compile(r"(SELECT|INSERT|UPDATE|DELETE|MERGE|REPLACE|WITH|CALL) (?!pg_)\S+ \w{4}")
"""The names of statements that may touch a table. Others, such as `SELECT 1`, cannot conflict with anything."""
_SAVEPOINT = re.compile(
    r"""(?ix) \s* (?: (savepoint) | (release) (?:\s+savepoint)? | rollback (?:\s+\w+)?? \s+ to (?:\s+savepoint)? )
    \s+ "?([^\s";]+)"? \s* (?: ;? \s* $ | ; \s* release \s )"""
)
_ASSIGNMENTS = re.compile(r"(?is)\bset\b(.*?)(?:\b(?:where|from|returning)\b|$)")
_UPSERT = re.compile(r"(?i)\son\s+(?:conflict|duplicate\s+key)\b|^insert ignore ")
_INCREMENT = re.compile(
    r"""(?x) \b (?! \w*(?:version|revision)\b ) (\w+) \ ?=\ ? \(* (?:(?:coalesce|ifnull)\ ?\()?
    (?!excluded\.) (?:\w+\.)* \1 (?:,\ ?\?\))? \ ?[+-]"""
)
"""A column that grows or shrinks, as Django, Rails and Prisma write it. A version may skip a number without harm."""
_FUNCTION = re.compile(r"(?:call|select \* from|select(?!.* from )) ([\w.]+) ?\(")
_BUILT_IN = re.compile(
    r"(?:pg_|current_|json|to_|array_|generate_|last|next|curr|convert)[\w.]*|\w+_lock|set_config|set_?val|version"
    r"|now|database|schema|user|found_rows|exists|count|coalesce|cast|unnest|sleep"
)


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
def statement_name(sql: str) -> str:
    """Name a statement by its verb, its table and a fingerprint of its text without literals.

    Example:
        >>> statement_name("insert into users values (7, 'a')") == statement_name("INSERT INTO users VALUES ($1, $2)")
        True
    """
    if savepoint := _SAVEPOINT.match(sql):
        return SAVEPOINT if savepoint[1] else RELEASE if savepoint[2] else ROLLBACK_TO
    plain = _without_literals(sql)
    verb = next(iter(re.findall(r"[a-z]+", plain)), "").upper()
    if not verb or (verb in (*BEGINS, *COMMITS, *ROLLBACKS) and not re.search(r";| to | prepared ", plain)):
        return verb
    writes = list(_INNER_WRITE.finditer(plain)) if verb in ("WITH", *BEGINS) else []
    if len(writes) == 1:  # of several, the reply does not say which it has counted
        verb = writes[0][1].upper()
    match = _OBJECT.search(plain, writes[0].start() if writes else 0)
    subject = template((match[1] or match[2]).replace('"', "")) if match else ""
    return " ".join(filter(None, (verb, subject, fingerprint(plain))))


@functools.lru_cache(256)
def _without_literals(sql: str) -> str:
    plain = _LITERAL.sub(lambda literal: " " if literal[0][0] in "-/" else "?", sql)
    return " ".join(_LIST.sub("()", plain).lower().split()).rstrip(" ;")


@functools.lru_cache(256)
def write_of(sql: str) -> str:
    """Return the kind of write of a statement. Whether it writes, and how many rows, is left to the server's reply.

    Example:
        >>> write_of("UPDATE accounts SET charged = charged + 10"), write_of("UPDATE users SET last_login = now()")
        ('additive', 'touch')
    """
    plain = _without_literals(sql).replace('"', "")
    if (function := _FUNCTION.match(plain)) and ";" not in plain:
        return "" if _BUILT_IN.fullmatch(function[1]) else SCRIPT
    verbs = set(re.findall(r"(?:^|[;()]) ?(insert|update|delete|merge|replace) ", plain))
    if plain.startswith("with") and verbs and not re.search(r"\) ?(insert|update|delete|merge) ", plain):
        # Its reply counts the rows that it has selected, so only an INSERT without conditions is certain.
        is_certain = verbs == {"insert"} and " where " not in plain and not _UPSERT.search(plain)
        return ADDITIVE if is_certain else SCRIPT
    if "insert" in verbs and "delete" not in verbs:  # replacing rows may be repeated
        clause = _UPSERT.search(plain)
        return IDEMPOTENT if clause and not _INCREMENT.search(plain, clause.end()) else ADDITIVE
    if verbs == {"update"} and (assignments := _ASSIGNMENTS.search(plain)):
        if is_last_use(re.findall(r"(\w+) ?=", assignments[1])):
            return TOUCH
        if _INCREMENT.search(assignments[1]):
            return ADDITIVE
    return IDEMPOTENT if verbs else ""


class Session:
    """Makes the calls of one connection."""

    def __init__(self) -> None:
        self._transaction: list[str] = []

    def call(self, names: Sequence[str], statements: Sequence[str], text: bytes) -> Call:
        """Return the call for statements that are sent together, given their names. `text` is `Call.text`."""
        names = list(dict.fromkeys(names))
        names = [name for name in names if name not in BEGINS] or names
        call, writes = Call("; ".join(names[:3]), text), set(map(write_of, statements))
        call.write = next((write for write in (ADDITIVE, IDEMPOTENT, SCRIPT, TOUCH) if write in writes), "")
        if savepoint := next(filter(None, map(_SAVEPOINT.match, statements)), None):
            call.savepoint = zlib.crc32(savepoint[3].lower().encode())
        if names[0] in (*COMMITS, *ROLLBACKS) and self._transaction:
            call.context = self._transaction[-1]
            if len(self._transaction) > 1:
                call.context += f" in {fingerprint(str(sorted(self._transaction)))}"
        for name in names:
            if name not in (*BEGINS, SAVEPOINT, RELEASE, ROLLBACK_TO, *self._transaction):
                self._transaction.append(name)
        if any(map(_CAN_CONFLICT.match, self._transaction if names[0] in COMMITS else names[:1])):
            call.failable = REQUEST, REPLY
        return call

    def end_transaction(self) -> None:
        self._transaction.clear()
