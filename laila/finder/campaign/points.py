"""Learn the injection points of a system from the calls that it makes.

A point is one kind of call on one link: a route, a method, a statement or a script, in its context. In an unknown
protocol, requests are of one kind if they begin with the same words, leaving out those that vary: words with digits,
and words that only one of the observed trials has used. Requests without words are told apart by their position in a
short connection, or else by their size. A link whose TLS is not read has one point.
"""

from __future__ import annotations

import itertools
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from urllib.parse import quote, unquote

from laila.finder.effects.names import generalized
from laila.lab.faults import fault_class
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.calls import Call, Control, without_credentials, words_of
from laila.lab.remote.protocols.base import as_pattern, is_named
from laila.system.grouping import grouped
from laila.system.texts import common_prefix

_MAX_WORDS = 3
_MIN_REPEATS = 3
"""How often a position or a size must occur to count as a kind."""
_MAX_CONTEXTS = 8
_SHORT_CONNECTION = 16
Selector = tuple[tuple[str, str], ...]
"""The options with which a request fault selects a kind of call."""
Kinds = dict[tuple[str, Selector], list[Call]]
"""The calls of each kind, by its label and its selector."""


@dataclass(frozen=True, slots=True)
class InjectionPoint:
    """One kind of call on one link. `source` is empty for clients that have no name in a schedule.

    Attributes:
        failable: The sides at which its protocol has an error.
        is_work: Whether its calls carry ids or end a transaction, unlike most housekeeping.
        polls: Whether only some of its replies have data.
        distinct: Whether no two of its requests are equal, so that a repeated one is a retry.
        repeated: Whether its source sends it more often than most others, and so several times for one operation.
    """

    source: str
    target: str
    selector: Selector = ()
    label: str = field(default="", compare=False)
    answered: bool = True
    failable: frozenset[str] = frozenset()
    encrypted: bool = False
    pushed: bool = False
    is_work: bool = False
    writes: bool = False
    polls: bool = False
    distinct: bool = False
    repeated: bool = False

    def fault(self, kind: str, **options: str) -> FaultSpec:
        groups = tuple((name,) for name in (self.source, self.target) if name)
        return FaultSpec(kind, {**dict(self.selector), **options}, groups)

    def selects(self, call: Call) -> bool:
        """Whether a fault at this point may hit a call."""
        if (call.source, call.target) != (self.source, self.target):
            return False
        options = dict(self.selector)
        if not is_named(call.name, options.get("call", "*")):
            return False
        numbers = {"port": call.port, "position": call.position, "size": call.size}
        return (
            all(options.get(name, str(number)) == str(number) for name, number in numbers.items())
            and is_named(call.context, options.get("after", "*"))
            and _contains(call.head, options.get("match", ""))
        )

    @property
    def link(self) -> str:
        return f"{self.source or 'others'}→{self.target}"

    def __str__(self) -> str:
        return f"{self.link} {self.label or ':'.join(map('='.join, self.selector)) or 'any request'}"


def is_request_fault(spec: FaultSpec) -> bool:
    return issubclass(fault_class(spec), RequestFault)


def with_timeout(spec: FaultSpec, seconds: float) -> FaultSpec:
    """Limit how long a request fault waits for its call, unless it has a limit already."""
    if not is_request_fault(spec) or spec.timing.timeout:
        return spec
    return replace(spec, timing=replace(spec.timing, timeout=round(seconds, 1) or 0.1))


def concerns(spec: FaultSpec, call: Call) -> bool:
    """Whether a fault may hit a call: by its selection of requests, or by the nodes at the call's ends."""
    if not is_request_fault(spec):
        return any({call.source, call.target} & set(group) for group in spec.groups)
    *sources, targets = spec.groups or ((call.target,),)
    is_on_link = call.target in targets and all(call.source in group for group in sources)
    return is_on_link and InjectionPoint(call.source, call.target, tuple(spec.options.items())).selects(call)


def learn(trials: Sequence[Sequence[Call]]) -> list[InjectionPoint]:
    """Return the points of all links, given the calls of each observed trial."""
    # What every trial has seen. A size may grow with an id, for example.
    stable = set.intersection(
        *(
            {part for call in trial for part in (call.name, call.size, *words_of(call.head))}
            for trial in trials
        )
    )
    links = grouped(((call.source, call.target, call.port), call) for call in itertools.chain(*trials))
    ports = Counter((source, target) for source, target, _ in links)
    counts: dict[InjectionPoint, int] = {}
    for (source, target, port), calls in sorted(links.items()):
        by_port = (("port", str(port)),) if ports[source, target] > 1 else ()
        for (label, selector), group in _kinds(calls, stable).items():
            if label and by_port:
                label += f" on port {port}"
            counts[_point(group, by_port + selector, label)] = len(group)
    return [replace(point, repeated=_is_repeated(point, counts)) for point in counts]


def discover(known: Sequence[InjectionPoint], calls: Sequence[Call]) -> list[InjectionPoint]:
    """Return the points of those calls that belong to none of the known ones."""
    specific = [point for point in known if point.selector or point.encrypted]
    kinds = {(call.link, call.port, call.name, call.context, call.head): call for call in calls}
    new = [call for call in kinds.values() if not any(point.selects(call) for point in specific)]
    return [point for point in learn([new]) if dict(point.selector).keys() & {"call", "match"}]


def _point(calls: Sequence[Call], selector: Selector, label: str) -> InjectionPoint:
    replies = [call for call in calls if call.end]
    ids = {id for call in calls for id in (*call.ids, *call.reply_ids)}
    return InjectionPoint(
        calls[0].source,
        calls[0].target,
        selector,
        label,
        answered=bool(replies),
        failable=frozenset(side for call in calls for side in call.failable),
        encrypted=all(call.encrypted for call in calls),
        pushed=all(call.pushed for call in calls),
        is_work=len(ids) >= _MIN_REPEATS or any(call.name and call.context for call in calls),
        writes=any(call.write or call.control is Control.COMMIT for call in calls),
        polls=len({call.empty for call in replies}) > 1,
        distinct=len({call.digest for call in calls}) == len(calls),
    )


def _is_repeated(point: InjectionPoint, counts: Mapping[InjectionPoint, int]) -> bool:
    """Whether a source makes this call much more often than its others.

    Only points with a pattern are compared, because each of the others may stand for several kinds of request.
    """
    siblings = [
        other
        for other in counts
        if other.source == point.source and dict(other.selector).keys() & {"call", "match"}
    ]
    return point in siblings and counts[point] >= 1.5 * statistics.median_low(
        counts[other] for other in siblings
    )


def _kinds(calls: Sequence[Call], stable: Collection[object]) -> Kinds:
    """Group the calls of one link."""
    kinds = _named_kinds([call for call in calls if call.name], stable)
    kinds |= _raw_kinds([call for call in calls if not (call.name or call.encrypted)], stable)
    kinds = {key: kinds[key] for key in sorted(kinds)}
    with_kind = {call for group in kinds.values() for call in group}
    rest = [call for call in calls if call not in with_kind]
    if not kinds or len(rest) >= _MIN_REPEATS:
        kinds["", ()] = rest
    return kinds


# -- known protocols


def _named_kinds(calls: Sequence[Call], stable: Collection[object]) -> Kinds:
    general = generalized(calls, stable)
    kinds: Kinds = defaultdict(list)
    for call in calls:
        name = general[call.name]
        selector: Selector = (("call", as_pattern(name)),)
        if call.context:
            name = f"{name} after {call.context}"
            selector = (*selector, ("after", as_pattern(call.context)))
        kinds[name, selector].append(call)
    return dict(kinds)


# -- unknown protocols


def _raw_kinds(calls: Sequence[Call], stable: Collection[object]) -> Kinds:
    def pattern_of(head: str) -> str:
        return "*".join([word for word in words_of(head) if word in stable][:_MAX_WORDS])

    short_lived = sum(call.position == 1 for call in calls) * _SHORT_CONNECTION >= len(calls)
    groups: dict[tuple[str, str], list[Call]] = defaultdict(list)
    for call in calls:
        if pattern := pattern_of(call.head):
            groups["match", pattern].append(call)
        elif short_lived:
            groups["position", str(call.position)].append(call)
        elif call.size in stable:
            groups["size", str(call.size)].append(call)
    kinds: Kinds = {}
    for (option, value), group in groups.items():
        if option == "match":
            selector = _unambiguous(value, group, calls)
            for after, part in _by_context(group, [pattern_of(call.context) for call in group], value):
                kinds["", selector + after] = part
        elif len(group) >= _MIN_REPEATS:
            kinds["", ((option, value),)] = group
    return kinds


def _by_context(
    calls: list[Call], contexts: Sequence[str], own: str
) -> Iterator[tuple[Selector, list[Call]]]:
    """Split requests without arguments, such as COMMIT, by the request before them, which decides what they do.

    One that follows itself is a poll.
    """
    known = set(contexts) - {""}
    if len({call.head for call in calls}) > 1 or own in known or not 1 < len(known) <= _MAX_CONTEXTS:
        yield (), calls
        return
    for context in known:
        part = [call for call, before in zip(calls, contexts, strict=True) if before == context]
        yield (("after", f"*{context}*"),), part


def _contains(head: str, pattern: str) -> bool:
    parts = (re.escape(unquote(part, encoding="latin-1")) for part in pattern.split("*"))
    return bool(re.search(".*".join(parts), head, re.IGNORECASE | re.DOTALL))


def _unambiguous(pattern: str, group: Sequence[Call], calls: Sequence[Call]) -> Selector:
    """Narrow a pattern that other kinds match too, as a script matches `GET`: by its first bytes, or by its size."""
    own = set(group)
    rivals = [call for call in calls if call not in own and _contains(call.head, pattern)]
    if not rivals:
        return (("match", pattern),)
    texts = [without_credentials(call.head) for call in group]
    common = common_prefix(texts)
    first_word = pattern.partition("*")[0]
    if first_word in common:
        for length in range(common.index(first_word) + len(first_word), len(common) + 1):
            if not any(common[:length].lower() in call.head.lower() for call in rivals):
                return (("match", quote(common[:length], encoding="latin-1")),)
    size, _ = Counter(call.size for call in group).most_common(1)[0]
    return ("match", pattern), ("size", str(size))
