"""Describes contenders as plain data, so that the harness needs only the standard library."""

from __future__ import annotations

import importlib
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Facts:
    """A contender's module and class, its row heading, its environment, and the workloads that it runs."""

    module: str
    name: str
    title: str
    encrypted: bool = False
    environment: str = "peers"
    works: tuple[str, ...] | None = None  # None means all workloads of its group
    checkout: bool = False  # whether it measures the code in this checkout

    def does(self, work: str) -> bool:
        """Return whether the contender runs `work`."""
        return self.works is None or work in self.works

    def load(self) -> Any:
        """Import the class. Call this in a process that uses the contender's environment."""
        return getattr(importlib.import_module(f"benchmarks.{self.module}"), self.name)
