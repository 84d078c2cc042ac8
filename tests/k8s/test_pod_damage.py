"""Faults work on pods as with other drivers: files are damaged, nodes die and stand still."""

from __future__ import annotations

from typing import ClassVar

from tests.lab.faults.test_fault_damage import DamageFaults
from tests.lab.faults.test_process_faults import LifeFaults


class TestDamageToPods(DamageFaults):
    driver_name = "kubernetes"


class TestLifeOfPods(LifeFaults):
    driver_name = "kubernetes"
    specs: ClassVar[tuple[str, ...]] = (*LifeFaults.specs, "nofile@node1")
