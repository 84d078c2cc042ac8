"""Reads, plain writes, deletes and conditional writes are linearizable together, in every order of their steps."""

from __future__ import annotations

import random
from itertools import combinations_with_replacement, count
from types import SimpleNamespace

import pytest

from laila.stores.replicated.model.ballots import Promise
from laila.stores.replicated.register import contention, entry_writes
from laila.stores.replicated.register.entry_writes import EntryWrite, WriterId
from tests.stores.replicated.interleavings import NAME, READ, Acceptor, Checker, Disk, Op, stored
from tests.support.effort import amount


@pytest.fixture(autouse=True)
def frozen_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """A replayed write must have the same bytes."""
    monkeypatch.setattr(entry_writes, "time", SimpleNamespace(time=lambda: 0.0))
    monkeypatch.setattr(contention, "time", SimpleNamespace(sleep=lambda seconds: None))


def write(value: bytes | None, over: int | None = None) -> Op:
    return Op(True, value, over)


@pytest.mark.parametrize(
    ("programs", "outcomes", "rounds"),
    [
        pytest.param(
            ([write(b"x", 0)], [write(b"y", 0)]), {((1,), (None,)), ((None,), (1,))}, 5, id="two conditions"
        ),
        pytest.param(
            ([write(b"x", 0)], [write(b"y")]), {((1,), (2,)), ((None,), (1,))}, 4, id="with a plain write"
        ),
        pytest.param(
            ([write(b"x"), write(None)], [write(b"y", 1)]),
            {((1, 2), (None,)), ((1,), (2,))},
            4,
            id="a kept ballot",
        ),
        pytest.param(([write(b"x")], [READ, READ]), {((1,), ((0, None), (1, b"x")))}, 5, id="with reads"),
    ],
)
def test_all_interleavings_of_two_clients(
    programs: tuple[list[Op], ...], outcomes: set[object], rounds: int
) -> None:
    checker = Checker(*programs)
    print(checker.explore(rounds=amount(rounds, 7)), "states")
    assert outcomes <= checker.outcomes


def walk_four_clients(runs: int) -> None:
    checker = Checker(
        [write(b"x", 0), write(b"y", 1)], [write(b"z"), write(None)], [write(b"w", 0)], [READ] * 3
    )
    for seed in range(runs):
        checker.walk(random.Random(seed))  # noqa: S311  repeatable on purpose


def test_random_runs_of_four_clients_with_repairs_and_late_requests() -> None:
    walk_four_clients(amount(4, 100))


def test_the_checker_finds_an_acceptor_that_breaks_its_promise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Promise, "admits", lambda self, info: True)
    with pytest.raises(AssertionError, match="and then"):
        Checker([write(b"x", 0)], [write(b"y", 0)]).explore(rounds=5)


def test_the_checker_finds_a_write_that_guesses_its_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(EntryWrite, "took_effect", lambda *_: False)
    with pytest.raises(AssertionError, match="and then"):
        walk_four_clients(200)


@pytest.mark.parametrize(("stores_at", "votes_at"), list(combinations_with_replacement(range(4), 2)))
def test_of_a_prepare_and_a_put_on_one_replica_one_sees_the_other(stores_at: int, votes_at: int) -> None:
    """The two steps of the put come before, between or after the three steps of the prepare."""
    copy, steps, answers = EntryWrite(NAME, [b"x"], None, WriterId()).successor(None), count(), []

    def put() -> None:
        step = next(steps)
        if step == stores_at:
            acceptor.disk = stored(acceptor.disk, copy.info, b"")
        if step == votes_at:
            answers.extend(acceptor.rules.judged_puts([copy], [copy.info]))

    acceptor = Acceptor(Disk(), put)
    (grant,) = acceptor.promise({NAME: copy.info.tag.ballot + 1}, 1)
    while not answers:
        put()
    assert grant.granted
    assert answers[0].preempted or grant.found == copy.info
