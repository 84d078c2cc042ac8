"""Builds a trial without nodes."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from laila.lab import workloads
from laila.lab.faults.base import FaultContext
from laila.lab.history.record import History
from laila.lab.run.client import Client
from laila.lab.run.plan import Plan
from laila.lab.run.trial import Trial
from laila.lab.workloads.base import ClientId, Workload
from tests.support.labs import no_exits

NODES = ("east", "west")


def trial(
    tmp_path: Path,
    start: Callable[[Workload, ClientId], Client],
    *names: str,
    seconds: float = 0.3,
    **more: Any,
) -> Iterator[Trial]:
    """One without faults, which no driver is needed for."""
    running = tuple(workloads.make(name) for name in names or ("register",))
    context = FaultContext(None, NODES, random.Random(3))  # type: ignore[arg-type]  # noqa: S311
    with History(tmp_path / "history.jsonl") as history:
        yield Trial(
            running,
            (),
            context,
            history,
            start,
            no_exits(),
            seed=3,
            plan=Plan(
                seconds=seconds,
                settle=0.1,
                duration=1.0,
                clients=more.pop("clients", 2),
                during=more.pop("during", None),
            ),
            warmup=0.1,
            progress_timeout=more.pop("progress_timeout", 5.0),
            **more,
        )
