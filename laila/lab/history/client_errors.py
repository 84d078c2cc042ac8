"""Client errors: counts for the verdict and the report, and the errors that point to a bug in the client itself."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from laila.lab.checkers.operations import Op

MAX_GROUPS = 1000
"""The maximum number of distinct errors that are counted. Beyond it, only bugs in the client get a new group."""
MAX_KEPT = 8
"""The number of errors that a result keeps and its report shows."""
MAX_IN_VERDICT = 3
"""The number of errors that a verdict lists."""
_MAX_LENGTH = 240
_IN_CODE = re.compile(
    r"(Attribute|Import|ModuleNotFound|Name|NotImplemented|Syntax|Type|UnboundLocal)Error\b"
)
_VARYING = re.compile(r"\b(0x)?[0-9a-f-]*[0-9][0-9a-f-]*")
"""Numbers, addresses and ids: errors that differ only in them count as one."""


def in_code(error: str) -> bool:
    """Return whether the message starts with an exception that Python raises for a programming error."""
    return _IN_CODE.match(error) is not None


@dataclass(slots=True)
class _Group:
    text: str
    count: int = 0
    ops: set[str] = field(default_factory=set)
    nodes: set[str] = field(default_factory=set)


@dataclass(slots=True)
class ErrorCounts:
    """Counts the operations that did not succeed, by their error. Not thread-safe."""

    _groups: dict[str, _Group] = field(default_factory=dict)

    def add(self, op: Op) -> None:
        """Count an operation that was refused, or whose outcome is unknown."""
        text = " ".join(str(op.error).split()) or "no reason was given"
        if len(text) > _MAX_LENGTH:  # the end has the place in the client's code
            text = f"{text[: _MAX_LENGTH - 61]}…{text[-60:]}"
        key = _VARYING.sub("0", text)
        if key not in self._groups and len(self._groups) >= MAX_GROUPS and not in_code(text):
            key = "other errors"
            text = "other errors"
        group = self._groups.get(key) or self._groups.setdefault(key, _Group(text))
        group.count += 1
        group.ops.add(op.op)
        group.nodes.add(op.node)

    def most_common(self) -> list[dict[str, Any]]:
        """The most common errors as JSON: the `text` of the first one, `count`, `ops` and `nodes`.

        The most common error in the client's code comes first: thousands of refusals during a fault must not hide it.
        """
        groups = sorted(self._groups.values(), key=lambda group: -group.count)
        first = next((group for group in groups if in_code(group.text)), None)
        groups.sort(key=lambda group: group is not first)
        return [
            {"text": group.text, "count": group.count, "ops": sorted(group.ops), "nodes": sorted(group.nodes)}
            for group in groups[:MAX_KEPT]
        ]


def line(error: Mapping[str, Any]) -> str:
    """Format one error: `12 times (read, write at db): connection refused`."""
    times = "once" if error["count"] == 1 else f"{error['count']:,} times"
    return f"{times} ({', '.join(error['ops'])} at {', '.join(error['nodes'])}): {error['text']}"


def repeated(errors: Sequence[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
    """Return the errors that occurred more than once."""
    return [error for error in errors if error["count"] > 1]


def summarize(errors: Sequence[Mapping[str, Any]], heading: str = "most common client errors") -> str:
    """The most common errors of a run, as lines for the end of a verdict; empty when there were none."""
    lines = "".join(f"\n  {line(error)}" for error in errors[:MAX_IN_VERDICT])
    return lines and f"\n{heading}:{lines}"
