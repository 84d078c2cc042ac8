"""Cycles in a directed graph whose nodes are numbers. Nothing here recurses: a path may have 100,000 nodes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

Graph = Mapping[int, Collection[int]]
"""The successors of every node. Each successor is a node too, and no node is its own successor."""
VISITS_PER_NODE = 20
"""How many nodes the search for a shorter cycle may visit, per node of a component."""


def components(graph: Graph) -> Iterator[list[int]]:
    """Yield the strongly connected components that have a cycle, in linear time (Tarjan, 1972)."""
    low: dict[int, int] = {}  # the lowest place on the stack that a node reaches
    stack: list[int] = []
    finished = len(graph)
    for root in graph:
        if root in low:
            continue
        low[root] = 0
        stack.append(root)
        path = [(root, 0, iter(graph[root]))]
        while path:
            node, place, successors = path[-1]
            for successor in successors:
                if successor not in low:
                    low[successor] = len(stack)
                    path.append((successor, len(stack), iter(graph[successor])))
                    stack.append(successor)
                    break
                if low[successor] < low[node]:
                    low[node] = low[successor]
            else:
                path.pop()
                if low[node] < place:
                    parent = path[-1][0]
                    low[parent] = min(low[parent], low[node])
                    continue
                component = stack[place:]
                del stack[place:]
                for member in component:
                    low[member] = finished
                if len(component) > 1:
                    yield component


def short_cycle(graph: Graph, component: Sequence[int]) -> list[int]:
    """Return the nodes of a short cycle of a component, in their order. It prefers nodes with low numbers.

    The shortest cycle would take quadratic time, so the search ends after VISITS_PER_NODE visits per node.
    """
    inside = set(component)
    visits = VISITS_PER_NODE * len(component)
    best: list[int] = []
    for start in sorted(component):
        cycle, visited = _through(graph, inside, start, len(best) - 1 if best else len(component))
        best = cycle or best
        visits -= visited
        if len(best) == 2 or visits < 0:
            break
    return best


def _through(graph: Graph, inside: Collection[int], start: int, max_length: int) -> tuple[list[int], int]:
    """Search breadth first for a cycle through `start` of at most `max_length` nodes. Returns it and the number of
    visits.
    """
    parents = {start: start}
    level = [start]
    while level and max_length:
        following = []
        for node in level:
            if start in graph[node]:
                cycle = [node]
                while cycle[-1] != start:
                    cycle.append(parents[cycle[-1]])
                return cycle[::-1], len(parents)
            for successor in graph[node]:
                if successor in inside and successor not in parents:
                    parents[successor] = node
                    following.append(successor)
        level = following
        max_length -= 1
    return [], len(parents)
