"""Judge one history file against a model, whichever tool wrote it: `laila lab judge FILE --as MODEL`.

The checkers are those of a run. Here a register may be written with the same value many times, as in Jepsen, and values
need no checksum.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

from laila.errors import BadConfig
from laila.lab.checkers import swaps
from laila.lab.checkers.operations import Op, gc_paused, short
from laila.lab.checkers.verdict import Judgement, Verdict, worst, worst_first
from laila.lab.history import edn, jepsen
from laila.lab.history import read as saved_history
from laila.lab.history.models import MODELS, HistoryModel, JudgeOptions, Recorded
from laila.system.display.formatting import plain
from laila.system.files.paths import local_path

MAX_LISTED = 10
"""The maximum number of keys in the text."""
_JSON_LINES = re.compile(r'\s*\{\s*"')
_JEPSEN_FIELD = re.compile(r'"(?:process|type|f|index)"\s*:')
_TIMES = re.compile(r"(-?\d+)\.0000 to (-?\d+)\.0000 s|(\d+)\.0000(?: s|(?= on))")
_DURATION = re.compile(r", for (?:\d+\.000|inf) ms")


@dataclass(frozen=True, slots=True)
class JudgedFile:
    """The result for a file: a judgement for each key, the worst first, and a human-readable summary."""

    verdict: Verdict
    judgements: tuple[Judgement, ...]
    text: str


def judge_file(path: str | Path, model: str, options: JudgeOptions | None = None) -> JudgedFile:
    """Judge a history file: laila's JSON lines, or Jepsen's EDN, JSON or log lines. The format is detected.

    The verdict is the worst of all keys. Untested registers are ignored if others were tested, because Jepsen starts
    new keys until its time is up. The history of a killed laila run gets the verdict unknown.

    Example:
        >>> judge_file("history.edn", "cas").verdict  # doctest: +SKIP
        <Verdict.OK: 'ok'>

    Args:
        path: The history file.
        model: `register`, `cas`, `set`, `append`, `kv`, `bank`, `lock` or `queue`.
        options: The options of the model, such as the initial value or the isolation level.

    Raises:
        BadConfig: The file cannot be read completely (the message names the line), it has more than 2 GiB, or an option
            does not apply.
    """
    if model not in MODELS:
        raise BadConfig(f"--as must be one of {', '.join(MODELS)}, not {model!r}")
    options = options or JudgeOptions()
    _check_options(model, options)
    with gc_paused():
        file = _read(local_path(path, "the file of a history"), MODELS[model])
        judgements = MODELS[model].judge(file.ops, options, file.recorded)
    if file.recorded is None:
        judgements = [_with_indexes(judgement) for judgement in judgements]
    judgements.sort(key=lambda judgement: judgement.why.offender.end if judgement.why else 0.0)
    counted = worst_first(
        [judgement for judgement in judgements if judgement.reason != swaps.UNTESTED] or judgements
    )
    untested = len(judgements) - len(counted)
    if file.incomplete:
        judgements = saved_history.as_incomplete(judgements)
        reasons = [
            judgement.reason
            for judgement in judgements
            if judgement.reason and judgement.reason != swaps.UNTESTED
        ]
        return JudgedFile(
            Verdict.UNKNOWN,
            tuple(worst_first(judgements)),
            "unknown: " + "\n".join(map(plain, reasons[:MAX_LISTED])),
        )
    text = _text(counted, untested, file.nemesis, by_key=model != "append")
    if file.pending:
        text += f"\noperations without a completion, whose outcome is unknown: {file.pending:,}"
    return JudgedFile(worst(counted), tuple(worst_first(judgements)), text)


def _check_options(model: str, options: JudgeOptions) -> None:
    if options.initial is not None and "write" not in MODELS[model].functions:
        raise BadConfig(f"--initial is for registers, not for --as {model}")
    for flag, given, required in (
        ("--isolation", bool(options.isolation), "append"),
        ("--total", options.total is not None, "bank"),
        ("--negative-balances", options.negative_balances, "bank"),
        ("--redelivery", options.redelivery, "queue"),
    ):
        if given and model != required:
            raise BadConfig(f"{flag} requires --as {required}")


def _with_indexes(judgement: Judgement) -> Judgement:
    """Reword a judgement of a history whose times are the indexes of its events, not seconds."""

    def reword(text: str) -> str:
        return _TIMES.sub(lambda at: f"index {at[3] or f'{at[1]} to {at[2]}'}", _DURATION.sub("", text))

    why, loss = (
        explanation
        and replace(explanation, text=reword(explanation.text), evidence=reword(explanation.evidence))
        for explanation in (judgement.why, judgement.loss)
    )
    return replace(judgement, why=why, loss=loss, reason=reword(judgement.reason))


@dataclass(frozen=True, slots=True)
class _File:
    ops: list[Op]
    nemesis: Sequence[tuple[int, str]] = ()
    """The events of the nemesis, if Jepsen wrote the file."""
    pending: int = 0
    """Jepsen's invocations without a completion."""
    recorded: Recorded = None
    incomplete: bool = False


def _read(path: Path, model: HistoryModel) -> _File:
    try:
        with saved_history.open_history(path, "surrogateescape") as file:
            head = [file.readline()]
            while head[-1].isspace():
                head.append(file.readline())
            if _is_native(head[-1]):
                # As bytes, a line that is not UTF-8 counts as damaged.
                saved = saved_history.read(
                    line.encode(errors="surrogateescape") for line in chain(head, file)
                )
                ops = _native_operations(path, saved, model)
                return _File(ops, recorded=saved.options.get(model.workload, {}), incomplete=saved.incomplete)
            text = "".join([*head, file.read()])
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


def _is_native(line: str) -> bool:
    """Whether this is the first line of a history of laila, which may be damaged."""
    return bool(_JSON_LINES.match(line)) and ('"what":' in line or not _JEPSEN_FIELD.search(line))


def _native_operations(path: Path, saved: saved_history.SavedHistory, model: HistoryModel) -> list[Op]:
    """Return the operations of the model's workload, or of the only one."""
    if saved.damaged:
        line, problem = saved.damaged[0]
        if saved.incomplete:
            problem += "; the history is incomplete: its run was killed, or the file was truncated"
        raise BadConfig(f"{path}, line {line}: {problem}")
    if not saved.ops:
        raise _no_operations(path)
    if len(saved.ops) > 1 and model.workload not in saved.ops:
        raise BadConfig(f"{path} has no workload {model.workload}, only {', '.join(map(short, saved.ops))}")
    ops = saved.ops.get(model.workload) or next(iter(saved.ops.values()))
    if others := {op.op for op in ops} - {*model.functions.values(), *model.other_ops}:
        raise BadConfig(
            f"{path} contains {min(others)}, which this model does not support; choose another with --as"
        )
    return ops


def _no_operations(path: Path) -> BadConfig:
    return BadConfig(
        f'{path} has no operations: give JSON lines with "what": "invoke", a Jepsen history in EDN or JSON, '
        "or log lines such as `0 :invoke :read nil` (docs/reference/workloads.md)"
    )


def _text(
    judgements: Sequence[Judgement], untested: int, nemesis: Sequence[tuple[int, str]], by_key: bool
) -> str:
    """Format the judgements. With `by_key`, each covers one key; otherwise each covers one kind of anomaly."""
    keys = f" on {len(judgements):,} keys" if by_key and len(judgements) > 1 else ""
    count = sum(judgement.operations for judgement in judgements)
    lines = [f"{worst(judgements).value}: {count:,} operations{keys}, {judgements[0].check}"]
    if untested:
        lines[0] += f"; {untested:,} more keys have nothing to judge"
    bad = [judgement for judgement in judgements if judgement.verdict is not Verdict.OK or judgement.excuses]
    for judgement in bad[:MAX_LISTED]:
        detail = judgement.why or judgement.reason or judgement.excuses
        first = f" (the first of {judgement.violations:,} violations)" if judgement.violations > 1 else ""
        lines.append(f"{f'key {judgement.name}: ' if by_key and judgement.name else ''}{detail}{first}")
        if before := [event for event in nemesis if judgement.why and event[0] < judgement.why.offender.end]:
            lines.append(
                f"  the last nemesis event before it: :{short(before[-1][1])} (index {before[-1][0]})"
            )
        if judgement.loss:
            lines.append(f"  later, {judgement.loss}")
    if len(bad) > MAX_LISTED:
        lines.append(f"and {len(bad) - MAX_LISTED:,} more; --json lists all")
    lines += [judgement.remark for judgement in judgements if judgement.remark]
    return "\n".join(map(plain, lines))
