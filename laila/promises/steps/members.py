"""Steps on the members of the replicated store: they change, and one loses its disk, while clients use the store."""

from __future__ import annotations

import itertools
import operator
import random
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from dataclasses import dataclass

from laila.errors import LabError
from laila.lab.checkers import atomic, swaps
from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import Explanation, Judgement, conclude
from laila.lab.faults import fault_journal
from laila.lab.run.client import ClientResult, answer
from laila.lab.run.load import Load, under_load
from laila.lab.workloads import protocol
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.promises.nodes import ENTRY
from laila.promises.session import LailaSession
from laila.promises.steps import replicas
from laila.replication import timeouts
from laila.system.runtime.concurrency import wait_until


@dataclass
class _ArtifactAndEntry(Workload):
    name = "store"
    summary = "clients write and read one artifact, and also swap and delete one entry"
    ops = ("read", "write", "cas")

    artifact: str
    pause: float

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        entry = ENTRY + self.artifact
        for turn in itertools.count():
            value = f"{client_id.name}.{turn}"
            if turn % 3:
                yield Invocation("read", self.artifact, pause=self.pause)
            else:
                yield Invocation("write", self.artifact, value, pause=self.pause)
            if turn % 4 == 3:  # every other one is a delete
                yield Invocation("write", entry, value if turn % 8 == 3 else None)
            elif (read := (yield Invocation("read", entry))).ok:
                yield Invocation("cas", entry, [read.result, value])

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        rollbacks = [
            Explanation.of("a rollback", str(op), [op], op) for op in ops if op.error.startswith("RolledBack")
        ]
        return [
            *atomic.judge_all([op for op in ops if op.key == self.artifact]),
            *swaps.judge_all(op for op in ops if op.key != self.artifact),
            conclude("revisions", self.artifact, len(ops), rollbacks),
        ]


def _under_load(session: LailaSession, during: Callable[[Load], object]) -> int:
    """Return the number of operations, once they are judged and the replicas are equal."""

    def invoke(client_id: ClientId, invocation: Invocation) -> ClientResult:
        outcome = replicas.op(session, client_id.node, invocation.op, **protocol.request(invocation))
        return answer(invocation, outcome)

    artifact = f"{session.context.step}-load-{session.rng.getrandbits(32):08x}"
    ops = under_load(
        session.context, _ArtifactAndEntry(artifact, session.thresholds.load_pause), invoke, during
    )
    replicas.equal_digests(session)
    return len(ops)


def change_under_load(session: LailaSession) -> str:
    """The leader leaves the store and joins it again. The store stays available, and the replicas end up equal."""
    node = replicas.leader(session)

    def change(load: Load) -> None:
        for op, count in (("remove_member", len(session.names) - 1), ("add_member", len(session.names))):
            session.set_status(f"{op} {node}")
            replicas.must(session, node, op, node=node)
            wait_for_voters(session, node, count, f"after {op} of {node}")
            session.history.event("note", f"the store has {count} members", node=node)
            _wait_for_all_operations(session, load, f"after {op} of {node}")

    count = _under_load(session, change)
    return f"{node}, the leader, left and joined again during {count} linearizable operations"


def replace_disk_under_load(session: LailaSession) -> str:
    """The leader's replica is replaced by an empty directory. It counts only once it is rebuilt."""
    victim = replicas.leader(session)
    seconds = 0.0

    def replace_disk(load: Load) -> None:
        nonlocal seconds
        _lose_disk_of_bare_majority(session, victim)
        resumed = time.monotonic()
        wait_for_voters(session, victim, len(session.names), f"after the disk of {victim} was replaced")
        seconds = time.monotonic() - resumed
        _wait_for_all_operations(session, load, "afterwards")

    count = _under_load(session, replace_disk)
    return f"{victim} was rebuilt in {seconds:.1f} s, during {count} linearizable operations"


def _lose_disk_of_bare_majority(session: LailaSession, victim: str) -> None:
    """A bare majority acknowledges a write. Then the leader loses its disk, and the rest of that majority is paused.

    The empty member must not help those that missed the write to elect a leader.
    """
    others = session.rng.sample([node for node in session.names if node != victim], len(session.names) - 1)
    holders = others[: len(session.names) // 2]
    behind = others[len(session.names) // 2 :]
    if not replicas.can_pause(session):
        holders = []
        behind = []
    reader = (behind or others)[0]
    key = f"{ENTRY}before-the-disk-{session.rng.getrandbits(32):08x}"
    with ThreadPoolExecutor(1) as background, ExitStack() as until_read:
        with replicas.paused(session, behind):
            # One more append may still reach a paused node. The leader batches them, and sends each within a tick.
            replicas.must(session, victim, "write", key=key, value="older")
            time.sleep(2 * timeouts.TICK)
            replicas.must(session, victim, "write", key=key, value="newer")
            until_read.enter_context(replicas.paused(session, holders))
            with fault_journal.scripted(session.driver, "replace-disk", victim):
                if not (replaced := replicas.op(session, victim, "replace_disk")).ok:
                    raise LabError(f"the disk of {victim} cannot be replaced: {replaced}")
            session.history.event("damage", f"{victim}: its replica is now empty", node=victim)
        read = background.submit(replicas.must, session, reader, "read", key=key)
        wait([read], session.thresholds.election)
    if (read_value := read.result()["value"]) != "newer":
        session.fail(
            f"the empty disk of {victim} counted before it was rebuilt",
            [f"{reader} read {read_value!r} after the write of 'newer' was acknowledged"],
        )


def _wait_for_all_operations(session: LailaSession, load: Load, when: str) -> None:
    """Wait for a new write, read and swap through each node. A member that can only read has not recovered."""
    since = session.history.now()
    within = session.thresholds.heal_within

    def missing() -> list[str]:
        served = {(op.node, op.op) for op in load.ops if op.ok and op.start > since}
        wanted = itertools.product(session.names, _ArtifactAndEntry.ops)
        return [f"no {op} on {node}" for node, op in wanted if (node, op) not in served]

    late = wait_until(missing, within, interval=0.02, done=operator.not_)
    session.fail_on(late, f"the store did not work for {within:g} s {when}")


def wait_for_voters(session: LailaSession, node: str, count: int, when: str) -> None:
    """Wait until the store has this many members, all up to date; the step fails if it does not."""

    def problems() -> list[str]:
        rows = replicas.must(session, node, "members")["replicas"]
        problems = [
            f"{row['address']} is {row['state']}: {row['error']}" for row in rows if row["state"] != "ok"
        ]
        return problems if len(rows) == count else [f"it has {len(rows)} members", *problems]

    within = session.thresholds.converge_within
    session.fail_on(
        wait_until(problems, within, interval=0.1, done=operator.not_),
        f"the store did not have {count} working members within {within:g} s {when}",
    )
