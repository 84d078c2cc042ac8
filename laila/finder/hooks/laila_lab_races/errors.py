"""Translates the errors of all drivers to PostgreSQL's SQLSTATE codes, which are the most precise."""

from __future__ import annotations

_MYSQL = {
    1044: "42501",
    1062: "23505",
    1205: "55P03",
    1213: "40P01",
    1451: "23503",
    1452: "23503",
}
_SQLITE = {
    "UNIQUE constraint failed": "23505",
    "FOREIGN KEY constraint failed": "23503",
    "database is locked": "55P03",
    "database table is locked": "55P03",
}
"""SQLite's errors by the beginning of their message, because they have no code before Python 3.11."""


def sqlstate_of(error: BaseException) -> str:
    for each in filter(None, (error, error.__cause__)):  # an ORM wraps the driver's error
        first = each.args[0] if each.args else None
        if isinstance(first, int) and first in _MYSQL:
            return _MYSQL[first]
        if isinstance(first, dict) and "C" in first:  # pg8000
            return str(first["C"])
        if code := getattr(each, "sqlstate", None) or getattr(each, "pgcode", None):
            return str(code)
        if isinstance(first, str) and first.partition(":")[0] in _SQLITE:
            return _SQLITE[first.partition(":")[0]]
    return "23000" if type(error).__name__ == "IntegrityError" else "HY000"
