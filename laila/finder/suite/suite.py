"""Divides the calls of a whole run among its tests, and finds the places at which a fault can show something."""

from __future__ import annotations

import bisect
import enum
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from laila.finder.campaign import points
from laila.finder.campaign.outcome import Aim, version_of
from laila.finder.campaign.points import InjectionPoint
from laila.finder.effects.judge import gaps_in
from laila.finder.effects.names import general_name
from laila.finder.effects.recording import Background, Recording, Window
from laila.lab.remote.calls import Call, Control, Protocol, Write
from laila.lab.remote.protocols.base import as_pattern
from laila.system.display.formatting import first_few, quantity

_KNOWN_PORTS = {4222: "NATS", 9092: "Kafka", 11211: "memcached"}
_WITHOUT_TLS = {Protocol.MYSQL: "--tls-version=", Protocol.MARIADB: "--skip-ssl"}
"""The options with which servers offer no TLS. Many of their clients use it only because it is offered."""
_MAX_TESTS = 3


class Part(enum.IntEnum):
    """The part that a call plays in its request. A fault at a lower one is likelier to show a bug."""

    COMMITTING = 0
    """A COMMIT, or a write that takes effect at once."""
    UNCOMMITTED = 1
    """A write in a transaction."""
    UNREAD = 2
    """A call in an unknown protocol."""
    FETCH = 3
    """A poll that has found work."""
    AFTER_WRITE = 4
    """A read that follows a write of the same request."""
    READ = 5


@dataclass(slots=True)
class Site:
    """A point, within one kind of request.

    Attributes:
        call: One of its calls.
        is_own: Whether the test makes that call itself.
        is_awaited: Whether the test waits for it.
        tests: For each test that has it, a rank; the lowest is best.
    """

    point: InjectionPoint
    within: str
    part: Part
    call: Call
    is_own: bool
    is_awaited: bool
    version: str = ""
    tests: dict[str, tuple[object, ...]] = field(default_factory=dict)

    @property
    def aim(self) -> Aim:
        return Aim(
            tuple(sorted(self.tests, key=self.tests.__getitem__)[:_MAX_TESTS]), self.within, self.version
        )


class Suite:
    """The tests of a command and their calls, as its whole runs have shown them.

    Args:
        runs: One or more recordings of the whole command.
        background: The calls of the system while no command runs.
        patterns: The names of calls that have a varying word, with `*` for that.

    Attributes:
        windows: The tests that have passed; none if the runner is unknown, or if the calls are made outside them.
        calls: For each test, or for "" if there are none, the calls of its body and the work that they cause.
        points: The kinds of those calls.
        sites: The places at which faults are tried.
    """

    def __init__(self, runs: Sequence[Recording], background: Background, patterns: Collection[str]) -> None:
        self.runs = runs
        self._background = background
        self._patterns = patterns
        self._names: dict[str, str] = {}
        recording = runs[0]
        self.windows = {window.test: window for window in recording.run.tests}
        self.calls = self._by_test(recording, recording.run.tests)
        if not any(call in recording.roots for calls in self.calls.values() for call in calls):
            self.windows = {}
            self.calls = self._by_test(recording, ())
        per_run = [
            self.calls,
            *(self._by_test(later, later.run.tests if self.windows else ()) for later in runs[1:]),
        ]
        self.points = points.learn(
            [[self._general(call) for calls in each.values() for call in calls] for each in per_run]
        )
        self._points_by_call: dict[tuple[object, ...], InjectionPoint | None] = {}
        attempted = {call for call in recording.calls if call.write and call.rows != 0 and not call.has_error}
        self._undone = {call for call in attempted if call.uncommitted and not recording.is_committed(call)}
        self._effective = (attempted - self._undone) | set(recording.writers.values())
        self._recurring = set(map(self._kind, runs[-1].calls))
        self.sites = self._find_sites(recording)

    @property
    def nodes(self) -> set[str]:
        """The ends of the tests' calls."""
        return {end for point in self.points for end in (point.source, point.target)}

    def recurs(self, call: Call) -> bool:
        """Whether the last run has such a call too. Only a first run creates a schema, or a default setting."""
        return self._kind(call) in self._recurring

    def _kind(self, call: Call) -> tuple[str, str, bool]:
        return self.name_of(call), call.context if call.name else "", call.rows != 0

    @property
    def _all_calls(self) -> list[Call]:
        return [call for calls in self.calls.values() for call in calls]

    def claim(self, *, has_exceptions: bool = False) -> str:
        """Say what an ok verdict on faults means."""
        gaps = {*self.runs[0].gaps, *self._unwatched()}
        links = {call.link for call in self._all_calls if call in self._effective and call.target not in gaps}
        if not links:
            return "No write was judged."
        return f"No {'other ' if has_exceptions else ''}write on {', '.join(sorted(links))} was lost or repeated."

    def _unwatched(self) -> set[str]:
        """Return the databases whose rows are not read. A pooler passes its calls on to one, and has no rows."""
        statements = [call for call in self._all_calls if call.protocol.has_rows]
        return (
            {call.target for call in statements}
            - {call.source for call in statements}
            - {*self.runs[0].watched}
        )

    def unrecorded(self) -> list[str]:
        """Say which effects the recordings lack, and why."""
        recording = self.runs[0]
        unread = [call for call in self._all_calls if not call.name and call.target not in recording.watched]
        unknown = self._unwatched() - recording.row_gaps.keys()
        return [
            *sorted({f"the writes on {call.link}, because {_why_unread(call)}" for call in unread}),
            *gaps_in(recording),
            *(
                f"the rows of {node}, because it runs no server that the lab knows"
                for node in sorted(unknown)
            ),
        ]

    def without_faults(self) -> list[str]:
        """Say which writes no fault can be aimed at, and why."""
        calls = self._all_calls
        watched = self.runs[0].watched
        encrypted = [call for call in calls if call.encrypted and call.target in watched]
        texts = sorted(
            {f"faults at the calls on {call.link}, because {_why_unread(call)}" for call in encrypted}
        )
        tried = {self._write_name(call) for call in calls if call in self._effective}
        if undone := sorted({self._write_name(call) for call in calls if call in self._undone} - tried):
            texts.append(f"{_listed(undone)} that the tests roll back (only tests that commit show those)")
        idle = {self._write_name(call) for call in calls if call.rows == 0 and not call.has_error}
        if idle := idle - tried - set(undone):
            texts.append(f"{_listed(sorted(idle))} without a changed row in any test")
        scripts = {
            self._write_name(call)
            for call in calls
            if call.write is Write.SCRIPT and call.target not in watched
        }
        if scripts:
            texts.append(f"{_listed(sorted(scripts))} in a script, unless a test checks the result")
        everywhere = {
            self._write_name(call)
            for call in self._effective
            if call.name and not self._background.explains(call)
        }
        if outside := sorted(everywhere - tried - idle - set(undone)):
            texts.append(f"{_listed(outside)} that only set-up and teardown make")
        return texts

    def _write_name(self, call: Call) -> str:
        return str(self._general(call))

    def _by_test(self, recording: Recording, windows: Sequence[Window]) -> dict[str, list[Call]]:
        """Return the calls of each test.

        Asynchronous work belongs to the last test that has written something, though the next may have begun.
        """
        starts = [window.start for window in windows]
        calls = defaultdict(list)
        writer = None if windows else ""
        for call in recording.calls:
            test = writer
            if (root := recording.roots.get(call)) is not None and windows:
                window = windows[bisect.bisect_right(starts, root.start) - 1]
                test = window.test if window.start <= root.start <= window.end else None
                if test is not None and (root.write or not root.name or writer is None):
                    writer = test
            if test is not None and (root is not None or not self._background.explains(call)):
                calls[test].append(call)
        return dict(calls)

    def name_of(self, call: Call) -> str:
        if call.name not in self._names:
            self._names[call.name] = general_name(call, self._patterns)
        return self._names[call.name]

    def _general(self, call: Call) -> Call:
        return call if self.name_of(call) == call.name else replace(call, name=self.name_of(call))

    def point_of(self, call: Call) -> InjectionPoint | None:
        key = (
            call.link,
            call.port,
            call.name,
            call.context,
            *(() if call.name else (call.head, call.position, call.size)),
        )
        if key not in self._points_by_call:
            exact = {("call", as_pattern(self.name_of(call))), ("after", as_pattern(call.context))}
            selecting = [point for point in self.points if point.selects(call) and not point.encrypted]
            # A route with an id also matches its fixed neighbours.
            selecting.sort(key=lambda point: (not point.selector, -len(exact.intersection(point.selector))))
            self._points_by_call[key] = next(iter(selecting), None)
        return self._points_by_call[key]

    def _find_sites(self, recording: Recording) -> list[Site]:
        sites: dict[tuple[InjectionPoint, str], Site] = {}
        caused: dict[str, set[str]] = defaultdict(set)
        for test, calls in self.calls.items():
            window = self.windows.get(test)
            own = [call for call in calls if recording.roots.get(call) is call]
            rank = not any(call.write for call in own), window.end - window.start if window else 0.0
            for call in calls:
                if (root := recording.roots.get(call)) is not None and root is not call:
                    caused[self.name_of(root)].add(f"{call.link} {self.name_of(call) or call}")
            for call, part in self._worth_a_fault(recording, calls):
                if (point := self.point_of(call)) is None:
                    continue
                root = recording.roots.get(call)
                within = self.name_of(root) if root is not None and root is not call else ""
                site = sites.setdefault(
                    (point, within), Site(point, within, part, call, root is call, bool(root))
                )
                # The tests in which it takes effect are the best.
                if part < site.part:
                    site.part = part
                    site.call = call
                    site.tests = {}
                if part == site.part:
                    site.tests.setdefault(test, (bool(root and root.has_error), *rank))
        for site in sites.values():
            names = caused.get(site.within or (self.name_of(site.call) if site.is_own else ""))
            if site.is_own and not names:  # the application may run in the test's own process
                names = {self.name_of(call) for test in site.tests for call in self.calls[test]}
            if names:
                site.version = version_of(names)
        return _without_equivalent_reads(list(sites.values()))

    def _worth_a_fault(self, recording: Recording, calls: Sequence[Call]) -> Iterator[tuple[Call, Part]]:
        """Yield the writes of a test, and of the reads of each request only the last and the first after a write."""
        last_reads: dict[Call | None, Call] = {}
        written: set[object] = set()
        """The requests that have written, and the connections of the test itself that are in such a transaction."""
        for call in calls:
            root = recording.roots.get(call)
            session = call.link, call.operation or call.connection
            scope = session if root is call else root
            if not call.name:
                yield call, Part.UNREAD
            elif call in self._effective:
                written.add(scope)
                yield call, Part.UNCOMMITTED if call.uncommitted else Part.COMMITTING
            elif call.control is Control.COMMIT:
                if (*session, "commit") in written:
                    yield call, Part.COMMITTING
            elif root is None and (call.pushed or self._background.has_kind(call)):
                yield call, Part.FETCH
            elif call.failable and call.control is not Control.SAVEPOINT and call not in self._undone:
                if scope in written and root is not None and (root is not call or call.uncommitted):
                    written.discard(scope)
                    yield call, Part.AFTER_WRITE
                elif root is not call:
                    last_reads[root] = call
            if call in self._effective and call.uncommitted:
                written.add((*session, "commit"))
            elif not call.uncommitted:
                written -= {session, (*session, "commit")}
        yield from ((call, Part.READ) for call in last_reads.values())


def _why_unread(call: Call) -> str:
    if not call.encrypted:
        return f"{_KNOWN_PORTS.get(call.port, 'its protocol')} is not read"
    if option := _WITHOUT_TLS.get(call.protocol):
        return (
            f"its TLS is not read (add `{option}` to the command of {call.target}, or give its key in [tls])"
        )
    return f"its TLS is not read (give its key in [tls.{call.target}])"


def _without_equivalent_reads(sites: Sequence[Site]) -> list[Site]:
    """Keep one read on each link for each kind of request: a service handles their errors alike."""
    reads: dict[tuple[str, str, Part], Site] = {}
    for site in sorted(sites, key=lambda site: str(site.point)):
        if site.part in (Part.READ, Part.AFTER_WRITE):
            reads.setdefault(
                (site.point.link, site.within or (str(site.point) if site.is_own else ""), site.part), site
            )
    return [site for site in sites if site.part not in (Part.READ, Part.AFTER_WRITE)] + list(reads.values())


def _listed(names: Sequence[str]) -> str:
    return f"{quantity(len(names), 'write')} ({first_few(names)})"
