"""Decides whether a statement of SQL or a command of MongoDB is a write.

A write is what asks to change rows, or runs a procedure that may. A locking read and a change of the schema are none.
The agents in a test's process cannot import this module, so they get `DEFINITION` as JSON. Its patterns must therefore
mean the same in Python and in JavaScript, with the flags `i` and `s`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from ..calls import Protocol

ROW_VERBS = ("insert", "update", "delete", "merge", "replace")
PROCEDURE_VERBS = ("call", "do")
MONGODB_ROW_COMMANDS = ("insert", "update", "delete", "findandmodify")
_MONGODB_COMMANDS = (*MONGODB_ROW_COMMANDS, "bulkwrite", "mapreduce")
_MONGODB_STAGES = ("$out", "$merge")


def _string_with_escapes(quote: str) -> str:
    return rf"{quote}[^{quote}\\]*(?:(?:\\.|{quote}{quote})[^{quote}\\]*)*{quote}?"


_BLOCK_COMMENT = r"/\*.*?(?:\*/|$)"
QUOTED_TEXT = "|".join(
    [
        r"--[^\n]*",
        _BLOCK_COMMENT,
        r"\b[eE]" + _string_with_escapes("'"),
        r"'[^']*(?:''[^']*)*'?",
        r"(?<!\w)(\$(?:[A-Za-z_]\w*)?\$).*?(?:\1|$)",
    ]
)
"""A comment or a string of PostgreSQL. An excerpt may end inside one. No other group may precede this pattern."""
MYSQL_COMMENT = rf"(?:#|--(?=\s))[^\n]*|{_BLOCK_COMMENT}"
MYSQL_STRING = "|".join(map(_string_with_escapes, "'\""))
_INERT = {
    Protocol.POSTGRES: rf'{QUOTED_TEXT}|"[^"]*"',
    Protocol.SQLITE: rf'{QUOTED_TEXT}|"[^"]*"|`[^`]*`|\[[^\]]*\]',
    Protocol.MYSQL: rf"{MYSQL_COMMENT}|{MYSQL_STRING}|`[^`]*`",
}
"""The comments, strings and quoted names of each dialect, in which a keyword means nothing."""
_STATEMENTS = (
    rf"(?:{'|'.join(ROW_VERBS + PROCEDURE_VERBS)})\b",
    rf"with\b[^;]*[()]\s*(?:{'|'.join(ROW_VERBS)})\s+[^\s(),=]",
    r"copy\b[^;(]*(?:\([^;()]*\)\s*)?\bfrom\b",
    r"load\s+(?:data|xml)\b",
    r"create\s+or\s+replace\s+function\s+pg_temp\.",  # Sequelize's `findOrCreate` wraps its INSERT in one
)
_WRITE = rf"(?:^|;)[\s(]*(?:{'|'.join(_STATEMENTS)})"
DEFINITION = {
    "inert": _INERT,
    "write": _WRITE,
    "mongodb_commands": _MONGODB_COMMANDS,
    "mongodb_stages": _MONGODB_STAGES,
}


def is_sql_write(sql: str) -> bool:
    """Whether any statement in a text writes. The text has the quotes of PostgreSQL."""
    flags = re.IGNORECASE | re.DOTALL
    return bool(re.search(_WRITE, re.sub(_INERT[Protocol.POSTGRES], " ", sql, flags=flags), flags))


def is_mongodb_write(command: str, pipeline: Iterable[Mapping[str, object]]) -> bool:
    """Whether the command with this name writes, or a stage of its pipeline does."""
    has_output = any(name in stage for stage in pipeline for name in _MONGODB_STAGES)
    return has_output or command.lower() in _MONGODB_COMMANDS
