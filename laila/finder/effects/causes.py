"""The cause of a race in the application's source: a read, and the write that relied on it.

Only a recording from within the application's process has source lines.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Collection, Sequence

from laila.finder.effects.findings import Cause, Mistake, Symptom
from laila.finder.effects.handling import Handling
from laila.finder.effects.rows import Operation, is_number
from laila.lab.remote.calls import Call, Control, Outcome, SourceLine

_PLUMBING = re.compile(
    r"_*a?(?:save|save_base|delete|commit|flush|execute|exec|query|send|run|wrapper|inner)_*"
)
"""Functions through which all of an application's writes may pass. The mistake is then in their caller."""
_HELPER = re.compile(
    r"(?:^|_)(?:save|commit|flush|persist|execute|send|mail|email|notify)(?:_|$)"
    r"|(?:^|_)(?:add|create|insert|update|store|write|put|remove|get|load|find|fetch)$"
)
"""Functions that are probably like that, if their caller has both the read and the write."""


def cause_in(
    trial: Handling,
    sequential: Sequence[Handling],
    symptom: Symptom,
    subject: str,
    *,
    is_overwritten: bool = False,
) -> Cause | None:
    """Return the cause of a difference in a table or a kind of call; without a subject, that of an error."""
    if not any(call.stack for call in trial.calls) or not (write := _write_behind(trial, symptom, subject)):
        return None
    is_lost = is_overwritten and write.verb == Operation.UPDATE
    read = _stale_read(trial, sequential, write, is_lost=is_lost)
    if not (stack := write.stack or (read.stack if read else ())):
        return None
    read_stack = read.stack if read else ()
    # A line that sends both statements is a helper, unless the two calls differ nowhere, as in `get_or_create`.
    shared = next(
        (at for at, lines in enumerate(zip(stack, read_stack, strict=False)) if len(set(lines)) > 1), 0
    )
    stack, read_stack = stack[shared:], read_stack[shared:]
    line = _telling_line(stack, set(map(_function_of, read_stack)))
    if len(read_stack) > 1 and _is_class(read_stack[0]) and _function_of(read_stack[1]) == _function_of(line):
        read_stack = read_stack[1:]  # the writer has called an inherited method, such as `get_object`
    read_line = _telling_line(read_stack, {_function_of(line)}) if read_stack else None
    mistake = Mistake.LOST_UPDATE if is_lost else _mistake(trial, symptom, write, read)
    return Cause(mistake, write.subject, line, read_line, trial.name(trial.recording.roots[write]))


def _function_of(line: SourceLine) -> tuple[str, str]:
    return line.file, line.function


def _telling_line(stack: Sequence[SourceLine], partners: Collection[tuple[str, str]]) -> SourceLine:
    """Return the innermost line that does more than pass a call on. The class of a generic view is the last resort."""
    has_partner = any(
        _function_of(line) in partners and not _PLUMBING.fullmatch(_name_of(line)) for line in stack
    )
    for line in stack:
        if _is_class(line):
            break
        name = _name_of(line)
        is_helper = has_partner and (_HELPER.search(name) or "mail" in line.file.rpartition("/")[2])
        if _function_of(line) in partners or not (is_helper or _PLUMBING.fullmatch(name)):
            return line
    return stack[0]


def _name_of(line: SourceLine) -> str:
    return line.function.rpartition(".")[2]


def _is_class(line: SourceLine) -> bool:
    return _name_of(line)[:1].isupper()


def _calls_of(trial: Handling, request: Call | None) -> list[Call]:
    return [call for call in trial.calls if trial.recording.roots.get(call) is request]


def _write_behind(trial: Handling, symptom: Symptom, subject: str) -> Call | None:
    """Return a write of the request that has failed, or else of the one that has written last."""
    writers = set(trial.recording.writers.values())
    last = max(
        (call for call in trial.calls if call.write and call.subject == subject),
        key=lambda call: call.end,
        default=None,
    )
    failed = (request for request in trial.requests if symptom is Symptom.ERROR and request.has_error)
    loser = next(failed, trial.recording.roots[last] if last else trial.requests[0])
    own = _calls_of(trial, loser)

    def rank(call: Call) -> tuple[bool, ...]:
        return (
            subject in (call.subject, call.name),
            call.has_error == (symptom is Symptom.ERROR),
            symptom is Symptom.MORE and call.verb == Operation.INSERT,
            call in own,
            call.start > trial.requests[-1].start,
            symptom is Symptom.ERROR and call.rows == 0,
            call in writers,
        )

    return max((call for call in trial.calls if call.write), key=rank, default=None)


def _stale_read(
    trial: Handling, sequential: Sequence[Handling], write: Call, *, is_lost: bool
) -> Call | None:
    """Return the read whose result the other request has made stale."""
    likeliest = _likeliest_read(trial, write)
    if is_lost or trial.has_revived(write.subject):
        return likeliest
    if likeliest and likeliest.empty and write.verb == Operation.INSERT and write.subject in likeliest.tables:
        return likeliest  # the check that the row does not exist yet
    return _deciding_read(trial, sequential, write) or likeliest


def _reads_before(trial: Handling, write: Call) -> list[Call]:
    """Return the earlier reads of a write's request in the tables that the trial has changed."""
    changed = {change.table for change in trial.changes}
    return [
        call
        for call in _calls_of(trial, trial.recording.roots.get(write))
        if call.start < write.start
        and not call.write
        and call.control is Control.NONE
        and changed.intersection(call.tables)
    ]


def _deciding_read(trial: Handling, sequential: Sequence[Handling], write: Call) -> Call | None:
    """Return the last read that finds a different number of rows if its request comes after the other one."""
    request = trial.recording.roots[write]
    number = trial.order[trial.requests.index(request)]
    if not (run := next((run for run in reversed(sequential) if run.order[-1] == number), None)):
        return None
    usual = defaultdict(list)
    for call in _calls_of(run, run.requests[-1]):
        usual[call.name, call.stack].append(call.status)
    differing = []
    for call in _reads_before(trial, write):
        if (statuses := usual[call.name, call.stack]) and statuses.pop(0) != call.status:
            differing.append(call)
    return max(differing, key=lambda call: (write.subject in call.tables, call.start), default=None)


def _likeliest_read(trial: Handling, write: Call) -> Call | None:
    own = _calls_of(trial, trial.recording.roots.get(write))
    changed = {change.table for change in trial.changes}
    held = next((call for call in own if call.hit and call.start <= write.start), write)
    shared = {call.digest for call in trial.calls if call not in own} if len(trial.names) == 1 else set()
    loads = {call.load_stack for call in own if call.load_stack}
    functions, saves_object = set(map(_function_of, write.stack)), write.verb == Operation.UPDATE
    inserts = write.verb == Operation.INSERT and not trial.has_revived(write.subject)

    def rank(call: Call) -> tuple[float, ...]:
        is_same_table = write.subject in call.tables
        return (
            call.start < held.start,
            is_same_table,
            bool(call.stack) and call.stack == write.load_stack,
            call.digest in shared,  # not a check for a random name
            call.empty == (inserts and is_same_table),
            call.subject == write.subject,
            call.subject in changed,  # not only in a join
            call.stack in loads,
            call.stack != write.stack,  # an ORM may read a row again as it saves it
            saves_object and not functions.isdisjoint(map(_function_of, call.stack)),
            # Usually the first read has loaded the object that is saved.
            -call.start if saves_object and is_same_table else call.start,
        )

    return max(_reads_before(trial, write), key=rank, default=None)


def _mistake(trial: Handling, symptom: Symptom, write: Call, read: Call | None) -> Mistake:
    outcomes = {call.outcome for call in trial.calls if call.has_error}
    deletes = any(change.operation is Operation.DELETE for change in trial.changes)
    if symptom is Symptom.ERROR:
        if Outcome.UNAVAILABLE in outcomes:
            return Mistake.DEADLOCK
        is_taken = any(change.table == write.subject and change.new for change in trial.changes)
        counts = write.verb == Operation.UPDATE and any(
            change.table == write.subject and any(is_number(change.new[name]) for name in change.steps)
            for change in trial.changes
        )
        if Outcome.CONFLICT in outcomes and (is_taken or not deletes) and not counts:
            return Mistake.UNHANDLED_CONFLICT
        return Mistake.DELETED_ROW if deletes else Mistake.STALE_DECISION
    if trial.has_revived(write.subject):
        return Mistake.REVIVED_ROW
    is_checked = read is not None and write.subject in read.tables and (read.empty or not deletes)
    if symptom is Symptom.VALUE and write.verb == Operation.INSERT and is_checked:
        return Mistake.DUPLICATE_VALUE
    is_duplicate = symptom is Symptom.MORE and write.verb == Operation.INSERT and is_checked
    return Mistake.DUPLICATE_ROW if is_duplicate else Mistake.STALE_DECISION
