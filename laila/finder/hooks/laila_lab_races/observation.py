"""Observes the test's own requests, and forks after those that the lab wants to race.

Forking afterwards costs nothing for the many requests that are like an earlier one, and the fork inherits compiled
templates and finished imports. The test's mocks and settings are still in effect at that moment.
"""

from __future__ import annotations

import functools
import itertools
import zlib
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

from . import caches, copies, link, processes, sources, tracing
from .runners import RUNNER

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

ON_REQUEST: list[Callable[[], None]] = []
"""The adapters' functions that save the state of their libraries before a request."""
_KEPT = 20
"""How many writing requests a fork can send, including its own. `races.in_process.planning` relies on this."""
_numbers = itertools.count()
_earlier: dict[int, tracing.Request] = {}
_reported: set[int] = set()


class Observation(tracing.Trace):
    """A request of the test. Its adapters set `status`, and may set `route`, `obstacle` and `unflushed`."""

    def __init__(self) -> None:
        super().__init__()
        self.status = 500
        self.route = ""
        self.obstacle = ""
        self.unflushed: list[Callable[[], None]] = []
        self._test = RUNNER.test
        self._database: tracing.Database | None = None
        self._link: link.Link | None = None
        self._is_finished = False

    def before(self, statement: tracing.Statement) -> None:
        if self._is_finished:  # a task that the request has started
            self.statements.clear()
        else:
            statement.stack = sources.own_lines(sources.current_frames())

    def before_write(self, database: tracing.Database, execute: tracing.Execute) -> None:
        """Let the lab read all rows before the request's first write.

        Only the connection that is about to write sees the rows that the test will roll back.
        """
        if self._database or self._is_finished:
            return
        self._database = database
        if len(tracing.IN_PROGRESS) > 1:
            self.obstacle = "its test sends other requests at the same time"
            return
        described = {name: getattr(database, name) for name in ("protocol", "server", "name", "library")}
        with link.reporting_errors("read the rows before a request"):
            lab = link.Link("write", test=self._test, database=described)
            try:
                if lab.serve({"query": functools.partial(tracing.query, execute)}) and not self._is_finished:
                    self._link = lab
            finally:
                if self._link is None:
                    lab.close()

    def finish(self, request: tracing.Request) -> None:
        statements = self.statements.copy()  # a thread that the request has started may still send more
        self._is_finished = True
        self.route = self.route or request.route()
        if self._link is None or self._database is None:
            self._report_read(request, statements)
            return
        with closing(self._link) as lab:
            number = next(_numbers)
            _earlier[number] = request
            _earlier.pop(number - _KEPT, None)
            lab.answer({**self._describe(request, statements), "number": number})
            if lab.serve({}) == "fork":
                RUNNER.note_copy()
                processes.spawn(
                    functools.partial(copies.serve, lab, self._database, _earlier), lab.socket.fileno()
                )

    def _report_read(self, request: tracing.Request, statements: list[tracing.Statement]) -> None:
        """Tell the lab of a request that is not raced, if its route or one of its queries is new."""
        route = hash((request.method, self.route, self.status, self.obstacle, bool(statements)))
        new = [each for each in statements if hash(each.text) not in _reported]
        if new or route not in _reported:
            _reported.update([route], (hash(each.text) for each in new))
            link.tell("read", exchange=self._describe(request, new or statements[:1]))

    def _describe(self, request: tracing.Request, statements: list[tracing.Statement]) -> dict[str, Any]:
        files = {file for statement in statements for file, _, _ in statement.stack}
        return {
            "method": request.method,
            "obstacle": self.obstacle,
            "has_unflushed_changes": bool(self.unflushed),
            "route": self.route,
            "headers": request.headers,
            "body": request.body[: tracing.MAX_BODY].decode("latin-1"),
            "source_checksum": zlib.crc32(str(sorted(map(sources.checksum_of, files))).encode()),
            "response": {"status": self.status, "statements": list(map(vars, statements))},
        }


def is_nested() -> bool:
    """Whether an application is called by another one, or by a copy."""
    trace = tracing.CURRENT.get()
    return copies.is_copy() or trace in tracing.IN_PROGRESS


@contextmanager
def observing(describe: Callable[[], tracing.Request]) -> Iterator[Observation]:
    """Observe the request that the application handles in this block."""
    observation = Observation()
    request = None
    with link.reporting_errors("copy a request"):
        request = describe()
        request.restore = caches.save()
        request.cached = observation.cached
        request.unflushed = observation.unflushed
        if not tracing.IN_PROGRESS:  # otherwise that state is in use, and neither request is raced
            for save in ON_REQUEST:
                save()
    if request is None:
        yield observation
        return
    token = tracing.CURRENT.set(observation)
    tracing.IN_PROGRESS.append(observation)
    try:
        yield observation
    finally:
        tracing.IN_PROGRESS.remove(observation)
        tracing.CURRENT.reset(token)
        with link.reporting_errors("fork after a request"):
            observation.finish(request)
