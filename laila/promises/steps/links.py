"""Steps that check the nodes as a whole.

The nodes report every directed link as up, each node can use the memory of every other, and none logs an unexpected
error, which is a defect even if the node survives it.
"""

from __future__ import annotations

import itertools
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.topology import Topology
from laila.peering.access_rules import PEER_LIST, RELAY
from laila.promises import values
from laila.promises.nodes import denied, inventories, laila_system, pools_of, surroundings
from laila.promises.session import LailaSession
from laila.promises.thresholds import LailaThresholds

CRASH = re.compile(r'"event": ?"crashed"|^Traceback \(most recent call last\)|^Fatal Python error')
"""Log lines that must not occur in any run."""


def all_links_connect(session: LailaSession) -> str:
    _require_compatible(session)
    links = session.topology.directed_links()
    session.wait_for_links(session.thresholds.ready_within, is_start=True)
    last = max(session.links.matrix()[link].seen for link in links) - session.history.began
    return f"{len(links)} of {len(links)} directed links up, the last one {last:.1f} s into the run"


def _require_compatible(session: LailaSession) -> None:
    """Fail at once, and with the cause, where waiting for the links would only show that they are missing."""
    nodes = inventories(session.topology)
    if problem := surroundings(session.topology).files.secret_problem:
        session.fail(problem)
    refusing = {
        node: [
            other for other in nodes if set(inventory.secret_digests).isdisjoint(nodes[other].secret_digests)
        ]
        for node, inventory in nodes.items()
    }
    odd = max(refusing, key=lambda node: len(refusing[node]))
    if refusing[odd]:
        session.fail(
            f"{odd} has another secret than {', '.join(refusing[odd])}, so they refuse each other; give all nodes "
            "the same secret file"
        )
    for node, inventory in nodes.items():
        if inventory.listens_on_loopback and laila_system(session.topology).is_deployment:
            session.fail(
                f"{node} listens only on loopback, so its peers cannot dial it; set `listen` to 0.0.0.0:PORT"
            )
    for one, other in itertools.combinations(nodes, 2):
        if nodes[one].name == nodes[other].name:
            session.fail(
                f"{one} and {other} both call themselves {nodes[one].name}; give each its own `name`"
            )
        if nodes[one].advertise and nodes[one].advertise == nodes[other].advertise:
            session.fail(
                f"{one} and {other} both advertise {nodes[one].advertise}; give each its own address"
            )


def peer_lists_agree(session: LailaSession) -> str:
    """Compare three views of each node's peers: its own, its status page, and the view through every other node."""
    wrong = []
    views = 0
    may_relay = denied(session.topology).isdisjoint((PEER_LIST, RELAY))
    for name in session.names:
        expected = sorted(set(session.names) - {name})
        views_of_node = {"itself": session.must(name, "peers")["peers"]}
        views_of_node["its status page"] = session.must(name, "status")["status"]["peers"]
        for other in expected if may_relay else ():
            views_of_node[f"a query through {other}"] = session.must(other, "peers", at=name)["peers"]
        for source, own_views in views_of_node.items():
            views += 1
            listed = sorted(str(item.get("peer_name")) for item in own_views if item.get("state") == "up")
            listed = [peer for peer in listed if peer in session.topology.all_names]  # not applications
            if listed != expected:
                wrong.append(
                    f"{name}, according to {source}, lists {listed or 'nobody'} instead of {expected}"
                )
    session.fail_on(wrong, f"{len(wrong)} of {views} views are wrong")
    relayed = ", and through every other node" if may_relay else ""
    return f"{views} views agree: the node's own, its status page's{relayed}"


# -- the nodes' logs


def no_crash_logged(session: LailaSession) -> str:
    """Search all log lines of all nodes for crashes."""
    findings = []
    lines = 0
    for name in session.topology.all_names:
        log = session.driver.logs(name).decode("utf-8", "replace").splitlines()
        lines += len(log)
        crashes = [line for line in log if CRASH.search(line)]
        if crashes:
            findings.append(f"{name}, {len(crashes)} times; the first: {_summary(crashes[0])}")
            session.history.event("bad", f"{name} logged a crash", node=name)
    session.fail_on(findings, "a node logged unexpected errors")
    if not lines:
        raise LabError("no node has written a line, so the logs cannot be checked")
    return f"{lines} lines of their logs, no crash"


def _summary(line: str) -> str:
    """The last line of a traceback that is logged as JSON, else the line."""
    try:
        return str(json.loads(line)["error"]).strip().splitlines()[-1]
    except ValueError, KeyError, TypeError, IndexError:
        return line[:300]


# -- the memory of other nodes

Descriptions = list[dict[str, Any]]
"""Descriptions of values, for `values.make`."""


def work_in_every_direction(session: LailaSession) -> str:
    """Each node stores small entries, one of every type and a large array; the others read, replace and forget them.

    Values are compared by the fingerprints that the clients compute (`laila.promises.values`).
    """
    pairs = session.topology.directed_links()
    entries = 0
    nbytes = 0
    for number, (worker, owner) in enumerate(pairs, 1):
        for what, pool, descriptions in _batches(session, owner):
            session.set_status(f"pair {number} of {len(pairs)}: {worker} works on {owner}: {what} in {pool}")
            _check_direction(session, worker, owner, what, pool, descriptions)
            entries += len(descriptions)
            nbytes += sum(value.get("nbytes", 0) for value in descriptions)
    if not entries:
        session.fail("no pool was exercised")
    size = f", {nbytes >> 20} MiB of arrays" if nbytes else ""
    kinds = len(values.TYPED) + 2
    return f"{len(pairs)} pairs, {entries} entries of {kinds} kinds{size}: stored, read, replaced, forgotten"


def _check_direction(
    session: LailaSession, worker: str, owner: str, what: str, pool: str, descriptions: Descriptions
) -> None:
    """`owner` stores; `worker` reads, replaces and forgets through its own node; `owner` sees each change."""
    thresholds = session.thresholds
    description = f"{worker} on {owner}, {what} in {pool}"
    fields: dict[str, Any] = {
        "pool": pool,
        "timeout": thresholds.array_timeout if what == "array" else thresholds.op_timeout,
    }
    labels = [str(value.get("name") or f"{what} {number}") for number, value in enumerate(descriptions)]

    def store(client: str, descriptions: Descriptions) -> dict[str, Any]:
        names = [f"{worker}-{owner}-{pool}-{what}-{number}" for number in range(len(descriptions))]
        entries = [
            {"nickname": name, "value": value} for name, value in zip(names, descriptions, strict=True)
        ]
        return session.must(client, "memorize", at=owner, entries=entries, **fields)

    def compare(message: str, expected: Sequence[str], got: Sequence[str]) -> None:
        wrong = [label for label, *prints in zip(labels, expected, got, strict=False) if len({*prints}) > 1]
        if wrong or len(expected) != len(got):
            session.fail(f"{description}: {message}", [f"{len(got)} of {len(expected)} answers", *wrong])

    stored = store(owner, descriptions)
    ids = stored["ids"]
    got = session.must(worker, "remember", at=owner, ids=ids, **fields)
    compare(f"the remembered values differ from those that {owner} stored", stored["prints"], got["prints"])

    replaced = store(worker, [_replacement(value) for value in descriptions])
    seen = session.must(owner, "remember", ids=replaced["ids"], **fields)
    if replaced["ids"] != ids:
        session.fail(f"{description}: the same nicknames have different ids on the other node")
    compare(f"{owner} does not see {worker}'s replacements", replaced["prints"], seen["prints"])

    session.must(worker, "forget", at=owner, ids=ids, **fields)
    left = session.must(owner, "exists", ids=ids, **fields)["exists"]
    remaining = [label for label, present in zip(labels, left, strict=True) if present]
    session.fail_on(remaining, f"{description}: still there after forget")
    after = session.op(worker, "remember", at=owner, ids=ids[:1], **fields)
    if after.error != "EntryNotFound":
        session.fail(f"{description}: remember after forget gave {after} instead of EntryNotFound")


def _replacement(value: dict[str, Any]) -> dict[str, Any]:
    """Return a different value to replace this one; for a typed value, one of a different type."""
    if value["kind"] == "typed":
        number = values.TYPED.index(value["name"]) + 7
        return {"kind": "typed", "name": values.TYPED[number % len(values.TYPED)]}
    return {**value, "seed": value["seed"] + 1}


def _batches(session: LailaSession, owner: str) -> Iterator[tuple[str, str, Descriptions]]:
    """Yield the batches to store: small and typed values for every pool of the owner, and the large array for its
    first pool.
    """
    thresholds = session.thresholds
    pools = list(pools_of(session.topology, owner))
    for pool in pools:
        yield "small", pool, [{"kind": "small", "seed": _seed(session)} for _ in range(thresholds.small)]
        yield "typed", pool, [{"kind": "typed", "name": name} for name in values.TYPED]
    if thresholds.array_bytes:
        size = array_size(session.topology, thresholds)
        yield "array", pools[0], [{"kind": "array", "seed": _seed(session), "nbytes": size}]


def array_size(topology: Topology, thresholds: LailaThresholds) -> int:
    """Return the array's size in bytes. It must fit in a memory pool; a node's pools share a quarter of its memory."""
    return min(thresholds.array_bytes, (topology.resources.memory_mib << 20) // 16)


def _seed(session: LailaSession) -> int:
    return session.rng.randrange(1 << 40)
