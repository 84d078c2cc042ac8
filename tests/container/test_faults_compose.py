"""Faults of services of a compose project: one of each sort that the driver does in its own way.

test_wheel.py partitions and pauses such services, and test_redis_check.py kills one.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar

import pytest

from laila.lab.topology import Topology
from laila.promises.builtin_topologies import replicated
from tests.support.compose_projects import need_engine
from tests.support.effort import left_out
from tests.support.fault_conformance import FaultConformance

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


@pytest.mark.thorough
class TestFaultsOfServices(FaultConformance):
    driver_name = "compose"
    specs: ClassVar[tuple[str, ...]] = ("power-loss@node1",)
    turns: ClassVar[tuple[str, ...]] = ("partition@node1/node2",)
    heals_alone = True
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )

    @pytest.fixture(scope="class", autouse=True)
    @classmethod
    def _compose(cls, engine: Any) -> None:
        """Before the lab is made."""
        need_engine()

    @classmethod
    def shape(cls) -> Topology:
        return replace(replicated(2), state_mib=32)
