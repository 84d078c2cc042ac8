"""Steps on the members of the replicated store: they change, and one loses its disk, while clients work on the store.

The load alone would show little, because nearly every save reaches all replicas. So each step also makes a save that
one replica misses, and chooses the quorums that could lose it.
"""

from __future__ import annotations

import itertools
import math
import operator
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from laila.common.concurrency import wait_until
from laila.errors import LabError
from laila.lab.checkers import atomic, swaps
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.lab.run.client import ProgramClient
from laila.lab.threads import in_threads
from laila.lab.workloads import protocol
from laila.lab.workloads.base import Invocation
from laila.selfcheck.session import LailaSession
from laila.selfcheck.steps import replicas

_PAUSE = 0.02
"""Seconds between two operations of a client."""
_CATCH_UP = "copying every name"
"""The beginning of the message with which a change announces that it brings the next members up to date."""
_ATTEMPTS = 20
"""The maximum number of removals of a member. Nodes repair their replicas every 4 s, and may get there first."""

Steps = list[tuple[str, list[str]]]
"""The messages of a change's steps, and which of some names the replica had at each."""


class _Load:
    """A client on each node writes and reads one artifact, and also swaps and deletes one entry."""

    def __init__(self, session: LailaSession) -> None:
        self.session, self.key = session, f"{session.context.step}-load-{session.rng.getrandbits(32):08x}"
        self.entry = replicas.ENTRY + self.key
        self.done: list[Op] = []
        self.stop = threading.Event()

    def work(self, node: str) -> None:
        run = partial(self._run, self.session.programs.at(node, "replicas"))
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
        wrong = [str(one) for one in judged if one.verdict is Verdict.ILLEGAL]
        wrong += [str(op) for op in self.done if op.error.startswith("RolledBack")][:1]
        self.session.fail_on(wrong, "the answers to the load were not linearizable")
        if undecided := [str(one) for one in judged if one.verdict is Verdict.UNKNOWN]:
            raise LabError(undecided[0])


@contextmanager
def _under_load(session: LailaSession) -> Iterator[_Load]:
    """Run the load during the block and a little longer, then judge it."""
    load = _Load(session)
    session.each(lambda node: (replicas.store_at(session, node), session.programs.at(node, "replicas")))
    with in_threads({f"load {node}": partial(load.work, node) for node in session.names}, load.stop):
        load.wait_served("before the step began")
        yield load
        load.wait_served("afterwards")
    load.judge()


# -- a membership change


def change_under_load(session: LailaSession) -> str:
    """A member leaves and joins again. No acknowledged save is lost, and the store stays available.

    The change stops halfway, as if its program had died. Then a program with the old membership must be refused by a
    quorum of the old members alone. Before the change ends, it must copy a save that one of the next members missed.
    Extra members leave first, because a quorum of four members is always also a quorum of the remaining three.
    """
    behind, other, leaving, *further = session.rng.sample(session.names, len(session.names))
    change, wrong, changes = partial(_change, session, behind), [], 2 * len(further)
    with _under_load(session) as load:
        for node in further:
            change("remove", node)
        for attempt in range(_ATTEMPTS):
            session.set_status(f"{leaving} leaves the store, and joins again")
            with replicas.reaching(session, leaving, (other, leaving)) as writer:
                names = [replicas.missed(session, writer, behind, kind) for kind in replicas.KINDS]
                if not attempt:  # later attempts do not stop, so that nodes have less time to repair
                    change("remove", leaving, stop=_CATCH_UP)
                    late = session.op(
                        writer, "write", key=f"{names[0]}-late", timeout=replicas.op_timeout(session)
                    )
                    if late.error != "QuorumLost":
                        wrong.append(f"halfway, a save without {behind} gave {late} instead of QuorumLost")
                    load.wait_served("during the change")
                before, after = _around_catch_up(
                    change("remove" if attempt else "resume", leaving, keys=names)
                )
            wrong += [
                f"the change continued although only {other} of the two remaining members had {name}"
                for name in names
                if name not in after
            ]
            load.wait_served(f"without {leaving}")
            change("add", leaving)
            changes += 2
            if not before:
                break
        for node in further:
            change("add", node)
        session.fail_on(wrong, f"acknowledged saves could be lost while {leaving} left the store")
    if before:
        raise LabError(
            f"in all {_ATTEMPTS} attempts, background repair updated {behind} before the change could; no verdict"
        )
    return (
        f"{changes} changes during {len(load.done)} linearizable operations: the old quorum alone was refused, and "
        f"{behind} got a missed save before {leaving} left"
    )


def _change(session: LailaSession, host: str, how: str, node: str, **fields: Any) -> Steps:
    """Change the members through the program on a node, and return the steps of the change."""
    program, timeout = replicas.store_at(session, host), session.thresholds.converge_within
    response = session.must(
        program, "change", how=how, at=replicas.replica_at(node), timeout=timeout, **fields
    )
    steps: Steps = response["steps"]
    session.history.event("note", steps[-1][0], node=node)
    return steps


def _around_catch_up(steps: Steps) -> tuple[list[str], list[str]]:
    """Return the names that the replica had before the change brought it up to date, and just after."""
    for (message, before), (_, after) in itertools.pairwise(steps):
        if message.startswith(_CATCH_UP):
            return before, after
    raise LabError(f"the change had no step {_CATCH_UP!r}, so it could not be stopped there")


# -- a replaced disk


def replace_disk_under_load(session: LailaSession) -> str:
    """The replica of a running node is replaced by an empty directory. It counts only once it is rebuilt.

    Some saves were acknowledged by a quorum with that replica. A reader asks that replica and the ones that missed the
    saves: it must find the names, or report that it has no quorum. The replica must have all names when it counts.
    """
    nodes = session.rng.sample(session.names, len(session.names))
    behind, victim = nodes[0], nodes[len(nodes) // 2]
    program, wrong, asked, stop = replicas.store_at(session, victim), set(), [], threading.Event()
    on_all_nodes = set.intersection(*map(set, replicas.digests_of_all(session).values()))
    with _under_load(session) as load, replicas.two_quorums(session, nodes) as (writer, reader):
        names = {
            replicas.missed(session, writer, behind, kind): how
            for how in reversed(replicas.LOOKUPS)
            for kind in replicas.KINDS
        }

        def ask() -> None:
            for name, how in itertools.cycle(names.items()):
                response = session.op(reader, "find", how=how, key=name, timeout=replicas.op_timeout(session))
                asked.append(how)
                if not response.result.get("found") and response.error != "QuorumLost":
                    wrong.add(f"{how} did not find {name}{'' if response.ok else f': {response}'}")
                if len(asked) >= len(names) and stop.wait(_PAUSE):
                    return

        session.op(reader, "find", how="exists", key=load.key)  # a program trusts an identity for a second
        if not (exchanged := session.op(program, "exchange")).ok:
            raise LabError(f"the replica of {victim} cannot be replaced by an empty directory: {exchanged}")
        session.history.event(
            "damage", f"{victim}: the replica is replaced by an empty directory", node=victim
        )
        with in_threads({"reader": ask}, stop):
            rebuilt_names = session.must(program, "rebuilt", timeout=session.thresholds.converge_within)[
                "names"
            ]
            seconds = time.monotonic() - exchanged.ended
        if missing := sorted({*on_all_nodes, *names} - set(rebuilt_names)):
            wrong.add(f"the replica counted again while it lacked {len(missing)} names, such as {missing[0]}")
        session.fail_on(sorted(wrong), f"the empty disk of {victim} counted before it was rebuilt")
    return (
        f"{victim} was rebuilt with {len(rebuilt_names)} names in {seconds:.1f} s, during {len(load.done)} "
        f"linearizable operations; {len(asked)} reads through it missed no save"
    )
