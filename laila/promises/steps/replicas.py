"""Steps on the replicated store: a leader needs a majority, and a damaged replica is repaired.

A program that has the store open runs on each node. The files of the replicas are read directly, without the store.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from laila.errors import LabError
from laila.lab.checkers.operations import short
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.capabilities import Pausing
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.faults import fault_journal
from laila.lab.faults.process_faults import Pause
from laila.lab.faults.schedule import FaultSpec
from laila.lab.run.client import ProgramClient
from laila.lab.run.load import aimed_faults
from laila.lab.run.steps import SkipStep
from laila.promises.nodes import ENTRY, replicas_of, store_of
from laila.promises.session import PATIENT, LailaSession
from laila.system.runtime.concurrency import wait_until

_POLL_INTERVAL = 0.1
_MAX_LINES = 8
"""The maximum number of lines about one finding in the history and the report."""


def store_at(session: LailaSession, node: str) -> ProgramClient:
    """Return the program on the node that has the store open."""
    return session.programs.at(node, "replicas", variant=PATIENT)


def op_timeout(session: LailaSession) -> float:
    """Return the seconds that one operation on the store may take."""
    return session.thresholds.heal_within + session.thresholds.op_timeout


def op(session: LailaSession, host: str, name: str, **fields: Any) -> OperationResult:
    """Run an operation on the store, through the program on a node."""
    return session.op(store_at(session, host), name, timeout=op_timeout(session), **fields)


def must(session: LailaSession, host: str, name: str, **fields: Any) -> dict[str, Any]:
    """Return the result of an operation of the program on a node; the step fails if the operation does."""
    return session.must(store_at(session, host), name, timeout=op_timeout(session), **fields)


def create_store(session: LailaSession) -> str:
    """Open the replicas on one node, which creates their store."""
    store_at(session, session.names[0]).client.close()
    return f"{len(session.names)} replicas"


def _leads(session: LailaSession, node: str) -> bool:
    served = session.must(node, "status")["status"]["replicas"]
    return any(replica["leader"] for replica in served if replica["store"] == store_of(session.topology))


def leader(session: LailaSession) -> str:
    """Start the program on each node, and return the node that leads the store; the step fails if none does."""
    session.each(partial(store_at, session))
    within = session.thresholds.heal_within
    elected = wait_until(
        lambda: [node for node in session.names if _leads(session, node)], within, interval=_POLL_INTERVAL
    )
    if not elected:
        session.fail(f"the store had no leader for {within:g} s")
    return elected[0]


def can_pause(session: LailaSession) -> bool:
    return not unsupported_reason(session.driver, Pausing)


@contextmanager
def paused(session: LailaSession, nodes: Sequence[str]) -> Iterator[None]:
    """Freeze these nodes and their programs during the block."""
    with ExitStack() as resume:
        for node in nodes:
            pause = Pause(aimed_faults(session.context), FaultSpec(Pause.kind, groups=((node,),)))
            resume.enter_context(fault_journal.injected(pause))
            session.history.event("note", f"{node} is paused", node=node)
        yield


def equal_digests(session: LailaSession) -> dict[str, str]:
    """Return the digests of the table and the files once all replicas have the same; the step fails if they do not."""
    first = session.names[0]
    digests = dict[str, str]()

    def differences() -> list[str]:
        nonlocal digests
        answers = session.each(lambda node: op(session, node, "digest"))
        if silent := [f"{node}: {answer}" for node, answer in answers.items() if not answer.ok]:
            return silent
        digests = answers[first].result["digests"]
        return [
            f"{node} and {first} differ in {name}"
            for node, answer in answers.items()
            for name in dict(digests.items() ^ answer.result["digests"].items())
        ]

    within = session.thresholds.converge_within
    remaining = wait_until(differences, within, interval=_POLL_INTERVAL, done=operator.not_)
    session.fail_on(remaining[:_MAX_LINES], f"the replicas were not equal within {within:g} s")
    return digests


# -- a leader without a majority


def leader_needs_a_majority(session: LailaSession) -> str:
    """While all other nodes are paused, the leader answers no read and no write, and steps down.

    The write is in its log by then, so it commits later, and its client sends it again. It is conditional, so it fails
    if it runs twice.
    """
    if not can_pause(session):
        raise SkipStep(unsupported_reason(session.driver, Pausing))
    node = leader(session)
    within = session.thresholds.heal_within
    key = f"{ENTRY}without-a-majority-{session.rng.getrandbits(32):08x}"
    must(session, node, "read", key=key)
    with ThreadPoolExecutor(2) as background:
        with paused(session, [other for other in session.names if other != node]):
            calls = {
                name: background.submit(must, session, node, name, key=key) for name in ("read", "create")
            }
            gave_up = wait_until(lambda: not _leads(session, node), within, interval=_POLL_INTERVAL)
            early = [name for name, call in calls.items() if call.done() and not call.exception()]
        wrong = [f"{node} answered a {name} without a majority" for name in early]
        if not gave_up:
            session.fail(f"{node} still led after {within:g} s without a majority", wrong)
        calls["read"].result()
        if not calls["create"].result()["created"]:
            wrong.append(f"the only write of {key} found that entry present, so it ran twice")
    session.fail_on(wrong, f"the store was wrong while {node}, its leader, had no majority")
    session.wait_for_links(within, " after the nodes were resumed")
    return f"{node} stepped down; a read and a write waited for a majority, and the write took effect once"


# -- damage

_FLIPPED = "hurt-flipped"
_TRUNCATED = "hurt-cut"
_REMOVED = "hurt-removed"
_OLD = "hurt-old"
_CASES: Mapping[str, str] = {
    _FLIPPED: "a bit of the content flipped",
    _TRUNCATED: "the end cut off",
    _REMOVED: "the file removed",
    _OLD: "an older version put back",
}
"""The damage to the file of each artifact."""
_ENTRY_SIZES = {f"{ENTRY}hurt-small": 100, f"{ENTRY}hurt-large": 200_000}
"""A small entry is in the replica's table, and a large one has its own file."""
_BACKUPS = "lab-check-aside"
"""The directory for older versions during the check, next to the replica."""


def damage_is_repaired(session: LailaSession) -> str:
    """The leader's replica, which answers all reads, is damaged. No read returns damaged bytes, and a scrub repairs it.

    Each of `_CASES` hits the file of one artifact, and a bit is flipped in two entries. The damaged files of artifacts
    must end up in quarantine.
    """
    victim = leader(session)
    editor = session.programs.at(victim, "files")
    directory = replicas_of(session.topology, victim)[store_of(session.topology)]
    directory = directory.removeprefix(f"{session.driver.files.state_path(victim)}/")
    _write(session, victim, dict.fromkeys(_CASES, 1000))
    for name in _CASES:
        session.must(editor, "copy", path=f"{directory}/{name}.maif", to=f"{_BACKUPS}/{name}")
    good, digests = _write(session, victim, dict.fromkeys(_CASES, 2000) | _ENTRY_SIZES)
    find = partial(_find, session, editor, directory)
    within = session.thresholds.heal_within
    for name in _ENTRY_SIZES:
        if not (places := wait_until(partial(find, good[name]), within, interval=_POLL_INTERVAL)):
            raise LabError(
                f"{name} was not in the files of {victim} within {within:g} s, so it was not damaged"
            )
        for path, offset in places:
            session.must(editor, "flip", path=path, at=offset)
    for name in _CASES:
        _damage(session, editor, name, f"{directory}/{name}.maif")
        if session.must(editor, "stat", path=f"{directory}/{name}.maif")["digest"].startswith(digests[name]):
            raise LabError(f"{_CASES[name]}, but {victim} still has the good bytes: the damage had no effect")
    for name in good:
        session.history.event(
            "damage", f"{victim}: {name}: {_CASES.get(name, _CASES[_FLIPPED])}", node=victim
        )
    loads = len(good) * len(session.names)
    served = _load_everywhere(session, good)
    facts = {"victim": victim, "cases": len(good), "loads": loads, "served": len(served)}
    session.findings["replica_damage"] = facts
    if served:
        session.history.event("bad", served[0], node=victim)
        session.fail(
            f"{len(served)} of {loads} loads did not give the newest version after one replica was damaged",
            served[:_MAX_LINES],
        )
    began = time.monotonic()
    report = must(session, victim, "scrub")
    seconds = time.monotonic() - began
    session.fail_on(list(filter(None, [report["error"], *report["lost"]])), f"the scrub of {victim} failed")
    equal_digests(session)
    kept = session.must(editor, "names", path=f"{directory}/.laila/quarantine")["names"]
    wrong = [
        f"the damaged file of {name} is not in quarantine"
        for name in (_FLIPPED, _TRUNCATED)
        if not any(file.startswith(f"{name}.") for file in kept)
    ]
    wrong += [
        f"{name} is still damaged on the disk"
        for name in _ENTRY_SIZES
        if not wait_until(partial(find, good[name]), within, interval=_POLL_INTERVAL)
    ]
    session.fail_on(wrong, f"a scrub did not repair {victim}")
    facts["seconds"] = seconds
    return (
        f"{len(_CASES)} artifacts ({', '.join(_CASES.values())}) and {len(_ENTRY_SIZES)} entries were damaged on "
        f"{victim}, the leader: {loads} loads gave the newest version, and a scrub repaired them in {seconds:.1f} s"
    )


def _write(
    session: LailaSession, node: str, sizes: Mapping[str, int]
) -> tuple[dict[str, str], dict[str, str]]:
    """Write a new value of each size. Return the values, and the digests once all replicas have them."""
    values = {name: f"{session.rng.getrandbits(64):016x}".ljust(size) for name, size in sizes.items()}
    for name, value in values.items():
        must(session, node, "write", key=name, value=value)
    return values, equal_digests(session)


def _find(session: LailaSession, editor: ProgramClient, directory: str, value: str) -> list[tuple[str, int]]:
    """Return the files and offsets at which a replica has the value of an entry."""
    large = session.must(editor, "names", path=f"{directory}/.laila/values")["names"]
    paths = [f"{directory}/.laila/{name}" for name in ("table", *(f"values/{digest}" for digest in large))]
    return [
        (path, offset)
        for path in paths
        for offset in session.op(editor, "search", path=path, text=value.strip()).result.get("offsets", ())
    ]


def _damage(session: LailaSession, editor: ProgramClient, name: str, file: str) -> None:
    """Damage a file as `_CASES` says."""
    rng = session.rng
    if name in (_FLIPPED, _TRUNCATED):
        layout = session.must(editor, "sections", path=file)
        begin, end = next(marks for what, *marks in layout["sections"] if what == "the content")
        if name == _FLIPPED:
            session.must(editor, "flip", path=file, at=rng.randrange(begin, end), bit=rng.randrange(8))
        else:
            session.must(editor, "cut", path=file, size=rng.randrange(1, layout["size"]))
    elif name == _REMOVED:
        session.must(editor, "remove", path=file)
    else:
        session.must(editor, "copy", path=f"{_BACKUPS}/{name}", to=file)


def _load_everywhere(session: LailaSession, good: Mapping[str, str]) -> list[str]:
    """Load every name through every node; return the wrong results."""

    def work(node: str) -> list[str]:
        wrong = []
        for name, value in good.items():
            outcome = op(session, node, "read", key=name)
            if outcome.error or outcome.result["value"] != value:
                got = outcome if outcome.error else short(outcome.result["value"])
                wrong.append(f"a load of {name} through {node} gave {got} instead of {short(value)}")
        return wrong

    return [line for lines in session.each(work).values() for line in lines]
