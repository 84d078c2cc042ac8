"""Judge one history file against a model, whichever tool wrote it: `laila lab judge FILE --as MODEL`.

The checkers are those of a run. Here a register may be written with the same value many times, as in Jepsen, and values
need no checksum.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.lab import workloads
from laila.lab.checkers import atomic, sets, swaps
from laila.lab.checkers.operations import Op, gc_paused, short
from laila.lab.checkers.verdict import Judgement, Verdict, judge_each, worst, worst_first
from laila.lab.checkers.wing_gong import DEFAULT_BOUNDS, Bounds
from laila.lab.history import edn, jepsen
from laila.lab.history import read as saved_history

MAX_LISTED = 10
"""The maximum number of keys in the text."""
_JSON_LINES = re.compile(rb'\s*\{\s*"')
_TIMES = re.compile(r"(-?\d+)\.0000 to (-?\d+)\.0000 s|(\d+)\.0000 s")


@dataclass(frozen=True, slots=True)
class JudgeOptions:
    """The options of the models."""

    initial: Any = None
    """The value of each register at the start; None means empty."""
    bounds: Bounds = DEFAULT_BOUNDS
    """The limits of the search, for each key."""
    isolation: str = ""
    """The level that transactions must provide. By default, the one recorded in the history, or else serializable."""


@dataclass(frozen=True, slots=True)
class HistoryModel:
    """The model by which a history is judged."""

    workload: str
    """The workload whose operations are taken from a history of laila."""
    functions: Mapping[str, str]
    """Each `:f` of Jepsen, with the name of the operation."""
    judge: Callable[[Sequence[Op], JudgeOptions], list[Judgement]]


def _registers(check: str, ops: Sequence[Op], options: JudgeOptions) -> list[Judgement]:
    def judge(own: Sequence[Op], key: str) -> Judgement:
        tested = swaps.tested(own)
        if options.initial is not None:
            began = min(op.start for op in own)
            own = [Op("--initial", "", "write", key, options.initial, None, began - 2, began - 1), *own]
        # zones are exact and need no bounds, but cannot decide swaps, or values that are written twice
        found = atomic.judge(own, key) if all(op.op != "cas" for op in own) else None
        if found is None or found.verdict is Verdict.UNKNOWN:
            found = swaps.judge(own, key, options.bounds, needs_swap=False)
        if found.verdict is Verdict.OK and not tested:
            found = replace(found, verdict=Verdict.UNKNOWN, reason=swaps.UNTESTED)
        return replace(found, check=check)

    return judge_each(check, ops, swaps.OPS, judge)


def _transactions(ops: Sequence[Op], options: JudgeOptions) -> list[Judgement]:
    level = {"isolation": options.isolation} if options.isolation else {}
    return workloads.make("transactions", **level).judge(ops)


MODELS: Mapping[str, HistoryModel] = {
    "register": HistoryModel(
        "register", {"read": "read", "write": "write"}, partial(_registers, atomic.CHECK)
    ),
    "cas": HistoryModel("cas", {op: op for op in swaps.OPS}, partial(_registers, swaps.CHECK)),
    "set": HistoryModel(
        "set", {"add": "add", "remove": "remove", "read": "list"}, lambda ops, _: sets.judge_all(ops)
    ),
    "append": HistoryModel("transactions", {"txn": "txn"}, _transactions),
}


@dataclass(frozen=True, slots=True)
class JudgedFile:
    """The result for a file: a judgement for each key, the worst first, and a human-readable summary."""

    verdict: Verdict
    judgements: tuple[Judgement, ...]
    text: str


def judge_file(path: str | Path, model: str, options: JudgeOptions | None = None) -> JudgedFile:
    """Judge a history file: laila's JSON lines, Jepsen's EDN, or Jepsen's log lines. The format is detected.

    The verdict is the worst of all keys. Untested registers are ignored if others were tested, because Jepsen starts
    new keys until its time is up. The history of a killed laila run gets the verdict unknown.

    Example:
        >>> judge_file("history.edn", "cas").verdict  # doctest: +SKIP
        <Verdict.OK: 'ok'>

    Args:
        path: The history file.
        model: `register`, `cas`, `set` or `append`.
        options: The initial value, the search bounds and the isolation level.

    Raises:
        BadConfig: The file cannot be read completely (the message names the line), or an option does not apply.
    """
    if model not in MODELS:
        raise BadConfig(f"--as must be one of {', '.join(MODELS)}, not {model!r}")
    options = options or JudgeOptions()
    if options.initial is not None and "write" not in MODELS[model].functions:
        raise BadConfig(f"--initial is for registers; --as {model} begins empty")
    if options.isolation and model != "append":
        raise BadConfig("--isolation requires --as append")
    with gc_paused():
        file = _read(Path(path), MODELS[model])
        found = MODELS[model].judge(file.ops, replace(options, isolation=options.isolation or file.isolation))
    found.sort(key=lambda one: one.why.offender.end if one.why else 0.0)
    counted = worst_first([one for one in found if one.reason != swaps.UNTESTED] or found)
    untested = len(found) - len(counted)
    if file.incomplete:
        found = saved_history.as_incomplete(found)
        reasons = [one.reason for one in found if one.reason and one.reason != swaps.UNTESTED]
        return JudgedFile(
            Verdict.UNKNOWN, tuple(worst_first(found)), "unknown: " + "\n".join(reasons[:MAX_LISTED])
        )
    text = _text(counted, untested, file.nemesis or (), by_key=model != "append")
    if file.pending:
        text += f"\noperations without a completion, whose outcome is unknown: {file.pending:,}"
    if file.nemesis is not None:
        text = _TIMES.sub(lambda at: f"index {at[3] or f'{at[1]} to {at[2]}'}", text)
    return JudgedFile(worst(counted), tuple(worst_first(found)), text)


@dataclass(frozen=True, slots=True)
class _File:
    ops: list[Op]
    nemesis: list[tuple[int, str]] | None = None
    """The events of the nemesis, if Jepsen wrote the file."""
    pending: int = 0
    """Jepsen's invocations without a completion."""
    isolation: str = ""
    incomplete: bool = False


def _read(path: Path, model: HistoryModel) -> _File:
    try:
        with path.open("rb") as file:
            if _JSON_LINES.match(file.peek(100)):
                saved = saved_history.read(file)
                isolation = saved.options.get(model.workload, {}).get("isolation", "")
                return _File(
                    _native_operations(path, saved, model), isolation=isolation, incomplete=saved.incomplete
                )
            text = file.read().decode("utf-8-sig", "surrogateescape")
    except OSError as error:
        hint = "; `laila lab recheck` takes a run directory" if path.is_dir() else ""
        raise BadConfig(f"cannot read {path}: {error.strerror}{hint}") from error
    try:
        history = jepsen.read(text, model.functions)
    except edn.EdnError as error:
        line = text.count("\n", 0, max(0, error.position - 1)) + 1
        raise BadConfig(f"{path}, line {line}: {error}") from error
    if not history.ops and not history.nemesis:
        raise _no_operations(path)
    return _File(history.ops, history.nemesis, history.pending)


def _native_operations(path: Path, saved: saved_history.SavedHistory, model: HistoryModel) -> list[Op]:
    """Return the operations of the model's workload, or of the only one."""
    if saved.damaged:
        cut = "; the history is incomplete: its run was killed, or the file was truncated" * saved.incomplete
        raise BadConfig(f"{path}, line {saved.damaged[0][0]}: {saved.damaged[0][1]}{cut}")
    if not saved.ops:
        raise _no_operations(path)
    if len(saved.ops) > 1 and model.workload not in saved.ops:
        raise BadConfig(f"{path} has no workload {model.workload}, only {', '.join(map(short, saved.ops))}")
    ops = saved.ops.get(model.workload) or next(iter(saved.ops.values()))
    if others := {op.op for op in ops} - set(model.functions.values()):
        raise BadConfig(
            f"{path} contains {min(others)}, which this model does not support; choose another with --as"
        )
    return ops


def _no_operations(path: Path) -> BadConfig:
    return BadConfig(
        f'{path} has no operations: give JSON lines with "what": "invoke", a Jepsen history.edn, or log lines '
        "such as `0 :invoke :read nil` (docs/lab/histories.md)"
    )


def _text(found: Sequence[Judgement], untested: int, nemesis: Sequence[tuple[int, str]], by_key: bool) -> str:
    """Format the judgements. With `by_key`, each covers one key; otherwise each covers one kind of anomaly."""
    keys = f" on {len(found):,} keys" if by_key and len(found) > 1 else ""
    count = sum(one.operations for one in found)
    lines = [f"{worst(found).value}: {count:,} operations{keys}, {found[0].check}"]
    if untested:
        lines[0] += f"; {untested:,} more keys have nothing to judge"
    bad = [one for one in found if one.verdict is not Verdict.OK or one.excuses]
    for one in bad[:MAX_LISTED]:
        detail = one.why or one.reason or one.excuses
        first = f" (the first of {one.violations:,} violations)" if one.violations > 1 else ""
        lines.append(f"{f'key {one.name}: ' if by_key and one.name else ''}{detail}{first}")
        if before := [event for event in nemesis if one.why and event[0] < one.why.offender.end]:
            lines.append(
                f"  the last nemesis event before it: :{short(before[-1][1])} (index {before[-1][0]})"
            )
        if one.loss:
            lines.append(f"  later, {one.loss}")
    if len(bad) > MAX_LISTED:
        lines.append(f"and {len(bad) - MAX_LISTED:,} more; --json lists all")
    return "\n".join(lines)
