"""Steps on the shared volume: its locks must be exclusive, and it must serve only valid versions, even when it is full,
read-only or damaged.

The check of the volume is the same as `laila volume check`, with programs on the nodes. After SAFE the check
continues, UNSAFE is a failure of the named volume, and UNKNOWN gives no verdict. The verdict is saved on the volume,
where the stores of this check find it: on an UNSAFE volume they must refuse to work.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NamedTuple

from laila.errors import DeadlineExceeded, LabError, PeerLost
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.faults.probes import written
from laila.lab.faults.schedule import FaultSpec
from laila.lab.faults.turn_runner import run_turn
from laila.lab.run.client import ProgramClient
from laila.lab.run.steps import SkipStep
from laila.lab.topology import VolumeSpec
from laila.locks.volumecheck import check
from laila.locks.volumecheck.nodes import NodeLink, step_error
from laila.promises.commands import volume_directory
from laila.promises.session import LailaSession
from laila.system.files.volume_verdict import BAD, SAFE, UNKNOWN

STORE = "lab-check/store"
"""The directory of the checks' store on the volume."""
LOADS = ("load", "load_cached")

# The indexes of the two programs on a node. Writers also damage files.
WRITER = 0
READER = 1

_VERSIONS = 3
_FULL = ("ENOSPC", "EDQUOT")
"""The errors of a full volume."""
_NAME = "damaged"
_FILE = f"{STORE}/{_NAME}.maif"
_BACKUPS = "lab-check/aside"
"""The directory for good, old and forged files during the check, outside the store."""
_CORRUPT = ("ArtifactCorrupt", "NotAnArtifact")


def _files(session: LailaSession, node: str, number: int = WRITER, volume: str = "") -> ProgramClient:
    """Return a program on the node that works on a volume, by default the shared one."""
    return session.programs.at(node, "files", number, volume or session.volume.name)


def _mounted_by_all(session: LailaSession) -> list[VolumeSpec]:
    return [spec for spec in session.topology.volumes if all(map(spec.mounted_by, session.names))]


class ProgramNode(NodeLink):
    """A program on a node that carries out the steps of a volume check."""

    def __init__(self, session: LailaSession, node: str) -> None:
        self.name = node
        self.path = volume_directory(session.driver, node, session.volume.name)
        self._session = session
        self._program = _files(session, node)

    def ask(self, step: dict[str, Any], timeout: float) -> dict[str, Any]:
        name = str(step.get("do"))
        outcome = self._session.op(self._program, "probe", timeout=timeout, name=name, step=step)
        if outcome.ok:
            return outcome.result
        if outcome.error == "ClientGone":
            raise PeerLost(outcome.message)
        if outcome.error == "NoAnswer":
            raise DeadlineExceeded(outcome.message)
        raise step_error(outcome.error, outcome.message, outcome.reason)


def locks_exclude(session: LailaSession) -> str:
    """Check the volume; fail for UNSAFE, and raise LabError for UNKNOWN."""
    spec = session.volume
    nodes = session.each(lambda node: ProgramNode(session, node))
    verdict = check.run(
        volume_directory(session.driver, session.names[0], spec.name),
        list(nodes.values()),
        seconds=session.thresholds.volume_check_duration,
        progress=lambda line: session.set_status(line.strip()),
    )
    session.findings["volume"] = {"name": spec.name, "kind": spec.kind, **verdict.to_dict()}
    if verdict.answer == SAFE:
        return f"SAFE: {verdict.reason}"
    for node in session.names:
        session.history.event("bad", str(verdict), node=node)
    if verdict.answer == UNKNOWN:
        raise LabError(f"no verdict on the volume {spec.name}: {verdict.reason}")
    session.mark_volume_unsafe()
    lines = [f"{line.check}: {line.text}" for line in verdict.evidence if line.outcome == BAD]
    lines += [_store_refuses(session, node) for node in session.names]
    session.fail(f"the volume {spec.name} ({verdict.mount.fstype}) is UNSAFE: {verdict.reason}", lines)


def _store_refuses(session: LailaSession, node: str) -> str:
    """Return a sentence that says whether a store on this node refuses the volume."""
    outcome = session.op(_files(session, node), "create", store="lab-check/refused", name="refused", seed=0)
    if outcome.error == "UnsafeVolume":
        return f"a store on {node} refuses to work there, as it should: UnsafeVolume"
    return f"a store on {node} does not refuse to work there: {outcome}"


# -- versions on the volume


@dataclass(frozen=True, slots=True)
class _Artifact:
    """One name in a store on a volume: by default the checks' store on the shared volume."""

    session: LailaSession
    name: str
    store: str = STORE
    volume: str = ""

    def readers(self) -> list[ProgramClient]:
        """Return the reader on each node; missing ones start in parallel."""
        return [*self.session.each(lambda node: _files(self.session, node, READER, self.volume)).values()]

    def create(self, program: ProgramClient) -> str:
        """Create a new version and return its fingerprint."""
        seed = self.session.rng.randrange(1 << 40)
        return str(self.session.must(program, "create", store=self.store, name=self.name, seed=seed)["print"])

    def refused(self, is_expected: Callable[[OperationResult], bool]) -> tuple[str, list[str]]:
        """Try to create with every reader. Returns the errors, and the outcomes that `is_expected` rejects."""
        errors = set()
        wrong = []
        for program in self.readers():
            outcome = self._op(program, "create", seed=self.session.rng.randrange(1 << 40))
            errors.add(f"{outcome.error} {outcome.reason}".strip())
            if not is_expected(outcome):
                wrong.append(f"create by {program.name} gave {outcome}")
        return ", ".join(sorted(errors)), wrong

    def load(self, how: str) -> dict[str, OperationResult]:
        """Load on every node in parallel."""
        reader = partial(_files, self.session, number=READER, volume=self.volume)
        return self.session.each(lambda node: self._op(reader(node), "load", how=how))

    def not_loaded(self, expected: str) -> list[str]:
        """Load on every node, with and without the cache. Returns the results that are not this version."""
        return [
            f"{how} on {node} gave {'another version' if got.ok else got}"
            for how in LOADS
            for node, got in self.load(how).items()
            if got.result.get("print") != expected
        ]

    def _op(self, program: ProgramClient, op: str, **fields: Any) -> OperationResult:
        timeout = self.session.thresholds.file_timeout
        return self.session.op(program, op, timeout=timeout, store=self.store, name=self.name, **fields)


# -- a full volume


def full_loses_nothing(session: LailaSession) -> str:
    """Publishing fails with the right error, the old version stays, and work continues when there is space.

    A small separate volume is filled until the system refuses every further byte (ENOSPC), so that nothing else on the
    machine runs out of space.
    """
    names = session.names
    spec = next((volume for volume in _mounted_by_all(session) if volume.size_mib), None)
    if spec is None:
        raise SkipStep("the topology has no volume with a size limit")
    if caveat := session.driver.files.volume_caveat(spec.name):
        raise SkipStep(f"no volume of {spec.size_mib} MiB can be made here: {caveat}")
    kept = _Artifact(session, "kept", "store", spec.name)
    programs = kept.readers()
    missed = "not every node loads the last acknowledged version"
    first = kept.create(programs[0])
    session.fail_on(kept.not_loaded(first), f"{missed} before the volume is filled")
    with run_turn(session.fault_context(), [FaultSpec("disk-full", {"volume": spec.name})]) as turns:
        refused, wrong = kept.refused(lambda outcome: outcome.reason in _FULL)
        session.fail_on(wrong, "a create on a full volume was not refused as it should be")
        session.fail_on(kept.not_loaded(first), f"{missed} while it is full")
    again = [kept.create(program) for program in programs]
    session.fail_on(kept.not_loaded(again[-1]), f"{missed} after space was freed")
    session.programs.dismiss(*programs)
    return (
        f"{turns[0].proof.partition(';')[0]}: {len(programs)} creates refused ({refused}), the old version loaded on "
        f"{len(names)} nodes; after space was freed, {len(again)} creates succeeded"
    )


# -- a read-only mount


def read_only_mount_works(session: LailaSession) -> str:
    """Readers on a read-only mount load old and new versions, and change nothing.

    The same volume is mounted a second time, read-only. A plain write must fail there with EROFS. Then another
    node publishes, and every read-only reader must load the new version at once.
    """
    session.require_safe_volume()
    shared = session.volume.name
    spec = next((volume for volume in _mounted_by_all(session) if volume.read_only_of == shared), None)
    if spec is None:
        raise SkipStep("the topology has no second, read-only mount of its volume")
    artifact = _Artifact(session, "read-only")
    read_only = replace(artifact, volume=spec.name)
    readers = read_only.readers()
    artifact.create(_files(session, session.names[0]))
    driver = session.driver
    if writable := [
        node
        for node in session.names
        if written(driver, node, driver.files.volume_path(node, spec.name), 4) != "EROFS"
    ]:
        why = driver.files.volume_caveat(spec.name)
        raise SkipStep(f"{', '.join(writable)} can write: no read-only mount can be made here: {why}")
    loads = _VERSIONS * len(LOADS) * len(session.names)
    wrong = []
    expected = ""
    for turn in range(_VERSIONS):
        expected = artifact.create(_files(session, session.names[turn % len(session.names)]))
        wrong += read_only.not_loaded(expected)
    session.fail_on(
        wrong, f"{len(wrong)} of {loads} loads through read-only mounts did not give the newest version"
    )
    expected_errors = ("StorageError", "LockRefused")
    errors, wrong = read_only.refused(lambda outcome: outcome.error in expected_errors)
    wrong += [f"afterwards {line}" for line in artifact.not_loaded(expected)]
    session.fail_on(wrong, "a reader on a read-only mount could publish, or got the wrong error")
    session.programs.dismiss(*readers)
    return (
        f"{len(readers)} readers on a read-only mount (a plain write there: EROFS) made {loads} loads, each of the "
        f"version just created elsewhere; publishing there was refused ({errors})"
    )


# -- removed artifacts


def removed_artifacts_are_gone(session: LailaSession) -> str:
    """Every node creates and removes one name in turn. After each change all nodes must agree on whether it exists."""
    session.require_safe_volume()
    artifact = _Artifact(session, "removed")
    methods = ("exists", "names", *LOADS)
    readers = artifact.readers()
    wrong = []
    fields = {"store": artifact.store, "name": artifact.name}
    for node, exists in itertools.product(session.names, (True, False)):
        if exists:
            artifact.create(_files(session, node))
        else:
            session.must(_files(session, node), "forget", **fields)
        wrong += [
            f"{how} by {reader.name} {'did not find' if exists else 'found'} it after {node} "
            f"{'created' if exists else 'removed'} it"
            for reader, how in itertools.product(readers, methods)
            if session.must(reader, "find", how=how, **fields)["found"] != exists
        ]
    session.fail_on(wrong, f"{len(wrong)} answers about whether an artifact exists were wrong")
    return f"each of {len(readers)} nodes created and removed a name; {', '.join(methods)} were right on all nodes"


# -- damaged, forged and old files


class _Case(NamedTuple):
    """One kind of damage to the file: the operation that does it, and the errors that it should cause."""

    what: str
    op: str
    fields: dict[str, Any]
    errors: tuple[str, ...]
    cached: tuple[str, ...] = ()
    """Additional errors that are acceptable for `load_cached`, which reads only the head of a file."""


def damage_is_refused(session: LailaSession) -> str:
    """Every node refuses damaged, forged and old files with the right error, and continues with the good file.

    Every node has first loaded the newest version. Then a program on one node changes the file, as an accident or
    an attacker would. Every node must see bytes that differ from before: this proves that the damage reached it. `load`
    must end with the right error, and `load_cached` with an error, or with the newest version from its own verified
    copy. After each case the good file is put back, and every node loads it.
    """
    session.require_safe_volume()
    node = session.rng.choice(session.names)
    editor = _files(session, node)
    artifact = _Artifact(session, _NAME)
    for _ in range(_VERSIONS - 1):
        artifact.create(editor)
    session.must(editor, "copy", path=_FILE, to=f"{_BACKUPS}/old")
    newest = artifact.create(editor)
    good = session.must(editor, "copy", path=_FILE, to=f"{_BACKUPS}/good")["digest"]
    session.fail_on(artifact.not_loaded(newest), "a node cannot load the version just created")
    findings: list[str] = []
    done: list[dict[str, Any]] = []
    cases = _cases(session, editor)
    for number, case in enumerate(cases, 1):
        session.set_status(f"{number} of {len(cases)}: {case.what}")
        session.must(editor, case.op, **case.fields)
        done.append(_check_case(session, case, good, newest, findings))
        session.must(editor, "copy", path=f"{_BACKUPS}/good", to=_FILE)
        findings += [f"after the good file was put back: {line}" for line in artifact.not_loaded(newest)]
    session.findings["damage"] = {"cases": done, "wrong": len(findings)}
    session.fail_on(findings, f"{len(findings)} loads of damaged, forged or old files had a wrong outcome")
    loads = len(cases) * len(session.names) * len(LOADS)
    return (
        f"{len(cases)} cases on {node} (a bit of every section flipped, truncations, unknown signers,"
        f" another artifact's file, an old version): {loads} loads on {len(session.names)} nodes, none served, "
        "each for the right reason; then all loaded the good file again"
    )


def _cases(session: LailaSession, editor: ProgramClient) -> list[_Case]:
    layout = session.must(editor, "sections", path=_FILE)
    cases = []
    for section, begin, end in layout["sections"]:
        fields = {
            "path": _FILE,
            "at": session.rng.randrange(begin, end),
            "bit": session.rng.randrange(8),
        }
        # In a file's head a damaged lineage looks like a missing one, as in files that are older than lineages.
        cached = ("RolledBack",) if section == "the lineage" else ()
        what = f"a bit of {section} is flipped (byte {fields['at']})"
        cases.append(_Case(what, "flip", fields, _CORRUPT, cached))
    size = layout["size"]
    _, block, _ = layout["sections"][3]
    for what, left in (
        ("its last byte", size - 1),
        ("half of it", size // 2),
        ("all but the header", block),
        ("everything", 0),
    ):
        cases.append(_Case(f"{what} is cut off", "cut", {"path": _FILE, "size": left}, _CORRUPT))
    for kind, what, error in (
        ("stranger", "a next version signed with an unknown key replaces it", "UntrustedSigner"),
        ("resigned", "it is signed again with an unknown key", "UntrustedSigner"),
        ("unsigned", "a next version without a signature replaces it", "Unsigned"),
        ("other", "another artifact's file replaces it", "ArtifactCorrupt"),
        ("old", "the version before it replaces it", "RolledBack"),
    ):
        if kind != "old":
            session.must(editor, "forge", path=_FILE, to=f"{_BACKUPS}/{kind}", kind=kind)
        cases.append(_Case(what, "copy", {"path": f"{_BACKUPS}/{kind}", "to": _FILE}, (error,)))
    return cases


def _check_case(
    session: LailaSession, case: _Case, good: str, newest: str, findings: list[str]
) -> dict[str, Any]:
    """Load the damaged file on every node; return the case for the report, and add what was wrong to `findings`."""
    digests = {
        node: session.must(_files(session, node), "stat", path=_FILE)["digest"] for node in session.names
    }
    if unaffected := [node for node, digest in digests.items() if digest == good]:
        raise LabError(
            f"{case.what}, but {', '.join(unaffected)} still read the old bytes: the damage had no effect"
        )
    outcomes: dict[str, list[dict[str, Any]]] = {node: [] for node in session.names}
    served = 0
    for how in LOADS:
        for node, got in _Artifact(session, _NAME).load(how).items():
            cached = how == "load_cached"
            same = got.result.get("print") == newest
            acceptable = (
                cached and same if got.ok else got.error in (*case.errors, *(case.cached if cached else ()))
            )
            verdict = got.error or ("its own good copy" if acceptable else "served: other content")
            if got.ok and same and not acceptable:
                verdict = "served: the newest version"
            served += got.ok and not acceptable
            outcomes[node].append({"how": how, "said": verdict, "good": acceptable})
            if not acceptable:
                findings.append(f"{case.what}: {how} on {node} gave {verdict if got.ok else got}")
                session.history.event("bad", findings[-1], node=node)
    proof = f"sha256 {good[:8]}… became {next(iter(digests.values()))[:8] or 'nothing'}… on every node"
    return {"what": case.what, "proof": proof, "said": outcomes, "served": served}
