"""Each checker agrees with a brute-force oracle on random small histories.

An oracle says whether a history is legal, from the definition and without any cleverness. Times are small whole
numbers, so that many operations touch or overlap. `ELSEWHERE` names the oracles in other files.
"""

from __future__ import annotations

import importlib
import itertools
import math
import pkgutil
import random
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from laila.lab import checkers
from laila.lab.checkers import (
    bank,
    convergence,
    critical_section,
    integrity,
    locks,
    peering,
    queues,
    sessions,
    sets,
    swaps,
)
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Judgement, Verdict, worst
from laila.lab.checkers.wing_gong import Bounds
from tests.support.effort import amount
from tests.support.histories import of_register, seeded, some_order, some_swaps

ELSEWHERE = {
    "atomic": ("test_checker_registers.py", "test_it_agrees_with_the_search_on_thousands_of_small_histories"),
    "swaps": ("test_checker_wgl.py", "test_it_agrees_with_trying_every_order_of_reads_writes_and_swaps"),
    "transactions": ("test_checker_transactions.py", "test_it_agrees_with_a_search_through_all_orders"),
}


def draw(
    rng: random.Random, op: str, start: int, client: str = "n/0", value: Any = None, result: Any = None
) -> Op:
    """An operation of up to three seconds. Three in ten are refused or unanswered."""
    outcome = rng.choices((OK, UNKNOWN, FAIL), (7, 2, 1))[0]
    end = math.inf if outcome == UNKNOWN else start + rng.randrange(4)
    node = client.partition("/")[0]
    return Op(client, node, op, "x", value, result if outcome == OK else None, start, end, outcome)


def answered(ops: Sequence[Op], kind: str) -> list[Op]:
    return [op for op in ops if op.op == kind and op.ok]


# -- sets


def set_history(rng: random.Random) -> list[Op]:
    ops = [draw(rng, "add", rng.randrange(4), value=element) for element in "ab"]
    for _ in range(rng.randrange(4)):
        ops.append(draw(rng, "remove", rng.randrange(10), value=rng.choice("aab")))
    for start in rng.choices(range(12), k=rng.randint(1, 4)):
        shown = [element for element, share in (("a", 0.5), ("b", 0.9), ("c", 0.01)) if rng.random() < share]
        ops.append(draw(rng, "list", start, result=shown))
    return ops


def set_is_legal(ops: Sequence[Op]) -> bool:
    """Each element is a linearizable flag."""

    def effect(element: str, there: bool, op: Op) -> Iterator[bool]:
        if op.op != "list":
            yield op.op == "add"
        elif (element in op.result) == there:
            yield there

    return all(
        some_order(
            [op for op in ops if op.value == element] + answered(ops, "list"),
            False,
            lambda there, op, element=element: effect(element, there, op),
        )
        for element in "abc"
    )


# -- sessions


def session_history(rng: random.Random) -> list[Op]:
    ops = []
    for number in range(1, 5):
        write = draw(rng, "write", 3 * number - 3, f"w/{sum(op.outcome == UNKNOWN for op in ops)}", number)
        ops.append(replace(write, end=math.inf, outcome=UNKNOWN) if rng.random() < 0.3 else write)
    for client, since in ((ops[-1].client, 13), ("r/0", rng.randrange(8)), ("r/1", 8)):
        for start in range(since, since + 4 * rng.randrange(4), 4):
            value = rng.choice([op.value for op in ops[:4] if op.start <= start + 1][-3:] * 5 + [None])
            ops.append(draw(rng, "read", start, client, result=value))
    return ops


def session_is_legal(ops: Sequence[Op]) -> bool:
    """Some order of the writes fits the numbers and the times, and no client goes back in it."""
    writes = {op.value: op for op in ops if op.op == "write" and op.outcome != FAIL}
    reads = answered(ops, "read")
    if any(op.result and (op.result not in writes or op.end < writes[op.result].start) for op in reads):
        return False
    before = [(a, b) for a in writes for b in writes if a < b and writes[a].ok]
    before += [(op.result, b) for op in reads for b in writes if op.end < writes[b].start]
    for first, read in itertools.product(ops, reads):
        if first.ok and first.client == read.client and first.start < read.start:
            before.append((first.value or first.result, read.result))
    orders = ([None, *order] for order in itertools.permutations(writes))
    return any(all(order.index(a) <= order.index(b) for a, b in before) for order in orders)


# -- queues


def queue_history(rng: random.Random) -> list[Op]:
    """It ends with a dequeue that finds the queue empty, long after all others."""
    ops = [draw(rng, "enqueue", rng.randrange(5), value=message) for message in "abc"]
    for message in rng.sample("abcabcz", rng.randint(0, 1)) + rng.sample("abc", rng.randint(1, 3)):
        ops.append(draw(rng, "dequeue", rng.randrange(2, 10), result=message))
    return [*ops, Op("n/0", "n", "dequeue", "x", None, None, 20, 21)]


def queue_is_legal(ops: Sequence[Op], redelivery: bool = False) -> bool:
    """The operations are linearizable on a bag of messages. Its state also has those that were delivered."""

    def effect(state: tuple[frozenset[str], frozenset[str]], op: Op) -> Iterator[Any]:
        held, delivered = state
        if op.op == "enqueue":
            yield held | {op.value}, delivered
        elif not op.ok:
            yield from ((held - {message}, delivered) for message in held if not redelivery)
        elif op.result in held or (redelivery and op.result in delivered):
            yield held - {op.result}, delivered | {op.result}
        elif op.result is None and not held:
            yield state

    return some_order(ops, (frozenset(), frozenset()), effect)


# -- locks


def lock_history(rng: random.Random) -> list[Op]:
    """Holds of one client each, some of them shared. The tokens mostly rise with time."""
    ops = []
    for number in range(rng.randint(2, 4)):
        client, start = f"n/{number}", rng.randrange(20)
        got = start + rng.randrange(3) + number / 10
        gave = got + rng.randint(1, 3) + 0.05
        token = start + rng.choice((0, 0, 0, -4))
        kind = locks.SHARED if rng.random() < 0.3 else None
        ops.append(Op(client, "n", "acquire", "x", kind, token + 10, start, got))
        ops.append(Op(client, "n", "release", "x", kind, None, gave, gave + rng.randrange(3)))
    return ops


def lock_is_legal(ops: Sequence[Op]) -> bool:
    """The operations are linearizable on a read-write lock. Its state is its holders and the last exclusive token."""

    def effect(state: tuple[frozenset[Any], int], op: Op) -> Iterator[Any]:
        holders, last = state
        if op.op == "release":
            if (op.client, op.value) in holders:
                yield holders - {(op.client, op.value)}, last
        elif op.value == locks.SHARED:
            if all(kind == locks.SHARED for _, kind in holders) and op.result >= last:
                yield holders | {(op.client, op.value)}, last
        elif not holders and op.result > last:
            yield frozenset({(op.client, None)}), op.result

    return some_order(ops, (frozenset(), 0), effect)


def counter_history(rng: random.Random) -> list[Op]:
    """Each holder reads one of the last values and writes its own. Its number is its token."""
    ops: list[Op] = []
    for number in range(1, rng.randint(3, 5)):
        client, start = f"n/{number}", 6 * number + rng.randrange(4)
        values = [None, *(op.value for op in ops if op.op == "write")]
        found = rng.choice(values[-1:] * 3 + values[-3:])
        ops.append(Op(client, "n", "acquire", "lock", None, number, start, start))
        ops.append(Op(client, "n", "read", "x", None, found, start + 1, start + 2))
        ops.append(draw(rng, "write", start + 3, client, number))
    return ops


def counter_is_legal(ops: Sequence[Op], fenced: bool = False) -> bool:
    """The value is a linearizable register, and no two acknowledged writes replaced the same value."""
    found = {op.client: op.result for op in answered(ops, "read")}
    replaced = [found[op.client] for op in answered(ops, "write")]

    def effect(state: Any, op: Op) -> Iterator[Any]:
        if not (fenced and op.op == "write" and not op.ok and op.value < (state or 0)):
            yield from of_register(state, op)

    return len(set(replaced)) == len(replaced) and some_order(
        [op for op in ops if op.key == "x"], None, effect
    )


# -- checkers without an order


def bank_history(rng: random.Random) -> list[Op]:
    answers = [[2, 2], [1, 3], [4, 0]] * 3 + [[], [], [], [5, -1], [2, 1], [4]]
    return [
        draw(
            rng,
            "balances",
            rng.randrange(9),
            rng.choice(("a/0", "b/0")),
            result=rng.choice(answers),
        )
        for _ in range(rng.randint(1, 5))
    ]


def bank_is_legal(ops: Sequence[Op]) -> bool:
    """Every read is a distribution of the money, or is empty before its node has shown the accounts."""
    reads = answered(ops, "balances")
    return all(
        op.result in [[n, 4 - n] for n in range(5)]
        or (
            not op.result
            and not any(one.result and one.node == op.node and one.end < op.start for one in reads)
        )
        for op in reads
    )


def integrity_history(rng: random.Random) -> list[Op]:
    good = integrity.with_checksum("a~b")
    values = [good] * 6 + [None, None, 7, good[:-1], good[1:], good.upper(), [good]]
    return [draw(rng, "read", start, result=rng.choice(values)) for start in range(rng.randint(1, 3))]


def integrity_is_legal(ops: Sequence[Op]) -> bool:
    return all(op.result in (None, f"a~b~{zlib.crc32(b'a~b'):08x}") for op in answered(ops, "read"))


def convergence_history(rng: random.Random) -> list[Op]:
    """Two nodes are asked for longer than the four seconds that they have. Each answers the last question."""
    ops = []
    for node, start in itertools.product("ab", range(0, 10, 2)):
        digests = {"k": "old" if rng.random() < 0.6 - start / 16 else "new"}
        op = draw(rng, "digest", start, f"{node}/0", result=digests)
        ops.append(op if start < 8 else replace(op, outcome=OK, result=digests, end=start))
    return ops


def convergence_is_legal(ops: Sequence[Op]) -> bool:
    return len({op.result["k"] for op in answered(ops, "digest") if op.start > 4}) == 1


def peering_history(rng: random.Random) -> list[Op]:
    """Two nodes are asked once a second. Each changes its answer now and then."""
    ops = []
    for node, other in ("ab", "ba"):
        up = True
        for at in range(10):
            up ^= rng.random() < (0.12 if up else 0.25)
            key = peering.CLOSING if at == 9 else peering.DURING
            op = Op(f"{node}/0", node, "peers", key, None, [other] * up, at, at)
            ops.append(op if at == 9 or rng.random() < 0.9 else replace(op, outcome=FAIL, result=None))
    return ops


def peering_is_legal(ops: Sequence[Op]) -> bool:
    """In no four seconds in a row does one end list the other alone, and both do in the end."""
    up = [tuple(bool(op.result) if op.ok else None for op in ops if op.start == at) for at in range(10)]
    one_sided = [[(True, False)] * 4, [(False, True)] * 4]
    return up[-1] == (True, True) and not any(up[at : at + 4] in one_sided for at in range(10))


# -- the comparison

Case = tuple[
    ModuleType,
    Callable[[random.Random], list[Op]],
    Callable[[list[Op]], list[Judgement]],
    Callable[[Sequence[Op]], bool],
]
CASES: dict[str, Case] = {
    "set": (sets, set_history, sets.judge_all, set_is_legal),
    "sessions": (sessions, session_history, sessions.judge_all, session_is_legal),
    "queue": (queues, queue_history, queues.judge_all, queue_is_legal),
    "queue with redelivery": (
        queues,
        queue_history,
        lambda ops: queues.judge_all(ops, redelivery=True),
        lambda ops: queue_is_legal(ops, redelivery=True),
    ),
    "lock": (locks, lock_history, locks.judge_all, lock_is_legal),
    "counter": (critical_section, counter_history, critical_section.judge_all, counter_is_legal),
    "fenced counter": (
        critical_section,
        counter_history,
        lambda ops: critical_section.judge_all(ops, fenced=True),
        lambda ops: counter_is_legal(ops, fenced=True),
    ),
    "bank": (bank, bank_history, lambda ops: bank.judge_all(ops, 2, 4), bank_is_legal),
    "integrity": (integrity, integrity_history, lambda ops: [integrity.judge(ops)], integrity_is_legal),
    "convergence": (
        convergence,
        convergence_history,
        lambda ops: [convergence.judge(ops, 4)],
        convergence_is_legal,
    ),
    "peering": (peering, peering_history, lambda ops: peering.judge(ops, 2), peering_is_legal),
}


@pytest.mark.parametrize("name", CASES)
def test_a_checker_agrees_with_its_oracle(name: str) -> None:
    _, history, judge, is_legal = CASES[name]
    counts: Counter[bool] = Counter()
    for seed in range(amount(500, 5000)):
        ops = history(seeded(seed))
        found, legal = judge(ops), is_legal(ops)
        assert (worst(found) is not Verdict.ILLEGAL) == legal, (seed, *map(str, [*found, *ops]))
        counts[legal] += 1
    assert min(counts[True], counts[False]) > counts.total() / 10, "the histories are too much alike"


def test_a_search_that_gives_up_accuses_only_illegal_histories() -> None:
    counts: Counter[Verdict] = Counter()
    for seed in range(amount(500, 5000)):
        ops = some_swaps(seeded(seed), 6)
        found = swaps.judge(ops, "x", Bounds(points=0))
        assert found.why is None or not some_order(ops, None, of_register), seed
        counts[found.verdict] += 1
    assert counts[Verdict.ILLEGAL] > counts.total() / 4


def test_every_checker_has_an_oracle() -> None:
    names = [one.name for one in pkgutil.iter_modules(checkers.__path__) if one.name != "history"]
    modules = {name: importlib.import_module(f"{checkers.__name__}.{name}") for name in names}
    here = [case[0] for case in CASES.values()]
    assert {name for name, one in modules.items() if "judge" in vars(one) and one not in here} == set(
        ELSEWHERE
    )
    for file, test in ELSEWHERE.values():
        assert f"def {test}(" in Path(__file__).with_name(file).read_text(encoding="utf-8")
