"""Races the requests that the agents report, beside the tests, and collects one finding for each cause."""

from __future__ import annotations

import os
import threading
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path

from laila.errors import LabError
from laila.finder.campaign.harness import Ledger, OutOfTime
from laila.finder.campaign.options import Scope
from laila.finder.effects.case import Setting
from laila.finder.effects.recording import Recording
from laila.finder.effects.rows import Masker, RowChange, is_time
from laila.finder.races.experiment import (
    ALONE,
    FORWARD,
    ChangesNothing,
    Experiment,
    Impossible,
    Schedule,
    Unfaithful,
)
from laila.finder.races.in_process import messages
from laila.finder.races.in_process.agents import AgentGone, Link, ProcessCopy, listening
from laila.finder.races.in_process.calls import TestRequest, route_name
from laila.finder.races.in_process.lending import NoShadow, Shadows
from laila.finder.races.in_process.planning import InProcessRace, Planner
from laila.finder.races.in_process.routes import Routes
from laila.finder.races.in_process.stage import CopyStage, Hanging, Unusable
from laila.finder.races.pairs import shared_table
from laila.finder.races.shadows.base import Dialect, QueryError, Snapshot
from laila.finder.races.shadows.shadow import DIALECTS, Shadow
from laila.finder.races.tally import Tally
from laila.lab.remote.calls import Outcome, Protocol
from laila.lab.report import run_folder
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.signals import uninterruptible

_MAX_SHADOWS = 4
"""How many races run at once."""
_MAX_WAITING = 8
"""How many copies may exist before the next test waits for them."""
_MAX_COPIES = 48
"""The number of copies at which even a request within a test waits, because each copy takes memory."""
_OUT_OF_TIME = "the time had ended"
_SQLITE = (
    "The tests ran on SQLite, which has no row locks and allows one writer at a time, so races within transactions "
    "stay hidden. If production uses PostgreSQL or MySQL, run the tests on that: {}."
)
_SWITCHES = {
    "Django": 'set DATABASES["default"]["ENGINE"] to "django.db.backends.postgresql" in the test settings',
    "SQLAlchemy": "give the tests' engine a URL such as postgresql://localhost/test",
    "SQL": "connect them to such a server",
}


class InProcessSearch:
    """The races of one run of a command. Each agent's link has a thread of its own.

    Example:
        with search.listening(directory / "socket"):
            subprocess.run(argv, env=with_hooks)
        print(search.tally.summary, search.errors)
    """

    def __init__(self, ledger: Ledger, progress: ProgressDisplay, scope: Scope) -> None:
        self._ledger = ledger
        self._progress = progress
        self._scope = scope
        self.tally = Tally(ledger, progress, scope)
        self._planner = Planner()
        self._routes = Routes(self.tally)
        self._shadows = Shadows(min(_MAX_SHADOWS, os.cpu_count() or 1))
        self._changed = threading.Condition()
        """Guards the ledger, the planner, the routes and the tally, and announces the end of a copy."""
        self._copies = Counter[int]()
        """The number of unfinished copies of each test process that has not ended its last test."""
        self._links: set[Link] = set()
        self._readers: dict[messages.Database, Dialect] = {}
        self._succeeded = Counter[tuple[str, str]]()
        """Successful requests by method and route. In Node, each success of the first run is then subtracted."""
        self._errors: dict[str, None] = {}
        self._remarks: dict[str, None] = {}
        self._has_statements = False
        self._is_stopping = False

    @contextmanager
    def listening(self, socket: Path) -> Iterator[None]:
        """Serve the agents of a command that runs in this block. Afterwards the ledger has the results."""
        self._is_stopping = False
        try:
            with self._ledger.agenda.growing(), listening(socket, self._converse):
                try:
                    yield
                    with self._changed:
                        self._changed.wait_for(lambda: not self._copies.total())
                finally:
                    with uninterruptible():
                        self.stop()
        finally:
            self.tally.conclude()
            self._ledger.coverage.routes = self._routes.details() if self.has_requests else {}

    @property
    def has_requests(self) -> bool:
        return bool(self._routes.requested)

    @property
    def remarks(self) -> list[str]:
        return list(self._remarks)

    @property
    def errors(self) -> list[str]:
        """The reasons why the search cannot pass, even without a finding."""
        return [*self._shadows.errors, *self._errors]

    def why_nothing_was_raced(self) -> str:
        """Explain a search without any writing request; empty if there was one."""
        requested = self._routes.requested
        scope = self._scope
        if scope.test and not requested:
            return f"the command has no test {scope.test} that sends a request"
        if not requested and self.tally.unjudged:
            return f"the lab did not see {next(iter(self.tally.unjudged))}"
        if not requested:
            return (
                "the tests sent no request to an application in their own process. The lab sees Django, Flask, "
                "FastAPI, Starlette and supertest, unless a wrapper such as tox drops its environment variables. "
                "A running service must be in a compose file, which is named before the --"
            )
        if mismatch := scope.mismatch(requested):
            return mismatch
        if not self._has_statements:
            return "no request used a database through a library that the lab knows (docs/test/races.md lists them)"
        return ""

    def stop(self) -> None:
        """End all copies, and remove the shadows."""
        with self._changed:
            self._is_stopping = True
            for link in self._links:
                link.close()
            self._changed.wait_for(lambda: not self._copies.total())
        self._shadows.remove_all()

    # -- the agents

    def _converse(self, link: Link) -> None:
        try:
            match greeting := link.greeting():
                case messages.FirstWrite():
                    self._follow_write(link, greeting)
                case messages.Read():
                    self._note(TestRequest.of(greeting.exchange))
                case messages.Expected():
                    self._expect(TestRequest.of(greeting.exchange))
                case messages.Pause():
                    self._pause(greeting)
                case messages.KeeperStarted():
                    self._shadows.welcome(link, greeting)
                case messages.Dropped():
                    self._shadows.remove(self._shadows[greeting.shadow])
                case messages.Problem():
                    self.tally.unjudged[f"some requests, because {greeting.text}"] = None
        except AgentGone, NoShadow:
            pass  # the command's exit code tells of the first, and `errors` of the second
        except Exception as error:
            self._errors[f"the lab has failed with {type(error).__name__}: {error}"] = None
            trace = traceback.format_exc().encode(errors="backslashreplace")
            run_folder.append_log(self._ledger.directory / "logs" / "lab.log", trace, self._ledger.passwords)

    def _pause(self, pause: messages.Pause) -> None:
        with self._changed:
            if not pause.is_last:
                self._changed.wait_for(lambda: self._copies.total() <= _MAX_WAITING)
                return
            self._changed.wait_for(lambda: not self._copies[pause.process])
            del self._copies[pause.process]
            if not self._copies:  # the last teardown may stop the server
                self._shadows.remove_all()

    def _note(self, request: TestRequest) -> None:
        with self._changed:
            if not request.exchange.has_unflushed_changes:  # some of its writes are those of its test
                self.tally.own_writes.note(request.footprint)
            self._routes.note_request(request)
            self._has_statements |= bool(request.statements)
            if request.exchange.response.status < HTTPStatus.BAD_REQUEST and not request.exchange.is_repeated:
                self._succeeded[request.exchange.method, route_name(request.exchange.route)] += 1
            if (obstacle := request.exchange.obstacle) and request.call.write:
                self.tally.note_untried(request.call.name, obstacle)

    def _expect(self, request: TestRequest) -> None:
        call = request.call
        exchange = request.exchange
        with self._changed:
            key = exchange.method, route_name(exchange.route)
            self._succeeded[key] -= 1
            if self._succeeded[key] < 0:
                self._routes.note_request(request)
                self._has_statements = True  # they may have been in the run that is not observed
                if call.write and self._scope.selects(call.name, self._scope.test):
                    self.tally.note_untried(call.name, exchange.obstacle)

    def _follow_write(self, link: Link, write: messages.FirstWrite) -> None:
        snapshot = None
        obstacle = ""
        try:
            snapshot = self._snapshot(link, write)
        except LabError as error:
            obstacle = f"the rows before it could not be read: {error}"
        self._note(request := TestRequest.of(link.finish_request(), write.test))
        if not request.writes:
            return
        if snapshot and write.database.protocol == Protocol.MONGODB:
            snapshot = _with_new_collections(snapshot, self._shadows[write.shadow], request)
        with self._changed:
            if not self._scope.selects(request.call.name, request.test):
                self._routes.skipped.add(request.call.name)
                return
            if (obstacle := obstacle or _obstacle_in(request)) or snapshot is None:
                self.tally.note_untried(request.call.name, obstacle)
                return
            self._changed.wait_for(lambda: self._copies.total() < _MAX_COPIES)
            races = list(filter(self._admit, self._planner.races_of(write.process, request, snapshot)))
            if not races or self._is_stopping:
                return
            earlier = [attempt for race in races for attempt in race.kind.attempts]
            is_tried = threading.Event()
            for race in races:
                race.kind.attempts.append(is_tried)
            self._copies[write.process] += 1
            self._links.add(link)
        try:
            self._race_in_copy(link, write, races, earlier)
        finally:
            is_tried.set()
            with self._changed:
                self._copies[write.process] -= 1
                self._links.discard(link)
                self._changed.notify_all()

    def _snapshot(self, link: Link, write: messages.FirstWrite) -> Snapshot:
        database = write.database
        if database.protocol not in DIALECTS:
            raise LabError(f"{database.protocol} is not supported")
        if database.protocol == Protocol.SQLITE:
            self._remarks[_SQLITE.format(_SWITCHES[database.library])] = None
        if write.shadow:
            return self._shadows[write.shadow].snapshot()
        return self._readers.setdefault(database, DIALECTS[database.protocol]()).snapshot(link.query)

    def _admit(self, race: InProcessRace) -> bool:
        kind = race.kind
        if not kind.attempts and not self._ledger.agenda.admit(kind.candidate):
            self._routes.skipped.add(str(race))
            return False
        if kind.wants_attempt and self._ledger.limit.has_passed:
            self.tally.note_untried(str(race), _OUT_OF_TIME, kind.candidate)
            return False
        return kind.wants_attempt

    # -- the races of one copy

    def _race_in_copy(
        self,
        link: Link,
        write: messages.FirstWrite,
        races: list[InProcessRace],
        earlier: Sequence[threading.Event],
    ) -> None:
        """Copy the test's process, and try the races there.

        A copy stands by until the earlier requests of its kinds have been tried, and is usually not needed then.
        """
        try:
            copy = ProcessCopy(link)
            for attempt in earlier:
                attempt.wait()
            if all(race.kind.is_settled for race in races):
                return
            with self._shadow_for(copy, write, races[0].snapshots[0]) as shadow:
                self._enter(copy, shadow, races[0])
                try:
                    while races:
                        if not races[0].kind.is_settled:
                            self._race(copy, shadow, races[0], write.database.library)
                        del races[0]
                except Unusable as error:
                    self._give_up(races, str(error))
                    if isinstance(error, Hanging):  # another attempt would take as long
                        races[0].kind.is_settled = True
                        races[0].kind.hangs = True
        except OutOfTime:
            with self._changed:
                for race in races:
                    self.tally.note_untried(str(race), _OUT_OF_TIME, race.kind.candidate)
        except QueryError as error:
            self._give_up(races, f"its copy could not be prepared: {error}")
        except LabError as error:
            self._give_up(races, str(error))

    @contextmanager
    def _shadow_for(
        self, copy: ProcessCopy, write: messages.FirstWrite, snapshot: Snapshot
    ) -> Iterator[Shadow]:
        if not write.shadow:
            with self._shadows.lend(copy, write.database, snapshot.schema) as shadow:
                yield shadow
            return
        shadow = self._shadows[write.shadow]
        after_request = shadow.snapshot()
        try:
            yield shadow
        finally:
            if copy.settle():
                shadow.load(after_request)

    def _enter(self, copy: ProcessCopy, shadow: Shadow, race: InProcessRace) -> None:
        if gaps := copy.enter(shadow, race.snapshots[0].schema):
            self._remarks[
                f"On this system, the guard did not cover the {' and '.join(gaps)} of C libraries."
            ] = None
        exchange = race.requests[-1].exchange
        with self._changed:
            if self._routes.is_served(exchange.route):
                return
        try:
            served = copy.routes(exchange)
        except QueryError as error:
            self._remarks[f"Only the routes that the tests request are counted: {error}."] = None
        else:
            with self._changed:
                self._routes.note_served(served)

    def _race(self, copy: ProcessCopy, shadow: Shadow, race: InProcessRace, library: str) -> None:
        masker = Masker(time.time(), shows_values=self._scope.shows_values)
        setting = Setting(strict=self._scope.strict)
        stage = CopyStage(copy, shadow, race.requests, setting, masker, self._ledger.limit.check)
        experiment = Experiment(stage)
        reason = ""
        self._progress.set_status(f"race {self._ledger.coverage.races + 1}: {race}")
        try:
            if len(race.requests) == 1:
                stage.load(race.snapshots[0], race.requests[0])
                experiment.race_with_itself()
            elif race.insertion:
                experiment = _race_inserts(stage, race, race.insertion.table)
            else:
                experiment.race_pair(_load_for_pair(stage, race))
        except ChangesNothing:
            with self._changed:
                self.tally.finish(race.kind.candidate)
            return
        except Unfaithful as error:  # its findings are void
            self._give_up([race], str(error))
            return
        except Impossible as error:
            reason = str(error)
        if stage.wait_in_process:
            experiment.unjudged[f"{race} in two processes, because {stage.wait_in_process}"] = None
        self._collect(race, experiment, stage.blind_spot or reason, library)

    def _collect(self, race: InProcessRace, experiment: Experiment, blind_spot: str, library: str) -> None:
        candidate = race.kind.candidate
        requests = [request.footprint for request in race.requests]
        with self._changed:
            self.tally.note_experiment(candidate, experiment, requests, library)
            race.kind.is_settled = self.tally.has_failed(candidate) or not blind_spot
            if race.kind.is_settled:
                self.tally.note_raced(str(race), candidate)
                self.tally.finish(candidate)
            else:
                self._give_up([race], blind_spot)

    def _give_up(self, races: Sequence[InProcessRace], reason: str) -> None:
        with self._changed:
            for race in races:
                if not (race.kind.is_settled or self._is_stopping):
                    # Requests of different tests were never meant to work together.
                    if not race.insertion or race.insertion.is_same_test:
                        self.tally.note_untried(str(race), reason, race.kind.candidate)
                    self.tally.finish(race.kind.candidate)


def _with_new_collections(before: Snapshot, shadow: Shadow, request: TestRequest) -> Snapshot:
    """Add the collections that a request has created to the snapshot from before it.

    MongoDB creates a collection at its first insert, and the lab compares only those that a snapshot has.
    """
    if {call.subject for call in request.writes} <= {table.name for table in before.schema.tables}:
        return before
    schema = shadow.snapshot().schema
    return Snapshot(schema, {table.sql: before.rows.get(table.sql, []) for table in schema.tables})


def _obstacle_in(request: TestRequest) -> str:
    if request.exchange.obstacle:
        return request.exchange.obstacle
    if request.call.outcome is Outcome.SERVER_ERROR:
        return "it fails in its test"
    if any(
        each.locks_rows and each.protocol == Protocol.SQLITE for each in request.exchange.response.statements
    ):
        return "it relies on FOR UPDATE, which SQLite ignores"
    return ""


def _intended_changes(alone: Recording) -> Sequence[RowChange]:
    """Return a request's changes, without the timestamps that a GET has written.

    A test client that logs in with each request, as django-webtest does, makes every GET note the time.
    """
    if alone.own[0].write:
        return alone.changes
    return [change for change in alone.changes if not (change.new and all(map(is_time, change.new.values())))]


def _race_inserts(stage: CopyStage, race: InProcessRace, table: str) -> Experiment:
    """Race two requests from the first rows at which both can insert. Raises ChangesNothing if there are none."""
    for snapshot, request in zip(race.snapshots, race.requests, strict=True):
        with suppress(Unfaithful, ChangesNothing):
            stage.load(snapshot, request)
            experiment = Experiment(stage)
            experiment.race_inserts(table)
            return experiment
    raise ChangesNothing


def _load_for_pair(stage: CopyStage, race: InProcessRace) -> str:
    """Load rows from which both requests change the same one, and return its table. Raises ChangesNothing."""
    at_shared_row: list[Unfaithful] = []
    alone: list[Unfaithful] = []
    for snapshot, request in zip(race.snapshots, race.requests, strict=True):
        table = ""
        try:
            stage.load(snapshot, request)
            earlier, later = (stage.run(Schedule(order)) for order in (ALONE, (1,)))
            if table := shared_table(_intended_changes(earlier), _intended_changes(later)):
                stage.run(Schedule(FORWARD))
                return table
        except Unfaithful as error:
            (at_shared_row if table else alone).append(error)
    if at_shared_row:
        raise at_shared_row[0]
    if len(alone) == len(race.snapshots):
        raise alone[0]
    raise ChangesNothing
