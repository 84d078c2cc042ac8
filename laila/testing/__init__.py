"""Test your own system with pytest, using the nodes, faults and checkers of `laila lab`.

    import pytest
    from laila.testing import fail, ok, unknown

    @pytest.mark.lab("app.toml")  # names your compose file
    @pytest.mark.faults("partition,pause", time=20)
    def test_it_answers_as_one(lab):
        lab.run("register", client=MyClient).check()

`MyClient(node)` needs a method `invoke(op)` that returns `ok(value)`, `fail(reason)` or `unknown(reason)`.
For operations and rules of your own, subclass `RuleBasedWorkload`. See docs/test/rules.md.

This package owns the pytest plugin and the testcontainers module. It may import every package but `cli`. Start reading
at `plugin.py`, and then at `lab.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from laila.system.lazy import lazy_names

if TYPE_CHECKING:
    from laila.connection.embedded.clock import StoreClock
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
    from laila.testing.cluster import Cluster
    from laila.testing.lab import Lab
    from laila.testing.result import TrialResult

__all__ = [
    "ClientResult",
    "Cluster",
    "Invocation",
    "Lab",
    "Model",
    "Node",
    "OperationCall",
    "RuleBasedWorkload",
    "Step",
    "StoreClock",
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

# pytest imports this package in every run where laila is installed.
__getattr__ = lazy_names(
    __name__,
    {
        ".cluster": "Cluster",
        ".lab": "Lab",
        ".result": "TrialResult",
        "laila.connection.embedded.clock": "StoreClock",
        "laila.lab.checkers.rules": "Model OperationCall",
        "laila.lab.run.client": "ClientResult fail ok unknown",
        "laila.lab.run.node": "Node",
        "laila.lab.run.rules.definition": "RuleBasedWorkload always at_end eventually operation sometimes unique",
        "laila.lab.run.session": "SystemSession",
        "laila.lab.run.steps": "Step",
        "laila.lab.run.system": "System",
        "laila.lab.workloads.base": "Invocation",
    },
)


def __dir__() -> list[str]:
    return __all__
