"""Learn the injection points of a system from the requests that it sends without faults.

A point is one kind of request on one link. Requests are of one kind if they begin with the same words, leaving out
those that vary: words with digits, and words that only one of the observed trials has used. Requests without words,
such as encrypted ones, are told apart by their position in a short connection, or else by their size.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from laila.lab.faults.schedule import FaultSpec

MAX_POINTS = 16
"""The number of kinds of request that are kept for each link. One more point stands for all others."""
_MAX_WORDS = 3
_MIN_REPEATS = 3
"""How often a position or a size must occur to count as a kind."""
_WORD = re.compile(r"(?<![\w-])[A-Za-z][A-Za-z_-]{2,23}(?![\w-])", re.ASCII)
_IGNORED = re.compile(r"(?is) HTTP/1\.[01]\r\n.*|\?\w+=.*|(?:(?<=\bauth)|(?<=pass)|(?<=token)|(?<=secret)).*")
"""Headers and query strings say little about a request, and what follows these words may be a credential."""
Selector = tuple[tuple[str, str], ...]
"""The options with which a request fault selects a kind of request."""


@dataclass(frozen=True, slots=True)
class ObservedRequest:
    """A request that the proxy in front of `target` has recorded. `head` is its beginning; empty under TLS."""

    source: str
    target: str
    port: int
    position: int
    size: int
    head: str
    answered: bool = False

    @property
    def words(self) -> list[str]:
        return _WORD.findall(_IGNORED.sub("", self.head))


@dataclass(frozen=True, slots=True)
class InjectionPoint:
    """One kind of request on one link. `source` is empty for clients that have no name in a schedule."""

    source: str
    target: str
    selector: Selector = ()
    answered: bool = True

    def fault(self, kind: str, **options: str) -> FaultSpec:
        groups = tuple((name,) for name in (self.source, self.target) if name)
        return FaultSpec(kind, {**dict(self.selector), **options}, groups)

    @property
    def link(self) -> str:
        return f"{self.source or 'others'}→{self.target}"

    def __str__(self) -> str:
        return f"{self.link} {':'.join(map('='.join, self.selector)) or 'any request'}"


def learn(trials: Sequence[Sequence[ObservedRequest]]) -> list[InjectionPoint]:
    """Return the points of all links, given the requests of each observed trial."""
    stable = set.intersection(*({word for one in requests for word in one.words} for requests in trials))
    links: dict[tuple[str, str, int], list[ObservedRequest]] = defaultdict(list)
    for request in (one for requests in trials for one in requests):
        links[request.source, request.target, request.port].append(request)
    ports = Counter((source, target) for source, target, _ in links)
    return [
        InjectionPoint(
            source, target, (("port", str(port)),) * (ports[source, target] > 1) + selector, answered
        )
        for (source, target, port), requests in sorted(links.items())
        for selector, answered in _kinds(requests, stable).items()
    ]


def _kinds(requests: Sequence[ObservedRequest], stable: set[str]) -> Mapping[Selector, bool]:
    """Return the selector of each kind of request on one link, and whether such requests get replies."""
    short_lived = sum(one.position == 1 for one in requests) * MAX_POINTS >= len(requests)
    groups: dict[Selector, list[ObservedRequest]] = defaultdict(list)
    for one in requests:
        if words := [word for word in one.words if word in stable][:_MAX_WORDS]:
            option = "match", "*".join(words)
        else:
            option = ("position", str(one.position)) if short_lived else ("size", str(one.size))
        groups[option,].append(one)
    kinds = [key for key, group in groups.items() if key[0][0] == "match" or len(group) >= _MIN_REPEATS]
    kinds = sorted(kinds, key=lambda key: (key[0][0] != "match", -len(groups[key])))[:MAX_POINTS]
    found = {key: any(one.answered for one in groups[key]) for key in sorted(kinds)}
    if len(found) < len(groups):
        found[()] = any(one.answered for one in requests)
    return found
