"""The result and the page of a run without a volume."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from laila.lab.drivers.client_connection import OperationResult
from laila.lab.history.record import History
from laila.lab.report import render as report
from laila.lab.report import run_folder as folders
from laila.lab.report.result import RunResult, StepResult

EVENTS: list[dict[str, Any]] = [
    {"t": 0.1, "what": "up", "text": "", "node": "a"},
    {"t": 0.2, "what": "up", "text": "", "node": "b"},
    {"t": 1.0, "what": "link", "text": "", "node": "a", "peer": "b"},
    {"t": 1.1, "what": "link", "text": "", "node": "b", "peer": "a"},
    {"t": 4.0, "what": "kill", "text": "", "node": "b"},
    {"t": 4.5, "what": "lost", "text": "", "node": "a", "peer": "b"},
    {"t": 6.0, "what": "up", "text": "", "node": "b"},
    {"t": 7.0, "what": "healed", "text": "", "node": "a", "peer": "b"},
    {"t": 7.2, "what": "link", "text": "", "node": "b", "peer": "a"},
]


def result(
    *states: str, detail: str = "as it should", evidence: tuple[str, ...] = (), **more: Any
) -> RunResult:
    keys = ("start", "links", "memory", "crash", "durable")
    steps = tuple(
        StepResult(key, f"step {key}", state, detail, n * 2.0, 2.0, evidence)
        for n, (key, state) in enumerate(zip(keys, states, strict=False))
    )
    fields: dict[str, Any] = {"left_behind": (), **more}
    return RunResult(
        "run", "replicated", "process", "a test", ("a", "b"), 7, "repeat", 0.0, 10.0, steps, **fields
    )


def page(run_result: RunResult, folder: Path) -> Path:
    with History(folder / "history.jsonl") as history:
        history.events.extend(EVENTS)
        history.op(
            "remember",
            OperationResult(history.began + 2, history.began + 3),
            client="a",
            at="b",
            phase="memory",
        )
    (folder / "logs").mkdir()
    (folder / "logs" / "a.log").touch()
    report.publish(
        folders.SavedRun(folder, run_result, history, {"topology": {"extra_nodes": [{"name": "stranger"}]}})
    )
    return folder / "report.html"
