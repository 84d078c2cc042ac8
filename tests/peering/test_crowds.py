"""A node with many clients: their links take little memory, and it refuses more than its memory can hold."""

from __future__ import annotations

import os
import re
import socket
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import pytest

from laila import Limits, Policy, connect, constant
from laila.errors import Unreachable
from laila.net.dialer import DialerState
from laila.net.limits import KIB, MIB
from laila.net.transport import tls
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.peering.hand_moved import QUIET, hand_moved
from tests.peering.support import FAST, SECRET, child, node
from tests.support.waiting import wait_until


def anonymous_memory(pid: int) -> int:
    return int(re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) * KIB


@pytest.mark.real
@pytest.mark.linux
def test_an_idle_link_takes_little_memory_even_if_it_was_busy() -> None:
    count = 20
    entry = constant(os.urandom(300 * KIB), nickname="large")
    with child(dead_after=600) as (process, port), ExitStack() as stack:

        def add_links(count: int) -> None:
            for _ in range(count):
                client = stack.enter_context(Policy(limits=QUIET))
                peer = client.peers[client.add_peer(f"127.0.0.1:{port}", SECRET, timeout=120)]
                peer.memorize(entry).wait()
                peer.remember("large").wait()

        add_links(3)
        before = anonymous_memory(process.pid)
        add_links(count)
        assert (anonymous_memory(process.pid) - before) / count < 150 * KIB


@pytest.mark.parametrize("mib", [1, 1 << 20], ids=["one record at a time", "with large buffers"])
def test_large_values_arrive_intact(monkeypatch: pytest.MonkeyPatch, mib: int) -> None:
    monkeypatch.setattr(tls, "BULK_AFTER", MIB)
    monkeypatch.setattr(tls, "memory", lambda: mib * MIB)
    with node() as (_, port), Policy(limits=FAST) as client:
        peer = client.peers[client.add_peer(port.address, SECRET)]
        for size in (16 * KIB, 30 * KIB, 5 * MIB + 1):
            value = os.urandom(size)
            peer.memorize(constant(value, nickname="value")).wait()
            assert peer.remember("value").wait().data == value


@pytest.mark.parametrize(("mib", "links"), [(128, 128), (512, 512), (65536, 4096)])
def test_the_limit_of_links_follows_the_memory(monkeypatch: pytest.MonkeyPatch, mib: int, links: int) -> None:
    monkeypatch.setattr("laila.net.limits.memory", lambda: mib * MIB)
    assert Limits().max_links == links


def test_a_full_node_tells_clients_why_and_still_admits_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.net.network.NODE_RESERVE", 1)
    with node("hub", limits=replace(FAST, max_links=2)) as (hub, port), ExitStack() as stack:
        first, second, late = (stack.enter_context(Policy(limits=FAST)) for _ in range(3))
        member, surplus = (stack.enter_context(node())[0] for _ in range(2))
        for client in (first, second):
            client.add_peer(port.address, SECRET)
        with pytest.raises(Unreachable, match="hub has reached max_links=2; try again later"):
            late.add_peer(port.address, SECRET)
        member.add_peer(port.address, SECRET)
        with pytest.raises(Unreachable, match="max_links"):
            surplus.add_peer(port.address, SECRET)
        wait_until(lambda: hub.communication.stats.refused["max_links"] == 2)
        assert set(hub.peers) == {first.global_id, second.global_id, member.global_id}
        first.close()
        member.close()
        wait_until(lambda: len(hub.peers) == 1)
        late.add_peer(port.address, SECRET)


def test_a_credential_does_not_get_the_capacity_of_nodes() -> None:
    with node(limits=replace(QUIET, max_links=1)) as (_, port), hand_moved(port.port), node() as (client, _):
        with pytest.raises(Unreachable, match="max_links"):
            client.add_peer(port.address, credential(SECRET, Role.WRITE))


def test_calls_do_not_hurry_a_dialer_that_was_turned_away() -> None:
    limits = replace(FAST, reconnect_min=600, reconnect_max=600)
    with node(limits=replace(QUIET, max_links=1)) as (_, port), hand_moved(port.port):
        with Policy(limits=limits) as client:
            dialer = client.communication.maintain("127.0.0.1", port.port, SECRET)
            wait_until(lambda: dialer.state is DialerState.WAITING)
            time.sleep(0.2)  # no dialer is hurried right after a failure
            assert not dialer.redial()


def test_lost_clients_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("laila.net.network.NODE_RESERVE", 0)
    with node(limits=replace(FAST, max_links=2, linger=3600)) as (hub, port):
        ids = []
        for _ in range(5):
            with hand_moved(port.port) as client:  # it leaves without a goodbye
                ids.append(client.node_id)
            wait_until(lambda: not any(peer.connected for peer in hub.peers.values()))
        wait_until(lambda: list(hub.peers) == ids[-2:])


def test_connections_spread_over_the_addresses_of_a_name(monkeypatch: pytest.MonkeyPatch) -> None:
    with node() as (_, one), node() as (_, other):
        addresses = [(socket.AF_INET, ("127.0.0.1", listener.port)) for listener in (one, other)]
        monkeypatch.setattr("laila.net.dialer.resolve", lambda host, port: list(addresses))

        def reached() -> str:
            with connect("laila://nodes:7400/store", secret=SECRET) as connection:
                return connection._nodes().require().pick().peer.global_id

        first = reached()
        assert any(reached() != first for _ in range(60))
