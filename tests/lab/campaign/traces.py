"""Traces of a command that are written by hand."""

from __future__ import annotations

from typing import Any

from laila.lab.campaign.calls import ObservedCall
from laila.lab.campaign.command.program import CommandRun, Window
from laila.lab.campaign.command.trace import Background, Trace, roots_of
from laila.lab.remote.protocols.base import ADDITIVE, SUBMISSION

Fields = dict[str, Any]


def statement(name: str, **fields: Any) -> Fields:
    return {"source": "api", "target": "db", "name": name, "failable": ("request",), **fields}


ORDER = {"source": "test", "target": "api", "name": "POST /orders", "write": SUBMISSION, "status": "201"}
READ = {"source": "test", "target": "api", "name": "GET /orders", "status": "200"}
BEGIN = statement("BEGIN", uncommitted=True, failable=())
INSERT = statement("INSERT orders", write=ADDITIVE, rows=1, uncommitted=True)
COMMIT = statement("COMMIT", context="INSERT orders", status="COMMIT")


def trace(*calls: Fields | str, code: int = 0, id: int = 99, gaps: tuple[str, ...] = ()) -> Trace:
    """One call each second, each with the run's id. A call of the test lasts until its next one.

    A string begins the test of that name, or with "" the time between tests.
    """
    observed, windows = [], []
    for at, call in enumerate(calls, 2):
        later = list(enumerate(calls, 2))[at - 1 :]
        if isinstance(call, str):
            end = next((moment for moment, one in later if isinstance(one, str)), 100)
            windows += [Window(call, at, end)] if call else []
            continue
        own = (moment for moment, one in later if isinstance(one, str) or one["source"] == "test")
        end = next(own, len(calls) + 2) - 0.25 if call["source"] == "test" else at + 0.5
        observed.append(ObservedCall(**{"start": at, "end": end, "position": at, "ids": [id]} | call))
    roots = roots_of(observed, "test", (), Background())
    return Trace(
        CommandRun(0, 100, code, tests=windows), observed, roots, dict.fromkeys(gaps, "its relay was down")
    )
