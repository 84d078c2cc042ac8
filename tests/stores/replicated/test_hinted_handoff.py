"""A hint outlives its process, and is removed only when it was delivered."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from laila.errors import BadName
from laila.stores.replicated.repair.hinted_handoff import EVERYTHING, Hint, Hints
from tests.support.forked import Forked

A, B = "a" * 32, "b" * 32
RECORDING = """
import sys
from laila.stores.replicated.repair.hinted_handoff import Hints
hints = Hints(sys.argv[1])
number = 0
while True:
    hints.record_hint("a" * 32, f"name-{number}")
    print(number, flush=True)
    number += 1
"""
DELIVERING = """
import sys, time
from laila.stores.replicated.repair.hinted_handoff import Hints
hints = Hints(sys.argv[1])
batch = hints.take("a" * 32)
hints.hint_delivered(batch[0])
print(batch[0].name, flush=True)
time.sleep(600)
"""


@pytest.fixture
def hints(tmp_path: Path) -> Hints:
    return Hints(tmp_path / "hints")


def test_what_is_owed_is_there_until_it_was_paid(hints: Hints) -> None:
    assert hints.pending() == {}
    assert hints.take(A) == []
    for name in ("plan", "list", "plan", "größe", "a.b~c"):
        hints.record_hint(A, name)
    hints.record_hint(B, "plan")
    assert hints.pending() == {A: ["a.b~c", "größe", "list", "plan"], B: ["plan"]}
    batch = hints.take(A, 2)
    assert [hint.name for hint in batch] == ["a.b~c", "größe"]
    assert hints.pending()[A] == ["a.b~c", "größe", "list", "plan"]
    for hint in batch:
        hints.hint_delivered(hint)
    hints.hint_delivered(batch[0])  # idempotent
    assert hints.pending() == {A: ["list", "plan"], B: ["plan"]}


def test_other_processes_see_it(hints: Hints) -> None:
    hints.record_hint(A, "plan")
    assert Hints(hints.directory).pending() == {A: ["plan"]}


def test_what_is_owed_anew_while_it_is_paid_stays(hints: Hints) -> None:
    """It may be for a version that came after the one that is just being put."""
    hints.record_hint(A, "plan")
    [hint] = hints.take(A)
    hints.record_hint(A, "plan")
    hints.hint_delivered(hint)
    assert hints.pending() == {A: ["plan"]}


def test_what_could_not_be_paid_is_taken_again(hints: Hints) -> None:
    hints.record_hint(A, "plan")
    [hint] = hints.take(A)
    hints.hint_failed(hint)
    [again] = Hints(hints.directory).take(A)
    hints.hint_delivered(hint)  # whoever had it before cannot cross it out any more
    assert hints.pending() == {A: ["plan"]}
    hints.hint_delivered(again)
    assert hints.pending() == {}


def test_too_many_names_become_everything(tmp_path: Path) -> None:
    hints = Hints(tmp_path, limit=10)
    for number in range(11):
        hints.record_hint(A, f"name-{number}")
    assert hints.pending() == {A: [EVERYTHING]}
    hints.record_hint(A, "more")
    assert os.listdir(tmp_path / A) == [EVERYTHING]  # noqa: PTH208  # names are wanted
    [hint] = hints.take(A)
    assert hint.name == EVERYTHING
    hints.record_hint(A, "meanwhile")
    hints.hint_delivered(hint)
    assert hints.pending() == {A: ["meanwhile"]}


def test_names_are_kept_again_after_another_process_delivered_too_many(tmp_path: Path) -> None:
    hints, other = Hints(tmp_path, limit=2), Hints(tmp_path)

    def deliver() -> None:
        for hint in other.take(A):
            other.hint_delivered(hint)

    for name in ("a", "b"):
        hints.record_hint(A, name)
    deliver()
    hints.record_hint(A, "c")  # it may count as one too many
    deliver()
    hints.record_hint(A, "d")
    assert hints.pending() == {A: ["d"]}


def test_everything_is_taken_with_the_names(hints: Hints) -> None:
    for number in range(5):
        hints.record_hint(A, f"name-{number}")
    (hints.directory / A / EVERYTHING).touch()
    batch = hints.take(A, 2)
    assert len(batch) == 6
    for hint in batch:
        hints.hint_delivered(hint)
    assert hints.pending() == {}


def test_what_cannot_be_kept_is_owed_in_memory(tmp_path: Path) -> None:
    (tmp_path / "hints").write_text("a file where a directory is expected")
    hints = Hints(tmp_path / "hints")
    hints.record_hint(A, "plan")
    (tmp_path / "hints").unlink()
    assert hints.pending() == {A: [EVERYTHING]}
    batch = hints.take(A)
    assert batch == [Hint(A, EVERYTHING, "")]
    assert hints.pending() == {}
    hints.hint_failed(batch[0])
    assert hints.pending() == {A: [EVERYTHING]}


@pytest.mark.parametrize("name", ["../plan", "", ".all", "a/b", "x" * 121])
def test_names_cannot_leave_their_directory(hints: Hints, name: str) -> None:
    with pytest.raises(BadName):
        hints.record_hint(A, name)
    with pytest.raises(BadName):
        hints.record_hint(name, "plan")


def test_a_name_may_be_as_long_as_names_may_be(hints: Hints) -> None:
    hints.record_hint(A, "x" * 120)
    [hint] = hints.take(A)
    assert Hints(hints.directory).pending() == {A: ["x" * 120]}
    hints.hint_delivered(hint)
    assert hints.pending() == {}


def test_a_replica_that_is_no_member_any_more_is_forgotten(hints: Hints) -> None:
    hints.record_hint(A, "plan")
    hints.record_hint(B, "plan")
    hints.drop(A)
    assert hints.pending() == {B: ["plan"]}


def test_threads_that_owe_and_pay_at_the_same_time_lose_nothing(hints: Hints) -> None:
    """Every debt is paid after it was made, at least once."""
    clock = iter(range(10**9))
    made: dict[str, int] = {}
    hint_delivered: dict[str, int] = {}
    over = threading.Event()

    def recording() -> None:
        for turn in range(300):
            name = f"name-{turn % 7}"
            made[name] = next(clock)
            hints.record_hint(A, name)

    def delivering() -> None:
        while not over.is_set() or hints.pending():
            for hint in hints.take(A, 3):
                hint_delivered[hint.name] = next(clock)
                hints.hint_delivered(hint)

    deliverer, recorder = threading.Thread(target=delivering), threading.Thread(target=recording)
    deliverer.start()
    recorder.start()
    recorder.join()
    over.set()
    deliverer.join()
    assert set(made) == set(hint_delivered)
    assert all(hint_delivered[name] > at for name, at in made.items())


def run(program: str, hints: Hints) -> subprocess.Popen[str]:
    return Forked([sys.executable, "-c", program, str(hints.directory)], stdout=subprocess.PIPE, text=True)


@pytest.mark.real
def test_it_survives_a_kill(hints: Hints) -> None:
    said = -1
    for count in (1, 40, 200):
        with run(RECORDING, hints) as process:
            assert process.stdout is not None
            for _ in range(count):
                said = max(said, int(process.stdout.readline()))
            process.send_signal(signal.SIGKILL)
        assert {f"name-{number}" for number in range(said + 1)} <= set(hints.pending()[A])


@pytest.mark.real
def test_a_payer_that_is_killed_leaves_what_it_did_not_pay(hints: Hints) -> None:
    for number in range(10):
        hints.record_hint(A, f"name-{number}")
    with run(DELIVERING, hints) as process:
        assert process.stdout is not None
        hint_delivered = process.stdout.readline().strip()
        process.send_signal(signal.SIGKILL)
    left = {f"name-{number}" for number in range(10)} - {hint_delivered}
    assert set(hints.pending()[A]) == left
    for hint in hints.take(A):
        hints.hint_delivered(hint)
    assert hints.pending() == {}
