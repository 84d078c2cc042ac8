"""No call fails and no peer is taken for dead while bytes flow; work ends when its caller has gone.

Each transfer takes about twice as long as `dead_after` and `request_timeout` allow without progress.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import pytest

import laila
from laila.errors import DeadlineExceeded
from laila.macros.defaults import DefaultPolicy
from laila.net import network
from laila.net.limits import Limits
from laila.net.transport.round_trips import RoundTrips
from laila.peering import services
from laila.peering.peer import Peer
from laila.system.runtime.activity import checkpoint
from tests.peering.slow_line import SlowLine, slow_line
from tests.peering.support import FAST, IMPATIENT, SECRET, node
from tests.support.waiting import wait_until

STRICT = replace(IMPATIENT, request_timeout=2.0)
RATE = 100_000
SIZE = 4 * RATE


@contextmanager
def linked(limits: Limits = STRICT) -> Iterator[tuple[DefaultPolicy, DefaultPolicy, Peer, SlowLine]]:
    """A client, a server, the server as the client's peer, and the line between them."""
    with (
        node("server", limits=limits) as (server, protocol),
        slow_line(protocol.port) as line,
        node("client", limits=limits) as (client, _),
    ):
        yield (
            client,
            server,
            client.peers[client.communication.add_peer(f"127.0.0.1:{line.port}", SECRET)],
            line,
        )


def test_a_slow_upload_succeeds_and_so_does_a_call_behind_it() -> None:
    with linked() as (client, server, peer, line):
        line.up = RATE
        upload = peer.memorize(laila.constant(os.urandom(SIZE)))
        wait_until(lambda: line.forwarded["up"] > SIZE / 10)
        behind = peer.exists("nothing")
        assert (upload.exception, behind.exception) == (None, None)
        assert client.communication.stats.links_lost == server.communication.stats.links_lost == 0


@pytest.mark.parametrize(
    "count", [1, pytest.param(20, marks=pytest.mark.thorough)], ids=["body", "small answers"]
)
def test_a_slow_download_succeeds(count: int) -> None:
    with linked() as (client, server, peer, line):
        entries = [laila.constant(os.urandom(SIZE // count)) for _ in range(count)]
        server.memorize(entries).wait()
        line.down = RATE
        calls = [peer.remember(entry.global_id) for entry in entries]
        assert [call.data for call in calls] == [entry.data for entry in entries]
        assert client.communication.stats.links_lost == server.communication.stats.links_lost == 0


@pytest.mark.thorough
def test_a_relayed_call_waits_while_the_relay_forwards_it() -> None:
    with linked() as (relay, _, _, line), node("origin", limits=STRICT) as (origin, _):
        address = relay.communication.connections[0].advertise
        target = origin.peers[origin.communication.add_peer(address, SECRET)].at("server")
        line.up = RATE
        assert target.memorize(laila.constant(os.urandom(SIZE))).exception is None


@pytest.mark.thorough
def test_a_call_waits_for_a_free_place_while_the_others_make_progress() -> None:
    with linked(replace(STRICT, max_requests=1)) as (_, _, peer, line):
        line.up = RATE
        peer.memorize(laila.constant(os.urandom(SIZE)))
        assert peer.exists("nothing").data is False


@pytest.mark.thorough
def test_a_program_that_ends_waits_until_its_upload_has_arrived(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "DRAIN_TIMEOUT", 2.0)
    with linked() as (client, _, peer, line):
        line.up = RATE
        upload = peer.memorize(laila.constant(os.urandom(SIZE)))
        client.close()
        assert upload.exception is None


@pytest.mark.thorough
def test_a_call_that_hangs_fails_although_other_bytes_flow() -> None:
    release = threading.Event()
    with linked() as (_, server, peer, line):
        server.services.offer("hang", lambda *_: {"released": release.wait(120)})
        line.up = RATE
        hanging = peer.invoke("hang", {})
        while not hanging.done:
            peer.memorize(laila.constant(os.urandom(RATE // 2))).wait()
        release.set()
        assert isinstance(hanging.exception, DeadlineExceeded)


def test_a_silent_peer_gains_no_time_and_a_long_round_trip_is_forgotten() -> None:
    trips = RoundTrips(keep=60.0)
    trips.sent(100.0)
    assert trips.delay(130.0, last_contact=99.0) == 0.0
    assert trips.delay(130.0, last_contact=110.0) == 20.0
    trips.answered(100.0, 130.0)
    trips.answered(131.0, 132.0)
    assert (trips.delay(200.0, 200.0), trips.delay(300.0, 300.0)) == (60.0, 0.0)


class Work:
    """A service that advances for `seconds`, unless its caller goes."""

    def __init__(self) -> None:
        self.begun: list[float] = []
        self.ended: list[float] = []

    def __call__(self, caller: object, question: dict[str, Any], buffers: object) -> dict[str, Any]:
        self.begun.append(question["seconds"])
        end = time.monotonic() + question["seconds"]
        try:
            while time.monotonic() < end:
                checkpoint()
                time.sleep(0.02)
        finally:
            self.ended.append(question["seconds"])
        return {}


def test_a_call_waits_while_the_work_on_it_advances() -> None:
    with linked() as (_, server, peer, _):
        server.services.offer("work", Work())
        assert peer.ask("work", {"seconds": 2 * STRICT.request_timeout}) == {}


@pytest.mark.parametrize("how", ["abandoned", "link lost", "shutdown"])
def test_work_ends_when_its_caller_has_gone(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The second request waits for the only worker, and never begins."""
    monkeypatch.setattr(services, "WORKERS", 1)
    work = Work()
    with linked(FAST) as (client, server, peer, _):
        server.services.offer("work", work)
        calls = [peer.invoke("work", {"seconds": seconds}) for seconds in (60, 61)]
        peer.ping(30)
        wait_until(lambda: work.begun)
        if how == "abandoned":
            for call in reversed(calls):
                call.abandon()
        else:
            (client if how == "link lost" else server).close(grace=0.0)
        wait_until(lambda: work.ended)
        assert all(call.exception for call in calls)
    assert work.begun == [60]


def test_the_timeout_of_a_question_holds_against_progress_and_ends_the_work() -> None:
    work = Work()
    with linked(FAST) as (_, server, peer, _):
        server.services.offer("work", work)
        with pytest.raises(DeadlineExceeded):
            peer.ask("work", {"seconds": 60}, timeout=0.5)
        [link] = server.communication._links
        wait_until(lambda: link.requests_in and not link.serving)


def test_the_answer_to_an_abandoned_call_is_not_transferred() -> None:
    release = threading.Event()
    with linked(FAST) as (_, server, peer, line):
        server.services.offer(
            "large", lambda *_: release.wait(60) and services.ServiceAnswer({}, [bytes(SIZE)])
        )
        call = peer.invoke("large", {})
        peer.ping(30)
        call.abandon()
        peer.ping(30)
        release.set()
        [link] = server.communication._links
        wait_until(lambda: link.idle)
        peer.ping(30)
        assert line.forwarded["down"] < SIZE
