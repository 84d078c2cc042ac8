"""Steps that run under load: one node is killed and restarted, and a node with the wrong secret dials the others.

After the kill with SIGKILL, the survivors see the loss within the configured time. A call in flight ends with PeerLost
and a later one with a link error. No call hangs or returns a wrong value. The links heal without help, and work between
the survivors is not disturbed. All acknowledged data is there, byte for byte. `PeerLost.executed` is "maybe" for a call
that was sent and "no" after the loss, and no write that ended with "no" is there.

The refusal of the stranger has four proofs: the nodes count it, no node lists the stranger, the stranger lists no peer,
and a client on the stranger gets AuthenticationFailed from every node. The nodes are undisturbed when no link went
down or reconnected, and every operation between them succeeded while the stranger was there.
"""

from __future__ import annotations

import operator
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from laila.errors import DeadlineExceeded, LabError
from laila.lab.checkers.operations import FAIL, OK, Op
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.client_connection import Outcome
from laila.pools.ids import nickname_id
from laila.selfcheck.commands import command
from laila.selfcheck.link_monitor import POLL_INTERVAL, Observation
from laila.selfcheck.nodes import laila_node
from laila.selfcheck.session import LailaSession
from laila.system.concurrency import wait_until
from laila.system.threads import in_threads

LINK_ERRORS = frozenset({"PeerLost", "Unreachable", "UnknownPeer"})
"""The errors with which a call to a node that is down may end."""
GRACE_AFTER_HEALING = 1.0
"""Seconds after healing in which a call may still fail: a proxy may hold the old link an instant longer."""
_MEASURING_MARGIN = 2 * POLL_INTERVAL + 0.5
"""Seconds allowed on top of the configured time, for two polls and a busy machine."""
_BATCH = 500
_MAX_LISTED = 5
"""The maximum number of lost entries that are listed; the history has all of them."""


@dataclass(slots=True)
class Load:
    """Steady writes and reads on the memory of other nodes; `done` grows meanwhile.

    An entry is the `key` of its operations. Values are fingerprints: `value` is the written one, `result` the one that
    was read. Any operation that ends with an error counts as failed.
    """

    session: LailaSession
    pool: str = ""
    """The pool to use; if empty, the first pool of each node."""
    pause: float = 0.0
    """Seconds between a worker's rounds."""
    done: list[Op] = field(default_factory=list)
    unsent: list[str] = field(default_factory=list)
    """The ids of the writes whose errors say that they cannot have run."""
    phase: str = ""
    _stop: threading.Event = field(default_factory=threading.Event)

    def work(self, workers: Sequence[tuple[str, Sequence[str]]]) -> AbstractContextManager[None]:
        """Work for the duration of the block, with one thread for each client and the nodes that it works on."""
        # An entry that an earlier step wrote too would pass for a write that has run, or that has survived.
        series = self.session.rng.getrandbits(32)
        tasks = {
            f"load {client} {number}": partial(self._work, f"{series:x}-{client}-{number}", client, owners)
            for number, (client, owners) in enumerate(workers)
        }
        return in_threads(tasks, self._stop)

    def acknowledged(self, owner: str) -> dict[str, str]:
        """The writes on a node that were acknowledged: id → fingerprint."""
        written = (op for op in tuple(self.done) if op.op == "memorize" and op.ok)
        return {op.key: op.value for op in written if op.node == owner}

    def succeeded_since(self, owner: str, moment: float) -> int:
        """The number of successful operations on a node that began after `moment`, in seconds of the run."""
        return sum(op.ok and op.node == owner and op.start > moment for op in tuple(self.done))

    def wait_for(self, enough: Callable[[], bool]) -> None:
        """Wait for `load_duration` seconds, then for up to `heal_within` more until `enough()` is true."""
        time.sleep(self.session.thresholds.load_duration)
        wait_until(enough, self.session.thresholds.heal_within, interval=0.05)

    def _work(self, name: str, client: str, owners: Sequence[str]) -> None:
        """Alternate between writing a new entry and reading one that was acknowledged earlier."""
        rng = random.Random(name)  # noqa: S311  repeatable on purpose
        own_writes: list[Op] = []
        while not self._stop.wait(self.pause):
            value = {"kind": "small", "seed": rng.randrange(1 << 48)}
            entry = {"nickname": f"load-{name}-{value['seed']}", "value": value}
            written = self._do(client, rng.choice(owners), "memorize", entries=[entry])
            if written.ok:
                own_writes.append(written)
            known = rng.choice(own_writes) if own_writes else written
            read = self._do(client, known.node, "remember", known, ids=[known.key]) if own_writes else written
            if not (written.ok and read.ok):
                time.sleep(0.05)  # its node is down: try again, but do not use all of the CPU

    def _do(self, client: str, target: str, op: str, known: Op | None = None, **fields: Any) -> Op:
        pool = self.pool or laila_node(self.session.topology, target).pools[0].name
        ended = self.session.op(client, op, at=target, pool=pool, phase=self.phase, **fields)
        got = ended.result["prints"][0] if ended.ok else None
        key = known.key if known else ended.result["ids"][0] if ended.ok else ""
        if op == "memorize" and ended.executed == "no":
            self.unsent.append(nickname_id(fields["entries"][0]["nickname"]))
        outcome = OK if ended.ok else FAIL
        value = known.value if known else got
        start, end = (moment - self.session.history.began for moment in (ended.started, ended.ended))
        error = "" if ended.ok else str(ended)
        done = Op(client, target, op, key, value, got, start, end, outcome, error)
        self.done.append(done)
        return done


@dataclass(frozen=True, slots=True)
class CrashTimes:
    """Times around the death of the victim, in seconds since the run began."""

    killing: float
    dead: float
    starting: float
    healed: float


def kill_and_heal(session: LailaSession) -> str:
    """Kill and restart the victim while the surviving nodes' workers use its durable pool through their own nodes.

    Each entry is written once, so any other value returned for its id is wrong.
    """
    victim = session.rng.choice(session.names)
    if laila_node(session.topology, victim).pool("durable") is None:
        raise LabError(f"{victim} has no pool named durable, so its death cannot be judged")
    survivors = [name for name in session.names if name != victim]
    load = Load(session, "durable", phase="before")
    session.victim = victim
    workers = [(name, [victim]) for name in survivors for _ in range(session.thresholds.workers)]
    if len(survivors) > 1:  # and one of them works on another survivor
        workers += [(name, [survivors[number - 1]]) for number, name in enumerate(survivors)]
    with ExitStack() as stack:
        # Record the acknowledged writes even if this step fails.
        stack.callback(lambda: session.acknowledged.update(load.acknowledged(victim)))
        stack.enter_context(load.work(workers))
        times, lost, calls = _kill_and_restart(session, victim, survivors, load)
        load.phase = "after"
        session.set_status(f"{victim} is back; the load continues")
        load.wait_for(
            lambda: load.succeeded_since(victim, times.healed) >= session.thresholds.min_ops_after_heal
        )
    slowest, healed = max(lost.values()), times.healed - times.starting
    cut = sum(op.error.startswith("PeerLost") for op in load.done)
    session.findings["crash"] = {"victim": victim, "lost_seen": lost, "healed": healed}
    _judge(session, load, victim, times)
    _judge_executed(session, load, victim, calls)
    return (
        f"{victim} killed under {len(load.done)} operations: loss seen in {slowest:.2f} s (allowed "
        f"{session.topology.dead_after:g}), {cut} PeerLost errors, healed {healed:.1f} s after its restart"
    )


def _kill_and_restart(
    session: LailaSession, victim: str, survivors: Sequence[str], load: Load
) -> tuple[CrashTimes, dict[str, float], dict[str, Outcome]]:
    """Return the times, the seconds until each survivor saw the loss, and two calls keyed by their expected `executed`.

    The victim is paused just before the kill, if the driver can, so that one call is sent and certainly not answered.
    """
    thresholds, caller = session.thresholds, survivors[0]
    session.set_status(f"{len(survivors) * thresholds.workers} workers write to and read from {victim}")
    load.wait_for(lambda: len(load.acknowledged(victim)) >= thresholds.min_writes)
    if (count := len(load.acknowledged(victim))) < thresholds.min_writes:
        raise LabError(
            f"only {count} durable writes were acknowledged in "
            f"{thresholds.load_duration + thresholds.heal_within:g} s; "
            f"{thresholds.min_writes} are needed for a verdict"
        )
    load.phase = "down"
    pausing = time.monotonic()
    in_flight = False
    if not unsupported_reason(session.driver, Pausing):
        session.driver.require(Pausing).pause(victim)
        sent = session.op(caller, "send", at=victim, pool="durable", nickname="sent-to-a-dying-node")
        in_flight = sent.ok and not sent.result["ended"]
    killing = time.monotonic()
    session.driver.kill(victim)
    dead = time.monotonic()
    session.history.event("kill", f"{victim} killed with SIGKILL under load", node=victim, at=killing)
    session.detach(victim)
    lost = _detection_times(session, victim, survivors, killing)
    calls = {"maybe": session.op(caller, "wait")} if in_flight else {}
    calls["no"] = session.op(caller, "exists", at=victim, pool="durable", ids=[nickname_id("after-the-loss")])
    time.sleep(0.5)  # some calls after all peers have seen the loss
    session.set_status(f"{victim} is dead and its peers know; starting it again")
    starting = time.monotonic()
    session.driver.start(victim)
    session.history.event("up", f"{victim} started again on the same state", node=victim, at=starting)
    session.join(victim)
    session.wait_for_links(thresholds.heal_within, f" after {victim} was back", victim)
    times = (moment - session.history.began for moment in (pausing, dead, starting, time.monotonic()))
    return CrashTimes(*times), lost, calls


def _detection_times(
    session: LailaSession, victim: str, survivors: Sequence[str], killing: float
) -> dict[str, float]:
    """Seconds until each survivor itself listed the victim as gone."""
    allowed = session.topology.dead_after + _MEASURING_MARGIN

    def still_listing() -> list[str]:
        return [f"{name} still lists {victim}" for name in survivors if session.links.up(name, victim)]

    late = wait_until(still_listing, killing + allowed - time.monotonic(), interval=0.02, done=operator.not_)
    session.fail_on(late, f"{allowed:.1f} s after {victim} died, not all peers saw it")
    seen = session.links.matrix()
    return {name: max(0.0, seen[name, victim].seen - killing) for name in survivors if (name, victim) in seen}


def _judge(session: LailaSession, load: Load, victim: str, times: CrashTimes) -> None:
    findings: dict[str, list[Op]] = {}
    for op in load.done:
        if finding := find_violation(op, victim, times):
            findings.setdefault(finding, []).append(op)
    if findings:
        wrong = [op for ops in findings.values() for op in ops]
        lines = [f"{len(ops)} times {finding}; the first: {ops[0]}" for finding, ops in findings.items()]
        first = min(wrong, key=lambda op: op.end)
        session.history.event(
            "bad", f"the first: {first}", node=first.node, at=session.history.began + first.end
        )
        session.fail(f"{len(wrong)} of {len(load.done)} operations had a wrong outcome", lines)
    on_victim = [op for op in load.done if op.node == victim]
    cut = sum(op.start < times.dead and op.error.startswith("PeerLost") for op in on_victim)
    after = load.succeeded_since(victim, times.healed)
    if not cut:
        raise LabError("no call was in flight when the node died, so there is no verdict; use more workers")
    if after < session.thresholds.min_ops_after_heal:
        raise LabError(f"only {after} operations succeeded after {victim} was back: too few to judge")
    session.findings["cut_calls"] = cut


def _judge_executed(session: LailaSession, load: Load, victim: str, calls: Mapping[str, Outcome]) -> None:
    """Callers retry calls that cannot have run, so a wrong "no" runs one twice, and a wrong "maybe" abandons it."""
    when = {
        "maybe": f"that was sent to {victim} and not answered",
        "no": f"after the loss of {victim} was seen",
    }
    wrong = [
        f"a call {when[expected]} ended with executed={call.executed!r} instead of {expected!r}: {call}"
        for expected, call in calls.items()
        if call.error == "PeerLost" and call.executed != expected
    ]
    for begin in range(0, len(load.unsent), _BATCH):
        ids = load.unsent[begin : begin + _BATCH]
        exists = session.must(victim, "exists", ids=ids, pool="durable")["exists"]
        stored = [entry_id for entry_id, present in zip(ids, exists, strict=True) if present]
        wrong += [
            f"the write of {entry_id} ended with executed='no', and {victim} has it" for entry_id in stored
        ]
    session.fail_on(wrong[:_MAX_LISTED], f"PeerLost.executed was wrong for {len(wrong)} calls")
    if "maybe" not in calls and not unsupported_reason(session.driver, Pausing):
        raise LabError(
            f"no call could be sent to {victim} just before its death; the machine may be too busy"
        )


def find_violation(op: Op, victim: str, times: CrashTimes) -> str:
    """Describe what is wrong with an outcome; empty if nothing is."""
    error = op.error.partition(":")[0]
    if op.ok and op.result != op.value:
        return "a wrong value"
    if error == "NoAnswer":
        return "a hang"
    if error == "EntryNotFound":
        return "an acknowledged entry was not there"
    if op.node != victim:
        return "" if op.ok else "work between survivors was disturbed"
    if op.ok:
        dead_all_along = op.start > times.dead and op.end < times.starting
        return "an answer for a dead node" if dead_all_along else ""
    if op.end < times.killing:
        return "a failure before the kill"
    if op.start > times.healed + GRACE_AFTER_HEALING:
        return "a failure after healing"
    if op.start < times.dead:
        return "" if error == "PeerLost" else "a call in flight that did not end with PeerLost"
    return "" if error in LINK_ERRORS else "a call to a dead node that did not end with a link error"


def nothing_is_lost(session: LailaSession) -> str:
    """Read every acknowledged entry on the node that was killed, with a client on it."""
    victim = session.victim
    if victim not in session.clients:
        raise LabError("no node was killed and started again, so there are no writes to look for")
    known = session.acknowledged
    ids, lost = list(known), []
    for begin in range(0, len(ids), _BATCH):
        part = ids[begin : begin + _BATCH]
        exists = session.must(victim, "exists", ids=part, pool="durable")["exists"]
        stored = [entry_id for entry_id, present in zip(part, exists, strict=True) if present]
        fingerprints = (
            session.must(victim, "remember", ids=stored, pool="durable")["prints"] if stored else []
        )
        now = dict(zip(stored, fingerprints, strict=True))
        lost += [
            f"{entry_id} {'changed' if entry_id in now else 'is gone'}"
            for entry_id in part
            if now.get(entry_id) != known[entry_id]
        ]
        session.set_status(f"{begin + len(part)} of {len(ids)} entries compared")
    session.findings |= {"acknowledged": len(ids), "lost": len(lost)}
    if lost:
        more = [f"and {len(lost) - _MAX_LISTED} more"] if len(lost) > _MAX_LISTED else []
        session.history.event("bad", f"{len(lost)} acknowledged writes are not on {victim}", node=victim)
        why = f"{len(lost)} of {len(ids)} acknowledged durable writes are lost or changed"
        session.fail(why, [*lost[:_MAX_LISTED], *more])
    if len(ids) < session.thresholds.min_writes:
        raise LabError(f"only {len(ids)} durable writes were acknowledged: too few to judge")
    return f"all {len(ids)} acknowledged durable writes are on {victim}, byte for byte"


# -- a node with another secret

_REFUSAL_TIMEOUT = 60.0
_STABLE_AFTER = 2.0
"""Seconds without a change after which links count as settled."""


def stranger_is_refused(session: LailaSession) -> str:
    name = session.stranger
    links_before = _settled(session)
    refused_before = {node: refusals(session, node) for node in session.names}
    load = Load(session, pause=0.02)
    session.driver.start(name)
    session.history.event("up", f"{name} started, with another secret", node=name)
    with load.work([(node, [other for other in session.names if other != node]) for node in session.names]):
        try:
            session.join(name)
            times = _wait_until_counted(session, name, refused_before)
            _dial_with_wrong_secret(session, name)
            time.sleep(session.thresholds.stranger_duration)
            _check_not_listed(session, name)
        finally:
            session.detach(name)
    session.driver.stop(name, grace=5)
    session.history.event("down", f"{name} stopped", node=name)
    _check_undisturbed(session, links_before, load.done)
    return f"refused {times} times, listed by no node; {len(load.done)} operations succeeded meanwhile"


def _settled(session: LailaSession) -> dict[tuple[str, str], Observation]:
    """Return the links between nodes once they have stopped changing.

    If two nodes dial each other at the same time, one of the two links closes soon after.
    """

    def links() -> dict[tuple[str, str], Observation]:
        return {
            link: observation
            for link, observation in session.links.matrix().items()
            if link[1] in session.names
        }

    def stable() -> bool:
        return all(time.monotonic() - observation.seen > _STABLE_AFTER for observation in links().values())

    wait_until(stable, session.thresholds.ready_within, interval=0.02, what="the links to become stable")
    return links()


def refusals(session: LailaSession, node: str) -> float:
    """Return the number of handshakes that this node has refused, by its own metrics."""
    samples = session.must(node, "metrics", prefix="laila_refused")["samples"]
    return float(sum(number for name, number in samples.items() if "_created" not in name))


def _wait_until_counted(session: LailaSession, name: str, before: dict[str, float]) -> int:
    """Wait until every node has refused the stranger. Return the number of refusals."""
    counted = dict.fromkeys(session.names, 0)

    def silent() -> list[str]:
        for node in session.names:
            if _lists(session, node, name):
                session.fail(f"{node} accepted the stranger as a peer")
            new = int(refusals(session, node) - before[node])
            if new and not counted[node]:
                session.history.event("refused", f"{node} refused {name}", node=node)
            counted[node] = new
        session.set_status(f"refused by {sum(map(bool, counted.values()))} of {len(counted)} nodes")
        return [f"{node} counted no refusal" for node, count in counted.items() if not count]

    late = wait_until(silent, _REFUSAL_TIMEOUT, interval=0.2, done=operator.not_)
    session.fail_on(late, f"within {_REFUSAL_TIMEOUT:g} s, not every node refused the stranger")
    return sum(counted.values())


def _dial_with_wrong_secret(session: LailaSession, name: str) -> None:
    """Connect a client on the stranger, with its secret, to each node; each must refuse it with the right error."""
    wrong = []
    for node in session.names:
        argv = command("node", connect=session.driver.peer_address(node, seen_from=name))
        try:
            output = session.driver.exec(name, argv, timeout=20)
        except DeadlineExceeded as error:
            wrong.append(f"{node}: {error}")
            continue
        lines = output.stderr.decode("utf-8", "replace").strip().splitlines()
        if output.code == 0:
            wrong.append(f"{node} accepted a client with the wrong secret")
        elif not lines or "AuthenticationFailed" not in lines[-1]:
            wrong.append(
                f"{node}: expected AuthenticationFailed, got {lines[-1:] or 'nothing'} (exit {output.code})"
            )
    session.fail_on(wrong, "a client with the wrong secret was not refused as it should be")


def _check_not_listed(session: LailaSession, name: str) -> None:
    wrong = [f"{node} lists {name}" for node in session.names if _lists(session, node, name)]
    if peers := session.must(name, "peers")["peers"]:
        wrong.append(f"{name} lists {', '.join(str(item.get('peer_name')) for item in peers)}")
    session.fail_on(wrong, "the stranger is a peer")


def _lists(session: LailaSession, node: str, name: str) -> bool:
    return any(item.get("peer_name") == name for item in session.must(node, "peers")["peers"])


def _check_undisturbed(
    session: LailaSession, before: Mapping[tuple[str, str], object], work: Sequence[Op]
) -> None:
    now = session.links.matrix()
    wrong = [
        f"the link {a}→{b} changed while the stranger was there"
        for (a, b), was in before.items()
        if now.get((a, b)) != was
    ]
    wrong += [f"an operation failed: {done}" for done in work if not done.ok or done.result != done.value][:5]
    session.fail_on(wrong, "the stranger disturbed the others")
    if len(work) < len(before):
        session.fail(f"only {len(work)} operations ran while the stranger was present")
