"""The bounds on what the lab reads, and the reasons why changes may have been missed."""

from __future__ import annotations

MAX_ROWS = 100_000
"""The most rows in one reading of a log, or in the copy of one table."""
MAX_BYTES = 64 << 20
"""The most bytes in one reading of a log, or in all copies of a server's tables."""
TOO_MANY = "more rows changed than the lab can keep"


class Gaps:
    """Distinct clauses for `Database.take_gaps`, in order."""

    def __init__(self) -> None:
        self._clauses: dict[str, None] = {}

    def add(self, clause: str) -> None:
        self._clauses[clause] = None

    def take(self) -> list[str]:
        clauses, self._clauses = self._clauses, {}
        return list(clauses)
