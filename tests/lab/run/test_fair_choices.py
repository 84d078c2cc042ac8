"""The operations and values that the clients of a user's workload choose, when every call is held up."""

import random
from collections import Counter
from itertools import pairwise

import pytest

from laila.lab.checkers.operations import FAIL, OK, Op
from laila.lab.checkers.rules import judge_operation
from laila.lab.run.rules import runner
from laila.testing import RuleBasedWorkload, operation

CUSTOMERS = list("ABCDEFGH")


class Shop(RuleBasedWorkload):
    @operation(customer=CUSTOMERS)
    def write(self, customer):
        pass

    @operation(weight=3)
    def read(self):
        pass


def calls(count, seed, clients=3):
    """Let the clients take turns, so that each call is still in flight when the next client chooses."""
    workload = runner.RuleRunner(Shop(), "test")
    scripts = []
    for client_id in workload.client_ids(["node"], (), clients)[1:]:
        workload.client(client_id).close()
        rng = random.Random(f"{seed} {client_id.name}")  # noqa: S311
        scripts.append(workload.script(client_id, rng))
    return [next(scripts[number % clients]) for number in range(count)]


@pytest.fixture(autouse=True)
def every_call_is_held_up(monkeypatch):
    monkeypatch.setattr(runner, "STALLED", -60.0)


@pytest.mark.parametrize("seed", range(3))
def test_each_operation_and_each_value_gets_its_share(seed):
    made = calls(4000, seed)
    customers = Counter(call.fields["customer"] for call in made if call.op == "write()")
    assert customers.total() == pytest.approx(1000, rel=0.1)
    assert min(customers[name] for name in CUSTOMERS) > 70


def test_a_call_that_is_held_up_is_repeated_at_once():
    made = calls(4000, 0)
    repeated = [one for before, one in pairwise(made) if one.fields and one.fields == before.fields]
    assert len(repeated) > 200
    assert sum(call.pause == 0 for call in repeated) > 200


@pytest.mark.parametrize("seed", range(3))
def test_a_client_tries_each_value_before_any_comes_again(seed):
    written = [call.fields["customer"] for call in calls(200, seed, clients=1) if call.fields]
    assert sorted(written[: len(CUSTOMERS)]) == CUSTOMERS


@pytest.mark.parametrize(
    ("successes", "verdict", "remark"),
    [(0, "unknown", ""), (2, "ok", "write was hardly tried: only 2 calls succeeded"), (5, "ok", "")],
)
def test_an_operation_that_was_hardly_tried_is_named(successes, verdict, remark):
    outcomes = [OK] * successes + [FAIL] * 20
    ops = [Op("client", "node", "write()", "", None, None, 0.0, 1.0, outcome, "") for outcome in outcomes]
    (judgement,) = judge_operation("write", ops)
    assert (judgement.verdict.value, judgement.remark) == (verdict, remark)
