"""A service with a thread of its own: it borrows its links while it is busy, and cannot stop them."""

from __future__ import annotations

import math
import queue
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from laila import Policy
from laila.errors import AccessDenied, BadValue, Busy, Closed
from laila.net.callers import Caller, Respond
from laila.net.transport import inbox
from laila.net.transport.inbox import Inbox
from laila.peering.peer import Peer
from tests.peering.hand_moved import QUIET
from tests.peering.support import SECRET, node
from tests.support.waiting import wait_until


class Service:
    """Tells its callers whether its own thread has read their request. It keeps those that ask to be held."""

    peer: Peer

    def __init__(self, policy: Policy) -> None:
        self.policy = policy
        self.inbox = Inbox(policy.communication.reactor, lambda peer_id: policy.peers[peer_id].link)
        self.held = queue.SimpleQueue[Respond]()
        self.disk = threading.Event()
        self.stopping = False
        self.thread = threading.Thread(target=self.run)

    def __call__(self, caller: Caller, fields: dict[str, Any], buffers: object, respond: Respond) -> None:
        if "hold" in fields:
            self.held.put(respond)
            return
        if "invalid" in fields:
            raise BadValue("invalid")
        borrowed = threading.current_thread() is self.thread
        self.inbox.peers.add(caller.node_id)
        self.inbox.put(partial(respond, ({"borrowed": borrowed}, ())))
        if borrowed and "hang" in fields:
            self.inbox.put(self.disk.wait)

    def run(self) -> None:
        with self.inbox:
            while not self.stopping:
                self.inbox.run(600)
        self.inbox.close()

    def ask_until_borrowed(self, **fields: bool) -> None:
        wait_until(lambda: any(self.peer.ask("own", fields, timeout=30)["borrowed"] for _ in range(50)))

    def hold(self) -> Any:
        call = self.peer.invoke("own", {"hold": True})
        call.detach()
        return call


@pytest.fixture
def service(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Iterator[Service]:
    monkeypatch.setattr(inbox, "BUSY_SECONDS", math.inf)
    monkeypatch.setattr(inbox, "SHARED_SECONDS", 0.0)
    monkeypatch.setattr(inbox, "MAX_ABSENCE", getattr(request, "param", 600.0))
    with node(limits=QUIET) as (server, listener), Policy(limits=replace(QUIET, max_requests=4)) as client:
        service = Service(server)
        server.services.offer_inline("own", service)
        service.peer = client.peers[client.add_peer(f"127.0.0.1:{listener.port}", SECRET)]
        service.thread.start()
        yield service
        service.disk.set()
        service.inbox.put(partial(setattr, service, "stopping", True))
        service.thread.join()


@pytest.mark.parametrize("service", [inbox.MAX_ABSENCE], indirect=True)
def test_a_hung_disk_stops_no_link(service: Service) -> None:
    service.ask_until_borrowed(hang=True)
    assert service.peer.keys("store").wait(30) == []


def test_a_borrowed_link_serves_other_calls_in_both_directions(service: Service) -> None:
    service.ask_until_borrowed()
    assert service.peer.keys("store").wait(30) == []
    (client,) = service.policy.peers.values()
    assert client.keys().wait(30) == []
    service.ask_until_borrowed()


@pytest.mark.parametrize("message", ["request", "relayed answer"])
def test_a_link_with_other_calls_is_left_to_the_io_thread(
    service: Service, monkeypatch: pytest.MonkeyPatch, message: str
) -> None:
    """Otherwise each of those calls would wait for an fsync of the service."""
    monkeypatch.setattr(inbox, "SHARED_SECONDS", math.inf)
    service.ask_until_borrowed()
    assert all(service.peer.ask("own", {})["borrowed"] for _ in range(2 * inbox.BUSY_EVENTS))
    if message == "request":
        service.peer.keys("store").wait(30)
    else:
        (client,) = service.policy.peers
        for communication in (service.policy.communication, service.peer.communication):
            communication.access.relayed_calls = True
        with Policy(limits=QUIET) as third:
            third.peers[third.add_peer(service.peer.address, SECRET)].at(client).keys().wait(30)
    assert not any(service.peer.ask("own", {})["borrowed"] for _ in range(2 * inbox.BUSY_EVENTS))


def test_a_large_body_is_left_to_the_io_thread(service: Service) -> None:
    service.ask_until_borrowed()
    assert not service.peer.invoke("own", {}, [bytes(4 << 20)]).wait(30).fields["borrowed"]


def test_a_service_that_ends_returns_its_links(service: Service) -> None:
    service.ask_until_borrowed()
    service.inbox.put(partial(setattr, service, "stopping", True))
    service.thread.join()
    assert service.peer.keys("store").wait(30) == []


def test_access_rules_and_metrics_apply_on_a_borrowed_link(service: Service) -> None:
    service.ask_until_borrowed()
    communication = service.policy.communication
    with pytest.raises(BadValue):
        service.peer.ask("own", {"invalid": True})
    communication.access.add("deny * service:own")
    with pytest.raises(AccessDenied):
        service.peer.ask("own", {})
    assert communication.stats.errors == {"BadValue": 1, "AccessDenied": 1}
    assert communication.stats.requests["invoke", "ok"] >= inbox.BUSY_EVENTS


def test_a_cancelled_request_is_answered_once_and_frees_its_place(service: Service) -> None:
    first = service.hold()
    second = service.hold()
    with pytest.raises(Busy):
        service.hold().wait(30)
    assert service.held.qsize() == 2, "a request that was refused has run"
    first.abandon()
    service.peer.ask("own", {}, timeout=30)
    service.held.get()(({}, ()))
    (client,) = service.policy.peers.values()
    assert client.link.serving == 1
    service.policy.close()
    with pytest.raises(Closed):
        second.wait(30)
