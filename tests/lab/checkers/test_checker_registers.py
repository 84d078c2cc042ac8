"""The judge of registers: it agrees with a search through all orders, and says in words what contradicts what."""

from __future__ import annotations

import math
import random
from collections.abc import Sequence
from dataclasses import replace
from functools import cache

from hypothesis import given, settings
from hypothesis import strategies as st

from laila.lab.checkers import atomic
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Judgement, Verdict
from tests.support.effort import amount


def write(value: str, began: float, ended: float | None, client: str = "node1/0") -> Op:
    end, outcome = (math.inf, UNKNOWN) if ended is None else (ended, OK)
    return Op(client, client.split("/")[0], "write", "x", value, None, began, end, outcome)


def read(value: str | None, began: float, ended: float, client: str = "node2/0") -> Op:
    return Op(client, client.split("/")[0], "read", "x", None, value, began, ended)


def judged(*operations: Op) -> Judgement:
    return atomic.judge(operations, "x")


def fine(*operations: Op) -> bool:
    """A history that shows nothing is not wrong."""
    return judged(*operations).verdict is not Verdict.ILLEGAL


def kind(*operations: Op) -> str:
    found = judged(*operations)
    return found.why.kind if found.why is not None else "ok"


def seeded(seed: int) -> random.Random:
    return random.Random(seed)  # noqa: S311  repeatable on purpose


def searched(operations: Sequence[Op]) -> bool:
    """Wing and Gong: is there any order of all that ended, and some of what did not, that a register allows?"""
    items = list(operations)
    pending = frozenset(n for n, one in enumerate(items) if one.op == "write" and one.end == math.inf)

    @cache
    def possible(left: frozenset[int], value: str | None) -> bool:
        if left <= pending:
            return True
        first_end = min(items[n].end for n in left)
        for number in left:
            one = items[number]
            if one.start > first_end:
                continue  # another one had ended before it began
            if one.op == "write":
                if possible(left - {number}, one.value):
                    return True
            elif one.result == value and possible(left - {number}, value):
                return True
        return False

    return possible(frozenset(range(len(items))), None)


def some_history(rng: random.Random, size: int) -> list[Op]:
    """Small, crowded, often nearly right: reads prefer values of writes that are near."""
    operations: list[Op] = []
    values: list[str | None] = [None]
    for number in range(size):
        began = rng.randrange(12)
        ended = began + rng.randrange(6)
        if rng.random() < 0.45:
            value = f"v{number}"
            values.append(value)
            operations.append(write(value, began, None if rng.random() < 0.2 else ended))
        else:
            operations.append(read(rng.choice(values[-3:]), began, ended))
    return operations


def atomic_history(rng: random.Random, size: int) -> list[Op]:
    """What a real register would answer: each operation done at one instant, and seen as lasting around it."""
    operations: list[Op] = []
    value: str | None = None
    for number in range(size):
        instant = number * 1.0
        began, ended = instant - rng.random() * 4, instant + rng.random() * 4
        if rng.random() < 0.4:
            value = f"v{number}"
            operations.append(write(value, began, None if rng.random() < 0.15 else ended))
        else:
            operations.append(read(value, began, ended))
    rng.shuffle(operations)
    return operations


# -- against the search -------------------------------------------------------------------------------------


def test_it_agrees_with_the_search_on_thousands_of_small_histories() -> None:
    rng = seeded(20)
    right = wrong = 0
    for _ in range(amount(2000, 6000)):
        operations = some_history(rng, rng.randrange(2, 9))
        expected = searched(operations)
        assert fine(*operations) == expected, operations
        right, wrong = right + expected, wrong + (not expected)
    assert min(right, wrong) > (right + wrong) / 6, "the histories are too much alike to show anything"


@settings(max_examples=300, deadline=None)
@given(st.integers(0, 2**32), st.integers(2, 10))
def test_it_agrees_with_the_search_whatever_the_seed(seed: int, size: int) -> None:
    operations = some_history(seeded(seed), size)
    assert fine(*operations) == searched(operations)


@settings(max_examples=200, deadline=None)
@given(st.integers(0, 2**32), st.integers(0, 60))
def test_what_a_real_register_answers_is_right(seed: int, size: int) -> None:
    assert fine(*atomic_history(seeded(seed), size))


def test_every_explanation_is_wrong_by_itself_and_small() -> None:
    """Nothing but the operations of the explanation (and the writes of its reads, left open) is illegal already."""
    rng = seeded(3)
    sizes = []
    for _ in range(amount(1000, 4000)):
        operations = some_history(rng, 8)
        why = judged(*operations).why
        if why is None:
            continue
        named = {one.value for one in why.operations if one.op == "write"}
        others = [
            replace(one, end=math.inf) for one in operations if one.op == "write" and one.value not in named
        ]
        assert not searched([*why.operations, *others]), why
        assert why.offender.op == "read"
        sizes.append(len(why.operations))
    assert len(sizes) > amount(250, 1000)
    assert max(sizes) <= 4
    assert sum(size <= 3 for size in sizes) > 0.95 * len(sizes)


# -- what it says -------------------------------------------------------------------------------------------


def test_operations_one_after_another_are_right() -> None:
    assert (
        kind(read(None, 0, 1), write("a", 2, 3), read("a", 4, 5), write("b", 6, 7), read("b", 8, 9)) == "ok"
    )


def test_while_a_write_goes_on_both_values_may_be_read_until_one_has_read_the_new_one() -> None:
    going_on = (write("a", 0, 1), write("b", 2, 9))
    assert kind(*going_on, read("a", 3, 4), read("b", 5, 6), read("b", 7, 8)) == "ok"
    assert kind(*going_on, read("a", 3, 5), read("b", 4, 6)) == "ok"


def test_a_stale_read_is_named() -> None:
    found = judged(write("a", 0, 1), write("b", 2, 3, "node3/0"), read("a", 4, 5))
    assert found.verdict is Verdict.ILLEGAL
    assert found.why is not None
    assert found.why.kind == atomic.STALE
    assert found.why.text == (
        "the read by node2/0 that returned a (4.0000 to 5.0000 s) began after the write of b by node3/0 (2.0000 to "
        "3.0000 s) was acknowledged, and that write began after the write of a by node1/0 (0.0000 to "
        "1.0000 s) had ended"
    )
    assert len(found.why.operations) == 3
    assert (found.why.offender.node, found.why.offender.end) == ("node2", 5.0)


def test_a_lost_write_is_named() -> None:
    found = judged(write("a", 0, 1), read("a", 2, 3), read(None, 4, 5))
    assert found.why is not None
    assert found.why.kind == atomic.LOST
    assert found.why.text == (
        "the read by node2/0 that found nothing (4.0000 to 5.0000 s) began after the write of a by node1/0 (0.0000 to "
        "1.0000 s) was acknowledged"
    )


def test_a_read_that_goes_back_is_named() -> None:
    """The write goes on all the while: nothing was acknowledged, but somebody has seen it."""
    found = judged(write("a", 0, 1), write("b", 2, None), read("b", 3, 4), read("a", 5, 6, "node3/1"))
    assert found.why is not None
    assert found.why.kind == atomic.BACK
    assert "the read by node3/1 that returned a" in found.why.text
    assert "began after the read by node2/0 that returned b" in found.why.text
    assert kind(write("b", 2, None), read("b", 3, 4), read(None, 5, 6)) == atomic.BACK


def test_values_of_nobody_and_of_the_future_are_named() -> None:
    assert kind(write("a", 0, 1), read("z", 2, 3)) == atomic.PHANTOM
    assert kind(read("a", 0, 1), write("a", 2, 3)) == atomic.EARLY
    assert kind(read("a", 0, 1), write("a", 2, None)) == atomic.EARLY


def test_two_readers_must_agree_on_the_order_of_two_writes() -> None:
    both = (write("a", 0, 9), write("b", 0, 9))
    assert kind(*both, read("a", 1, 2), read("b", 3, 4)) == "ok"
    assert kind(*both, read("a", 1, 2), read("b", 3, 4), read("a", 5, 6)) == atomic.BACK


def test_each_wrong_read_is_counted_once() -> None:
    """However many values came between; and the right reads after a wrong one do not count."""
    between = (write("b", 2, 3), read("b", 4, 5), write("c", 6, 7), read("c", 8, 9), write("d", 10, 11))
    later = (read("a", 20, 21), read("d", 22, 23), read("a", 24, 25), read("d", 26, 27), read("z", 28, 29))
    assert judged(write("a", 0, 1), *between, *later).violations == 3


def test_an_unacknowledged_write_may_take_effect_late_or_never() -> None:
    opened = write("b", 2, None)
    assert kind(write("a", 0, 1), opened, read("a", 3, 4), read("a", 50, 51)) == "ok"
    assert kind(write("a", 0, 1), opened, read("a", 3, 4), read("b", 50, 51)) == "ok"
    assert kind(write("a", 0, 1), opened, write("c", 10, 11), read("c", 12, 13), read("b", 14, 15)) == "ok"
    assert kind(opened, read("b", 3, 4), write("c", 5, 6), read("b", 7, 8)) == atomic.STALE


def test_what_cannot_be_decided_is_unknown() -> None:
    twice = judged(write("a", 0, 1), write("a", 2, 3), read("a", 4, 5))
    assert twice.verdict is Verdict.UNKNOWN
    assert "written 2 times" in twice.reason
    assert judged(write("a", 2, 1)).verdict is Verdict.UNKNOWN
    assert "its timestamps are unusable" in judged(read("a", 2, 1)).reason


def test_names_are_judged_each_by_itself() -> None:
    good, bad = (write("a", 0, 1), read("a", 2, 3)), (write("b", 0, 1), read(None, 2, 3))
    found = atomic.judge_all([*good, *(replace(one, key="y") for one in bad)])
    assert {one.name: one.verdict for one in found} == {"x": Verdict.OK, "y": Verdict.ILLEGAL}
