"""Steps on the nodes as a whole: they start, every directed link is up as the nodes themselves report it, each node
works on the memory of every other one, and none logs an unexpected error, which is a defect even if the node survived.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from laila.errors import LabError
from laila.lab.run.steps import CheckContext, Thresholds, remaining
from laila.lab.topology import Topology
from laila.selfcheck import values

CRASH = re.compile(r'"event": ?"crashed"|^Traceback \(most recent call last\)|^Fatal Python error')
"""Log lines that must not occur in any run."""


def start(context: CheckContext) -> str:
    """Start all nodes at once, and a client beside each. Of foreign nodes, their driver reports that they are ready."""
    for name in context.names:
        context.driver.start(name)
        context.history.event("up", f"{name} started", node=name)
    if context.topology.foreign:
        context.tell("waiting for nodes to be ready")
        context.each(lambda name: context.driver.wait_ready(name, context.thresholds.ready_within))
        return f"{len(context.names)} nodes are ready"
    context.tell("waiting for nodes to answer their clients")
    context.each(context.join)
    return f"{len(context.names)} nodes, each with a client beside it"


def shake_hands(context: CheckContext) -> str:
    links = context.topology.directed_links()
    all_up(context, context.thresholds.ready_within)
    last = max(context.watch.matrix()[link].seen for link in links) - context.history.began
    return f"{len(links)} of {len(links)} directed links up, the last one {last:.1f} s into the run"


def both_ends_list(context: CheckContext) -> str:
    """Compare three views of each node's peers: its own, its status page, and the view through every other node."""
    wrong, views = [], 0
    for name in context.names:
        expected = sorted(set(context.names) - {name})
        witnesses = {"itself": context.must(name, "peers")["peers"]}
        witnesses["its status page"] = context.must(name, "status")["status"]["peers"]
        for other in expected:
            witnesses[f"asked through {other}"] = context.must(other, "peers", at=name)["peers"]
        for witness, found in witnesses.items():
            views += 1
            listed = sorted(str(item.get("peer_name")) for item in found if item.get("state") == "up")
            if listed != expected:
                wrong.append(f"{name}, by {witness}, lists {listed or 'nobody'} instead of {expected}")
    context.fail_on(wrong, f"{len(wrong)} of {views} views are wrong")
    return f"{views} views agree: the node's own, its status page's, and through every other node"


def all_up(context: CheckContext, within: float, since: str = "", node: str = "") -> None:
    """Wait until all directed links are up, or those of one node; the step fails when they do not come up.

    `since` is the end of the message: the state that should have let them come up. Foreign nodes have no links.
    """
    every = () if context.topology.foreign else context.topology.directed_links()
    links = [link for link in every if not node or node in link]

    def down() -> list[tuple[str, str]]:
        found = [link for link in links if not context.watch.up(*link)]
        if found:
            context.tell(f"{len(links) - len(found)} of {len(links)} links are up")
        return found

    missing = [f"{a} does not see {b}{_complaint(context, a, b)}" for a, b in remaining(down, within)]
    count = f"{len(missing)} of {len(links)} directed links"
    context.fail_on(missing, f"{count} did not come up within {within:g} s{since}")


# -- the nodes' logs


def no_node_crashed_inside(context: CheckContext) -> str:
    """Search all log lines of all nodes for crashes."""
    found, lines = [], 0
    for name in (*context.names, context.topology.stranger.name):
        said = context.driver.logs(name).decode("utf-8", "replace").splitlines()
        lines += len(said)
        crashes = [line for line in said if CRASH.search(line)]
        if crashes:
            found.append(f"{name}, {len(crashes)} times; the first: {_brief(crashes[0])}")
            context.history.event("bad", f"{name} logged a crash", node=name)
    context.fail_on(found, "a node logged unexpected errors")
    if not lines:
        raise LabError("no node has written a line, so its log cannot be judged")
    return f"{lines} lines of their logs, no crash"


def _complaint(context: CheckContext, node: str, peer: str) -> str:
    """Return the node's last logged error about its link with the peer, as the end of a sentence; empty when none."""
    door = context.driver.door(peer, seen_from=node)
    for line in reversed(context.driver.logs(node).decode("utf-8", "replace").splitlines()):
        try:
            said = json.loads(line)
        except ValueError:
            continue
        if isinstance(said, dict) and said.get("address") == door and said.get("error"):
            return f"; its log says: {said['error']}"
    return ""


def _brief(line: str) -> str:
    """The last line of a traceback that is logged as JSON, else the line."""
    try:
        return str(json.loads(line)["error"]).strip().splitlines()[-1]
    except (ValueError, KeyError, TypeError, IndexError):
        return line[:300]


# -- the memory of other nodes

Described = list[dict[str, Any]]
"""Descriptions of values, for `values.make`."""


def work_in_every_direction(context: CheckContext) -> str:
    """Each node stores small entries, one of every type and a large array; every other node reads, replaces and forgets
    them. Values are compared by fingerprint (`laila.selfcheck.values`), which the clients make.
    """
    pairs = context.topology.directed_links()
    entries = nbytes = 0
    for number, (worker, owner) in enumerate(pairs, 1):
        for what, pool, described in _loads(context, owner):
            context.tell(f"pair {number} of {len(pairs)}: {worker} works on {owner}: {what} in {pool}")
            _one_direction(context, worker, owner, what, pool, described)
            entries += len(described)
            nbytes += sum(value.get("nbytes", 0) for value in described)
    if not entries:
        context.fail("no pool was worked on")
    size = f", {nbytes >> 20} MiB of arrays" if nbytes else ""
    kinds = len(values.TYPED) + 2
    return f"{len(pairs)} pairs, {entries} entries of {kinds} kinds{size}: stored, read, replaced, forgotten"


def _one_direction(
    context: CheckContext, worker: str, owner: str, what: str, pool: str, described: Described
) -> None:
    """`owner` stores; `worker` reads, replaces and forgets through its own node; `owner` sees each change."""
    thresholds, who = context.thresholds, f"{worker} on {owner}, {what} in {pool}"
    words: dict[str, Any] = {
        "pool": pool,
        "timeout": thresholds.array_timeout if what == "array" else thresholds.op_timeout,
    }
    labels = [str(value.get("name") or f"{what} {number}") for number, value in enumerate(described)]

    def store(client: str, made: Described) -> dict[str, Any]:
        names = [f"{worker}-{owner}-{pool}-{what}-{number}" for number in range(len(made))]
        entries = [{"nickname": name, "value": value} for name, value in zip(names, made, strict=True)]
        return context.must(client, "memorize", at=owner, entries=entries, **words)

    def compare(message: str, expected: Sequence[str], got: Sequence[str]) -> None:
        wrong = [label for label, *prints in zip(labels, expected, got, strict=False) if len({*prints}) > 1]
        if wrong or len(expected) != len(got):
            context.fail(f"{who}: {message}", [f"{len(got)} of {len(expected)} answers", *wrong])

    stored = store(owner, described)
    ids = stored["ids"]
    got = context.must(worker, "remember", at=owner, ids=ids, **words)
    compare(f"remembered other values than {owner} stored", stored["prints"], got["prints"])

    replaced = store(worker, [_other(value) for value in described])
    seen = context.must(owner, "remember", ids=replaced["ids"], **words)
    if replaced["ids"] != ids:
        context.fail(f"{who}: the same nicknames have other ids on the other node")
    compare(f"{owner} does not see {worker}'s replacements", replaced["prints"], seen["prints"])

    context.must(worker, "forget", at=owner, ids=ids, **words)
    left = context.must(owner, "exists", ids=ids, **words)["exists"]
    there = [label for label, yes in zip(labels, left, strict=True) if yes]
    context.fail_on(there, f"{who}: still there after forget")
    after = context.op(worker, "remember", at=owner, ids=ids[:1], **words)
    if after.error != "EntryNotFound":
        context.fail(f"{who}: remember after forget gave {after} instead of EntryNotFound")


def _other(value: dict[str, Any]) -> dict[str, Any]:
    """Return the replacement of a value: another value, and for typed ones a value of another type."""
    if value["kind"] == "typed":
        number = values.TYPED.index(value["name"]) + 7
        return {"kind": "typed", "name": values.TYPED[number % len(values.TYPED)]}
    return {**value, "seed": value["seed"] + 1}


def _loads(context: CheckContext, owner: str) -> Iterator[tuple[str, str, Described]]:
    """Entries that go together in one call: small ones and all types in every pool of the owner, the large array in its
    first.
    """
    thresholds, pools = context.thresholds, context.topology.node(owner).pools
    for pool in pools:
        yield "small", pool.name, [{"kind": "small", "seed": _seed(context)} for _ in range(thresholds.small)]
        yield "typed", pool.name, [{"kind": "typed", "name": name} for name in values.TYPED]
    if thresholds.array_bytes and pools:
        size = array_size(context.topology, thresholds)
        yield "array", pools[0].name, [{"kind": "array", "seed": _seed(context), "nbytes": size}]


def array_size(topology: Topology, thresholds: Thresholds) -> int:
    """Bytes of the array. It fits into a memory pool: those of a node share a quarter of its memory."""
    return min(thresholds.array_bytes, (topology.resources.memory_mib << 20) // 16)


def _seed(context: CheckContext) -> int:
    return context.random.randrange(1 << 40)
