"""The fault journal: one file on disk for each fault that has not been healed, written before the injection.

All faults go through `inject` and `heal` here, or through `scripted`. A killed controller leaves its files behind, and
`healing.heal_all` undoes those faults from any process that can reach the same nodes. An entry names the process that
injected the fault until `hand_over`; after that, only its end time counts. This is how `orphans` finds the faults that
a killed command left in a lab.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.process_id import ProcessId
from laila.lab.drivers.run_registry import Run
from laila.lab.faults.base import Fault
from laila.system.files.durable_files import replace_durably

_DIRECTORY = "faults"
_ORPHAN_GRACE = 60.0
"""Seconds past its end time after which a fault counts as orphaned."""
SCRIPTED = "scripted"
"""The kind of the faults that a step makes itself."""
_UNDO_TIMEOUT = 60.0
KEEP_DOWN = ("kill", "new-address", "power-loss", "oom")
"""The kinds of faults whose nodes stay down until they are healed."""
KEEP_UNREADY = (*KEEP_DOWN, "pause", "pids", "nofile")
"""The kinds of faults under which a restarted node does not become ready. Their healing waits for their nodes."""


@dataclass(slots=True)
class JournalEntry:
    """One fault in the journal."""

    path: Path
    kind: str
    spec: str
    nodes: tuple[str, ...]
    until: float = 0.0
    """Seconds since the epoch at which the fault expires; 0 means never."""
    facts: dict[str, Any] = field(default_factory=dict)
    by: str = ""
    """The process that injected the fault, as a string. Empty after `hand_over`: the fault lasts until it is healed or
    its time is over.
    """
    fault_id: str = ""
    seed: int = 0
    """After `hand_over`: the id of the fault and the seed that chose its nodes, for a process that follows it."""
    starts: dict[str, str] = field(default_factory=dict)
    """After `hand_over`: the `restarts.start_ids` to which the fault is applied."""

    @property
    def id(self) -> str:
        return self.path.stem

    @property
    def orphaned(self) -> bool:
        """Whether the process that injected the fault is dead, or the end time has long passed."""
        owner = ProcessId.from_text(self.by)
        dead = owner is not None and owner.here and not owner.alive
        return dead or 0 < self.until < time.time() - _ORPHAN_GRACE

    def hand_over(self, fault_id: str, seed: int, starts: dict[str, str]) -> None:
        """Detach the fault from the process that injected it, so that it outlives that process."""
        self.by = ""
        self.fault_id = fault_id
        self.seed = seed
        self.starts = starts
        self.save()

    def save(self) -> None:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fields = {name: value for name, value in asdict(self).items() if name != "path"}
        replace_durably(self.path, json.dumps(fields).encode())


def inject(fault: Fault, until: float = 0.0) -> JournalEntry:
    """Write an entry, inject the fault, and store the facts that undo it. A failed injection is undone."""
    entry = _new_entry(fault.driver.run, fault.kind, str(fault.spec), fault.nodes, fault.facts, until)
    fault._write_journal = lambda facts: entry.save()
    try:
        fault.inject()
    except BaseException:
        with suppress(LailaError, OSError):  # if undoing fails, the entry stays
            try:
                fault.undo(fault.driver, entry.facts)
            finally:
                fault.heal()
            entry.path.unlink(missing_ok=True)
        raise
    return entry


def heal(fault: Fault, entry: JournalEntry) -> None:
    """Heal the fault and remove its entry. If healing raises, the entry stays."""
    fault.heal()
    entry.path.unlink(missing_ok=True)


@contextmanager
def injected(fault: Fault) -> Iterator[None]:
    """Keep a fault for the duration of the block, without its proofs. The step that aims it shows its effect."""
    entry = inject(fault)
    try:
        yield
    finally:
        heal(fault, entry)


@contextmanager
def scripted(
    driver: Driver, kind: str, node: str, undo: Mapping[str, Sequence[str]] | None = None
) -> Iterator[None]:
    """Journal a fault that the block makes itself. `undo` has a command for each node that must run one to heal it."""
    entry = _new_entry(driver.run, SCRIPTED, f"{kind}@{node}", (node,), {"undo": dict(undo or {})})
    try:
        yield
    finally:
        undo_scripted(driver, entry.facts)
        entry.path.unlink(missing_ok=True)


def undo_scripted(driver: Driver, facts: Mapping[str, Any]) -> None:
    for node, argv in facts["undo"].items():
        if (
            driver.state(node) is NodeState.RUNNING
            and (output := driver.exec(node, argv, timeout=_UNDO_TIMEOUT)).code
        ):
            raise LabError(f"a fault could not be healed on {node}: {output}")


def _new_entry(
    run: Run, kind: str, spec: str, nodes: tuple[str, ...], facts: dict[str, Any], until: float = 0.0
) -> JournalEntry:
    path = run.path / _DIRECTORY / f"{secrets.token_hex(4)}.json"
    entry = JournalEntry(path, kind, spec, nodes, until, facts, by=str(ProcessId.of(os.getpid())))
    entry.save()
    return entry


def open_entries(run: Run) -> list[JournalEntry]:
    """Faults that are not healed yet, oldest first. Other processes may heal some meanwhile."""
    entries = []
    for path in run.path.glob(f"{_DIRECTORY}/*.json"):
        with suppress(FileNotFoundError):
            written = path.stat().st_mtime
            fields = json.loads(path.read_text(encoding="utf-8"))
            fields["nodes"] = tuple(fields["nodes"])
            entries.append((written, path, JournalEntry(path, **fields)))
    return [entry for _, _, entry in sorted(entries, key=lambda item: item[:2])]


def affected(run: Run, kinds: Collection[str], but: str = "") -> dict[str, str]:
    """Return the nodes currently affected by faults of these kinds, each with its fault. `but` is an entry to skip."""
    entries = [entry for entry in open_entries(run) if entry.kind in kinds and entry.id != but]
    return {node: entry.spec for entry in entries for node in entry.nodes}


def orphans(run: Run) -> list[JournalEntry]:
    """Unhealed faults whose process is dead or whose end time has passed."""
    return [entry for entry in open_entries(run) if entry.orphaned]
