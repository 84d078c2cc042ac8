"""The dependencies between transactions, and the cycles of them that an isolation level forbids.

The graph and the names of its cycles are those of Adya (Weak Consistency, 1999). Snapshot isolation allows exactly the
cycles with two anti-dependencies in a row (Cerone and Gotsman, Analysing Snapshot Isolation, 2016). Whether a forbidden
cycle exists is decided in linear time; only the choice of a short one has a limit.

Snapshot isolation also requires an order for the appends that no read observed. Finding one takes a bounded search.

Strong levels add a dependency from each transaction to those that began after its end: to all of them, or to those of
its session (Daudjee and Salem, Lazy Database Replication with Snapshot Isolation, 2006).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from typing import Any

from laila.lab.checkers import cycles
from laila.lab.checkers.operations import Op, short, times
from laila.lab.checkers.verdict import Explanation
from laila.system.grouping import grouped

G0 = "G0 (write cycle)"
G1C = "G1c (circular information flow)"
G_SINGLE = "G-single (a cycle with one missed append)"
G_NONADJACENT = "G-nonadjacent (a cycle with missed appends, no two in a row)"
G2 = "G2 (a cycle with two missed appends in a row)"
WRITE_CONFLICT = "write conflict (appends to one list that fit in no order)"
REAL_TIME = "real-time cycle (stale read or reordered write)"
SESSION = "session cycle (a client's transactions are out of order)"

WW, WR, RW, SO, RT = range(5)
"""The kinds of dependencies: write-write, write-read, read-write (anti-dependency), session order, real time. Of the
first three the lowest counts between two transactions, because it makes the most levels forbid a cycle.
"""
_BECAUSE = (
    "{b} appended {element} to {key} after {a} had appended to it",
    "{b} read the {element} that {a} appended to {key}",
    "{a} read {key} without the {element} that {b} appended",
    "the same client ran {a} before {b}",
    "{a} ended before {b} began",
)
_FORBIDDEN = ((G0,), (G1C,), (G_SINGLE, G_NONADJACENT), (G2,))
"""The cycles that each search finds. A search allows more dependencies than the one before it."""
_COMMITS = 1
"""The search for cycles without anti-dependencies."""
_SNAPSHOTS = 2
"""The search for cycles without two anti-dependencies in a row."""
_SERIAL = 3
"""The search for all cycles."""
MAX_LISTED = 6
"""The maximum number of dependencies in an explanation."""
VISITS = 200_000
"""The transactions and pairs of them that the search for an order of unread appends may visit, for each component."""

Dependency = tuple[int, Any, Any]
"""The kind of a dependency, and the key and the element that show it."""
Edges = dict[int, dict[int, Dependency]]


@dataclass(frozen=True, slots=True)
class Level:
    """An isolation level, defined by the cycles that it forbids."""

    search: int
    """The last of the cycle searches that the level needs."""
    order: int = 0
    """SO or RT if transactions must also take effect in that order."""

    @property
    def snapshots(self) -> bool:
        """Whether the level forbids some cycles with anti-dependencies."""
        return self.search >= _SNAPSHOTS

    def implies(self, other: Level) -> bool:
        return self.search >= other.search and self.order >= other.order


LEVELS: Mapping[str, Level] = {
    "read-committed": Level(_COMMITS),
    "snapshot-isolation": Level(_SNAPSHOTS),
    "strong-session-snapshot-isolation": Level(_SNAPSHOTS, SO),
    "strong-snapshot-isolation": Level(_SNAPSHOTS, RT),
    "serializable": Level(_SERIAL),
    "strict-serializable": Level(_SERIAL, RT),
}
"""The isolation levels by the names that Elle uses. Each comes after all that it implies."""


class Dependencies:
    """What the lists show about `ops`, which are in the order of their ends. A transaction's number is its index."""

    def __init__(self, ops: Sequence[Op], committed: Collection[int]) -> None:
        self.ops = ops
        self.committed = committed
        self.edges: Edges = {number: {} for number in range(len(ops))}

    def add(self, first: int, second: int, kind: int, key: Any = None, element: Any = None) -> None:
        """Record that `first` must come before `second`."""
        edges = self.edges[first]
        if first != second and (second not in edges or kind < edges[second][0]):
            edges[second] = (kind, key, element)

    @cached_property
    def components(self) -> list[list[int]]:
        """The groups of transactions that depend on each other. Read it only after the last `add`."""
        return list(cycles.components(self.edges))

    def successions(self, order: int) -> Iterator[tuple[int, int]]:
        """Pair each transaction with those that ended last before it began; for SO, within its session.

        The other pairs follow from these.
        """
        ops = self.ops
        groups = grouped((ops[n].client if order == SO else "", n) for n in sorted(self.committed))
        for group in groups.values():
            ended = 0
            latest: list[int] = []
            for number in sorted(group, key=lambda number: ops[number].start):
                while (op := ops[group[ended]]).end < ops[number].start:
                    if op.ok:
                        latest = [earlier for earlier in latest if ops[earlier].end >= op.start] + [
                            group[ended]
                        ]
                    ended += 1
                for earlier in latest:
                    yield earlier, number


class LevelCheck:
    """The search for what one level forbids. It leaves the graph unchanged, so that all levels can share it."""

    def __init__(self, graph: Dependencies, level: Level) -> None:
        self.graph = graph
        self.level = level
        self.ops = graph.ops
        self.undecided = ""
        """Why `conflicts` gave up."""

    @cached_property
    def edges(self) -> Edges:
        """The dependencies of the graph, and those of the level's order."""
        if not self.level.order:
            return self.graph.edges
        edges = {number: dict(own) for number, own in self.graph.edges.items()}
        for first, second in self.graph.successions(self.level.order):
            edges[first][second] = self._succession(first, second)
        return edges

    @cached_property
    def components(self) -> list[list[int]]:
        return list(cycles.components(self.edges)) if self.level.order else self.graph.components

    def anomalies(self) -> Iterator[Explanation]:
        """Yield a short forbidden cycle for each group of transactions that depend on each other."""
        for search in range(self.level.search + 1):
            yield from self._cycles(self.graph.edges, self.graph.components, search, _FORBIDDEN[search])
        if self.level.order:
            yield from self._cycles(self.edges, self.components, self.level.search, (SESSION, REAL_TIME))

    def _cycles(
        self, edges: Edges, components: Iterable[list[int]], search: int, kinds: Collection[str]
    ) -> Iterator[Explanation]:
        graph = _graph(edges, search, {number for component in components for number in component})
        for component in cycles.components(graph):
            cycle = cycles.short_cycle(graph, component)
            steps = self._steps(edges, _simple(cycle) if search == _SNAPSHOTS else cycle)
            kind = _cycle_name([edge[0] for _, _, edge in steps])
            if kind in kinds:  # otherwise an earlier search has reported this group
                yield self._explain(kind, steps)

    def conflicts(self, unread: Iterable[tuple[Any, Sequence[int]]]) -> Iterator[Explanation]:
        """Yield the groups of transactions whose unread appends fit in no order under snapshot isolation.

        `unread` maps each key to the transactions whose appends were never read. Only pairs within a component
        matter: all others can follow the order of the components. The graph must have no forbidden cycle.
        """
        if self.level.search != _SNAPSHOTS:  # a serial order is such an order, and weaker levels need none
            return
        components = self.components
        places = {number: place for place, component in enumerate(components) for number in component}
        pairs: dict[int, dict[tuple[int, int], Any]] = {}
        for key, writers in unread:
            for a, b in combinations(sorted(number for number in writers if number in places), 2):
                if places[a] == places[b]:
                    pairs.setdefault(places[a], {})[a, b] = key
        for place, keys in pairs.items():
            if conflict := self._conflict(set(components[place]), keys):
                ops = [self.ops[number] for number in conflict]
                actors = " and ".join(f"the transaction by {op.client} {times(op)}" for op in ops)
                text = (
                    f"{actors} both appended to {keys[conflict]}, so one must have seen the other's "
                    "commit. No read shows "
                    "which, but each order of the unread appends contradicts what the transactions read"
                )
                yield Explanation.of(WRITE_CONFLICT, text, ops, ops[1] if ops[1].ok else ops[0])

    def _conflict(self, component: set[int], pairs: Collection[tuple[int, int]]) -> tuple[int, int] | None:
        """Search for an order of each pair. Returns a pair of the conflict if there is certainly none.

        The graph has the snapshot of a transaction as 2n, and its commit as 2n + 1. The pairs begin in the order of
        their ends, which is nearly always right. Only those on a cycle are reversed, each in its own branch.
        """
        known = {2 * a: {2 * a + 1} for a in component}
        known.update({2 * a + 1: set() for a in component})
        for a in component:
            for b in self.edges[a].keys() & component:
                missed = self.edges[a][b][0] == RW
                known[2 * a + (not missed)].add(2 * b + missed)
        branches: list[dict[tuple[int, int], bool]] = [{}]  # the decided pairs, and whether each is reversed
        conflict = None
        for _ in range(1 + VISITS // (len(component) + len(pairs))):
            decided = branches.pop()
            graph = {node: set(successors) for node, successors in known.items()}
            for pair in pairs:
                a, b = pair[::-1] if decided.get(pair) else pair
                graph[2 * a + 1].add(2 * b)
            if (cyclic := next(cycles.components(graph), None)) is None:
                return None
            cycle = cycles.short_cycle(graph, cyclic)
            for first, second in zip(cycle, [*cycle[1:], cycle[0]], strict=True):
                if (
                    second not in known[first]
                    and (pair := (first // 2, second // 2)) in pairs
                    and pair not in decided
                ):
                    branches.append(decided | {pair: True})
                    decided = decided | {pair: False}
                    conflict = conflict or pair
            if not branches:
                return conflict
        self.undecided = (
            f"no order was found for the unread appends of {len(component):,} transactions; add reads of them"
        )
        return None

    def _succession(self, first: int, second: int) -> Dependency:
        """Return the dependency that counts between two transactions that the level's order puts in sequence."""
        known = self.graph.edges[first].get(second)
        # an anti-dependency would allow their snapshots to be concurrent
        if known is None or (known[0] == RW and self.level.search == _SNAPSHOTS):
            return self.level.order, None, None
        return known

    def _steps(self, edges: Edges, cycle: Sequence[int]) -> list[tuple[int, int, Dependency]]:
        """Return the dependencies of a cycle, skipping transactions that it enters and leaves by the level's order."""
        following = dict(zip(cycle, [*cycle[1:], cycle[0]], strict=True))
        waits = {a for a, b in following.items() if edges[a][b][0] in (SO, RT)}
        kept = [b for at, b in enumerate(cycle) if b not in waits or cycle[at - 1] not in waits]
        return [
            (a, b, self._succession(a, b) if a in waits else edges[a][b])
            for a, b in zip(kept, [*kept[1:], kept[0]], strict=True)
        ]

    def _explain(self, kind: str, steps: Sequence[tuple[int, int, Dependency]]) -> Explanation:
        """Name the transactions T1, T2, … in the order of their starts, as the report lists them."""
        last = max(range(len(steps)), key=lambda at: (self.ops[steps[at][0]].ok, steps[at][0]))
        listed = [*steps[last:], *steps[:last]][:MAX_LISTED]
        numbers = sorted({n for a, b, _ in listed for n in (a, b)}, key=lambda n: (self.ops[n].start, n))
        names = {number: f"T{place}" for place, number in enumerate(numbers, 1)}
        parts = [
            f"{names[a]} must come before {names[b]}, because "
            + _BECAUSE[how].format(a=names[a], b=names[b], key=key, element=short(element))
            for a, b, (how, key, element) in listed
        ]
        if len(steps) > MAX_LISTED:
            parts.append(f"{len(steps) - MAX_LISTED} more dependencies lead back to {names[listed[0][0]]}")
        actors = ", ".join(f"{names[n]} is by {self.ops[n].client} {times(self.ops[n])}" for n in numbers)
        text = f"{'; '.join(parts)}. {actors}"
        return Explanation.of(kind, text, (self.ops[n] for n in numbers), self.ops[listed[0][0]])


def _graph(edges: Edges, search: int, nodes: Collection[int]) -> cycles.Graph:
    """Return the graph to search.

    For snapshots, each transaction appears twice: as 2n, and as 2n + 1 for the end of an anti-dependency, from which no
    other one starts.
    """
    max_kind = (WW, WR, RT, RT)[search]
    graph = {a: [b for b, edge in edges[a].items() if edge[0] <= max_kind and b in nodes] for a in nodes}
    if search != _SNAPSHOTS:
        return graph
    doubled = {2 * a: [2 * b + (edges[a][b][0] == RW) for b in graph[a]] for a in graph}
    return doubled | {a + 1: [b for b in successors if b % 2 == 0] for a, successors in doubled.items()}


def _simple(doubled: Sequence[int]) -> list[int]:
    """Return the transactions of a cycle of the doubled graph, each once.

    Where a cycle has both nodes of a transaction, the part from 2n + 1 to 2n is a forbidden cycle too. The shortest
    such part has no other one in it.
    """
    places = {node: at for at, node in enumerate(doubled)}
    size = len(doubled)
    parts = [((places[n - 1] - at) % size, at) for n, at in places.items() if n % 2 and n - 1 in places]
    length, begin = min(parts, default=(size, 0))
    return [doubled[(begin + step) % size] // 2 for step in range(length)]


def _cycle_name(kinds: Sequence[int]) -> str:
    """Return the name of a cycle with these dependencies."""
    if RT in kinds:
        return REAL_TIME
    if SO in kinds:
        return SESSION
    if RW not in kinds:
        return G1C if WR in kinds else G0
    if kinds.count(RW) == 1:
        return G_SINGLE
    return G2 if any(kinds[at - 1] == kind == RW for at, kind in enumerate(kinds)) else G_NONADJACENT
