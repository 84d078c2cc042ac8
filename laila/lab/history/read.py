"""Judge a saved history: from the lines of `history.jsonl` to judgements, without a cluster.

Lines whose `what` is `invoke` are operations, each with its `workload`. Lines whose `what` is `workload` hold the
options of a workload. Lines whose `what` is `assertion` come from the services. All other lines are skipped.
Unreadable lines are reported by number, and turn a violation into an unknown verdict, because such a line could explain
it.

The same applies to the history of a killed run, which lacks its last line and the operations that were in flight.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, fields, replace
from itertools import islice
from pathlib import Path
from typing import IO, Any

from laila.errors import BadConfig, BadValue
from laila.lab.checkers.operations import INVOKED, Op, gc_paused
from laila.lab.checkers.verdict import Judgement, Verdict, conclude
from laila.lab.history import assertions
from laila.lab.history.record import END, WORKLOAD
from laila.lab.workloads import make
from laila.lab.workloads.protocol import validation_error
from laila.lab.workloads.rule_set import RuleSet
from laila.system.files.text_files import open_text
from laila.system.tables import build

CHECK = "readable history"
MAX_FILE_BYTES = 2 << 30
"""The maximum size of a history in any format, which is about ten million operations."""
BATCH_SIZE = 200
"""The number of lines parsed together, which is twice as fast as parsing them one by one."""
MAX_LISTED = 8
"""The maximum number of damaged lines that are reported individually."""
INCOMPLETE = "operations in flight when the run ended are missing"
_FIELDS = frozenset({"what", "workload", *(field.name for field in fields(Op))})
_QUERIES = frozenset({"read", "list", "dequeue", "balances"})
"""Operations without an argument."""


@dataclass(slots=True)
class SavedHistory:
    """The contents of a history: operations and options by workload, and the unreadable lines with their reasons."""

    ops: dict[str, list[Op]] = field(default_factory=lambda: defaultdict(list))
    options: dict[str, dict[str, Any]] = field(default_factory=dict)
    sdk_assertions: list[assertions.AssertionRecord] = field(default_factory=list)
    damaged: list[tuple[int, str]] = field(default_factory=list)
    """Line number (the first is 1) and reason."""
    incomplete: bool = False
    """Whether the last line, which a workload has announced, is missing: the run was killed, or the file was truncated.
    """


def open_history(path: Path, errors: str) -> AbstractContextManager[IO[str]]:
    """Open the file of a history. `errors` is as for `open`. Raises OSError, and BadConfig if it is too large."""
    advice = "check that it is a history, and record a shorter run or split the file by key"
    return open_text(path, advice, MAX_FILE_BYTES, errors)


@gc_paused()
def judge_history(lines: Iterable[str | bytes]) -> list[Judgement]:
    """Judge every workload, in the order in which they first appear; damaged lines come last."""
    saved = read(lines)
    judged = [(workload, _judge(workload, saved)) for workload in saved.options]
    named = [replace(judgement, workload=name) for name, judgements in judged for judgement in judgements]
    named += assertions.judge(saved.sdk_assertions)
    if saved.damaged:
        why = f"line {saved.damaged[0][0]} cannot be read and may hold the missing operation; without it"
        named = [*(mark_uncertain(judgement, why) for judgement in named), *_damaged_lines(saved.damaged)]
    if saved.incomplete:
        return as_incomplete(named)
    return named or [conclude(CHECK, "", 0, reason="it contains no workload operations")]


def as_incomplete(judgements: Iterable[Judgement]) -> list[Judgement]:
    """Return a judgement that the history is incomplete, followed by the others with violations made unknown."""
    reason = f"the history is incomplete, because its run was killed or the file was truncated: {INCOMPLETE}"
    uncertain = (mark_uncertain(judgement, f"{INCOMPLETE}; without them") for judgement in judgements)
    return [conclude(CHECK, "last line", 0, reason=reason), *uncertain]


def read(lines: Iterable[str | bytes]) -> SavedHistory:
    """Read all lines. A bad line never raises; it goes to `damaged`."""
    saved = SavedHistory()
    with gc_paused():
        for number, record, problem in parsed(lines):
            try:
                if not problem:
                    _add_record(record, saved)
            except (KeyError, ValueError, TypeError, AttributeError) as error:
                what = f"{error} is missing" if isinstance(error, KeyError) else str(error)
                problem = f"it is not an operation record: {what}"
            if problem:
                saved.damaged.append((number, problem))
    return saved


def parsed(lines: Iterable[str | bytes]) -> Iterator[tuple[int, Any, str]]:
    """Yield each line's number (from 1), its value, and its parse error if any. Empty lines are skipped.

    Lines are parsed in batches, and one by one if a batch fails.
    """
    numbered = enumerate(lines, 1)
    while batch := list(islice(numbered, BATCH_SIZE)):
        try:
            texts = [line if isinstance(line, str) else line.decode("utf-8") for _, line in batch]
            records = json.loads(f"[{','.join(texts)}]")
        except ValueError, RecursionError:
            records = []  # at least one of them is damaged, or empty
        if len(records) == len(batch):
            yield from ((number, record, "") for (number, _), record in zip(batch, records, strict=True))
            continue
        for number, line in batch:
            try:
                if text := (line if isinstance(line, str) else line.decode("utf-8")).strip():
                    yield number, json.loads(text), ""
            except (ValueError, RecursionError) as error:
                yield number, None, f"it is not valid JSON: {error}"


def _add_record(record: Any, saved: SavedHistory) -> None:
    what = record.get("what")
    if what == INVOKED:
        workload = record["workload"]
        op = Op.from_record(record)
        if not _FIELDS.issuperset(record):
            raise ValueError(f"the field {min(record.keys() - _FIELDS)!r} is unknown")
        if op.value is not None and op.op in _QUERIES:
            raise ValueError(f"a {op.op} takes no value; its response belongs in result")
        # reads and writes may have any value; skipping the check saves a second in a million operations
        if op.op not in ("read", "write") and (problem := validation_error(op)):
            raise ValueError(problem)
        saved.options.setdefault(workload, {})
        saved.ops[workload].append(op)
    elif what == WORKLOAD:
        options = record.get("options") or {}
        if not isinstance(record["workload"], str) or not isinstance(options, dict):
            raise ValueError("a workload must have a name, and its options must be an object")
        saved.options[record["workload"]] = options
        saved.incomplete |= record.get("until") == END
    elif what == assertions.ASSERTION:
        saved.sdk_assertions.append(assertions.from_record(record))
    elif what == END:
        saved.incomplete = False
    elif record.keys() >= {"op", "start"}:
        raise ValueError(f'"what" is {what!r}, not {INVOKED!r}')


def _judge(workload: str, saved: SavedHistory) -> list[Judgement]:
    ops = saved.ops.pop(workload, [])
    try:
        if "rules" in saved.options[workload]:
            return build(RuleSet, saved.options[workload], workload).judge(ops)
        judge = make(workload, **saved.options[workload])
    except (BadConfig, BadValue) as error:
        return [conclude(CHECK, workload, len(ops), reason=str(error))]
    if others := {op.op for op in ops}.difference(judge.ops, judge.optional_ops):
        return [conclude(CHECK, workload, len(ops), reason=f"{workload} has no operation {min(others)}")]
    return judge.judge(ops)


def mark_uncertain(judgement: Judgement, because: str) -> Judgement:
    """Turn an illegal verdict into an unknown one, because the history is incomplete."""
    if judgement.why is None:
        return judgement
    reason = f"{because}: {judgement.why.kind}: {judgement.why.text}"
    return replace(
        judgement, verdict=Verdict.UNKNOWN, why=None, loss=None, affected=(), violations=0, reason=reason
    )


def _damaged_lines(damaged: list[tuple[int, str]]) -> list[Judgement]:
    judgements = [
        conclude(CHECK, f"line {number}", 0, reason=reason) for number, reason in damaged[:MAX_LISTED]
    ]
    if (more := len(damaged) - MAX_LISTED) > 0:
        reason = f"{more} more lines cannot be read, the last of them is line {damaged[-1][0]}"
        judgements.append(conclude(CHECK, "more lines", 0, reason=reason))
    return judgements
