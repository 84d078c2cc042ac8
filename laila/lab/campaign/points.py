"""Learn the injection points of a system from the requests that it sends without faults.

A point is one kind of request on one link. Requests are of one kind if they begin with the same words, leaving out
those that vary: words with digits, and words that only one of the observed trials has used. Requests without words,
such as encrypted ones, are told apart by their position in a short connection, or else by their size.
"""

from __future__ import annotations

import os
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from urllib.parse import quote

from laila.lab.faults.schedule import FaultSpec

MAX_POINTS = 16
"""The number of kinds of request that are kept for each link. One more point stands for all others."""
_MAX_WORDS = 3
_MIN_REPEATS = 3
"""How often a position or a size must occur to count as a kind."""
_WORD = re.compile(r"(?<![\w-])[A-Za-z][A-Za-z_-]{2,23}(?![\w-])", re.ASCII)
_IGNORED = re.compile(
    r"""(?isx) (?:
        \ HTTP/1\.[01]\r\n | \?\w+=                        # headers and query strings say little about a request
        | (?<=\bauth) | (?<=pass) | (?<=token) | (?<=secret)  # a credential may follow
        | (?<=plain) | (?<=login) | (?<=mqtt)
        | \A(?-i:p)\x00                                     # PostgreSQL's password message
    ) .*"""
)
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
    def text(self) -> str:
        """The part of the head that may appear in a selector."""
        return _IGNORED.sub("", self.head)

    @property
    def words(self) -> list[str]:
        return _WORD.findall(self.text)


@dataclass(frozen=True, slots=True)
class InjectionPoint:
    """One kind of request on one link. `source` is empty for clients that have no name in a schedule."""

    source: str
    target: str
    selector: Selector = ()
    answered: bool = True
    repeated: bool = False
    """Whether its source sends it more often than most others, and so probably several times for one operation."""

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
    # Both the words and the sizes that every trial has seen. A size may grow with an id, for example.
    stable = set.intersection(
        *({part for one in trial for part in (*one.words, one.size)} for trial in trials)
    )
    links: dict[tuple[str, str, int], list[ObservedRequest]] = defaultdict(list)
    for request in (one for trial in trials for one in trial):
        links[request.source, request.target, request.port].append(request)
    ports = Counter((source, target) for source, target, _ in links)
    counts: dict[InjectionPoint, int] = {}
    for (source, target, port), requests in sorted(links.items()):
        by_port = (("port", str(port)),) if ports[source, target] > 1 else ()
        for selector, group in _kinds(requests, stable).items():
            answered = any(one.answered for one in group)
            counts[InjectionPoint(source, target, by_port + selector, answered)] = len(group)
    return [replace(point, repeated=_is_repeated(point, counts)) for point in counts]


def _is_repeated(point: InjectionPoint, counts: Mapping[InjectionPoint, int]) -> bool:
    """Compare only points with a pattern, because each of the others may stand for several kinds of request."""
    siblings = [one for one in counts if one.source == point.source and "match" in dict(one.selector)]
    return point in siblings and counts[point] >= 1.5 * statistics.median_low(counts[one] for one in siblings)


def _kinds(
    requests: Sequence[ObservedRequest], stable: Collection[object]
) -> dict[Selector, Sequence[ObservedRequest]]:
    """Group the requests of one link by the selector of their kind."""
    short_lived = sum(one.position == 1 for one in requests) * MAX_POINTS >= len(requests)
    groups: dict[tuple[str, str], list[ObservedRequest]] = defaultdict(list)
    for one in requests:
        if words := [word for word in one.words if word in stable][:_MAX_WORDS]:
            groups["match", "*".join(words)].append(one)
        elif short_lived:
            groups["position", str(one.position)].append(one)
        elif one.size in stable:
            groups["size", str(one.size)].append(one)
    kinds = [key for key, group in groups.items() if key[0] == "match" or len(group) >= _MIN_REPEATS]
    kinds = sorted(kinds, key=lambda key: (key[0] != "match", -len(groups[key])))[:MAX_POINTS]
    found: dict[Selector, Sequence[ObservedRequest]] = {}
    for option, value in sorted(kinds):
        group = groups[option, value]
        found[_unambiguous(value, group, requests) if option == "match" else ((option, value),)] = group
    if not found or len(requests) - sum(map(len, found.values())) >= _MIN_REPEATS:
        found[()] = requests
    return found


def _unambiguous(
    pattern: str, group: Sequence[ObservedRequest], requests: Sequence[ObservedRequest]
) -> Selector:
    """Narrow a pattern that other kinds match too, as a script matches `GET`: by its first bytes, or by its size."""
    own = set(group)
    rivals = [
        one for one in requests if one not in own and fnmatchcase(one.head.lower(), f"*{pattern.lower()}*")
    ]
    if not rivals:
        return (("match", pattern),)
    common = os.path.commonprefix([one.text for one in group])  # noqa: RUF071  these are not paths
    first_word = pattern.partition("*")[0]
    if first_word in common:
        for length in range(common.index(first_word) + len(first_word), len(common) + 1):
            if not any(common[:length].lower() in one.head.lower() for one in rivals):
                return (("match", quote(common[:length], encoding="latin-1")),)
    size, _ = Counter(one.size for one in group).most_common(1)[0]
    return ("match", pattern), ("size", str(size))
