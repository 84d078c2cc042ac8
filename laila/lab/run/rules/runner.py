"""Runs a `RuleBasedWorkload` as the workload of one trial.

Its clients perform the operations. One more client, the observer, runs the setup and evaluates the rules, so that a
rule that waits for a broken node does not hold up the load.

A client repeats the arguments of an operation that is held up. Two clients seldom choose the same key by chance, and
the relay cannot duplicate a request without inventing an operation that the history lacks.

The evaluations of a rule are operations in the history. So the report draws them, and `recheck` needs none of the
user's code. Only a model is imported again, and only from the user's own directory.

`eventually` rules run once the clients have stopped. Under load, "every order is charged" is never true.
"""

from __future__ import annotations

import dataclasses
import random
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from laila.errors import BadConfig
from laila.lab.checkers.operations import Op
from laila.lab.checkers.rules import ALWAYS, AT_END, EVENTUALLY, WITHOUT_LOAD, to_json
from laila.lab.checkers.verdict import SOMETIMES, Judgement
from laila.lab.history.client_errors import in_code
from laila.lab.run.client import Client, ObjectClient, describe_error
from laila.lab.run.node import Node
from laila.lab.run.rules.choices import Choices
from laila.lab.run.rules.definition import (
    OPERATION,
    ClientState,
    RuleBasedWorkload,
    current_client,
    declarations,
)
from laila.lab.run.rules.method_client import SETUP, TEARDOWN, MethodClient
from laila.lab.workloads import user_code
from laila.lab.workloads.base import ClientId, Invocation, Script, Workload
from laila.lab.workloads.rule_set import RuleSet, RuleSpec, reference_to

WorkloadFactory = Callable[[], RuleBasedWorkload]
"""A subclass of `RuleBasedWorkload`, or a function that creates an instance of one."""
RULE_INTERVAL = 0.1
"""Seconds between two evaluations of a rule."""
OVERTIME = 3
"""With overtime, a rule is evaluated for this many times its time limit after that has passed."""
STALLED = 0.2
"""Seconds after which an operation is taken to be held up, and another client repeats its arguments."""
_AFTER_LOAD = 2.0
"""Seconds for which a rule that was violated without load is evaluated again after more operations."""


def resolve(
    workload: str | Workload | WorkloadFactory,
    nodes: Mapping[str, Node],
    test_name: str,
    *,
    overtime: bool = False,
) -> str | Workload:
    """Return a runner for a user's class or `FILE.py:CLASS`, and any other workload unchanged. Raises BadConfig."""
    if isinstance(workload, str) and user_code.is_reference(workload):
        workload = user_code.load(workload, "workload")
    if isinstance(workload, str | Workload):
        return workload
    if not callable(workload):
        raise BadConfig(
            f"a workload must be a name or a subclass of RuleBasedWorkload, not an instance of "
            f"{type(workload).__name__}; to give the class arguments, use functools.partial"
        )
    try:
        instance = workload()
    except Exception as error:  # whatever the user's class raises
        raise BadConfig(
            f"cannot create the workload {source_of(workload)}: {describe_error(error)}"
        ) from error
    if not isinstance(instance, RuleBasedWorkload):
        raise BadConfig(f"{source_of(workload)} is not a subclass of laila.testing.RuleBasedWorkload")
    instance.nodes = nodes
    return RuleRunner(instance, test_name, overtime=overtime)


def source_of(workload: object) -> str:
    """Return how a test names a workload or a client class."""
    if isinstance(workload, str):
        return workload.rpartition(":")[2] if user_code.is_reference(workload) else f'"{workload}"'
    if isinstance(workload, partial):
        return f"partial({source_of(workload.func)}, ...)"
    return str(getattr(workload, "__name__", workload))


class RuleRunner(Workload):
    """The scripts and the clients of one instance of a user's workload."""

    summary = "its rules hold"
    ops = ()
    pause_at_full_speed = 0.25  # the pause may protect a system that would not bear more

    def __init__(self, instance: RuleBasedWorkload, test_name: str, *, overtime: bool = False) -> None:
        self._instance = instance
        self._class = type(instance)
        self.name = self._class.__name__  # type: ignore[misc]  # one class serves all of the user's classes
        self._test_name = test_name
        declared = declarations(self._class)
        self._operations = {
            name: declaration for name, declaration in declared.items() if declaration.kind == OPERATION
        }
        rules = [
            RuleSpec(name, declaration.kind, declaration.within)
            for name, declaration in declared.items()
            if declaration.kind != OPERATION
        ]
        model = self._class.model
        self._rule_set = RuleSet(tuple(self._operations), tuple(rules), reference_to(model) if model else "")
        self._states: dict[tuple[str, int], ClientState] = {}
        self._choices: dict[tuple[str, int], Choices] = {}
        self._decided: set[RuleSpec] = set()
        self._overtime = OVERTIME * overtime
        self._in_flight: dict[str, tuple[float, str, dict[str, Any]]] = {}
        """By client, when its current operation begins, its name and its arguments. Repetitions are left out."""
        self._checked = threading.Event()
        self._checked.set()
        self._is_set_up = False
        _ = instance.key  # cached now, before several threads ask for it

    def client_ids(self, nodes: Sequence[str], placement: Sequence[str], count: int | None) -> list[ClientId]:
        clients = super().client_ids(nodes, placement or (self._test_name,), count or self._class.clients)
        return [
            dataclasses.replace(clients[0], name=f"{self.name}/rules", number=-1, observer=True),
            *clients,
        ]

    def client(self, client_id: ClientId) -> Client:
        """Create a client. It gets a new state, because its predecessor may still hang in a call."""
        state = ClientState(client_id.node)
        self._states[client_id.node, client_id.number] = state
        return ObjectClient(MethodClient(self._instance, state, self._test_name))

    def setup(self, client_id: ClientId) -> Script:
        if self._class.setup is not RuleBasedWorkload.setup:
            yield Invocation(SETUP, "", timeout=self._class.timeout)
        self._is_set_up = True

    def script(self, client_id: ClientId, rng: random.Random) -> Script:
        state = self._states[client_id.node, client_id.number]
        state.rng = rng
        current_client.set(state)
        yield from self._observe() if client_id.observer else self._operate(client_id, rng)

    def check_without_load(self) -> None:
        if rules := self._rules(EVENTUALLY):
            self._checked.clear()
            longest = max(rule.within for rule in rules) * (1 + self._overtime)
            self._checked.wait(longest + (len(self._rule_set.rules) + 2) * self._class.timeout)
            self._checked.set()

    def finish(self, client_id: ClientId) -> Script:
        if client_id.observer:
            if not self.faults_active:
                rules = [rule for rule in self._rule_set.rules if rule.kind == EVENTUALLY]
                yield from self._decide(rules)
            yield from self._decide(self._rules(AT_END, ALWAYS, SOMETIMES))

    def teardown(self, client_id: ClientId) -> Script:
        yield Invocation(TEARDOWN, "", timeout=self._class.timeout)

    @property
    def needs_teardown(self) -> bool:
        return self._is_set_up and self._class.teardown is not RuleBasedWorkload.teardown

    def judge(self, ops: Sequence[Op]) -> list[Judgement]:
        return self._rule_set.judge(ops, self._class.model)

    def settings(self) -> dict[str, Any]:
        return dataclasses.asdict(self._rule_set)

    # -- operations

    def _operate(self, client_id: ClientId, rng: random.Random) -> Script:
        """Choose operations for as long as any precondition holds. The client starts over when its script ends."""
        weights = {name: declaration.weight for name, declaration in self._operations.items()}
        choices = self._choices.setdefault((client_id.node, client_id.number), Choices(weights))
        pause = 0.0
        while names := self._enabled():
            if stalled := self._stalled([name for name in names if choices.may_repeat(name)]):
                name, arguments = stalled
                choices.note_repetition(name)
                pause = 0.0
            else:
                name = choices.operation(names, rng)
                arguments = {
                    key: source(self._instance) if callable(source) else choices.value(name, key, source, rng)
                    for key, source in self._operations[name].arguments.items()
                }
                self._in_flight[client_id.name] = time.monotonic() + pause, name, arguments
            recorded = {parameter: to_json(value) for parameter, value in arguments.items()}
            try:
                yield Invocation(f"{name}()", "", recorded or None, self._class.timeout, arguments, pause)
            finally:
                self._in_flight.pop(client_id.name, None)
            pause = rng.uniform(0, 2 * self._class.pause)

    def _stalled(self, allowed: Sequence[str]) -> tuple[str, dict[str, Any]] | None:
        """Return an operation like one that is held up, once for each: a race needs two that touch the same data.

        Arguments that are chosen from a sequence are the same. Generated ones are new.
        """
        for client, (since, name, arguments) in self._in_flight.copy().items():
            sources = self._operations[name].arguments
            can_collide = name in allowed and not all(map(callable, sources.values()))
            if can_collide and time.monotonic() > since + STALLED:
                self._in_flight.pop(client, None)
                fresh = {key: source(self._instance) for key, source in sources.items() if callable(source)}
                return name, arguments | fresh
        return None

    def _enabled(self) -> list[str]:
        return [
            name
            for name, declaration in self._operations.items()
            if declaration.precondition is None or declaration.precondition(self._instance)
        ]

    # -- rules

    def _rules(self, *kinds: str) -> list[RuleSpec]:
        """Return the rules of these kinds, except conditions that have held and rules that have been violated."""
        return [rule for rule in self._rule_set.rules if rule.kind in kinds and rule not in self._decided]

    def _evaluation(self, rule: RuleSpec, pause: float = 0.0, value: object = None) -> Invocation:
        return Invocation(f"{rule.name}()", rule.kind, value, self._class.timeout, pause=pause, retry=False)

    def _observe(self) -> Script:
        while True:
            if not self._checked.is_set():
                yield from self._decide(self._rules(EVENTUALLY), WITHOUT_LOAD)
                self._checked.set()
            if not (rules := self._rules(ALWAYS, SOMETIMES)):
                return
            for rule in rules:
                op = yield self._evaluation(rule, RULE_INTERVAL / len(rules))
                if op.ok and op.result == (rule.kind == SOMETIMES):
                    self._decided.add(rule)

    def _decide(self, rules: list[RuleSpec], value: object = None) -> Script:
        """Evaluate the rules in turn until each has a result. Errors are retried, as pools may be stale."""
        first_attempt: dict[RuleSpec, float] = {}
        interval = RULE_INTERVAL / 4  # most systems have nearly caught up
        while rules:
            for rule in rules.copy():
                op = yield self._evaluation(rule, value=value)
                waited = op.start - first_attempt.setdefault(rule, op.start)
                if op.ok:
                    limit = rule.within * (1 + self._overtime)
                    decided = op.result or waited >= (
                        min(limit, _AFTER_LOAD) if rule in self._decided else limit
                    )
                else:
                    decided = waited >= rule.within + (0 if in_code(op.error) else self._class.timeout)
                if decided:
                    rules.remove(rule)
                if decided and op.ok and not op.result and rule.kind == EVENTUALLY:
                    self._decided.add(rule)
            if rules:
                time.sleep(interval)
                interval = min(2 * interval, RULE_INTERVAL)
