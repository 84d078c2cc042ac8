"""Steps on the replicated store: a version that was read stays readable, replicas that missed a save or a forget do not
change an answer, and damaged replicas are repaired.

Programs that have the store open run on each node. A step chooses the quorum of an operation by the links of its
program. The files of the replicas are read directly on the nodes, without the store. Each step uses both artifacts and
entries.
"""

from __future__ import annotations

import itertools
import operator
import random
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial

from laila.common.concurrency import wait_until
from laila.errors import LabError
from laila.lab.checkers.operations import short
from laila.lab.run.client import ProgramClient
from laila.selfcheck.nodes import STORE, laila_node
from laila.selfcheck.session import LailaSession

_MAX_PADDING = 2000
"""The maximum number of characters that pad a value."""
_POLL_INTERVAL = 0.2
"""Seconds between two reads of the files, which is also the precision of the measured times."""
_MAX_LINES = 8
"""The maximum number of lines about one finding in the history and the report."""
_UNAIDED = "by themselves"
_BACKUPS = "lab-check-aside"
"""The directory for older versions during the check, next to the replica."""
_ROUNDS = 2
"""How many times every node loads every name after the damage."""
_TURNS = 2
"""How many replicas miss saves and forgets, one after another. A node's own repair may hide one case."""
LOOKUPS = ("exists", "load", "names")
"""The methods of a store that tell whether it has a name. `names` is the last, because it repairs all names."""
ENTRY = "entry:"
KINDS = ("", ENTRY)
"""The prefixes of the names of artifacts and of entries."""

Digests = Mapping[str, Mapping[str, str]]
"""For each node, the digest of each name in its replica."""


def store_at(session: LailaSession, node: str, number: int = 0) -> ProgramClient:
    """Return a program on the node that has the store open, with links to all nodes."""
    return session.programs.at(node, "replicas", number, variant=str(len(session.names)))


def _new_value(rng: random.Random, unique: str) -> str:
    """Return a unique value of random length."""
    return f"{unique} {rng.getrandbits(32):08x} {'x' * rng.randrange(_MAX_PADDING)}"


def digests_of_all(session: LailaSession) -> Digests:
    """Read the replica files of all nodes in parallel."""
    return session.each(lambda node: session.must(store_at(session, node), "digest")["digests"])


def _settle(
    session: LailaSession, wanted: Callable[[Digests], Mapping[str, str]], what: str, within: float = 0.0
) -> tuple[float, str]:
    """Wait until all nodes have the `wanted` digests; after `within` seconds, request one explicit scrub and repair.

    Returns the seconds that it took, and a phrase that says how it happened. Fails when the repair was not enough.
    """
    within = within or session.thresholds.converge_within
    began = time.monotonic()

    def missing() -> list[str]:
        found = digests_of_all(session)
        return [
            f"{node} has {'different bytes' if name in stored else 'no file'} for {name}"
            for node, stored in found.items()
            for name in _CASES
            if name not in stored or stored[name] != wanted(found).get(name)
        ]

    if not (late := wait_until(missing, within, interval=_POLL_INTERVAL, done=operator.not_)):
        return time.monotonic() - began, _UNAIDED
    session.set_status(f"{what}: {len(late)} are missing after {within:g} s; requesting a scrub and a repair")
    for line in late[:_MAX_LINES]:
        session.history.event("note", f"{what}: not within {within:g} s by themselves: {line}")
    session.must(store_at(session, session.names[0]), "repair", timeout=2 * session.thresholds.file_timeout)
    still = wait_until(
        missing, session.thresholds.converge_within, interval=_POLL_INTERVAL, done=operator.not_
    )
    session.fail_on(
        still[:_MAX_LINES], f"{what}: not within {within:g} s, and not by an explicit scrub and repair either"
    )
    return (
        time.monotonic() - began,
        f"all but {len(late)} within {within:g} s {_UNAIDED}, the rest by one explicit scrub and repair",
    )


def replica_at(node: str) -> str:
    """Return the location of a node's replica."""
    return f"laila://{node}/{STORE}"


def has(session: LailaSession, node: str, name: str) -> bool:
    """Return whether the node's replica has this name."""
    return name in session.must(store_at(session, node), "digest")["digests"]


@contextmanager
def reaching(session: LailaSession, node: str, nodes: Sequence[str]) -> Iterator[ProgramClient]:
    """Yield the program on a node, with links only to these nodes during the block."""
    program, within = store_at(session, node), session.thresholds.ready_within
    try:
        session.must(program, "reach", nodes=list(nodes), timeout=within)
        yield program
    finally:
        session.op(program, "reach", nodes=list(session.names), timeout=within)


@contextmanager
def two_quorums(session: LailaSession, nodes: Sequence[str]) -> Iterator[tuple[ProgramClient, ProgramClient]]:
    """Yield a writer that reaches the last majority of `nodes`, and a reader that reaches the first majority.

    The first node misses the writer's work. The middle one is in both quorums, and its program reaches all nodes.
    """
    majority = len(nodes) // 2 + 1
    with (
        reaching(session, nodes[-1], nodes[-majority:]) as writer,
        reaching(session, nodes[0], nodes[:majority]) as reader,
    ):
        yield writer, reader


def missed(
    session: LailaSession, writer: ProgramClient, node: str, kind: str, *, forget: bool = False
) -> str:
    """Return a new name whose save, or forget, the node's replica has missed. The writer has no link to that node.

    Nodes repair their replicas every few seconds, so it may take several attempts. Raises LabError.
    """
    within = session.thresholds.heal_within
    deadline = time.monotonic() + within
    while time.monotonic() < deadline:
        name = f"{kind}{'forgotten' if forget else 'saved'}-without-{node}-{session.rng.getrandbits(32):08x}"
        first = store_at(session, node) if forget else writer
        session.must(first, "write", key=name, value=name, timeout=op_timeout(session))
        if forget:
            if not wait_until(partial(has, session, node, name), within, interval=0.02):
                session.fail(
                    f"{node} did not get {name} within {within:g} s, though its writer has a link to it"
                )
            session.must(writer, "forget", key=name, timeout=op_timeout(session))
        if has(session, node, name) == forget:
            return name
    raise LabError(f"for {within:g} s, {node} received every change from a writer that has no link to it")


def _finds(session: LailaSession, reader: ProgramClient, how: str, name: str, **fields: str) -> bool:
    return bool(
        session.must(reader, "find", how=how, key=name, timeout=op_timeout(session), **fields)["found"]
    )


def op_timeout(session: LailaSession) -> float:
    """Return the seconds that one operation on the store may take."""
    return session.thresholds.replica_timeout + session.thresholds.op_timeout


# -- reads


def reads_are_monotonic(session: LailaSession) -> str:
    """A version that `load`, `exists` or `names` has reported persists: later reads never return an older one.

    A writer is killed when only one replica has its version. A reader that reports this version must first have written
    it to a quorum. To prove that, a reader without a link to that replica must report it too.
    """
    wrong: list[str] = []
    session.each(lambda node: store_at(session, node))
    for node in session.names:
        session.set_status(f"a writer dies on {node}; later reads must not go back")
        others = [other for other in session.names if other != node]
        with reaching(session, others[0], others) as later:
            wrong += _check_partial_writes(session, node, later)
    if wrong:
        session.history.event("bad", wrong[0])
        session.fail(f"{len(wrong)} reads gave an older version than an earlier read", wrong)
    return (
        f"{len(session.names) * len(LOOKUPS) * len(KINDS)} versions that a dying writer left on one replica were "
        f"read by {', '.join(LOOKUPS)}, and then found without that replica"
    )


def _check_partial_writes(session: LailaSession, node: str, later: ProgramClient) -> list[str]:
    """Leave versions on this node only, read each there and then with the `later` program; return the violations."""
    names = {f"{kind}{how}-once-{node}": how for how in LOOKUPS for kind in KINDS}
    reader = store_at(session, node)
    old, new = (_new_value(session.rng, which) for which in ("old", "new"))
    for kind in KINDS:
        session.must(reader, "write", key=f"{kind}load-once-{node}", value=old, timeout=op_timeout(session))
    writer = store_at(session, node, 1)
    end = session.op(writer, "write_and_die", keys=list(names), value=new, at=replica_at(node))
    session.programs.dismiss(writer)
    if end.ok or end.error != "ClientGone":
        raise LabError(f"the writer on {node} should have died during its save, but answered: {end}")
    wrong, within = [], session.thresholds.heal_within
    for name, how in names.items():
        if not wait_until(partial(_finds, session, reader, how, name, value=new), within, interval=0.02):
            raise LabError(f"the dead writer's version of {name} was not read within {within:g} s")
        if not _finds(session, later, how, name, value=new):
            wrong.append(
                f"{how} found the new version of {name} through {node}, and not afterwards without {node}"
            )
    return wrong


# -- missed saves and forgets


def missed_changes_count(session: LailaSession) -> str:
    """A replica that missed a save or a forget changes no answer, and a repair removes the forgotten artifact there.

    The reader's quorum contains that replica. Each query uses a new name, because a read repairs the replica.
    """
    wrong = []
    session.each(lambda node: store_at(session, node))
    for turn in range(_TURNS):
        nodes = session.names[turn:] + session.names[:turn]
        behind = nodes[0]
        session.set_status(f"{behind} misses saves and forgets")
        with two_quorums(session, nodes) as (writer, reader):
            for kind, how, forget in itertools.product(KINDS, LOOKUPS, (False, True)):
                name = missed(session, writer, behind, kind, forget=forget)
                if _finds(session, reader, how, name) == forget:
                    wrong.append(f"{how} {'found' if forget else 'did not find'} {name}")
            forgotten = [missed(session, writer, behind, kind, forget=True) for kind in KINDS]
            session.must(store_at(session, nodes[1]), "repair", timeout=2 * session.thresholds.file_timeout)
        wrong += [
            f"{node} has {name} after a repair"
            for node, stored in digests_of_all(session).items()
            for name in forgotten
            if name in stored
        ]
    session.fail_on(
        wrong, f"{len(wrong)} saves or forgets did not count, because one replica had missed them"
    )
    return (
        f"{_TURNS} replicas missed {len(LOOKUPS)} saves and {len(LOOKUPS) + 1} forgets each, of artifacts and of "
        f"entries: {', '.join(LOOKUPS)} were right "
        "through quorums with them, and a repair removed the forgotten files"
    )


# -- damage

_FLIPPED, _TRUNCATED, _REMOVED, _OLD = "hurt-flipped", "hurt-cut", "hurt-removed", "hurt-old"
_CASES: Mapping[str, str] = {
    _FLIPPED: "a bit of the content flipped",
    _TRUNCATED: "the end cut off",
    _REMOVED: "the file removed",
    _OLD: "an older version put back",
}
"""The damage to the file of each name."""
_SMALL_ENTRY = f"{ENTRY}hurt-small"
_ENTRY_SIZES = {_SMALL_ENTRY: 100, f"{ENTRY}hurt-large": 70_000}
"""A small entry is in the replica's table, and a large one has its own file."""


def damage_is_repaired(session: LailaSession) -> str:
    """Files of one node's replica are damaged: no read returns damaged bytes, and the replica is repaired.

    A bit is flipped, a file is cut short, one is removed, and an older version is put back, each under its own name.
    Then every node loads every name at once. The replica must get its good files back, by itself or after one explicit
    scrub and repair. Damaged files must be in quarantine.
    """
    victim = session.rng.choice(session.names)
    editor, spec = session.programs.at(victim, "files"), laila_node(session.topology, victim).replica(STORE)
    directory = "" if spec is None else spec.path.removeprefix("{state}/")
    good = _save_everywhere(session, victim, editor, directory)
    digests = digests_of_all(session)[victim]
    for name, what in _CASES.items():
        session.set_status(f"{victim}: {what}")
        _damage(session, editor, name, f"{directory}/{name}.maif")
        if session.must(editor, "stat", path=f"{directory}/{name}.maif")["digest"].startswith(digests[name]):
            raise LabError(f"{what}, but {victim} still has the good bytes: the damage had no effect")
        session.history.event("damage", f"{victim}: {name}: {what}", node=victim)
    loads, served = _ROUNDS * len(good) * len(session.names), _load_everywhere(session, good)
    facts = {"victim": victim, "cases": len(_CASES), "loads": loads, "served": len(served)}
    session.findings["replica_damage"] = facts
    if served:
        session.history.event("bad", served[0], node=victim)
        session.fail(
            f"{len(served)} of {loads} loads did not give the newest version after one replica was damaged",
            served[:_MAX_LINES],
        )
    what = f"the damaged files of {victim} are repaired"
    seconds, by = _settle(session, lambda found: digests, what, session.thresholds.repair_within)
    kept = session.must(editor, "names", path=f"{directory}/.laila/quarantine")["names"]
    lost = [name for name in (_FLIPPED, _TRUNCATED) if not any(file.startswith(f"{name}.") for file in kept)]
    session.fail_on(
        [f"{name}: {_CASES[name]}" for name in lost],
        f"{len(lost)} damaged files of {victim} were discarded instead of quarantined",
    )
    facts |= {"seconds": seconds, "by": by}
    _damage_entries(session, victim, editor, directory)
    return (
        f"{len(_CASES)} files of {victim} damaged ({', '.join(_CASES.values())}): {loads} loads through "
        f"{len(session.names)} nodes all gave the newest version, the files were good again after {seconds:.1f} s, "
        f"{by}, and the damaged ones are in quarantine; {len(_ENTRY_SIZES)} damaged entries were repaired too"
    )


def _damage_entries(session: LailaSession, victim: str, editor: ProgramClient, directory: str) -> None:
    """Flip a bit in entries of one replica. No read may return them, and a scrub must repair them."""
    program, within = store_at(session, victim), session.thresholds.heal_within
    markers = {name: f"{session.rng.getrandbits(64):016x}" for name in _ENTRY_SIZES}
    good = {name: markers[name].ljust(size) for name, size in _ENTRY_SIZES.items()}
    for name, value in good.items():
        session.must(program, "write", key=name, value=value)

    def damage(name: str) -> bool:
        if (digest := session.must(program, "digest")["digests"].get(name)) is None:
            return False
        path = f"{directory}/.laila/{'table' if name == _SMALL_ENTRY else f'values/{digest}'}"
        offsets = session.op(editor, "search", path=path, text=markers[name]).result.get("offsets", ())
        for offset in offsets:
            session.must(editor, "flip", path=path, at=offset)
        return bool(offsets)

    for name in good:
        if not wait_until(partial(damage, name), within, interval=_POLL_INTERVAL):
            raise LabError(
                f"{name} was not in the files of {victim} within {within:g} s, so it was not damaged"
            )
        session.history.event("damage", f"{victim}: {name}: {_CASES[_FLIPPED]}", node=victim)
    session.fail_on(_load_everywhere(session, good)[:_MAX_LINES], "reads of damaged entries were wrong")
    session.must(program, "repair", timeout=2 * session.thresholds.file_timeout)
    errors = [error for name in good for error in session.must(program, "verify", key=name)["errors"]]
    session.fail_on(errors, f"a scrub did not repair the damaged entries of {victim}")


def _save_everywhere(
    session: LailaSession, victim: str, editor: ProgramClient, directory: str
) -> dict[str, str]:
    """Save two versions of each name; the first one is kept aside on the node that will be damaged."""
    values: dict[str, str] = {}
    before: Mapping[str, str] = {}

    def newest(found: Digests) -> dict[str, str]:
        """A majority has the new version after a save, so all nodes have it once they all agree."""
        return {name: digest for name, digest in found[victim].items() if digest != before.get(name)}

    for turn in ("older", "newer"):
        for name in _CASES:
            values[name] = _new_value(session.rng, turn)
            session.must(store_at(session, victim), "write", key=name, value=values[name])
        _settle(session, newest, f"the {turn} versions are on all nodes")
        if turn == "older":
            before = digests_of_all(session)[victim]
            for name in _CASES:
                session.must(editor, "copy", path=f"{directory}/{name}.maif", to=f"{_BACKUPS}/{name}")
    return values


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
    """Load every name through every node, a few times; return the wrong results."""

    def work(node: str) -> list[str]:
        wrong = []
        for name, value in [*good.items()] * _ROUNDS:
            outcome = session.op(store_at(session, node), "read", key=name)
            if outcome.error or outcome.result["value"] != value:
                got = outcome if outcome.error else short(outcome.result["value"])
                wrong.append(f"a load of {name} through {node} gave {got} instead of {short(value)}")
        return wrong

    return [line for lines in session.each(work).values() for line in lines]
