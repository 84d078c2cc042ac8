"""Access rules say which pools a peer may read or write. There is one rule per line, and the last matching rule wins.

    allow PEER read,write POOL      allow * read durable
    deny PEER POOL                  deny * private

PEER is a node id or `*`; POOL is a nickname or `*`. Without rules every peer may use every pool, as far as its role
allows. A peer proves its id but chooses its name, so only `deny` accepts a name, as a guard against mistakes. `allow`
refuses one, since any peer could satisfy such a rule. A rule for one nickname of a pool holds for all its nicknames.

Rules that cannot do what they say are refused. `allow * read private` alone would leave that pool open for writing, and
`allow ID read x` before `deny * *` would allow nothing.

Services have names too. A call of one is a write of `service:NAME`. Listing the node's peers is a read of
`service:peers`, and a call that the node relays is a read or a write of `service:relay`.

A client that acts for a key (`Identity.delegation`) is treated as that key's node, so many processes can share one.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache

from laila.errors import AccessDenied, BadConfig
from laila.net.callers import Caller
from laila.pools.ids import has_name, is_node_id

SERVICE_PREFIX = "service:"
PEER_LIST = "service:peers"
"""The name under which access rules govern listing this node's peers."""
RELAY = "service:relay"
"""The name under which access rules govern calling other peers through this node."""
_CACHE_SIZE = 4096
"""The maximum number of cached access decisions."""
_LIKE_AN_ID = re.compile(r"(?i)[0-9a-f]{8}(-[0-9a-f]*)*|[0-9a-f]{16,}|.?\w{7,9}(-\w{3,5}){3}-\w{8,14}.?")
"""An id that is cut short or mistyped. A `deny` would take it for a name, which no peer has."""


@dataclass(frozen=True, slots=True)
class AccessRule:
    """One access rule, parsed from its line."""

    line: str
    allow: bool
    peer: str
    pool: str
    modes: frozenset[str]

    def __post_init__(self) -> None:
        if problem := self._peer_problem() or self._mode_problem():
            raise self.refusal(problem)

    @classmethod
    def parse(cls, line: str) -> AccessRule:
        """Parse a line. Raises BadConfig."""
        parts = line.split()
        if len(parts) > 1 and is_node_id(parts[1].lower()):
            parts[1] = parts[1].lower()
        if len(parts) == 3 and parts[0] == "deny":
            parts.insert(2, "read,write")
        if len(parts) == 4 and parts[0] in {"allow", "deny"}:
            modes = frozenset(parts[2].split(","))
            if modes <= {"read", "write"}:
                return cls(line, parts[0] == "allow", parts[1], parts[3], modes)
        raise BadConfig(
            f"access rule {line!r} cannot be read; write `allow PEER read,write POOL` or `deny PEER POOL`, * for any"
        )

    def matches(self, peer_id: str, peer_name: str, nicknames: Collection[str], write: bool) -> bool:
        return (
            (self.peer in ("*", peer_id) or has_name(peer_name, self.peer))
            and (self.pool == "*" or self.pool in nicknames)
            and ("write" if write else "read") in self.modes
        )

    def refusal(self, problem: str) -> BadConfig:
        return BadConfig(f"access rule {self.line!r} {problem}")

    def _peer_problem(self) -> str:
        if self.peer == "*" or is_node_id(self.peer):
            return ""
        advice = "write the peer's whole node id, as `laila status` or `laila id` shows it"
        if _LIKE_AN_ID.fullmatch(self.peer):
            return f"has {self.peer!r}, which is not a node id; {advice}"
        if "," in self.peer or "*" in self.peer:
            return "has a list or a pattern of peers; write one rule for each peer, or * for all"
        if self.allow:
            return f"cannot allow the name {self.peer!r}, because any peer can choose it; {advice}"
        return ""

    def _mode_problem(self) -> str:
        if not self.pool.startswith(SERVICE_PREFIX) or self.pool == RELAY:
            return ""
        mode = "read" if self.pool == PEER_LIST else "write"
        if mode in self.modes:
            return ""
        return f"matches no call, because each call of {self.pool} counts as a {mode}; write {mode}"


def _require_effect(rules: Sequence[AccessRule], first_new: int) -> None:
    """Raise BadConfig if a new rule cannot do what it says. Earlier ones may be overridden, to revoke them."""
    for at in range(first_new, len(rules)):
        rule = rules[at]
        overriding = [later for later in rules[at + 1 :] if _overrides(later, rule)]
        is_void = rule.modes <= {mode for later in overriding for mode in later.modes}
        # `deny * x` may get an exception for reading, but a rule for one peer is itself the exception.
        if is_void or any(later.peer != rule.peer for later in overriding):
            raise rule.refusal(
                f"is overridden by {overriding[-1].line!r}, because the last matching rule wins; "
                "put the general rule first"
            )
        if rule.allow and not _is_an_exception(rule, rules[:at], rules[at + 1 :]):
            raise rule.refusal(
                f"restricts nobody, because whatever no rule denies is allowed; put `deny * {rule.pool}` before it"
            )


def _overrides(later: AccessRule, rule: AccessRule) -> bool:
    covers = later.peer in ("*", rule.peer) and later.pool in ("*", rule.pool)
    return covers and later.allow != rule.allow and bool(later.modes & rule.modes)


def _is_an_exception(rule: AccessRule, before: Sequence[AccessRule], after: Sequence[AccessRule]) -> bool:
    """Whether an `allow` has a `deny` that gives it a meaning."""

    def denies_its_pool(other: AccessRule) -> bool:
        return not other.allow and (other.pool == rule.pool or "*" in (other.pool, rule.pool))

    if rule.peer == "*":  # `allow * read x` may just spell out what `deny * write x` leaves
        return any(map(denies_its_pool, (*before, *after)))
    return any(
        other.peer in ("*", rule.peer) and other.modes & rule.modes
        for other in filter(denies_its_pool, before)
    )


class AccessRules:
    """The access rules of one node. `nicknames` returns all nicknames of the pool that has the given one.

    Attributes:
        allowed_nodes: The ids of the only nodes that may have a link to this one, whichever side dials; None for any.
        relayed_calls: Whether this node serves calls that a peer relays, and relays calls itself. With None, it does so
            only for peers whose secret it listens with, so a program that only dials takes no part in them.
    """

    def __init__(self, nicknames: Callable[[str], tuple[str, ...]] = lambda nickname: (nickname,)) -> None:
        self.allowed_nodes: frozenset[str] | None = None
        self.relayed_calls: bool | None = None
        self.rules: tuple[AccessRule, ...] = ()
        self._nicknames = nicknames
        self.add()

    def add(self, *lines: str) -> None:
        """Append rules, even while the node is running.

        Raises:
            BadConfig: A rule is invalid, is overridden by another of these, or allows what no rule denies. None of
                them was added.
        """
        rules = (*self.rules, *map(AccessRule.parse, lines))
        _require_effect(rules, len(self.rules))
        self.rules = rules
        # A new cache, because another thread may still decide by the old rules, and remember that.
        self._decide = lru_cache(_CACHE_SIZE)(self._is_allowed)

    def allowed(self, peer_id: str, peer_name: str, pool: str, write: bool) -> bool:
        """Whether a peer may read a pool, or with `write` write to it."""
        return not self.rules or self._decide(peer_id, peer_name, self._nicknames(pool), write)

    def _is_allowed(self, peer_id: str, peer_name: str, nicknames: tuple[str, ...], write: bool) -> bool:
        for rule in reversed(self.rules):
            if rule.matches(peer_id, peer_name, nicknames, write):
                return rule.allow
        return True

    def trusts_name_of(self, peer_id: str) -> bool:
        """Whether calls to a name may go to this peer. Once rules allow specific ids, no other peer gets them."""
        allowed_ids = {rule.peer for rule in self.rules if rule.allow} - {"*"}
        return not allowed_ids or peer_id in allowed_ids

    def permits(self, caller: Caller, pool: str, *, write: bool) -> bool:
        """Whether `check` would pass."""
        return all(self.allowed(peer_id, name, pool, write) for peer_id, name in caller.parties)

    def permits_any(self, caller: Caller, pools: Iterable[str]) -> bool:
        """Whether the caller may read or write one of these pools."""
        return any(self.permits(caller, pool, write=write) for pool in pools for write in (False, True))

    def denies_everything(self, caller: Caller) -> bool:
        return not self.permits_any(caller, {"*", *(rule.pool for rule in self.rules)})

    def check(
        self, caller: Caller, pool: str, *, write: bool, exempt: Callable[[str], bool] = lambda peer_id: False
    ) -> None:
        """Check that the caller, and the node that it relays for, may make this access. Raises AccessDenied."""
        for peer_id, peer_name in caller.parties:
            if not self.allowed(peer_id, peer_name, pool, write) and not exempt(peer_id):
                verb = "write" if write else "read"
                raise AccessDenied(
                    f"{peer_name or 'this peer'} may not {verb} pool {pool!r} here, by this node's access rules; "
                    f"allow its id {peer_id}, or connect with an allowed identity (identity_dir, --identity-dir)"
                )
