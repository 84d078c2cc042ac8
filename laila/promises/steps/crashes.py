"""Steps that run under load: one node is killed and restarted, and a node with the wrong secret dials the others.

After the kill with SIGKILL, the survivors see the loss within the configured time. A call in flight ends with PeerLost
and a later one with a link error. No call hangs or returns a wrong value. The links heal without help, and work between
the survivors is not disturbed. All acknowledged data is there, byte for byte. `PeerLost.executed` is "maybe" for a call
that was sent and "no" after the loss, and no write that ended with "no" is there.

The refusal of the stranger has four proofs: the nodes count it, no node lists the stranger, the stranger lists no peer,
and a client on the stranger gets AuthenticationFailed from every node. The nodes are undisturbed when no link went
down or reconnected, and every operation between them succeeded while the stranger was refused.
"""

from __future__ import annotations

import operator
import random
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field

from laila.errors import DeadlineExceeded, LabError
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Explanation, Judgement, conclude
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.faults import fault_journal
from laila.lab.faults.process_faults import Kill
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run.client import ClientResult, fail, ok
from laila.lab.run.load import Load, aimed_faults, under_load
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.pools.ids import nickname_id
from laila.promises.commands import command
from laila.promises.link_monitor import POLL_INTERVAL, Observation
from laila.promises.nodes import laila_system, pools_of
from laila.promises.session import LailaSession
from laila.promises.steps import replicas
from laila.system.runtime.concurrency import wait_until

LINK_ERRORS = frozenset({"PeerLost", "Unreachable", "UnknownPeer"})
"""The errors with which a call to a node that is down may end."""
GRACE_AFTER_HEALING = 1.0
"""Seconds after healing in which a call may still fail: a proxy may hold the old link an instant longer."""
_MEASURING_MARGIN = 2 * POLL_INTERVAL + 0.5
"""Seconds allowed on top of the configured time, for two polls and a busy machine."""
_BATCH = 500
_MAX_LISTED = 5
"""The maximum number of lost entries that are listed; the history has all of them."""
_RETRY_PAUSE = 0.05
"""Seconds after a failed operation. Its node is down, and trying at full speed would use all of the CPU."""


@dataclass(frozen=True, slots=True)
class CrashTimes:
    """Times around the death of the victim, in seconds since the run began."""

    killing: float
    dead: float
    starting: float
    healed: float


@dataclass
class PeerMemory(Workload):
    """A workload on the memory of peers. Each entry is written once, so any other value for its id is wrong.

    An entry's id is the `key` of its operations. Their `result` is a fingerprint, and so is the `value` of a read: the
    one that was written. Every error counts as `fail`, because this workload judges when and how a call ends.
    """

    name = "memory"
    summary = "clients write and read entries in the memory of other nodes"
    ops = ("memorize", "remember")

    session: LailaSession
    workers: Sequence[tuple[str, Sequence[str]]]
    """The node of each client, and the nodes that it works on."""
    pool: str = ""
    """The pool to use; if empty, the first pool of each node."""
    victim: str = ""
    crash: CrashTimes | None = None
    """The times of the crash; None while the victim is not back."""
    phase: str = ""
    unsent: list[str] = field(default_factory=list)
    """The ids of the writes whose errors say that they cannot have run."""

    def client_ids(self, nodes: Sequence[str], placement: Sequence[str], count: int | None) -> list[ClientId]:
        return [
            ClientId(f"{node}/{self.name}/{number}", node, number, len(self.workers), tuple(owners))
            for number, (node, owners) in enumerate(self.workers)
        ]

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        """Alternate between writing a new entry and reading one that was acknowledged earlier."""
        usual_pause = 0.0 if self.victim in client_id.nodes else self.session.thresholds.load_pause
        acknowledged = list[Op]()
        pause = 0.0
        while True:
            value = {"kind": "small", "seed": rng.randrange(1 << 48)}
            nickname = f"load-{value['seed']}"
            fields = {"at": rng.choice(client_id.nodes), "entries": [{"nickname": nickname, "value": value}]}
            last = yield Invocation("memorize", nickname_id(nickname), fields=fields, pause=pause)
            written = last
            if written.ok:
                acknowledged.append(written)
            if acknowledged:
                known = rng.choice(acknowledged)
                last = yield Invocation(
                    "remember", known.key, known.result, fields={"at": known.node, "ids": [known.key]}
                )
            pause = usual_pause if written.ok and last.ok else _RETRY_PAUSE

    def invoke(self, client_id: ClientId, invocation: Invocation) -> ClientResult:
        owner = invocation.fields["at"]
        pool = self.pool or next(iter(pools_of(self.session.topology, owner)))
        outcome = self.session.op(
            client_id.node, invocation.op, pool=pool, phase=self.phase, **invocation.fields
        )
        if outcome.ok:
            return ok(outcome.result["prints"][0], node=owner)
        if invocation.op == "memorize" and outcome.executed == "no":
            self.unsent.append(invocation.key)
        return fail(str(outcome), node=owner)

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        findings: dict[str, list[Explanation]] = defaultdict(list)
        for op in ops:
            if finding := find_violation(op, self.victim, self.crash):
                findings[finding].append(Explanation.of(finding, str(op), [op], op))
        return [conclude("calls", f"({len(found)} times)", len(ops), found) for found in findings.values()]


def kill_and_heal(session: LailaSession) -> str:
    """Kill and restart the victim while the surviving nodes' workers use its durable pool through their own nodes."""
    victim = session.rng.choice(session.names)
    thresholds = session.thresholds
    if not session.durable_pool:
        raise LabError("the nodes have no durable pool in common, so the death of one cannot be judged")
    survivors = [name for name in session.names if name != victim]
    workers = [(name, [victim]) for name in survivors for _ in range(thresholds.workers)]
    if len(survivors) > 1:  # and one of them works on another survivor
        workers += [(name, [survivors[number - 1]]) for number, name in enumerate(survivors)]
    session.victim = victim
    workload = PeerMemory(session, workers, session.durable_pool, victim, phase="before")
    crash = _Crash(session, victim, survivors, workload)
    ops = under_load(session.context, workload, workload.invoke, crash.run)
    assert workload.crash is not None
    lost = [op for op in ops if op.error.startswith("PeerLost")]
    in_flight = sum(op.start < workload.crash.dead for op in lost)
    session.findings["cut_calls"] = in_flight
    if not in_flight:
        raise LabError("no call was in flight when the node died, so there is no verdict; use more workers")
    judge_executed(session, workload.unsent, victim, crash.calls)
    return (
        f"{victim} killed under {len(ops)} operations: loss seen in {max(crash.seen.values()):.2f} s (allowed "
        f"{session.topology.dead_after:g}), {len(lost)} PeerLost errors, healed "
        f"{workload.crash.healed - workload.crash.starting:.1f} s after its restart"
    )


@dataclass(slots=True)
class _Crash:
    """The death and the return of one node under load."""

    session: LailaSession
    victim: str
    survivors: Sequence[str]
    workload: PeerMemory
    seen: dict[str, float] = field(default_factory=dict)
    """The seconds until each survivor saw the loss."""
    calls: dict[str, OperationResult] = field(default_factory=dict)
    """Up to two calls to the victim, by the `executed` that they must end with."""
    _pausing: float = 0.0
    _killing: float = 0.0
    _has_call_in_flight: bool = False

    def run(self, load: Load) -> None:
        session = self.session
        victim = self.victim
        thresholds = self.session.thresholds

        def writes() -> list[Op]:
            return [op for op in load.ops if op.op == "memorize" and op.ok and op.node == victim]

        def since_healing() -> list[Op]:
            return [op for op in load.ops if op.ok and op.node == victim and op.start > times.healed]

        try:
            session.set_status(
                f"{len(self.survivors) * thresholds.workers} workers write to and read from {victim}"
            )
            self._wait_for(thresholds.min_writes, writes, "durable writes were acknowledged")
            self.workload.phase = "down"
            times = self._kill_and_restart()
            self.workload.crash = times
            session.findings["crash"] = {
                "victim": victim,
                "lost_seen": self.seen,
                "healed": times.healed - times.starting,
            }
            self.workload.phase = "after"
            session.set_status(f"{victim} is back; the load continues")
            load.wait_served(f"after {victim} was back")
            self._wait_for(
                thresholds.min_ops_after_heal, since_healing, f"operations succeeded after {victim} was back"
            )
        finally:  # the next step looks for them even if this one fails
            session.acknowledged.update({op.key: op.result for op in writes()})

    def _wait_for(self, needed: int, ops: Callable[[], Sequence[Op]], what: str) -> None:
        """Let the load run for its duration, and then until there are enough of these operations. Raises LabError."""
        thresholds = self.session.thresholds
        time.sleep(thresholds.load_duration)
        if not wait_until(lambda: len(ops()) >= needed, thresholds.heal_within, interval=0.05):
            seconds = thresholds.load_duration + thresholds.heal_within
            raise LabError(f"only {len(ops())} {what} in {seconds:g} s; {needed} are needed for a verdict")

    def _kill_and_restart(self) -> CrashTimes:
        session = self.session
        victim = self.victim
        caller = self.survivors[0]
        with ExitStack() as until_restart:
            with ExitStack() as until_dead:
                faults = aimed_faults(session.context, before_kill=lambda _: self._send_last_call(until_dead))
                kill = Kill(faults, FaultSpec(Kill.kind, groups=((victim,),)))
                until_restart.enter_context(fault_journal.injected(kill))
                dead = time.monotonic()
            session.detach(victim)
            self.seen = _detection_times(session, victim, self.survivors, self._killing)
            if self._has_call_in_flight:
                self.calls["maybe"] = session.op(caller, "wait")
            unknown_id = nickname_id("after-the-loss")
            self.calls["no"] = session.op(
                caller, "exists", at=victim, pool=session.durable_pool, ids=[unknown_id]
            )
            time.sleep(0.5)  # some calls after all peers have seen the loss
            session.set_status(f"{victim} is dead and its peers know; starting it again")
            starting = time.monotonic()
        session.join(victim)
        session.wait_for_links(session.thresholds.heal_within, f" after {victim} was back", victim)
        moments = self._pausing, dead, starting, time.monotonic()
        return CrashTimes(*(moment - session.history.began for moment in moments))

    def _send_last_call(self, until_dead: ExitStack) -> None:
        """Pause the victim if the driver can, so that one call is sent and certainly not answered."""
        session = self.session
        self._pausing = time.monotonic()
        if replicas.can_pause(session):
            until_dead.enter_context(replicas.paused(session, [self.victim]))
            sent = session.op(
                self.survivors[0],
                "send",
                at=self.victim,
                pool=session.durable_pool,
                nickname="sent-to-a-dying-node",
            )
            self._has_call_in_flight = sent.ok and not sent.result["ended"]
        self._killing = time.monotonic()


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


def judge_executed(
    session: LailaSession, unsent: Sequence[str], victim: str, calls: Mapping[str, OperationResult]
) -> None:
    """Check what failed calls say about whether they have run.

    Callers retry calls that cannot have run, so a wrong "no" runs one twice, and a wrong "maybe" abandons it.
    """
    when = {
        "maybe": f"that was sent to {victim} and not answered",
        "no": f"after the loss of {victim} was seen",
    }
    wrong = [
        f"a call {when[expected]} ended with executed={call.executed!r} instead of {expected!r}: {call}"
        for expected, call in calls.items()
        if call.error == "PeerLost" and call.executed != expected
    ]
    for begin in range(0, len(unsent), _BATCH):
        ids = unsent[begin : begin + _BATCH]
        exists = session.must(victim, "exists", ids=ids, pool=session.durable_pool)["exists"]
        stored = [entry_id for entry_id, present in zip(ids, exists, strict=True) if present]
        wrong += [
            f"the write of {entry_id} ended with executed='no', and {victim} has it" for entry_id in stored
        ]
    session.fail_on(wrong[:_MAX_LISTED], f"PeerLost.executed was wrong for {len(wrong)} calls")
    if "maybe" not in calls and replicas.can_pause(session):
        raise LabError(
            f"no call could be sent to {victim} just before its death; the machine may be too busy"
        )


def find_violation(op: Op, victim: str, times: CrashTimes | None) -> str:
    """Describe what is wrong with an outcome; empty if nothing is. `times` is None if the victim did not come back."""
    error = op.error.partition(":")[0]
    if op.ok and op.op == "remember" and op.result != op.value:
        return "a wrong value"
    if error == "NoAnswer":
        return "a hang"
    if error == "EntryNotFound":
        return "an acknowledged entry was not there"
    if op.node != victim:
        return "" if op.ok else "work between survivors was disturbed"
    if times is None:
        return ""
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
    ids = list(known)
    lost = []
    for begin in range(0, len(ids), _BATCH):
        part = ids[begin : begin + _BATCH]
        exists = session.must(victim, "exists", ids=part, pool=session.durable_pool)["exists"]
        stored = [entry_id for entry_id, present in zip(part, exists, strict=True) if present]
        fingerprints = (
            session.must(victim, "remember", ids=stored, pool=session.durable_pool)["prints"]
            if stored
            else []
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
    workers = [(node, [other for other in session.names if other != node]) for node in session.names]
    workload = PeerMemory(session, workers)

    def dial(load: Load) -> None:
        _dial_with_wrong_secret(session, name)
        time.sleep(session.thresholds.stranger_duration)
        _check_not_listed(session, name)

    session.driver.start(name)
    try:
        session.join(name)
        if laila_system(session.topology).is_deployment:
            # The stranger itself was set up before the ports were known.
            _dial_with_wrong_secret(session, name)
        times = _wait_until_counted(session, name, refused_before)
        ops = under_load(session.context, workload, workload.invoke, dial)
    finally:
        session.detach(name)
    session.driver.stop(name, grace=5)
    _check_undisturbed(session, links_before)
    return f"refused {times} times, listed by no node; {len(ops)} operations succeeded meanwhile"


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


def _check_undisturbed(session: LailaSession, before: Mapping[tuple[str, str], object]) -> None:
    now = session.links.matrix()
    wrong = [
        f"the link {a}→{b} changed while the stranger was there"
        for (a, b), was in before.items()
        if now.get((a, b)) != was
    ]
    session.fail_on(wrong, "the stranger disturbed the others")
