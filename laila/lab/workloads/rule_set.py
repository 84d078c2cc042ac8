"""What a history records about a user's own workload: enough to judge it again without running its rules."""

from __future__ import annotations

import ast
import inspect
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.checkers import rules
from laila.lab.checkers.operations import Op
from laila.lab.checkers.rules import Model
from laila.lab.checkers.verdict import Judgement, conclude
from laila.lab.workloads import user_code


@dataclass(frozen=True, slots=True)
class RuleSpec:
    """The name of a rule's method, its kind, and the time limit in seconds of an `eventually` rule."""

    name: str
    kind: str
    within: float = 0.0

    def __post_init__(self) -> None:
        if self.kind not in rules.RULE_KINDS:
            raise BadConfig(f"the rule {self.name} has the unknown kind {self.kind!r}")


@dataclass(frozen=True, slots=True)
class RuleSet:
    """The operations and rules of a workload, and its model as `FILE.py:CLASS` if it has one."""

    operations: tuple[str, ...]
    rules: tuple[RuleSpec, ...]
    model: str = ""

    def judge(self, ops: Sequence[Op], model: type[Model] | None = None) -> list[Judgement]:
        """Judge the workload's history. The model is loaded from its file, unless it is given."""
        judgements = [rules.judge_rule(rule.name, rule.kind, rule.within, ops) for rule in self.rules]
        for name in self.operations:
            judgements += rules.judge_operation(name, ops)
        if not self.model:
            return judgements
        calls = [op for op in ops if op.op.removesuffix("()") in self.operations]
        try:
            return judgements + rules.judge_model(model or _load_model(self.model), calls)
        except BadConfig as error:
            name = self.model.rpartition(":")[2]
            return [*judgements, conclude(rules.LINEARIZABLE, name, len(calls), reason=str(error))]


def reference_to(model: type[Model]) -> str:
    """Return `FILE.py:CLASS`, relative to the working directory so that it is valid in another checkout."""
    try:
        file = os.path.relpath(inspect.getfile(model))
    except OSError, TypeError:  # it was defined interactively
        file = model.__module__
    return f"{file}:{model.__qualname__}"


def _load_model(reference: str) -> type[Model]:
    """Import the model that a history names. Raises BadConfig.

    A history may come from somebody else, and must not run arbitrary code. So the file must be part of the user's own
    project, not of a run's directory, and must visibly define a model.
    """
    file, _, name = reference.rpartition(":")
    try:
        path = Path(file).resolve().relative_to(Path.cwd().resolve())
        in_project = not any((parent / "history.jsonl").exists() for parent in path.parents)
        statements = ast.parse(path.read_bytes()).body if in_project and path.is_file() else []
    except OSError, ValueError, SyntaxError:
        statements = []
    classes = [
        statement
        for statement in statements
        if isinstance(statement, ast.ClassDef) and statement.name == name
    ]
    if any(
        isinstance(member, ast.FunctionDef) and member.name == "step"
        for rules_class in classes
        for member in rules_class.body
    ):
        model = user_code.load(reference, "model")
        if isinstance(model, type) and issubclass(model, Model):
            return model
    raise BadConfig(
        f"the model {reference} was not found; run this command in the directory where the test ran, and define the "
        "model and its step method at the top level of a file below it"
    )
