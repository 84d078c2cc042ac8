"""A value protected only by a lock: every holder must find the value that the previous holder wrote.

Clients read and write one value while they hold the lock, so it behaves as a register. In addition, no value is
replaced twice, unless the lock has a lease. A write with an unknown outcome may arrive late and overwrite newer ones,
even after its writer has lost the lock. Only a store that checks the fencing token can prevent that. With such a store
(`fenced`), a superseded write must never be visible.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from laila.lab.checkers import atomic
from laila.lab.checkers.operations import OK, UNKNOWN, Op, by_key, describe, gc_paused, hashable, short
from laila.lab.checkers.verdict import Explanation, Judgement, conclude

CHECK = "nothing lost under a lock"
LOST = "an update under the lock was lost"
OVERTAKEN = "a write by an overtaken holder is visible"


@gc_paused()
def judge_all(ops: Iterable[Op], fenced: bool = False, leased: bool = False) -> list[Judgement]:
    """Judge each key that was read or written, sorted by key. `ops` must include the lock operations."""
    held: dict[str, Any] = {}
    tokens: dict[int, Any] = {}
    ordered = sorted(ops, key=lambda op: op.start)
    for op in ordered:
        if op.op == "acquire" and op.outcome == OK:
            held[op.client] = op.result
        tokens[id(op)] = held.get(op.client)
    keyed = by_key(ordered, (atomic.READ, atomic.WRITE))
    return [judge(of_key, key, tokens if fenced else {}, leased) for key, of_key in sorted(keyed.items())]


def judge(ops: Sequence[Op], key: str, tokens: Mapping[int, Any], leased: bool) -> Judgement:
    """Judge one value. `tokens` maps the id of each operation to the token it was issued with."""
    judgement = atomic.judge(ops, key)
    why = judgement.why
    if why is not None and why.kind in (atomic.LOST, atomic.STALE, atomic.BACK):
        why = replace(why, kind=LOST)
    more = [*_overtaken(ops, tokens), *(() if leased else _replaced_twice(ops))]
    violations = more if why is None else [why, *more]
    count = judgement.violations + len(more)
    return conclude(
        CHECK,
        key,
        judgement.operations,
        violations,
        judgement.reason,
        count=count,
        loss=judgement.loss,
        excuses=judgement.excuses,
        affected=judgement.affected,
    )


def _overtaken(ops: Sequence[Op], tokens: Mapping[int, Any]) -> list[Explanation]:
    """Return a violation for each read of a write with unknown outcome, after one with a greater token had taken
    effect.
    """
    explanations = []
    writes = [op for op in ops if op.op == atomic.WRITE and tokens.get(id(op)) is not None]
    unknown = {hashable(op.value): op for op in writes if op.outcome == UNKNOWN}
    reads = (op for op in ops if op.op == atomic.READ and op.outcome == OK)
    seen = [(read, write) for read in reads if (write := unknown.get(hashable(read.result))) is not None]
    # each write that took effect, after the operation that shows it
    proofs = [*((op, op) for op in writes if op.outcome == OK), *seen]
    for read, write in seen:
        old = tokens[id(write)]
        if newer := [(proof, op) for proof, op in proofs if proof.end < read.start and tokens[id(op)] > old]:
            proof, last = max(newer, key=lambda pair: pair[0].end)
            how = "was acknowledged" if proof is last else "had been read"
            text = (
                f"{describe(read)}, which had token {old}, after {describe(last)} with token "
                f"{tokens[id(last)]} {how}"
            )
            explanations.append(Explanation.of(OVERTAKEN, text, (write, last, proof, read), read))
    return explanations


def _replaced_twice(ops: Sequence[Op]) -> list[Explanation]:
    """Return a violation for each acknowledged write whose client had read a value that was already replaced."""
    explanations = []
    last = dict[str, Op]()
    replaced = dict[Hashable, Op]()
    for op in ops:
        read = last.pop(op.client, None)
        if op.op == atomic.READ:
            last[op.client] = op
        elif op.outcome == OK and read is not None and read.outcome == OK:
            other = replaced.setdefault(hashable(read.result), op)
            if other is not op:
                text = f"{describe(other)} and {describe(op)} both replaced {short(read.result)}"
                explanations.append(Explanation(LOST, text, (other, op), op))
    return explanations
