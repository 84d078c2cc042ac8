"""Chooses the replicas that get the two requests of a race, so that a lock within one process cannot hide it.

A proxy would choose differently in each run. So the lab takes a request as the proxy has passed it on, and delivers
that itself. Sequential runs use the same replicas as overlapping ones, and two copies of one request take turns at
being first. Whatever depends on the replica then varies between equal runs, and is not compared.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from laila.finder.races.end_to_end.planning import Request
from laila.finder.races.experiment import Unfaithful
from laila.lab.remote.calls import Call


class NeedsItsReplica(Unfaithful):
    """Another replica handles a request differently, as when its session is in the memory of the first."""

    def __init__(self) -> None:
        super().__init__("another replica does not handle it in the same way")


class Delivery(NamedTuple):
    """A request of the test, the call by which it has entered its service, and the node that gets it in a race."""

    request: Request
    entry: Call
    node: str

    @property
    def is_moved(self) -> bool:
        return self.node != self.entry.target


class Replicas:
    """The nodes that run the same service, given the service of each node."""

    def __init__(self, services: Mapping[str, str]) -> None:
        self._services = services

    def beside(self, node: str) -> list[str]:
        """Return the other replicas of a node's service."""
        service = self._services.get(node)
        return [other for other, its in self._services.items() if its == service and other != node]

    def as_in_test(self, request: Request) -> Delivery:
        """Return the delivery to the replica that has got a request in its test."""
        replicated = [call for call in request.hops if self.beside(call.target)]
        entry = replicated[-1] if replicated else request.call
        return Delivery(request, entry, entry.target)

    def apart(self, requests: Sequence[Request]) -> tuple[Delivery, Delivery]:
        """Return the deliveries of a pair, or of two copies of one request, to different replicas if there are any."""
        first = self.as_in_test(requests[0])
        second = self.as_in_test(requests[-1])
        if first.node == second.node and (others := self.beside(first.node)):
            second = second._replace(node=others[0])
        return first, second

    def out_of_reach(self, requests: Iterable[Request]) -> list[str]:
        """Return the services whose replica the lab cannot choose, because more than a proxy is in front of them."""
        services = set()
        for request in requests:
            calls = set(request.calls) - set(request.hops)
            services |= {self._services[call.target] for call in calls if self.beside(call.target)}
        return sorted(services)


def subjects_written_by(node: str, calls: Iterable[Call]) -> set[tuple[str, str]]:
    """Return the servers and tables that a node writes to. A refusal may have the usual status, such as 302."""
    return {
        (call.target, call.subject if call.protocol.has_rows else "")
        for call in calls
        if call.source == node and call.write
    }
