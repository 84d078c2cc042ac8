"""The errors of clients: counts for verdict and report, and the errors that show a defect of the client itself."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from laila.lab.checkers.operations import Op

GROUPS = 1000
"""The most different errors that are counted. Of later ones only errors in the client's code are added."""
LISTED = 8
"""The errors that a result keeps, and its report shows."""
TOLD = 3
"""The errors that a verdict names."""
_LONG = 240
_IN_CODE = re.compile(
    r"(Attribute|Import|ModuleNotFound|Name|NotImplemented|Syntax|Type|UnboundLocal)Error\b"
)
_VARYING = re.compile(r"\b(0x)?[0-9a-f-]*[0-9][0-9a-f-]*")
"""Numbers, addresses and ids: errors that differ only in them count as one."""


def in_code(error: str) -> bool:
    """Whether the text begins with an exception that Python raises for a mistake in a program."""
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
        if len(text) > _LONG:  # the end has the place in the client's code
            text = f"{text[: _LONG - 61]}…{text[-60:]}"
        key = _VARYING.sub("0", text)
        if key not in self._groups and len(self._groups) >= GROUPS and not in_code(text):
            key = text = "other errors"
        group = self._groups.get(key) or self._groups.setdefault(key, _Group(text))
        group.count += 1
        group.ops.add(op.op)
        group.nodes.add(op.node)

    def commonest(self) -> list[dict[str, Any]]:
        """The commonest errors as JSON: the `text` of the first one, `count`, `ops` and `nodes`.

        The commonest error in the client's code comes first: thousands of refusals during a fault must not hide it.
        """
        groups = sorted(self._groups.values(), key=lambda one: -one.count)
        first = next((one for one in groups if in_code(one.text)), None)
        groups.sort(key=lambda one: one is not first)
        return [
            {"text": one.text, "count": one.count, "ops": sorted(one.ops), "nodes": sorted(one.nodes)}
            for one in groups[:LISTED]
        ]


def line(error: Mapping[str, Any]) -> str:
    """One of the commonest errors for people: `12 times (read, write at db): connection refused`."""
    times = "once" if error["count"] == 1 else f"{error['count']:,} times"
    return f"{times} ({', '.join(error['ops'])} at {', '.join(error['nodes'])}): {error['text']}"


def told(facts: Mapping[str, Any]) -> str:
    """The commonest errors in the facts of a run, as lines for the end of a verdict; empty when there were none."""
    lines = "".join(f"\n  {line(one)}" for one in facts.get("client_errors", ())[:TOLD])
    return lines and f"\ncommonest errors of clients:{lines}"
