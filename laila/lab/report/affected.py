"""The operations that checkers list as affected by a violation, such as lost writes, grouped for the reports."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

from laila.lab.report.result import Record
from laila.lab.workloads.protocol import is_method


def groups(judgements: Iterable[Record]) -> list[dict[str, Any]]:
    """Return groups with a `noun`, a `text` that describes their window, and their `ops` in chronological order.

    The built-in checkers list lost writes. Of a user's operation the lab only knows that it is affected.
    """
    by_noun: dict[str, dict[tuple[float, str], Record]] = defaultdict(dict)
    for judgement in judgements:
        for op in judgement.get("affected", ()):
            noun = "affected operation" if is_method(op["op"]) else "lost write"
            by_noun[noun][op["start"], op["client"]] = op
    ordered = {noun: [ops[key] for key in sorted(ops)] for noun, ops in by_noun.items()}
    return [{"noun": noun, "text": _window(noun, ops), "ops": ops} for noun, ops in ordered.items()]


def _window(noun: str, ops: Sequence[Record]) -> str:
    first = ops[0]["start"]
    last = ops[-1]["start"]
    if len(ops) == 1:
        return f"1 {noun}, sent at {first:.2f} s"
    return f"{len(ops):,} {noun}s, sent between {first:.2f} and {last:.2f} s"
