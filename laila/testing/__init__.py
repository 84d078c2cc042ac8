"""Test your own system with pytest, using the nodes, faults and checkers of `laila lab`.

    import pytest
    from laila.testing import fail, ok, unknown

    @pytest.mark.lab("app.toml")  # names your compose file
    @pytest.mark.faults("partition,pause", time=20)
    def test_it_answers_as_one(lab):
        lab.run("register", client=MyClient).check()

`MyClient(node)` needs a method `invoke(op)` that returns `ok(value)`, `fail(reason)` or `unknown(reason)`.
For operations and rules of your own, subclass `RuleBasedWorkload`. See docs/lab/testing.md.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from laila.lab.checkers.rules import Model, OperationCall
    from laila.lab.run.client import ClientResult, fail, ok, unknown
    from laila.lab.run.node import Node
    from laila.lab.run.rules.definition import (
        RuleBasedWorkload,
        always,
        at_end,
        eventually,
        operation,
        sometimes,
        unique,
    )
    from laila.lab.run.session import SystemSession
    from laila.lab.run.steps import Step
    from laila.lab.run.system import System
    from laila.lab.workloads.base import Invocation
    from laila.testing.lab import Lab
    from laila.testing.result import TrialResult

__all__ = [
    "ClientResult",
    "Invocation",
    "Lab",
    "Model",
    "Node",
    "OperationCall",
    "RuleBasedWorkload",
    "Step",
    "System",
    "SystemSession",
    "TrialResult",
    "always",
    "at_end",
    "eventually",
    "fail",
    "ok",
    "operation",
    "sometimes",
    "unique",
    "unknown",
]

_WHERE = {
    "Invocation": "laila.lab.workloads.base",
    "Lab": "laila.testing.lab",
    "SystemSession": "laila.lab.run.session",
    "Step": "laila.lab.run.steps",
    "System": "laila.lab.run.system",
    "Node": "laila.lab.run.node",
    "TrialResult": "laila.testing.result",
    **dict.fromkeys(("Model", "OperationCall"), "laila.lab.checkers.rules"),
    **dict.fromkeys(
        ("RuleBasedWorkload", "always", "at_end", "eventually", "operation", "sometimes", "unique"),
        "laila.lab.run.rules.definition",
    ),
}


def __getattr__(name: str) -> Any:
    """Import a name on first use, because pytest imports this package in every run where laila is installed."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_WHERE.get(name, "laila.lab.run.client")), name)


def __dir__() -> list[str]:
    return __all__
