"""Assertions that services make with the Antithesis SDK: parse its output, and judge the records of a history.

As in Antithesis, the assertions with one message form one property, whichever services make them. A replica that never
was the leader need not have reached the leader's code.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from laila.lab.checkers.operations import Op
from laila.lab.checkers.verdict import SOMETIMES, Explanation, Judgement, conclude

WORKLOAD = "sdk-assertions"
"""The `workload` of the judgements."""
ASSERTION = "assertion"
"""The `what` of the records in a history."""
ALWAYS = "always"
UNREACHABLE = "unreachable"
READABLE = "readable assertions"
MAX_DETAILS = 1000
"""The characters of an assertion's details that an explanation shows. The history has all of them."""
_FIELDS = {"message": str, "assert_type": str, "hit": bool, "must_hit": bool, "condition": bool}
_TYPES = ("always", "sometimes", "reachability")
# Details may hold control characters (C++) and NaN (Python), which strict JSON does not allow.
_DECODER = json.JSONDecoder(strict=False, parse_constant=str)


@dataclass(frozen=True, slots=True)
class Assertion:
    """One evaluation of an assertion, or its declaration. Raises ValueError if `fields` are not the SDK's.

    The SDK records no time. The service wrote the line between `start` and `end`, which are in seconds, and negative
    in a history if that was before the run.
    """

    service: str
    fields: Mapping[str, Any]
    start: float
    end: float

    def __post_init__(self) -> None:
        for name, kind in _FIELDS.items():
            if not isinstance(self.fields, dict) or not isinstance(self.fields.get(name), kind):
                raise ValueError(f"the assertion has no valid {name!r}")
        if self.fields["assert_type"] not in _TYPES:
            raise ValueError(f"the assertion has the unknown type {self.fields['assert_type']!r}")

    @property
    def message(self) -> str:
        return _printable(self.fields["message"])

    @property
    def check(self) -> str:
        """`ALWAYS`, `UNREACHABLE` or `SOMETIMES`, which includes `reachable`."""
        if self.fields["assert_type"] == "reachability":
            return SOMETIMES if self.fields["must_hit"] else UNREACHABLE
        return ALWAYS if self.fields["assert_type"] == "always" else SOMETIMES

    @property
    def held(self) -> bool | None:
        """Whether the evaluation satisfied the assertion; None for a declaration."""
        if not self.fields["hit"]:
            return None
        return bool(self.fields["must_hit" if self.fields["assert_type"] == "reachability" else "condition"])

    @property
    def place(self) -> str:
        """The service and the location in its source: `in api at shop.py:17 (charge)`."""
        text = f"in {self.service}"
        location = self.fields.get("location")
        if isinstance(location, dict) and location.get("file"):
            text += f" at {location['file']}:{location.get('begin_line', '?')}"
            if function := location.get("function"):
                text += f" ({function})"
        return _printable(text)

    def to_record(self) -> dict[str, Any]:
        times = {"t": self.start, "end": self.end}
        return {"what": ASSERTION, "service": self.service, **times, "assertion": self.fields}


@dataclass(frozen=True, slots=True)
class UnreadableOutput:
    """Output of a service that could not be read, and may have held a violation."""

    service: str
    error: str

    def to_record(self) -> dict[str, Any]:
        return {"what": ASSERTION, "service": self.service, "error": self.error}


AssertionRecord = Assertion | UnreadableOutput


def from_record(record: Mapping[str, Any]) -> AssertionRecord:
    """Read a line of a history. Raises KeyError, TypeError or ValueError if it is damaged."""
    if "error" in record:
        return UnreadableOutput(str(record["service"]), str(record["error"]))
    return Assertion(str(record["service"]), record["assertion"], float(record["t"]), float(record["end"]))


def parse(line: bytes) -> Iterator[Any]:
    """Yield the fields of the assertions in a line of the SDK's output. Raises ValueError where it is not JSON.

    A line may hold several objects, because some SDKs write the newline separately. It begins with zero bytes if
    another process has truncated the file.
    """
    text = line.lstrip(b"\0").decode("utf-8", "replace")
    while text := text.strip():
        try:
            value, end = _DECODER.raw_decode(text)
        except ValueError, RecursionError:
            raise ValueError("it is not valid JSON") from None
        if isinstance(value, dict) and "antithesis_assert" in value:
            yield value["antithesis_assert"]
        text = text[end:]


def judge(records: Iterable[AssertionRecord]) -> list[Judgement]:
    """Return the judgements of all properties, each named after its message; none if there are no records."""
    properties: dict[tuple[str, str], list[Assertion]] = defaultdict(list)
    judgements = []
    for record in records:
        if isinstance(record, Assertion):
            properties[record.check, record.message].append(record)
        else:
            judgements.append(conclude(READABLE, record.service, 0, reason=record.error))
    for (check, message), assertions in sorted(properties.items()):
        judgements += _judge_property(check, message, assertions)
    return [replace(judgement, workload=WORKLOAD) for judgement in judgements]


def _judge_property(check: str, message: str, assertions: Sequence[Assertion]) -> Iterator[Judgement]:
    evaluations = [assertion for assertion in assertions if assertion.held is not None]
    reason = "" if evaluations else f"it was never reached {assertions[0].place}"
    if check == SOMETIMES:
        if evaluations and not any(assertion.held for assertion in evaluations):
            reason = f"it was never true {evaluations[0].place}"
        yield conclude(check, message, len(evaluations), reason=reason)
        return
    yield conclude(
        check,
        message,
        len(evaluations),
        [_explain(assertion) for assertion in evaluations if not assertion.held],
    )
    if any(assertion.held is None and assertion.fields["must_hit"] for assertion in assertions):
        # A separate judgement, so that it keeps its check and name when a later run reaches the assertion.
        yield conclude(SOMETIMES, f'"{message}" is reached', 0, reason=reason)


def _explain(assertion: Assertion) -> Explanation:
    text = (
        f'"{assertion.message}" was {"false" if assertion.check == ALWAYS else "reached"} {assertion.place}'
    )
    if assertion.end <= 0:
        text += " before this run began"
    if details := assertion.fields.get("details"):
        shown = _printable(json.dumps(details, ensure_ascii=False))
        text += f", with the details {shown[:MAX_DETAILS]}{'…' if len(shown) > MAX_DETAILS else ''}"
    start = max(0.0, assertion.start)
    end = max(0.0, assertion.end)
    op = Op(
        assertion.service, assertion.service, "assert", assertion.check, assertion.message, False, start, end
    )
    return Explanation(f'failed assertion "{assertion.message}"', text, (op,), op)


def _printable(text: str) -> str:
    return text if text.isprintable() else repr(text)[1:-1]
