"""The checker of transactions beside a search through all orders, on stores of known levels, and on long cycles."""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter, defaultdict
from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace
from typing import Any

import pytest

from laila.lab import workloads
from laila.lab.checkers import cycles, dependencies, transactions
from laila.lab.checkers.dependencies import G0, G1C, G2, G_NONADJACENT, G_SINGLE, LEVELS, REAL_TIME
from laila.lab.checkers.operations import FAIL, OK, UNKNOWN, Op
from laila.lab.checkers.transactions import DIVERGED, G1A, G1B, LOST_UPDATE, judge
from laila.lab.checkers.verdict import Verdict, worst
from laila.lab.report import evidence_page, operation_columns
from laila.lab.workloads.base import ClientId
from tests.support.effort import amount
from tests.support.histories import kind_of, seeded

COMMITTED, SNAPSHOT, SESSION, STRONG, SERIALIZABLE, STRICT = LEVELS
State = dict[Any, list[Any]]


def txn(steps: list[list[Any]], start: float, end: float, outcome: str = OK, client: str = "n/0") -> Op:
    asked = [[what, key, value if what == "append" else None] for what, key, value in steps]
    last = math.inf if outcome == UNKNOWN else end
    return Op(client, "n", "txn", "", asked, steps if outcome == OK else None, start, last, outcome)


# -- beside a search that knows no graph


def possible(ops: Sequence[Op], level: str, states: Sequence[State] = ({},)) -> bool:
    """Try every order of commits, with and without each transaction of unknown outcome.

    The levels are defined by the states that a transaction may read (Crooks and others, Seeing is Believing, 2017).
    """
    if level in (SESSION, STRONG):
        return can_run([op for op in ops if op.outcome != FAIL], level, [], {})
    if not any(op.ok for op in ops):
        return True
    for op in ops:
        if op.outcome == FAIL or (level == STRICT and any(one.ok and one.end < op.start for one in ops)):
            continue
        after = {key: list(elements) for key, elements in states[-1].items()}
        for key, element in ((key, element) for what, key, element in op.value if what == "append"):
            after.setdefault(key, []).append(element)
        rest = [one for one in ops if one is not op]
        if (not op.ok or may_read(op, level, states)) and possible(rest, level, [*states, after]):
            return True
    return False


def can_run(waiting: Sequence[Op], level: str, running: Sequence[Op], state: State) -> bool:
    """Try every order in which a store with snapshots can begin and commit the transactions."""

    def written(op: Op) -> set[Any]:
        return {key for what, key, _ in op.value if what == "append"}

    unfinished = [op for op in (*waiting, *running) if op.ok]
    if not unfinished:
        return True
    for op in running:
        after = dict(state)
        for what, key, element in op.value:
            if what == "append":
                after[key] = [*after.get(key, []), element]
        if can_run(waiting, level, [one for one in running if one is not op], after):
            return True
    for op in waiting:
        if any(one.end < op.start and (level == STRONG or one.client == op.client) for one in unfinished):
            continue
        if any(written(op) & written(one) for one in running) or (op.ok and not may_read(op, level, [state])):
            continue
        if can_run([one for one in waiting if one is not op], level, [*running, op], state):
            return True
    return False


def may_read(op: Op, level: str, states: Sequence[State]) -> bool:
    last, written = states[-1], {key for what, key, _ in op.value if what == "append"}
    choices = [[last]]
    if level == COMMITTED:
        choices = [list(states)]
    elif level == SNAPSHOT:
        choices = [[state] for state in states if all(state.get(key) == last.get(key) for key in written)]

    def fits(readable: Sequence[State]) -> Iterator[bool]:
        own: State = defaultdict(list)
        for what, key, value in op.result:
            if what == "append":
                own[key].append(value)
            else:
                yield any(
                    value == state.get(key, []) + own[key] for state in ([last] if own[key] else readable)
                )

    return any(all(fits(readable)) for readable in choices)


def some_transactions(rng: random.Random) -> list[Op]:
    """Two to five transactions that are nearly right. Half of the histories end with a read of everything."""
    keys, numbers, states, ops = "xyz"[: rng.randint(2, 3)], itertools.count(1), [{}], []
    for number in range(rng.randint(2, 5)):
        outcome = rng.choices((OK, UNKNOWN, FAIL), (8, 1, 1))[0]
        snapshot, after, steps = rng.choice(states[-3:]), dict(states[-1]), []
        for key in rng.choices(keys, k=rng.randint(1, 3)):
            if rng.random() < 0.45:
                steps.append(["append", key, next(numbers)])
                after[key] = [*after.get(key, []), steps[-1][2]]
            else:
                source = rng.choice(states) if rng.random() < 0.2 else snapshot
                steps.append(
                    ["r", key, (source if after.get(key) == states[-1].get(key) else after).get(key, [])]
                )
        if rng.random() < {OK: 0.97, UNKNOWN: 0.5, FAIL: 0.1}[outcome]:
            states.append(after)
        ops.append((steps, number - rng.random() * 2, number + rng.random(), outcome))
    if rng.random() < 0.5:
        ops.append(([["r", key, states[-1].get(key, [])] for key in keys], 9, 10, OK))
    reads = [step for steps, *_ in ops for step in steps if step[0] == "r"]
    if rng.random() < 0.3:  # one list has another order, for all its readers
        whole = states[-1].get("x", [])
        states[-1]["x"] = rng.sample(whole, len(whole))
        for step in reads:
            step[2] = states[-1]["x"][: len(step[2])] if step[1] == "x" else step[2]
    if reads and rng.random() < 0.5:
        step = rng.choice(reads)
        whole = states[-1].get(step[1], [])
        step[2] = rng.choice((whole[:1], whole[:-1], whole, step[2][::-1], step[2][1:], whole * 2))
    return [txn(*op, client=rng.choice(("n/0", "n/1"))) for op in ops]


def unread_appends(rng: random.Random) -> list[Op]:
    """Three to five transactions that find some lists empty and append to others, which nobody reads later."""
    ops = []
    for number in range(rng.randint(3, 5)):
        reads = [["r", key, []] for key in rng.sample("uvwxyz", rng.randint(0, 2))]
        appends = [["append", key, number] for key in rng.sample("uvwxyz", rng.randint(1, 2))]
        ops.append(txn(reads + appends, 0, rng.randint(1, 9)))
    return ops


def test_it_agrees_with_a_search_through_all_orders() -> None:
    kinds: Counter[str] = Counter()
    for seed in range(amount(600, 6000)):
        ops = some_transactions(seeded(seed))
        for level in LEVELS:
            found = judge(ops, level)
            kinds.update(kind_of(one) for one in found)
            if worst(found) is Verdict.ILLEGAL:
                assert not possible(ops, level), (seed, level, str(found[0]))
            else:
                assert possible(ops, level), (seed, level)
    assert kinds.keys() >= {"ok", G0, G1A, G1B, G1C, G_SINGLE, G2, REAL_TIME, LOST_UPDATE, DIVERGED}
    assert dependencies.SESSION in kinds


def old_snapshots(rng: random.Random) -> list[Op]:
    """Three to five transactions of two clients. Each reads from one snapshot, which may be stale."""
    states: list[State] = [{}]
    ops = []
    for number in range(rng.randint(3, 5)):
        snapshot, key = rng.choice(states[-3:]), rng.choice("wxyz")
        steps = [["r", one, snapshot.get(one, [])] for one in rng.sample("wxyz", rng.randint(0, 3))]
        if not steps or rng.random() < 0.8:
            steps.append(["append", key, number])
            states.append(states[-1] | {key: [*states[-1].get(key, []), number]})
        start, end = number - rng.choice((0, 0, 1, 3)), number + rng.choice((0.5, 0.5, 2))
        ops.append(txn(steps, start, end, OK if rng.random() < 0.9 else UNKNOWN, rng.choice(("n/0", "n/1"))))
    if rng.random() < 0.6:
        ops.append(txn([["r", key, states[-1].get(key, [])] for key in "wxyz"], 9, 10))
    return ops


def test_the_strongest_levels_are_those_of_a_search_through_all_orders() -> None:
    stronger = {
        COMMITTED: {SNAPSHOT},
        SNAPSHOT: {SESSION, SERIALIZABLE},
        SESSION: {STRONG},
        STRONG: {STRICT},
        SERIALIZABLE: {STRICT},
        STRICT: set(),
    }
    remarks = set()
    for seed in range(amount(300, 3000)):
        ops = old_snapshots(seeded(seed))
        held = {level for level in LEVELS if possible(ops, level)}
        found = {level: judge(ops, level) for level in LEVELS}
        assert held == {level for level in LEVELS if worst(found[level]) is not Verdict.ILLEGAL}, seed
        if worst(found[COMMITTED]) is Verdict.OK:
            (remark,) = {judged[0].remark for judged in found.values()}
            strongest = {level for level in held if not stronger[level] & held}
            assert set(remark.partition("that held: ")[2].split(" and ")) == strongest, seed
            remarks.add(remark)
        else:
            assert not any("that held" in judged[0].remark for judged in found.values()), seed
    assert len(remarks) == 8, "each level alone, and serializable beside each of the strong snapshot levels"


@pytest.mark.parametrize("between", [0, 1])
@pytest.mark.parametrize(("level", "kind"), [(SESSION, dependencies.SESSION), (STRONG, REAL_TIME)])
def test_write_skew_needs_concurrency_at_the_strong_levels(level: str, kind: str, between: int) -> None:
    ops = [
        txn([["r", "x", []], ["append", "y", 1]], 0, 1),
        *[txn([["r", "z", []]], 2, 3)] * between,
        txn([["r", "y", []], ["append", "x", 1]], 4, 5),
        txn([["r", "x", [1]], ["r", "y", [1]]], 6, 7),
    ]
    (found,) = judge(ops, level)
    assert (kind_of(found), len(found.why.operations)) == (kind, 2)
    assert found.remark == "the strongest level that held: snapshot-isolation"


def test_it_finds_an_order_of_unread_appends_if_there_is_one() -> None:
    kinds: Counter[str] = Counter()
    for seed in range(amount(600, 3000)):
        ops = unread_appends(seeded(seed))
        found = judge(ops, SNAPSHOT)
        assert (worst(found) is not Verdict.ILLEGAL) == possible(ops, SNAPSHOT), seed
        assert "no order was found" not in found[0].reason
        kinds[kind_of(found[0])] += 1
    assert min(kinds["ok"], kinds[dependencies.WRITE_CONFLICT]) > 20


def test_a_search_for_that_order_which_gives_up_is_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    ops = [
        txn([["r", "z", []], ["append", "y", 1]], 0, 1),
        txn([["r", "y", []], ["append", "y", 2], ["append", "z", 3]], 2, 3),
    ]
    assert kind_of(*judge(ops, SNAPSHOT)) == dependencies.WRITE_CONFLICT
    monkeypatch.setattr(dependencies, "VISITS", 0)
    assert "no order was found" in judge(ops, SNAPSHOT)[0].reason


def test_components_and_cycles_are_those_of_a_search_through_all_paths() -> None:
    for seed in range(300):
        rng, nodes = seeded(seed), range(8)
        graph = {a: [b for b in rng.sample(nodes, rng.randint(0, 3)) if b != a] for a in nodes}
        far = {(a, b): 1 if b in graph[a] else math.inf for a in nodes for b in nodes}
        for via, a, b in itertools.product(nodes, repeat=3):
            far[a, b] = min(far[a, b], far[a, via] + far[via, b])
        groups = {frozenset(b for b in nodes if far[a, b] + far[b, a] < math.inf) for a in nodes} - {
            frozenset()
        }
        found = list(cycles.components(graph))
        assert sorted(map(sorted, found)) == sorted(map(sorted, groups))
        for component in found:
            cycle = cycles.short_cycle(graph, component)
            assert len(cycle) == min(far[a, a] for a in component)
            assert all(node in graph[cycle[at - 1]] for at, node in enumerate(cycle))


def test_a_cycle_of_snapshots_names_each_transaction_once() -> None:
    assert dependencies._simple([2, 5, 6, 4, 9]) == [2, 3]
    assert dependencies._simple([2, 5, 6]) == [1, 2, 3]


# -- stores whose transactions interleave


def steps_of(
    store: str, lists: State, asked: list[list[Any]]
) -> Generator[None, None, list[list[Any]] | None]:
    """Run a transaction, and let others work between its steps. Returns its result, or None when it aborts."""
    snapshot, own, result = {key: list(lists[key]) for _, key, _ in asked}, defaultdict(list), []
    for what, key, element in asked:
        yield
        if what == "append":
            (lists if store == "no isolation" else own)[key].append(element)
        elif store in ("no isolation", COMMITTED) and not own.get(key):
            snapshot[key] = list(lists[key])
        result.append([what, key, element if what == "append" else snapshot[key] + own.get(key, [])])
    yield
    read = {key for what, key, _ in asked if what == "r"}
    checked = {STRICT: read, SNAPSHOT: set(own), COMMITTED: read & set(own)}.get(store, ())
    if any(lists[key] != snapshot[key] for key in checked):
        return None
    for key, elements in own.items():
        lists[key] = (snapshot if store == "last write wins" else lists)[key] + elements
    return result


def played(store: str, count: int = 400) -> list[Op]:
    """The workload with four clients on such a store. One answer in fifty is lost."""
    rng, lists, ops, running = seeded(store), defaultdict(list), [], {}
    workload = workloads.make("transactions")
    scripts = [workload.script(ClientId(f"n/{number}", "n", number, 4, ("n",)), rng) for number in range(4)]
    asked = [next(script) for script in scripts]
    for now in itertools.count():
        if len(ops) >= count and not running:
            return ops
        client = rng.randrange(4) if len(ops) < count else min(running)
        start, steps = running.setdefault(client, (now, steps_of(store, lists, asked[client].value)))
        try:
            next(steps)
        except StopIteration as end:
            outcome = UNKNOWN if rng.random() < 0.02 else OK if end.value else FAIL
            ops.append(txn(end.value or asked[client].value, start, now, outcome, f"n/{client}"))
            asked[client] = scripts[client].send(ops[-1])
            del running[client]
    raise AssertionError


@pytest.mark.parametrize(
    ("store", "kept", "kinds"),
    [
        (STRICT, 6, set()),
        (SNAPSHOT, 4, {G2}),
        (COMMITTED, 1, {G_SINGLE}),
        ("no isolation", 0, {G0, G1B}),
        ("last write wins", 0, {DIVERGED}),
    ],
)
def test_a_store_passes_its_own_level_and_fails_the_next(store: str, kept: int, kinds: set[str]) -> None:
    ops = played(store)
    found = [judge(ops, level) for level in LEVELS]
    assert [worst(one) for one in found] == [Verdict.OK] * kept + [Verdict.ILLEGAL] * (6 - kept)
    remark = f"the strongest level that held: {list(LEVELS)[kept - 1]}" if kept else "no isolation level held"
    assert [one.remark for judged in found for one in judged if one.remark] == [remark] * 6
    assert {sum(one.operations for one in judged) for judged in found} == {len(ops)}
    assert kinds <= {kind_of(one) for judged in found[kept : kept + 1] for one in judged}


def test_write_skew_does_not_hide_a_longer_cycle_that_snapshots_forbid() -> None:
    ops = [
        txn([["r", "x", []], ["append", "y", 1]], 0, 1),
        txn([["r", "y", []], ["append", "x", 1]], 0, 2),
        txn([["r", "y", [1]], ["append", "z", 1]], 0, 3),
        txn([["r", "z", [1]], ["r", "y", []]], 0, 4),
    ]
    assert kind_of(*judge(ops[:3], SNAPSHOT)) == "ok"
    assert kind_of(*judge(ops, SNAPSHOT)) == G_SINGLE


def test_reads_that_disagree_do_not_hide_the_lost_append() -> None:
    steps = (["append", "x", 1], ["r", "x", [1]], ["append", "x", 2], ["r", "x", [2]])
    *ops, last = (txn([step], 2 * n, 2 * n + 1) for n, step in enumerate(steps))
    found = judge([*ops, replace(last, key=transactions.CLOSING)], COMMITTED)
    assert [kind_of(one) for one in found] == [DIVERGED, transactions.LOST]


# -- explanations


def test_a_cycle_is_explained_in_words_and_in_the_report() -> None:
    first = txn([["r", "x", None], ["append", "y", 1]], 1, 3, client="n/0")
    second = txn([["r", "y", []], ["append", "x", 2]], 2, 4, client="n/1")
    (found,) = judge([second, first], SERIALIZABLE)
    assert str(found) == (
        "serializable transactions G2: illegal, G2 (a cycle with two missed appends in a row): "
        "T2 must come before T1, because T2 read y without the 1 that T1 appended; "
        "T1 must come before T2, because T1 read x without the 2 that T2 appended. "
        "T1 is by n/0 (1.0000 to 3.0000 s), T2 is by n/1 (2.0000 to 4.0000 s); "
        "the strongest level that held: strong-snapshot-isolation"
    )
    rows = found.to_dict()["why"]["rows"]
    assert [(evidence_page.describe_operation(row), row["offender"]) for row in rows] == [
        ("n/0 reads x [], appends 1 to y", False),
        ("n/1 reads y [], appends 2 to x", True),
    ]
    assert operation_columns.columns([("transactions", first)])["texts"][1] == "reads x [], appends 1 to y"


def test_a_cycle_through_thousands_of_transactions_has_a_short_explanation() -> None:
    size, ops = 3000, []
    for n in range(size):  # each even one misses the append of the next, each odd one is read by the next
        read = [["r", n + 1, []], ["r", (n - 1) % size, [1]]]
        ops.append(txn([["append", n, 1]] if n % 2 else read, n, n + 1))
    (found,) = judge(ops, SNAPSHOT)
    assert (kind_of(found), len(found.why.operations)) == (G_NONADJACENT, dependencies.MAX_LISTED + 1)
    assert f"{size - dependencies.MAX_LISTED} more dependencies lead back to T7" in found.why.text


def test_keys_and_elements_are_any_scalars_and_equal_ones_of_other_types_differ() -> None:
    scalars = [1, True, 1.0, "1", None]
    ops = [txn([["append", key, element] for key in scalars for element in scalars], 0, 1)]
    assert kind_of(*judge([*ops, txn([["r", key, scalars] for key in scalars], 2, 3)], STRICT)) == "ok"
    (found,) = judge([txn([["append", 1, 1]], 0, 1), txn([["r", 1, [True]]], 2, 3)], STRICT)
    assert "found true as element number 1 in 1, which no client appended" in str(found)


def test_too_many_appends_that_no_read_has_are_no_pass() -> None:
    ops = [txn([["append", "x", n]], n, n + 2) for n in range(transactions.UNREAD + 1)] + [
        txn([["r", "x", []]], 0, 1)
    ]
    assert [kind_of(*judge(ops, level)) for level in (COMMITTED, SERIALIZABLE)] == ["ok", "unknown"]
    assert "held: read-committed (undecided: snapshot-isolation, " in judge(ops, COMMITTED)[0].remark
    assert kind_of(*judge(ops[1:], SERIALIZABLE)) == "ok"
