"""Counts the application's routes: raced, not tried, and never written by any test."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from laila.finder.races.in_process.calls import TestRequest, route_name
from laila.finder.races.tally import Tally
from laila.lab.remote.protocols import web

_REPEAT_ELSEWHERE = 307, 308
_NO_STATEMENT = "it sent no statement through a database library that the lab knows"


class Routes:
    """The fate of each route, by the name of its requests.

    Attributes:
        skipped: The routes that an option has left out, or that an earlier search has raced.
    """

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self.skipped: set[str] = set()
        self._served: set[tuple[str, str]] = set()
        self._requested: dict[str, tuple[str, str]] = {}
        self._ask_for_writes: set[str] = set()
        self._use_database: set[str] = set()

    def note_request(self, request: TestRequest) -> None:
        call = request.call
        self._requested[call.name] = call.verb, route_name(request.exchange.route)
        if call.write and call.succeeded and request.exchange.response.status not in _REPEAT_ELSEWHERE:
            self._ask_for_writes.add(call.name)
        if request.statements:
            self._use_database.add(call.name)

    def note_served(self, routes: Iterable[tuple[str, str]]) -> None:
        self._served.update((method, route_name(route)) for method, route in routes)

    @property
    def requested(self) -> list[str]:
        return sorted(self._requested)

    def is_served(self, route: str) -> bool:
        return route_name(route) in (other for _, other in self._served)

    def details(self) -> dict[str, Any]:
        """Return the names of the routes in each group, for the report.

        A route that is raced in one of its forms counts as raced, but the reason against another is listed.
        """
        for name in self._ask_for_writes - self._use_database:
            self._tally.note_untried(name, _NO_STATEMENT)
        single = self._requested.keys()
        raced = self._tally.raced
        untried = self._tally.untried.keys() - raced
        return {
            "raced": sorted(raced & single),
            "pairs": sorted(raced - single),
            "not_tried": sorted(untried & single),
            "skipped": sorted((self.skipped - raced - untried) & single),
            "never_written": self._never_written((raced | untried | self.skipped) & single),
            "without_write": sorted(self._ask_for_writes - raced - untried - self.skipped),
            "reasons": self._tally.reasons,
        }

    def _never_written(self, written: set[str]) -> list[str]:
        """Return the routes that may write, but have changed no row in any test.

        If a view does not declare its methods, it counts unless the tests have only read from it.
        """
        idle = self._ask_for_writes - written
        known = {self._requested[name] for name in written | idle}
        known |= {("", route) for _, route in self._requested.values()}
        others = [
            f"{method or 'ANY'} {route}"
            for method, route in self._served - known
            if not method or web.kind_of_write(method, {})
        ]
        return sorted([*idle, *others])
