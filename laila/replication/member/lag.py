"""How long ago a member last had everything. A count of entries cannot say that: one of them may take a minute."""

from __future__ import annotations

import math


class Lag:
    """Compares what a member has applied with what its leader had. All times are monotonic.

    Attributes:
        heard_at: When the member last knew where the leader's log ends.
    """

    def __init__(self) -> None:
        self.heard_at = -math.inf
        self._current_at = -math.inf
        self._goal: tuple[float, int, int] | None = None

    @property
    def seconds(self) -> float:
        """The age, at `heard_at`, of the last state that the member has reached. Infinite until it has reached one."""
        return math.inf if self._current_at == -math.inf else self.heard_at - self._current_at

    def observe(self, news: tuple[float, int, int], applied: int) -> None:
        """Take a time, the term of the leader then, and the end of its log."""
        self.heard_at = max(self.heard_at, news[0])
        goal = self._goal
        if goal is not None and goal[1] == news[1]:  # another leader may replace the entries of that goal
            if applied < goal[2]:
                return
            self._current_at = max(self._current_at, goal[0])
        self._goal = news
        if applied >= news[2]:
            self._current_at = max(self._current_at, news[0])
            self._goal = None
