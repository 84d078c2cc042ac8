"""The cause of a race in the application's source: a read, and the write that relied on it.

The function that *decides* is the innermost one that leads to both. Helpers that only read or only write lie below it.
If it is a generic helper itself, the nearest caller that names the data decides. No rule depends on a function's name.
Only a recording from within the application's process has source lines.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import dropwhile

from laila.finder.effects.findings import Cause, Mistake, Symptom
from laila.finder.effects.handling import Handling
from laila.finder.effects.rows import Operation, is_number
from laila.lab.remote.calls import Call, Caller, Control, Layer, Outcome, SourceLine


def cause_in(
    trial: Handling,
    sequential: Sequence[Handling],
    symptom: Symptom,
    subject: str,
    *,
    is_overwritten: bool = False,
) -> Cause | None:
    """Return the cause of a difference in a table or a kind of call; without a subject, that of an error."""
    if not any(call.stack for call in trial.calls):
        return None
    if not (write := _write_behind(trial, sequential, symptom, subject)):
        return None
    is_lost = is_overwritten and write.verb == Operation.UPDATE
    read = _stale_read(trial, sequential, write, is_lost=is_lost)
    read_stack = read.stack if read else ()
    callers = list(write.callers or map(Caller, write.stack))
    if not callers:
        return None
    storing_line = None
    if read_stack and all(caller.is_generic and caller.layer is not Layer.VIEW for caller in callers):
        # The writer only stores what the view has queued, so the function that reads decides.
        storing_line = callers[-1].line
        callers = [Caller(line, is_generic=True) for line in read_stack]
    other_reads = [call.stack for call in _reads_before(trial, write) if call.subject == write.subject]
    junction, line = _deciding_lines(callers, [read_stack, *other_reads])
    return Cause(
        Mistake.LOST_UPDATE if is_lost else _mistake(trial, symptom, write, read),
        write.subject,
        write.target,
        line,
        storing_line or line,
        _reading_line(read_stack, line, write.stack),
        _route_of(trial, write, read_stack, line),
        junction,
        (*read_stack[:1], *write.stack[:1]),
    )


def _route_of(trial: Handling, write: Call, read_stack: Sequence[SourceLine], deciding: SourceLine) -> str:
    """Return the name of the request that has sent a write, or `middleware` or `GET`; see `Cause.route`."""
    if write.is_from_middleware and _junction(write.callers, read_stack):
        return Layer.MIDDLEWARE.value
    request = trial.recording.roots[write]
    # Only its route tells an anonymous function from the others of its module.
    return trial.name(request) if request.write or not deciding.function else request.verb


def _deciding_lines(
    callers: Sequence[Caller], reads: Sequence[Sequence[SourceLine]]
) -> tuple[SourceLine, SourceLine]:
    """Return `Cause.junction` and `Cause.decision`, given the stacks of the stale read and of its substitutes."""
    view_class = next((caller.line for caller in callers if is_class(caller.line)), None)
    around_class = dropwhile(lambda caller: caller.line != view_class, callers)
    # An override such as `dispatch` only hands the request on to the generic view.
    passive = [
        each for each in around_class if each.calls_super and (each.is_generic or each.line in reads[0])
    ]
    functions = [caller for caller in callers if not is_class(caller.line) and caller not in passive]
    if not functions:
        return callers[0].line, callers[0].line
    junction = next(filter(None, (_junction(functions, stack) for stack in reads)), None)
    if junction is None:  # a dependency, middleware or a generic view has read the data, and has passed it in
        candidates = [
            caller
            for caller in reversed(functions)
            if not caller.calls_super or (view_class and caller.line.file == view_class.file)
        ]
    else:
        depth = functions.index(junction)
        if depth and not (functions[depth - 1].is_generic or functions[depth - 1].calls_super):
            return junction.line, junction.line  # it chooses the data by choosing that callee
        candidates = functions[depth:]
    specific = (caller.line for caller in candidates if not caller.is_generic)
    line = next(specific, None) or _line_in_view(functions, view_class)
    return junction.line if junction else line, line


def _line_in_view(callers: Sequence[Caller], view_class: SourceLine | None) -> SourceLine:
    """Return the view's own line. The class stands for inherited code, and an override is the last resort."""
    if view_class is None:
        return next((caller for caller in reversed(callers) if not caller.calls_super), callers[-1]).line
    methods = [caller for caller in callers if caller.line.file == view_class.file]
    own = [caller for caller in reversed(methods) if not caller.calls_super]
    return (own or methods)[0].line if methods else view_class


def _junction(callers: Sequence[Caller], read_stack: Sequence[SourceLine]) -> Caller | None:
    """Return the caller of a write at which its stack parts from that of a read."""
    writing = list(reversed(callers))
    reading = [line for line in reversed(read_stack) if not is_class(line)]
    # After an `await`, a stack of Node may lack some frames.
    if _function_of(writing[0].line) in map(_function_of, reading):
        reading = list(dropwhile(lambda line: _function_of(line) != _function_of(writing[0].line), reading))
    elif reading:
        writing = list(dropwhile(lambda each: _function_of(each.line) != _function_of(reading[0]), writing))
    junction = None
    for depth, caller in enumerate(writing):
        rest = reading[depth:]
        if rest[:1] != [caller.line]:
            is_reader = _function_of(caller.line) in map(_function_of, rest) and caller.line not in rest
            return caller if is_reader else junction
        if not caller.calls_super:
            junction = caller
    return junction


def _reading_line(
    stack: Sequence[SourceLine], deciding: SourceLine, write_stack: Sequence[SourceLine]
) -> SourceLine | None:
    """Return a read's line in the function that decides; failing that, the outermost one that leads only to it."""
    in_function = [line for line in stack if _function_of(line) == _function_of(deciding)]
    own = [line for line in reversed(stack) if line not in write_stack]
    return next(iter(in_function or own or stack), None)


def _function_of(line: SourceLine) -> tuple[str, str]:
    return line.file, line.function


def is_class(line: SourceLine) -> bool:
    """Whether a line stands for a generic view, which runs no code of the project."""
    return line.file.endswith(".py") and line.function.rpartition(".")[2][:1].isupper()


def _write_behind(
    trial: Handling, sequential: Sequence[Handling], symptom: Symptom, subject: str
) -> Call | None:
    """Return a write of the request that has failed, or else of the one that has written last."""
    writes = [call for call in trial.calls if call.write]
    if symptom is Symptom.ERROR and any(call.outcome is Outcome.UNAVAILABLE for call in writes):
        # Either request may be the victim of a deadlock, so the last write up to the hold stands for it.
        first = trial.calls_of(trial.requests[0])
        if held := next((call for call in first if call.hit), None):
            writes = [call for call in first if call.write and call.start <= held.start][-1:]
    usual = {(call.subject, call.stack) for run in sequential for call in run.calls}
    writers = set(trial.recording.writers.values())
    last = max(
        (call for call in trial.calls if call.write and call.subject == subject),
        key=lambda call: call.end,
        default=None,
    )
    failed = (request for request in trial.requests if symptom is Symptom.ERROR and request.has_error)
    loser = next(failed, trial.recording.roots[last] if last else trial.requests[0])
    own = trial.calls_of(loser)

    def is_error_handling(call: Call) -> bool:
        has_failed = loser.has_error or any(other.has_error and other.start < call.start for other in own)
        return has_failed and not call.has_error and (call.subject, call.stack) not in usual

    def rank(call: Call) -> tuple[bool, ...]:
        return (
            not is_error_handling(call),
            subject in (call.subject, call.name),
            call.has_error == (symptom is Symptom.ERROR),
            symptom is Symptom.MORE and call.verb == Operation.INSERT,
            all(caller.layer is Layer.VIEW for caller in call.callers) or bool(subject),
            call in own,
            call.start > trial.requests[-1].start,
            symptom is Symptom.ERROR and call.rows == 0,
            call in writers,
        )

    return max(writes, key=rank, default=None)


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
        for call in trial.calls_of(trial.recording.roots.get(write))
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
    for call in run.calls_of(run.requests[-1]):
        usual[call.name, call.stack].append(call.status)
    differing = []
    for call in _reads_before(trial, write):
        if (statuses := usual[call.name, call.stack]) and statuses.pop(0) != call.status:
            differing.append(call)
    return max(differing, key=lambda call: (write.subject in call.tables, call.start), default=None)


def _likeliest_read(trial: Handling, write: Call) -> Call | None:
    own = trial.calls_of(trial.recording.roots.get(write))
    changed = {change.table for change in trial.changes}
    held = next((call for call in own if call.hit and call.start <= write.start), write)
    are_alike = len(trial.names) == 1 or write.verb == Operation.INSERT
    shared = {call.digest for call in trial.calls if call not in own} if are_alike else set()
    loads = {call.load_stack for call in own if call.load_stack}
    functions = set(map(_function_of, write.stack))
    saves_object = write.verb == Operation.UPDATE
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
    has_new_row = write.verb == Operation.INSERT or any(
        call.verb == Operation.INSERT and call.subject == write.subject for call in trial.calls
    )
    if symptom is Symptom.VALUE and has_new_row and (is_checked or write.has_subquery):
        return Mistake.DUPLICATE_VALUE
    is_duplicate = symptom is Symptom.MORE and write.verb == Operation.INSERT and is_checked
    return Mistake.DUPLICATE_ROW if is_duplicate else Mistake.STALE_DECISION
