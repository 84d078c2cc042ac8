"""A worker begins a test only while the machine has processor time for it (tests/support/admission.py)."""

from __future__ import annotations

import queue
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.admission import MAX_LOAD, Admission, measure_load


class Machine:
    """A load that the test supplies, one measurement at a time."""

    def __init__(self) -> None:
        self._asked = queue.Queue[None]()
        self._answers = queue.Queue[float]()

    def load(self) -> float:
        self._asked.put(None)
        return self._answers.get(timeout=60)

    def until_measured(self) -> None:
        self._asked.get(timeout=60)

    def answer(self, load: float) -> None:
        self._answers.put(load)


@pytest.fixture
def machine() -> Machine:
    return Machine()


@pytest.fixture
def first(tmp_path: Path) -> Iterator[Admission]:
    """A worker that runs a test. It was admitted on an overloaded machine, because it was the only one."""
    with closing(Admission(tmp_path, 1, lambda: 100.0)) as worker:
        worker.wait()
        yield worker


@pytest.fixture
def second(tmp_path: Path, first: Admission, machine: Machine) -> Iterator[Admission]:
    with closing(Admission(tmp_path, 1, machine.load)) as worker:
        yield worker


def test_a_further_worker_waits_until_the_load_falls(second: Admission, machine: Machine) -> None:
    with ThreadPoolExecutor() as threads:
        admitted = threads.submit(second.wait)
        machine.until_measured()
        machine.answer(MAX_LOAD)
        machine.until_measured()
        assert not admitted.done()
        machine.answer(MAX_LOAD / 2)
        admitted.result(60)


def test_one_worker_runs_whatever_the_load(first: Admission, second: Admission, machine: Machine) -> None:
    with ThreadPoolExecutor() as threads:
        admitted = threads.submit(second.wait)
        machine.until_measured()
        first.leave()
        machine.answer(100.0)
        admitted.result(60)


@pytest.mark.linux
def test_the_load_of_this_machine_can_be_measured() -> None:
    assert measure_load() >= 0
