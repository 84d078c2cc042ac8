"""Recordings that are written by hand. A call is a dict of its fields, with its committed rows under `changes`."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from laila.finder.effects.case import Case, Setting
from laila.finder.effects.findings import Finding
from laila.finder.effects.recording import (
    Background,
    CommandRun,
    Order,
    Recording,
    Sending,
    Window,
    root_indexes,
)
from laila.finder.effects.rows import Masker
from laila.lab.remote.calls import Call, Control, Hit, Outcome, Protocol, Write

Fields = dict[str, Any]
Run = Sequence[Fields]
NOW = 1_800_000_000
_MASKER = Masker(NOW)
_ERRORS = {
    400: Outcome.REJECTED, 404: Outcome.REJECTED, 409: Outcome.CONFLICT, 412: Outcome.PRECONDITION_FAILED,
    422: Outcome.REJECTED, 429: Outcome.THROTTLED, 500: Outcome.SERVER_ERROR, 502: Outcome.SERVER_ERROR,
    503: Outcome.UNAVAILABLE,
}  # fmt: skip


def call(name: str, target: str, protocol: Protocol, write: Write = Write.NONE) -> Fields:
    verb, subject, *_ = *name.split(" "), ""
    return {
        "source": "api", "target": target, "protocol": protocol, "name": name, "verb": verb, "subject": subject,
        "write": write, "outcome": Outcome.OK, "digest": zlib.crc32(name.encode()),
    }  # fmt: skip


def reply(status: int) -> Fields:
    return {"status": str(status), "outcome": _ERRORS.get(status, Outcome.OK)}


def request(name: str, status: int = 200) -> Fields:
    write = Write.NONE if name.startswith("GET") else Write.SUBMISSION
    return call(name, "api", Protocol.HTTP, write) | reply(status) | {"source": "test", "copyable": True}


def redis(name: str, write: Write) -> Fields:
    return call(name, "redis", Protocol.REDIS, write)


def statement(name: str, **fields: Any) -> Fields:
    plain = call(name, "db", Protocol.POSTGRES)
    return plain | {"tables": (plain["subject"],), "failable": ("request",)} | fields


def _write(verb: str, table: str, old: Fields | None, new: Fields | None) -> Fields:
    return statement(f"{verb} {table}", write=Write.STATEMENT, rows=1, changes=[(table, old, new)])


def insert(table: str, **row: Any) -> Fields:
    return _write("INSERT", table, None, row)


def delete(table: str, **row: Any) -> Fields:
    return _write("DELETE", table, row, None)


def update(table: str, id: int | None = None, **columns: tuple[Any, Any]) -> Fields:
    """Return an update, given the old and the new value of each column."""
    old, new = ({"id": id} | {name: values[side] for name, values in columns.items()} for side in (0, 1))
    return _write("UPDATE", table, old, new)


NO_ROWS: Fields = {"changes": []}
OPEN: Fields = {"uncommitted": True}
NO_REPLY: Fields = {"end": 0.0, "status": "", "outcome": Outcome.NO_REPLY, "rows": None}
DROPPED: Fields = NO_REPLY | NO_ROWS | {"hit": Hit("drop", "request")}
UNANSWERED: Fields = {"hit": Hit("drop", "reply"), "abandoned": True}
REFUSED: Fields = NO_ROWS | {"status": "ERROR 23505", "outcome": Outcome.CONFLICT, "rows": None}

ORDER, READ = request("POST /orders", 201), request("GET /orders")
CHARGE = call("POST /charges", "psp", Protocol.HTTP, Write.SUBMISSION) | reply(200)
LOAD, MISS = statement("SELECT orders"), statement("SELECT orders", empty=True)
STORE = insert("orders")
FUNCTION = statement("SELECT lend", changes=STORE["changes"])
BEGIN = statement("BEGIN", control=Control.BEGIN, uncommitted=True, failable=())
COMMIT = statement("COMMIT", control=Control.COMMIT, context="INSERT orders")
ROLLBACK = statement("ROLLBACK", control=Control.ROLLBACK, context="INSERT orders")


def record(*steps: Fields | str, code: int = 0, error: str = "", id: int = 99, **fields: Any) -> Recording:
    """Return one call each second, each with the run's id. A call of the test lasts until its next one.

    A string begins the test of that name, or with "" the time between tests.
    """
    calls, changes, windows = [], [], []
    for at, step in enumerate(steps, 2):
        later = list(enumerate(steps, 2))[at - 1 :]
        if isinstance(step, str):
            boundary = next((moment for moment, other in later if isinstance(other, str)), 100)
            windows += [Window(step, at, boundary)] if step else []
            continue
        own = (moment for moment, other in later if isinstance(other, str) or other["source"] == "test")
        end = next(own, len(steps) + 2) - 0.25 if step["source"] == "test" else at + 0.5
        values: Fields = {"start": at, "end": end, "position": at, "ids": (id,)} | step
        key = values.pop("key", ["id"])
        for table, old, new in values.pop("changes", ()):
            changes.append(replace(_MASKER.change("db", table, key, old, new, NOW), time=at + 0.25))
        calls.append(Call(**values))
    run = CommandRun(0, 100, code, error=error, tests=tuple(windows))
    roots = root_indexes(calls, "test", (), Background())
    return replace(Recording(run, tuple(calls), roots, tuple(changes), watched=("db",)), **fields)


def sent(run: Run, order: Order, *, overlaps: bool = False, **fields: Any) -> Recording:
    """Return a run of a race experiment, which has sent the first requests of the test."""
    recording = record(*run, **fields)
    requests = recording.own[: len(order)]
    indexes = tuple(map(recording.calls.index, requests))
    return replace(recording, sending=Sending(order, indexes, requests[-1].end, overlaps))


def fault_case(usual: Run, trial: Recording, idle: Run = ()) -> Case:
    return Case(trial, tuple(record(*usual, id=id) for id in range(3)), Setting(record(*idle)))


def race_case(alone: Run, sequential: Sequence[Run], overlap: Run) -> Case:
    references = sent(alone, (0,)), sent(alone, (0,)), *(sent(run, (0, 0)) for run in sequential)
    return Case(sent(overlap, (0, 0), overlaps=True), references)


def summary(findings: Iterable[Finding]) -> str:
    """Return the symptom of each violation, and the name of each suspicion's doubt with a question mark."""
    return " ".join(
        f"{finding.doubt.name}?" if finding.doubt else finding.key.symptom for finding in findings
    )


LOST_ROW = fault_case([ORDER, STORE, READ], record(ORDER, STORE | DROPPED, READ))
DOUBLE_INSERT = race_case(
    [ORDER, MISS, STORE], [[ORDER, MISS, STORE, ORDER, LOAD]], [ORDER, MISS, ORDER, MISS, STORE, STORE]
)
