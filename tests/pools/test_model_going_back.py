"""The stateful test of an operator's calls: recoveries and restores of replicas, between writes and with watchers.

test_model.py keeps one pool open for all sequences. These operations replace the pool's disks, so they have a state
machine of their own. Every written value is a different number.
"""

from __future__ import annotations

import itertools
import shutil
import tempfile
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, precondition, rule, run_state_machine_as_test

import laila
from laila.errors import HistoryCompacted
from tests.stores.machines import command
from tests.support.effort import amount

NAMES = ("constant", "variable", "manifest")


class Watcher:
    """Keeps the values that a watch yields, and begins again when it is told to, as updates.md says."""

    def __init__(self, **subject: str) -> None:
        self._subject: dict[str, Any] = subject
        self._after: str | None = None
        self.view: dict[str, Any] = {}

    def catch_up(self, pool: laila.ReplicatedPool) -> None:
        try:
            for entry in laila.watch(**self._subject, after=self._after, timeout=0, pool=pool):
                self._after = entry.version
                if entry.removed:
                    self.view.pop(entry.global_id, None)
                else:
                    self.view[entry.global_id] = entry.data
        except HistoryCompacted:
            assert self._after is not None
            self._after, self.view = None, {}
            self.catch_up(pool)


class Operations(RuleBasedStateMachine):
    def __init__(self, root: Path) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp(dir=root))
        self.disks = [self.root / name for name in "abc"]
        self.store = ",".join(map(str, self.disks))
        self.pool = laila.ReplicatedPool(self.disks)
        self.numbers = itertools.count()
        self.variable = laila.variable(None, nickname="variable", history=3)
        self.values: dict[str, int] = {}
        self.in_backup: dict[str, int] | None = None
        self.on_stale_disk: dict[str, int] | None = None
        self.watchers = {"constant": Watcher(nickname="constant"), "variable": Watcher(prefix="variable")}

    def teardown(self) -> None:
        self.pool.close()

    def compare(self) -> None:
        present = {key.nickname for key in laila.keys(pool=self.pool, prefix="").data} & set(NAMES)
        assert present == set(self.values)
        for name, number in self.values.items():
            data = laila.remember(name, pool=self.pool).data
            if name == "manifest":
                data = laila.remember(data["leaf"], pool=self.pool).data
            assert data == number, name
        if "variable" in self.values:
            self.variable = laila.remember("variable", evolution=-1, pool=self.pool).result
            assert self.variable.data == self.values["variable"]
        for name, watcher in self.watchers.items():
            watcher.catch_up(self.pool)
            assert list(watcher.view.values()) == ([self.values[name]] if name in self.values else []), name

    @rule(name=st.sampled_from(NAMES))
    def write(self, name: str) -> None:
        number = next(self.numbers)
        entry: Any = laila.constant(number, nickname=name)
        if name == "variable":
            entry = self.variable.evolve(number)
        elif name == "manifest":
            entry = laila.Manifest({"leaf": laila.constant(number)}, nickname=name)
        laila.memorize(entry, pool=self.pool).wait()
        self.values[name] = number
        self.compare()

    @rule(name=st.sampled_from(NAMES[:2]))
    def forget(self, name: str) -> None:
        laila.forget(name, missing_ok=True, pool=self.pool).wait()
        self.values.pop(name, None)
        self.compare()

    @precondition(lambda self: self.values)
    @rule()
    def back_up(self) -> None:
        assert command("backup", "create", self.root / "backup", "--store", self.store) == 0
        self.in_backup = dict(self.values)

    @precondition(lambda self: self.in_backup)
    @rule()
    def overwrite(self) -> None:
        assert command("backup", "restore", self.root / "backup", "--store", self.store, "--overwrite") == 0
        self.values |= self.in_backup or {}
        self.compare()
        assert (
            command("backup", "restore", self.root / "backup", "--store", self.store) == 0
        )  # no conflict is left
        self.compare()

    @precondition(lambda self: self.in_backup)
    @rule()
    def restore_onto_new_disks(self) -> None:
        self._lose_the_disks()
        assert command("backup", "restore", self.root / "backup", "--store", self.store) == 0
        self.on_stale_disk = None  # it is of another store
        self._continue_with(self.in_backup)

    @precondition(lambda self: self.in_backup)
    @rule()
    def restore_into_a_directory(self) -> None:
        restore = ("backup", "restore", self.root / "backup", "--store", tempfile.mkdtemp(dir=self.root))
        assert (command(*restore), command(*restore, "--without-entries")) == (1, 0)

    @rule()
    def let_a_disk_fall_behind(self) -> None:
        self.pool.close()
        shutil.rmtree(self.root / "stale", ignore_errors=True)
        shutil.copytree(self.disks[0], self.root / "stale")
        self.on_stale_disk = dict(self.values)
        self._continue_with(self.values)

    @precondition(lambda self: self.on_stale_disk is not None)
    @rule()
    def recover_from_that_disk(self) -> None:
        self._lose_the_disks()
        (self.root / "stale").rename(self.disks[0])
        assert command("replicas", "recover", "--store", self.store) == 0
        values, self.on_stale_disk = self.on_stale_disk, None
        self._continue_with(values)

    def _lose_the_disks(self) -> None:
        self.pool.close()
        for disk in self.disks:
            shutil.rmtree(disk)
            disk.mkdir()

    def _continue_with(self, values: dict[str, int] | None) -> None:
        self.values = dict(values or {})
        self.pool = laila.ReplicatedPool(self.disks)
        self.compare()


@pytest.mark.thorough
def test_reads_and_watchers_follow_the_model(tmp_path: Path) -> None:
    effort = settings(
        max_examples=amount(4, 25),
        report_multiple_bugs=False,
        stateful_step_count=20,
        suppress_health_check=list(HealthCheck),
    )
    run_state_machine_as_test(lambda: Operations(tmp_path), settings=effort)


@pytest.mark.parametrize(
    "operation", ["recover_from_that_disk", "overwrite", "restore_onto_new_disks", "restore_into_a_directory"]
)
def test_the_shortest_sequence_with_each_operation(tmp_path: Path, operation: str) -> None:
    machine = Operations(tmp_path)
    try:
        for name in NAMES:
            machine.write(name)
        machine.back_up()
        machine.let_a_disk_fall_behind()
        for name in (*NAMES, "variable", "variable", "variable"):
            machine.write(name)
        getattr(machine, operation)()
        machine.write("variable")
    finally:
        machine.teardown()


def test_a_watch_continues_from_a_version_that_has_survived(tmp_path: Path) -> None:
    machine = Operations(tmp_path)
    try:
        machine.write("constant")
        machine.let_a_disk_fall_behind()
        machine.recover_from_that_disk()
        watch = laila.watch("constant", pool=machine.pool, timeout=0)
        assert next(watch).data == 0
        machine.write("constant")
        assert next(watch).data == 1
    finally:
        machine.teardown()
