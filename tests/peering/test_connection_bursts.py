"""Many peers connect at once: all that know the secret are admitted, and established links are not delayed."""

from __future__ import annotations

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace

import pytest

from laila.macros.defaults import DefaultPolicy
from laila.peering.transport.pollers import READ
from laila.peering.transport.reactor import Patrol, Reactor
from tests.peering.support import FAST, SECRET, node
from tests.support.effort import amount

CLIENTS = amount(20, 60)


def test_all_who_know_the_secret_get_in_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """More of them than may be half-way in: the others wait at the port."""
    # On a busy machine, a dialer may get no processor for so long that the hub takes it for an idle stranger.
    monkeypatch.setattr("laila.peering.communication.HANDSHAKE_GRACE", 600.0)
    limits = replace(FAST, max_unauthenticated=4, connect_timeout=600.0)
    with node("hub", limits=limits) as (hub, port), ExitStack() as stack:
        clients = [stack.enter_context(DefaultPolicy(name=f"n{n}", limits=limits)) for n in range(CLIENTS)]

        def dial(policy: DefaultPolicy) -> str:
            return policy.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)

        with ThreadPoolExecutor(CLIENTS) as pool:
            assert set(pool.map(dial, clients)) == {hub.global_id}
        assert len(hub.communication.peers) == CLIENTS


def test_a_dropped_handshake_is_repeated_until_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """A very busy node drops some, because it takes them for idle strangers."""
    drops = iter(range(12))
    monkeypatch.setattr("laila.peering.dialer.MAX_DOUBLINGS", 0)
    monkeypatch.setattr(
        "laila.peering.communication.leaves_room_for_files", lambda _: next(drops, None) is None
    )
    with node("hub") as (hub, port), DefaultPolicy(limits=FAST) as guest:
        assert (
            guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET, timeout=600) == hub.global_id
        )


class Pipe:
    """A handler that always has something to read, and notes its turns."""

    def __init__(self, turns: list[str], name: str, *, low_priority: bool) -> None:
        self.low_priority = low_priority
        self.turns = turns
        self.name = name
        self.descriptor, self.other = os.pipe()
        os.write(self.other, b"x")

    def ready(self, mask: int) -> None:
        self.turns.append(self.name)

    def patrol(self) -> Patrol:
        return Patrol.DONE


def test_a_peer_waits_for_one_handshake_at_most() -> None:
    turns: list[str] = []
    enough = threading.Event()
    reactor = Reactor("test", failed=lambda error: None)
    strangers = [Pipe(turns, f"stranger-{n}", low_priority=True) for n in range(20)]
    peer = Pipe(turns, "peer", low_priority=False)
    try:
        for one in (*strangers, peer):
            reactor.call_soon(lambda one=one: reactor.add(one.descriptor, one, READ))  # type: ignore[misc]
        while turns.count("peer") < 1000:  # it comes last, and the strangers take turns before
            enough.wait(0.01)
    finally:
        reactor.close()
        for one in (*strangers, peer):
            os.close(one.descriptor)
            os.close(one.other)
    since = turns.index("peer")
    between = " ".join(turns[since:]).split("peer")
    assert max(len(part.split()) for part in between) == 1
    assert {one.name for one in strangers} <= set(turns), "each of them has its turn"
