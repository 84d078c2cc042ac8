"""The order of calls that share keys: each waits for the last earlier one on every key of its own."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field

ALL_KEYS = object()
"""Takes the place of a key for a call that writes to entries which it does not name."""


@dataclass(slots=True, eq=False)
class Ordered:
    """A call on some keys. `behind`: the number of earlier calls that it waits for."""

    keys: Sequence[Hashable]
    behind: int = field(default=0, kw_only=True)
    followers: list[Ordered] = field(default_factory=list, kw_only=True)


class KeyOrder[Call: Ordered]:
    """The last call on each key, for which later calls on it wait. Its owner has a lock."""

    def __init__(self) -> None:
        self.last: dict[Hashable, Call] = {}

    def enter(self, call: Call) -> bool:
        """Add a call; return whether it has to wait."""
        for key in call.keys:
            if key in self.last:
                self.follow(call, key)
            self.last[key] = call
        return call.behind > 0

    def follow(self, call: Call, key: Hashable) -> None:
        """Have the newest call wait for the last one on a key, if there is one."""
        before = self.last.get(key)
        if before is not None and before is not call:
            followers = before.followers
            if not (followers and followers[-1] is call):  # an earlier call counts once, for all its keys
                followers += [call]  # after `append`, a signal could be handled before the next line
                call.behind += 1

    def leave(self, call: Call) -> list[Call]:
        """Remove a call, and return the calls that are no longer blocked. Idempotent."""
        for key in call.keys:
            if self.last.get(key) is call:
                del self.last[key]
        followers, call.followers = call.followers, []
        call.keys = ()
        if not followers:
            return []
        for follower in followers:
            follower.behind -= 1
        return [follower for follower in followers if not follower.behind]  # type: ignore[misc]  # calls of one kind
