"""Steps on the members of the replicated store: they change, and one loses its disk, while clients use the store."""

from __future__ import annotations

import itertools
import math
import operator
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager
from functools import partial

from laila.errors import LabError
from laila.lab.checkers import atomic, swaps
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.lab.run.client import ProgramClient
from laila.lab.workloads import protocol
from laila.lab.workloads.base import Invocation
from laila.selfcheck.nodes import ENTRY
from laila.selfcheck.session import LailaSession
from laila.selfcheck.steps import replicas
from laila.system.concurrency import wait_until
from laila.system.threads import in_threads

_PAUSE = 0.02
"""Seconds between two operations of a client."""
_ELECTION = 3.0
"""Seconds in which members that are a majority elect a leader."""


class _Load:
    """A client on each node writes and reads one artifact, and also swaps and deletes one entry."""

    def __init__(self, session: LailaSession) -> None:
        self.session, self.key = session, f"{session.context.step}-load-{session.rng.getrandbits(32):08x}"
        self.entry = ENTRY + self.key
        self.done: list[Op] = []
        self.stop = threading.Event()

    def work(self, node: str) -> None:
        run = partial(self._run, replicas.store_at(self.session, node))
        for turn in itertools.count():
            value = f"{node}.{turn}"
            run(Invocation("read", self.key) if turn % 3 else Invocation("write", self.key, value))
            if turn % 4 == 3:  # every other one is a delete
                run(Invocation("write", self.entry, value if turn % 8 == 3 else None))
            elif (read := run(Invocation("read", self.entry))).ok:
                run(Invocation("cas", self.entry, [read.result, value]))
            if self.stop.wait(_PAUSE):
                return

    def _run(self, program: ProgramClient, invocation: Invocation) -> Op:
        session, op, key = self.session, invocation.op, invocation.key
        response = session.op(
            program, op, timeout=replicas.op_timeout(session), **protocol.request(invocation)
        )
        outcome = OK if response.ok else FAIL if op == "read" else UNKNOWN
        start, end = (moment - session.history.began for moment in (response.started, response.ended))
        times = start, math.inf if outcome == UNKNOWN else end
        result, error = (protocol.result(op, response.result), "") if response.ok else (None, str(response))
        done = Op(
            program.name, program.client.node, op, key, invocation.value, result, *times, outcome, error
        )
        self.done.append(done)
        return done

    def wait_served(self, when: str) -> None:
        """Wait until every client has completed a new write, read and swap; the step fails if one does not."""
        since, within = self.session.history.now(), self.session.thresholds.heal_within

        def waiting() -> list[str]:
            ops = tuple(self.done)
            good = {(op.node, op.op) for op in ops if op.ok and op.start > since}
            errors = {op.node: f": {op.error}" for op in ops if op.error}
            wanted = itertools.product(self.session.names, ("write", "read", "cas"))
            return [
                f"no {op} on {node}{errors.get(node, '')}" for node, op in wanted if (node, op) not in good
            ]

        self.session.fail_on(
            wait_until(waiting, within, interval=0.02, done=operator.not_),
            f"the store did not work for {within:g} s {when}",
        )

    def judge(self) -> None:
        judged = atomic.judge_all([op for op in self.done if op.key == self.key])
        judged += swaps.judge_all(op for op in self.done if op.key == self.entry)
        wrong = [str(judgement) for judgement in judged if judgement.verdict is Verdict.ILLEGAL]
        wrong += [str(op) for op in self.done if op.error.startswith("RolledBack")][:1]
        self.session.fail_on(wrong, "the answers to the load were not linearizable")
        if undecided := [str(judgement) for judgement in judged if judgement.verdict is Verdict.UNKNOWN]:
            raise LabError(undecided[0])


@contextmanager
def _under_load(session: LailaSession) -> Iterator[_Load]:
    """Run the load during the block and a little longer, then judge it."""
    load = _Load(session)
    session.each(lambda node: replicas.store_at(session, node))
    with in_threads({f"load {node}": partial(load.work, node) for node in session.names}, load.stop):
        load.wait_served("before the step began")
        yield load
        load.wait_served("afterwards")
    load.judge()


def change_under_load(session: LailaSession) -> str:
    """The leader leaves the store and joins it again. The store stays available, and the replicas end up equal."""
    with _under_load(session) as load:
        node = replicas.leader(session)
        for op, count in (("remove_member", len(session.names) - 1), ("add_member", len(session.names))):
            session.set_status(f"{op} {node}")
            replicas.must(session, node, op, node=node)
            _wait_for_voters(session, node, count, f"after {op} of {node}")
            session.history.event("note", f"the store has {count} members", node=node)
            load.wait_served(f"after {op} of {node}")
    replicas.equal_digests(session)
    return f"{node}, the leader, left and joined again during {len(load.done)} linearizable operations"


def replace_disk_under_load(session: LailaSession) -> str:
    """The leader's replica is replaced by an empty directory. It counts only once it is rebuilt.

    A bare majority has acknowledged a write. Then the leader loses its disk, and the rest of that majority is paused.
    The empty member must not help those that missed the write to elect a leader.
    """
    victim = replicas.leader(session)
    others = session.rng.sample([node for node in session.names if node != victim], len(session.names) - 1)
    holders, behind = others[: len(session.names) // 2], others[len(session.names) // 2 :]
    if not replicas.can_pause(session):
        holders = behind = []
    reader, key = (behind or others)[0], f"{ENTRY}before-the-disk-{session.rng.getrandbits(32):08x}"
    with _under_load(session) as load, ThreadPoolExecutor(1) as background:
        with ExitStack() as until_read:
            with replicas.paused(session, behind):
                for value in ("older", "newer"):  # the first write may still reach a paused node
                    replicas.must(session, victim, "write", key=key, value=value)
                until_read.enter_context(replicas.paused(session, holders))
                if not (replaced := replicas.op(session, victim, "replace_disk")).ok:
                    raise LabError(f"the disk of {victim} cannot be replaced: {replaced}")
                session.history.event("damage", f"{victim}: its replica is now empty", node=victim)
            read = background.submit(replicas.must, session, reader, "read", key=key)
            wait([read], _ELECTION)
        if (read_value := read.result()["value"]) != "newer":
            session.fail(
                f"the empty disk of {victim} counted before it was rebuilt",
                [f"{reader} read {read_value!r} after the write of 'newer' was acknowledged"],
            )
        resumed = time.monotonic()
        _wait_for_voters(session, victim, len(session.names), f"after the disk of {victim} was replaced")
        seconds = time.monotonic() - resumed
    replicas.equal_digests(session)
    return f"{victim} was rebuilt in {seconds:.1f} s, during {len(load.done)} linearizable operations"


def _wait_for_voters(session: LailaSession, node: str, count: int, when: str) -> None:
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
