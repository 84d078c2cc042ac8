"""Clients that die while things break: a fault excuses what it can explain, and nothing else."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab import workloads
from laila.lab.checkers.operations import UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from laila.lab.faults.base import FaultContext, FaultRecord
from laila.lab.faults.schedule import schedule
from laila.lab.history.record import History
from laila.lab.run.client import Client, ClientResult, ok, unknown
from laila.lab.run.plan import Plan
from laila.lab.run.trial import Trial, Unrecovered
from laila.lab.workloads.base import Invocation
from tests.support.labs import no_exits

LASTS = 0.15
NOW = {"faults": 0, "broken": False}
"""How many faults were injected, and whether one lasts."""


@dataclass
class Program(Client):
    """The program of a client of a store in this process. `dies(answered)`: whether it ends instead of answering, when
    it has answered so often.
    """

    data: dict[str, Any]
    lock: threading.Lock
    dies: Callable[[int], bool]
    refused: Callable[[str], bool] = lambda op: False
    """Whether the system refuses this operation, while the program lives."""
    answered: int = 0
    dead: bool = field(default=False)

    def invoke(self, invocation: Invocation, timeout: float) -> ClientResult:
        if self.dies(self.answered):
            self.dead = True
            return ClientResult(UNKNOWN, error="ClientGone", died="out of cheese")
        if self.refused(invocation.op):
            return unknown("QuorumLost: 1 of 3")
        self.answered += 1
        with self.lock:
            if invocation.op == "write":
                self.data[invocation.key] = invocation.value
            result = self.data.get(invocation.key) if invocation.op == "read" else None
        return ok(result)

    @property
    def gone(self) -> bool:
        return self.dead

    def close(self) -> None: ...


@contextmanager
def inject_fault(
    context: FaultContext, specs: Sequence[Any], on_inject: Callable[[FaultRecord], None], *_: Any
) -> Iterator[list[FaultRecord]]:
    """Breaks nothing, and says that it did: no driver is needed."""
    began = time.monotonic()
    NOW.update(faults=NOW["faults"] + 1, broken=True)
    time.sleep(LASTS)
    NOW["broken"] = False
    healed = time.monotonic()
    on_inject(record := FaultRecord("pause@east", "pause", ("east",), began, began, healed, healed))
    yield [record]


@pytest.fixture
def play(tmp_path: Path) -> Callable[..., Trial]:
    """A trial with a dense schedule, whose client beside west dies, or is refused, when it is told to."""
    NOW.update(faults=0, broken=False)

    def played(
        dies: Callable[[int], bool] = lambda answered: False,
        refused: Callable[[str], bool] = lambda op: False,
        everywhere: bool = False,
        progress_timeout: float = 2.0,
        refusal_timeout: float = 1.0,
    ) -> Trial:
        data: dict[str, Any] = {}
        lock = threading.Lock()
        context = FaultContext(None, ("east", "west"), random.Random(3))  # type: ignore[arg-type]  # noqa: S311  repeatable
        with History(tmp_path / "history.jsonl") as history:
            new_trial = Trial(
                (workloads.make("register"),),
                schedule("pause,pause,pause"),
                context,
                history,
                lambda workload, client_id: (
                    Program(data, lock, dies, refused)
                    if client_id.node == "west"
                    else Program(data, lock, lambda _: False, refused if everywhere else lambda op: False)
                ),
                no_exits(),
                seed=3,
                plan=Plan(clients=1, settle=0.2, duration=1.0),
                warmup=0.2,
                progress_timeout=progress_timeout,
                refusal_timeout=refusal_timeout,
                short_final_reads=0.5,
                run_turn=inject_fault,
            )
            new_trial.run()
        return new_trial

    return played


def test_who_dies_while_things_are_broken_and_works_afterwards_is_excused(play: Any) -> None:
    trial = play(lambda answered: bool(NOW["broken"]), progress_timeout=60.0)
    assert {one.verdict for one in trial.judgements} == {Verdict.OK}
    assert len(trial.client_failures) >= 3


def test_who_dies_right_after_a_fault_before_it_answered_anything_is_excused(play: Any) -> None:
    """A node may take a moment until a program can work beside it."""
    since: dict[Any, float] = {}

    def dies(answered: int) -> bool:
        first = since.setdefault(NOW["faults"], time.monotonic())
        return bool(NOW["faults"] and (NOW["broken"] or time.monotonic() - first < LASTS + 0.15))

    trial = play(dies, progress_timeout=60.0)
    assert {one.verdict for one in trial.judgements} == {Verdict.OK}


def test_who_never_answers_again_after_a_fault_has_shown_nothing(play: Any) -> None:
    with pytest.raises(
        LabError, match=r"^after pause: west/register/0 completed no operation in 2 s .*cheese"
    ):
        play(lambda answered: NOW["faults"] > 0)


def test_whose_programs_work_for_a_while_and_die_has_shown_nothing(play: Any) -> None:
    """However dense the faults are: a program that was started after one, and has worked, has no excuse."""
    with pytest.raises(LabError, match=r"client failure\(s\) with no fault active: .*out of cheese"):
        play(lambda answered: NOW["faults"] > 0 and answered % 9 == 8)


def test_who_dies_before_any_fault_has_no_excuse(play: Any) -> None:
    with pytest.raises(LabError, match=r"with no fault active: west/register/0: out of cheese"):
        play(lambda answered: NOW["faults"] == 0 and answered == 5)


def test_a_system_that_refuses_for_ever_after_a_fault_has_failed_at_that_fault(play: Any) -> None:
    """The next fault does not come: it would hide which one the system did not recover from."""
    with pytest.raises(
        Unrecovered, match=r"1 s after everything was healed 1 clients .* west/register/0 with QuorumLost"
    ):
        play(refused=lambda op: NOW["faults"] > 0)
    assert NOW["faults"] == 1


def test_a_system_that_only_reads_after_a_fault_has_not_recovered(play: Any) -> None:
    with pytest.raises(Unrecovered, match=r"for 1 s no client could write, .* was refused with QuorumLost"):
        play(refused=lambda op: op == "write" and NOW["faults"] > 0, everywhere=True)


def test_a_store_whose_transactions_can_only_read_has_not_recovered(tmp_path: Path) -> None:
    workload = workloads.make("transactions")
    context = FaultContext(None, ("east",), random.Random(3))  # type: ignore[arg-type]  # noqa: S311  repeatable
    with History(tmp_path / "history.jsonl") as history:
        running = Trial((workload,), (), context, history, None, no_exits(), seed=3, refusal_timeout=0.0)  # type: ignore[arg-type]  # no clients
        for at, (what, outcome) in enumerate([("append", "ok"), ("append", "fail"), ("r", "ok")]):
            (client_id,) = workload.client_ids(["east"], (), 1)
            running._sink(
                workload,
                client_id,
                Op("east/0", "east", "txn", "", [[what, "x", None]], None, at, at, outcome),
            )
        with pytest.raises(Unrecovered, match="no client could append, which worked before"):
            running._every_kind_served(history.began + 0.5)


def test_a_system_that_refuses_for_a_moment_after_a_fault_has_recovered(play: Any) -> None:
    play = partial(play, refusal_timeout=20.0)  # a busy machine makes a second of a moment
    healed: dict[Any, float] = {}

    def refused(op: str) -> bool:
        if NOW["broken"]:
            healed[NOW["faults"]] = time.monotonic() + LASTS + 0.4
        return time.monotonic() < healed.get(NOW["faults"], 0.0)

    played = play(refused=refused, progress_timeout=60.0)
    assert {one.verdict for one in played.judgements} == {Verdict.OK}
    assert NOW["faults"] == 3
