"""Whatever a credential sends to a node, only what it may change has changed afterwards, and all nodes restart."""

from __future__ import annotations

import contextlib
import itertools
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from blake3 import blake3
from hypothesis import Phase, given, settings

from laila import Policy, ReplicatedPool, constant
from laila.entries.call_future import CallFuture
from laila.errors import DeadlineExceeded, LailaError, RemoteError
from laila.net.link_future import RequestFuture
from laila.net.wire.messages import Opcode, pack_call
from laila.peering.peer import Peer
from laila.replication.commands import MAX_INLINE_VALUE
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.node.replicated_nodes import configure, content, open_store, places, start, text
from tests.node.request_strategies import UPLOADED, Call, Vocabulary, calls
from tests.support.effort import amount
from tests.support.running_nodes import Nodes, Running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
LARGE = bytes(2 * MAX_INLINE_VALUE)
QUESTIONS = (Opcode.INVOKE, Opcode.PEERS, Opcode.POOLS)


def generated_calls(known: Vocabulary) -> list[Call]:
    """Nothing is shrunk, because each call meets the state that the earlier ones have left."""
    generated: list[Call] = []

    @settings(
        max_examples=amount(300, 5000),
        phases=[Phase.generate],
        database=None,
        derandomize=amount(True, False),
    )
    @given(calls(known, constant(1).record.head))
    def collect(call: Call) -> None:
        generated.append(call)

    collect()
    return sorted(generated, key=may_end_the_store)


def may_end_the_store(call: Call) -> bool:
    return any(name in str(call.arguments) for name in ("reset", "rebuild", "found", "messages"))


def send_to_all(generated: list[Call], cluster: list[Running], guest: Policy, secret: str) -> Counter[str]:
    """Return how often each outcome occurred. A call that waits for news stays open while the next ones are sent."""
    outcomes, peers = Counter[str](), dict[Running, Peer]()
    for call, node in itertools.product(generated, cluster):
        if node not in peers:
            peers[node] = guest.peers[guest.add_peer(node.address, secret)]
        future = RequestFuture(call.op) if call.op in QUESTIONS else CallFuture(call.op, (), True)
        try:
            peers[node].link.submit(pack_call(call.op, call.name, call.arguments), call.buffers, future, 60.0)
            future.wait(0.05)
            outcomes["answered"] += 1
        except RemoteError as error:
            pytest.fail(f"{call} was not checked: {error}")
        except DeadlineExceeded:
            future.detach()
        except LailaError as error:
            outcomes[type(error).__name__] += 1
        if not peers[node].connected:  # an unreadable request ends the link
            guest.communication.remove_peer(peers.pop(node).global_id)
    return outcomes


def state_of(pool: ReplicatedPool, cluster: list[Running], volume: Path) -> dict[str, Any]:
    status = wait_until(lambda: (status := pool.admin.status())["ok"] and status, "all members to be ok")
    comparison = pool.admin.compare()
    assert comparison["ok"]
    return {
        "members": (status["store"], pool.admin.members()),
        "revision": comparison["revision"] // 10**5,  # the entries of this test change that at most by one
        "volume": sorted(volume.rglob("*")),
        "rows": comparison["replicas"],
        "values": [sorted(node.state.glob("replica/.laila/values/*")) for node in cluster],
    }


@pytest.mark.parametrize("role", list(Role), ids=lambda role: role.name.lower())
@pytest.mark.thorough(but=["[write]"])
def test_a_credential_changes_only_what_it_may(nodes: Nodes, tmp_path: Path, role: Role) -> None:
    (volume := tmp_path / "volume").mkdir()
    cluster = start(configure(nodes), "--volumes", str(volume))
    secret = nodes.secret if role is Role.NODE else credential(nodes.secret, role)
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(ReplicatedPool(places(cluster), secret=nodes.secret))
        store, guest = stack.enter_context(open_store(cluster)), stack.enter_context(Policy())
        pool["kept"], pool["free"] = LARGE, 1
        store.save("plan", text("kept", len(LARGE)))
        before = state_of(pool, cluster, volume)
        (id, members), revision = before["members"], pool.admin.status()["revision"]
        digests = [bytes.fromhex(path.name) for path in before["values"][0]]
        known = Vocabulary(
            ["", id, *(field for member in members for field in member[:2])],
            [
                b"",
                b"\0",
                b"\xff",
                b"efree",
                b"/free.maif",
                b"lease",
                blake3(UPLOADED).digest(),
                *digests,
            ],
            [0, 1, 2, len(UPLOADED), len(LARGE), revision],
            str(volume),
        )
        outcomes = send_to_all(generated_calls(known), cluster, guest, secret)
        assert min(outcomes["answered"], outcomes["BadValue"]) > 20, outcomes
        assert bool(outcomes["AccessDenied"]) == (role is not Role.NODE)

        assert [node.stop() for node in cluster] == [0, 0, 0]
        for node in cluster:
            node.start()
        for node in cluster:
            wait_until(
                lambda node=node: [event["event"] for event in node.events()].count("ready") == 2,
                "the restart",
            )
        if role is not Role.NODE:  # the cluster's secret may also reset members
            after = state_of(pool, cluster, volume)
            assert after.pop("revision") - before.pop("revision") <= 1
            changed = {name for name in before if before[name] != after[name]}
            assert changed <= ({"rows", "values"} if role is Role.WRITE else set())
            assert (pool["kept"], content(store.load("plan"))) == (LARGE, "kept")
            assert "kept" in pool.keys()  # noqa: SIM118  # the listing itself must work
            assert "plan" in store.names()
            pool["later"] = LARGE
    for node in cluster:
        assert not [
            line for line in node.log_text().splitlines() if "Traceback" in line or "is unusable" in line
        ]
