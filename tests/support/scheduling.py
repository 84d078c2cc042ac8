"""How the workers of pytest-xdist share the suite: a plugin for `-n N --dist loadgroup --no-loadscope-reorder`.

The tests of a file, or with the same `xdist_group` mark, run one after another in one worker. Tests marked `long` begin
first, each for itself: begun last, one of them would keep one worker busy after all others have ended. Those marked
`container` begin when `./tools/test`, which prepares the engine and its images beside the other tests, has probably
finished that. Tests marked `alone` run at the end, when all other workers have ended. `--soak-seed` shuffles the rest.

How many workers run at once depends on the machine's load: see admission.py.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import random
import signal
import zlib
from collections.abc import Generator
from enum import IntEnum, auto
from pathlib import Path
from typing import IO, Any

import pytest

from tests.support.admission import Admission

EARLY = (
    "tests/locks/",
    "tests/testing/",
    "tests/promises/",
    "tests/docs/",
    "tests/codec/test_data_types.py",
    "tests/finder/races/test_in_process.py",
    "tests/replication/test_simulation.py",
)
"""The first two mostly wait, so they run while images are built. The files of the others would end after all else."""
PREPARING = Path(__file__).parents[2] / ".build" / "containers.lock"
"""Held by tools/test for as long as it prepares the containers."""
DATA_PACKAGES = pytest.mark.xdist_group("data packages")
"""For tests that import torch and the like. Side by side in a new environment, each of them would compile these."""
CORDONS = pytest.mark.xdist_group("cordons")
"""For tests that cordon a machine of the cluster. It has two, and the other tests' pods need one."""
_MACHINE = "machine.lock"
"""Each worker shares this lock until its last fixture has ended."""
_INTERRUPTED = "interrupted"
"""This file exists after Ctrl-C. A test that runs a lab may take the signal for itself, and merely fail."""

_machine = pytest.StashKey[IO[bytes]]()
_admission = pytest.StashKey[Admission]()
_worker_pids: list[int] = []


class Turn(IntEnum):
    LONG = auto()
    EARLY = auto()
    FIRST_THIRD = auto()
    LONG_IN_CONTAINERS = auto()
    CONTAINERS = auto()
    OTHERS = auto()
    ALONE = auto()


def _group(item: pytest.Item) -> str:
    if mark := item.get_closest_marker("xdist_group"):
        return str(mark.args[0])
    if item.get_closest_marker("alone"):
        return "alone"
    if "window" in item.fixturenames:
        return "browser"
    name = item.nodeid if item.get_closest_marker("long") else item.nodeid.partition("::")[0]
    return f"container {name}" if item.get_closest_marker("container") else name


def _turn(group: str, items: list[pytest.Item]) -> Turn:
    is_long = _count_long(items) > 0
    if group == "alone":
        return Turn.ALONE
    if group.startswith("container "):
        return Turn.LONG_IN_CONTAINERS if is_long else Turn.CONTAINERS
    if is_long or items[0].nodeid.startswith(EARLY):
        return Turn.LONG if is_long else Turn.EARLY
    return Turn.OTHERS if zlib.crc32(group.encode()) % 3 else Turn.FIRST_THIRD


def _count_long(items: list[pytest.Item]) -> int:
    return sum(1 for item in items if item.get_closest_marker("long"))


def _order(groups: dict[str, list[pytest.Item]], seed: int | None) -> list[str]:
    """Within a turn, groups are shuffled in a fixed way: neighbours tend to wait at the same time, or to compute."""

    def position(group: str) -> tuple[Turn, int, int]:
        return _turn(group, groups[group]), -_count_long(groups[group]), zlib.crc32(group.encode())

    order = sorted(groups, key=position)
    if seed is not None:
        random.Random(seed).shuffle(order)  # noqa: S311  no secret
        order.sort(key=lambda group: group == "alone")
    return order


def _is_worker(config: pytest.Config) -> bool:
    return hasattr(config, "workerinput")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not _is_worker(config):
        return
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        groups.setdefault(group := _group(item), []).append(item)
        item.add_marker(pytest.mark.xdist_group(group))
    order = _order(groups, config.getoption("--soak-seed", None))
    items[:] = [item for group in order for item in groups[group]]


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_newgateway(gateway: Any) -> None:
    # Linux shares processor time between sessions (autogroup), and each node of a lab has one: all workers together got
    # as little as one node, and a step of 5 ms took them 3 s.
    _worker_pids.append(gateway.remote_exec("import os; os.setsid(); channel.send(os.getpid())").receive())


def pytest_sessionstart(session: pytest.Session) -> None:
    config = session.config
    if _is_worker(config):
        config.stash[_machine] = file = Path(config.option.basetemp).with_name(_MACHINE).open("a+b")
        fcntl.lockf(file, fcntl.LOCK_SH)
    if _is_worker(config) and os.uname().sysname == "Linux":
        admission = Admission(Path(config.option.basetemp).parent, minimum=len(os.sched_getaffinity(0)))
        config.stash[_admission] = admission
        config.add_cleanup(admission.close)


@pytest.hookimpl(wrapper=True)
def pytest_sessionfinish(session: pytest.Session) -> Generator[None, object, object]:
    """Release the machine here: a worker skips the clean-ups of its config if a fixture fails to end after Ctrl-C."""
    try:
        return (yield)
    finally:
        if _machine in session.config.stash:
            session.config.stash[_machine].close()


def _wait_for_containers() -> None:
    with contextlib.suppress(FileNotFoundError), PREPARING.open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Wait before the test begins, so that its duration does not include this."""
    admission = item.config.stash.get(_admission, None)
    if item.get_closest_marker("container"):
        if admission is not None:
            admission.leave()
        _wait_for_containers()
    if admission is not None:
        if _group(item) == "alone":
            admission.leave()
            fcntl.lockf(item.config.stash[_machine], fcntl.LOCK_EX)
        admission.wait()
    if _is_worker(item.config) and Path(item.config.option.basetemp).with_name(_INTERRUPTED).exists():
        raise KeyboardInterrupt
    return (yield)


class _Interrupts:
    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_keyboard_interrupt(self) -> None:
        """Pass Ctrl-C on to the workers, which the terminal does not reach, and let them remove their labs."""
        if not _worker_pids:
            return
        Path(self._config.option.basetemp, _INTERRUPTED).touch()
        for pid in _worker_pids:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGINT)
        with Path(self._config.option.basetemp, _MACHINE).open("a+b") as file:
            fcntl.lockf(file, fcntl.LOCK_EX)


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(_Interrupts(config))
