"""Select the links that a network fault affects, as directed routes from one node to another.

`@node1` separates node1 from all others, `@node1/node2.node3` one group from the other, and `@*` every pair. If no
nodes are named, a random one is separated from the others. A partition can also have a shape, whose nodes are chosen at
random. The test's own process is an end only if the fault names it, as in `@test/node1`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from laila.errors import BadConfig
from laila.lab.faults.base import FaultContext, named
from laila.lab.faults.schedule import ALL, FaultSpec

Route = tuple[str, str]
"""(from, to): the traffic from one node to the other, on connections that either of them opened."""
Groups = tuple[tuple[str, ...], ...]


@dataclass(frozen=True, slots=True)
class LinkSelection:
    """The affected routes, the others, and the nodes that the report shades."""

    affected: tuple[Route, ...]
    unaffected: tuple[Route, ...]
    nodes: tuple[str, ...]

    @property
    def links(self) -> tuple[Route, ...]:
        """The pairs of nodes with an affected route, each once."""
        return once(self.affected)

    @property
    def unaffected_links(self) -> tuple[Route, ...]:
        """The pairs of nodes without an affected route."""
        affected = set(self.links)
        return tuple(link for link in once(self.unaffected) if link not in affected)

    @property
    def ends(self) -> tuple[str, ...]:
        """Both ends of every affected route: nodes, and perhaps the test."""
        return tuple(dict.fromkeys(itertools.chain.from_iterable(self.affected)))


def once(routes: Iterable[Route]) -> tuple[Route, ...]:
    """Return each pair of nodes once, regardless of direction."""
    return tuple(dict.fromkeys((min(route), max(route)) for route in routes))


def both(links: Iterable[Route]) -> tuple[Route, ...]:
    """Both directions of each pair."""
    return tuple(route for a, b in links for route in ((a, b), (b, a)))


def of(names: Sequence[str], affected: Iterable[Route], shaded: Iterable[str]) -> LinkSelection:
    """Build a LinkSelection in which these routes are affected. `names` are all nodes, without the test.

    If only the test is `shaded`, the nodes at the other ends of its routes take its place.
    """
    chosen = tuple(dict.fromkeys(affected))
    ends = list(itertools.chain.from_iterable(chosen))
    routes = itertools.permutations(dict.fromkeys([*names, *ends]), 2)
    unaffected = tuple(route for route in routes if route not in set(chosen))
    nodes = [name for name in shaded if name in names] or [name for name in ends if name in names]
    return LinkSelection(chosen, unaffected, tuple(dict.fromkeys(nodes)))


def groups_of(context: FaultContext, spec: FaultSpec) -> Groups:
    """Like `base.named`, but `*` gives one group per node. Raises BadConfig if a node is in two groups."""
    if spec.groups == ((ALL,),):
        return tuple((name,) for name in context.names)
    groups = named(context, spec, with_test=True)
    every = list(itertools.chain.from_iterable(groups))
    if twice := sorted({name for name in every if every.count(name) > 1}):
        raise BadConfig(f"{spec}: {', '.join(twice)} cannot be on two sides")
    return groups


def between(context: FaultContext, spec: FaultSpec) -> LinkSelection:
    """Select both directions between the groups. A single group is separated from all other nodes."""
    groups = groups_of(context, spec)
    pairs = itertools.combinations(_opposing_groups(context, groups), 2)
    return of(
        context.names,
        both(route for pair in pairs for route in itertools.product(*pair)),
        _shaded_nodes(groups),
    )


def towards(context: FaultContext, spec: FaultSpec) -> LinkSelection:
    """Select only the routes from the first group to the second, or to all others.

    Raises BadConfig for three groups.
    """
    groups = groups_of(context, spec)
    if spec.groups != ((ALL,),) and len(groups) > 2:
        raise BadConfig(f"{spec}: this fault takes at most two groups; write @NODE/NODE.NODE")
    selection = _opposing_groups(context, groups)
    return of(context.names, itertools.product(selection[0], selection[1]), groups[0])


def _opposing_groups(context: FaultContext, groups: Groups) -> Groups:
    """Oppose a single group to all other nodes; without other nodes, each node becomes a group."""
    if len(groups) > 1:
        return groups
    others = tuple(name for name in context.names if name not in groups[0])
    return (groups[0], others) if others else tuple((name,) for name in groups[0])


def _shaded_nodes(groups: Sequence[Sequence[str]]) -> list[str]:
    """The nodes that the report shades: all groups but the largest, or all groups if they have the same size."""
    largest = max(groups, key=len)
    alone = len(groups) == 1 or all(len(group) == len(largest) for group in groups)
    return [name for group in groups if alone or group is not largest for name in group]


SHAPES: Mapping[str, tuple[int, Callable[[int, int, int], bool]]] = {
    "pair": (2, lambda a, b, count: b == 1),
    "halves": (2, lambda a, b, count: a < count // 2 <= b),
    "majority": (2, lambda a, b, count: a < max(1, (count - 1) // 2) <= b),
    "bridge": (3, lambda a, b, count: 0 < a < (count + 1) // 2 <= b),
    "ring": (4, lambda a, b, count: 1 < b - a < count - 1),
}
"""For each partition shape: the minimum number of nodes, and a function that says whether the nodes at positions a < b
in a list of `count` nodes are separated."""


def shaped(context: FaultContext, spec: FaultSpec, shape: str) -> LinkSelection:
    """Build a partition of this shape. Raises BadConfig for an unknown shape, named nodes or too few nodes."""
    if shape not in SHAPES:
        raise BadConfig(f"{spec}: unknown shape {shape!r}; choose from {', '.join(SHAPES)}")
    if spec.groups:
        raise BadConfig(f"{spec}: a shape chooses its own nodes; specify either nodes or a shape")
    minimum, separated = SHAPES[shape]
    if (count := len(context.names)) < minimum:
        raise BadConfig(f"{spec}: a {shape} needs {minimum} nodes or more, not {count}")
    names = context.rng.sample(context.names, count)
    pairs = itertools.combinations(range(count), 2)
    links = [(names[a], names[b]) for a, b in pairs if separated(a, b, count)]
    return of(
        context.names,
        both(links),
        _shaded_nodes([list(dict.fromkeys(side)) for side in zip(*links, strict=True)]),
    )


def shown(routes: Sequence[Route], limit: int = 4) -> str:
    """Format routes for a message: `node1-node2` for both directions, `node1→node2` for one."""
    links = once(routes)
    have = set(routes)
    labels = [
        f"{a}-{b}" if {(a, b), (b, a)} <= have else f"{a}→{b}" if (a, b) in have else f"{b}→{a}"
        for a, b in links
    ]
    rest = len(labels) - limit
    return ", ".join(labels[:limit]) + (f" and {rest} more" if rest > 0 else "")
