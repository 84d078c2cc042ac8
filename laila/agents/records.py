"""Registrations, claims and results as JSON: the format of public MAIF programs, with additional keys.

The times `registered_at` and `timestamp` are for people. They are from the writer's wall clock, and can at most make a
clean-up spare a result for longer. The times `at` are in milliseconds by the storage's clock.
"""

from __future__ import annotations

import functools
import json
import math
import re
import traceback
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from laila.artifacts.canonical import check_keys, json_bytes
from laila.errors import BadValue, LimitExceeded, UnsupportedType
from laila.system.name_rules import check_name
from laila.system.runtime.causes import cause_chain
from laila.system.tables import build

ACTIVE = "active"
GONE = "gone"

# The beginnings of titles; the name follows after a colon.
REGISTRATION = "Agent Registration"
CLAIM = "Claim"
RESULT = "Result"

MAX_CAPABILITIES = 256
MAX_METADATA = 64 << 10
MAX_RESULT = 16 << 20
MAX_ERROR = 1000
"""Characters of a failed attempt's error that are kept."""
_CAUSED_BY = "; caused by "
_MAX_CAUSES = 3
REMOVED = 0
"""The sequence number in the marker of an agent that was removed."""
_ID = re.compile("[0-9a-f]{32}")


@dataclass(frozen=True, slots=True)
class Registration:
    """The registration of one agent.

    `expiry` is the number of seconds without a heartbeat after which it counts as dead. `at` is in milliseconds by the
    volume's clock. `sequence` increases with each registration of the agent. It is 0 in registrations written by public
    MAIF programs, which send no heartbeats.
    """

    agent_id: str
    registered_at: str
    status: str = ACTIVE
    capabilities: tuple[str, ...] = ()
    metadata: Mapping[str, Any] = field(default_factory=dict)
    expiry: float = 0.0
    at: int = 0
    sequence: int = 0
    instance: str = ""
    node: str = ""
    host: str = ""
    pid: int = 0

    def text(self) -> str:
        return json.dumps(asdict(self), ensure_ascii=False)

    @classmethod
    def parse(cls, text: str) -> Registration:
        """Parse a registration. Raises ValueError if the text is not one, or a field has a wrong type."""
        fields = {"registered_at": "", "status": "", "capabilities": [], **_object(text)}
        if type(fields["capabilities"]) is list:  # public MAIF programs may list values other than strings
            fields["capabilities"] = [str(value) for value in fields["capabilities"]]
        registration = build(cls, fields, "the text", others=True)
        if registration.status not in (ACTIVE, GONE):
            raise ValueError(f"its status is {registration.status!r}")
        if not all(
            0 <= number < math.inf for number in (registration.expiry, registration.at, registration.sequence)
        ):
            raise ValueError("a number is negative or infinite")
        return registration


@dataclass(frozen=True, slots=True)
class Result:
    """The result that an agent published for a task. If it ends a claim, it has that one's `lease`, and an `at`."""

    task_id: str
    agent_id: str
    result: dict[str, Any]
    timestamp: str
    lease: str = field(default="", compare=False)
    at: int = field(default=0, compare=False)

    def text(self) -> str:
        return json.dumps(_fields(self), ensure_ascii=False)

    @classmethod
    def parse(cls, text: str) -> Result:
        """Parse a result. Raises ValueError."""
        return build(cls, _object(text), "the text", others=True)


@dataclass(frozen=True, slots=True)
class Claim:
    """A process's claim of the task in whose log it is, or the release of that claim.

    `instance` is that of the agent's registration, and `lease` the id of the process's lease. `renewals` and `at` are
    the count and the time of the lease's last heartbeat before the claim. A release with an `error` records a failed
    attempt at the time `at`, and the next one may begin `delay` seconds later.
    """

    agent_id: str
    instance: str
    lease: str
    pid: int
    expiry: float
    max_attempts: int
    released: bool = False
    error: str = ""
    renewals: int = 0
    at: int = 0
    delay: float = 0.0

    def text(self) -> str:
        return json.dumps(_fields(self))

    @staticmethod
    @functools.lru_cache(maxsize=256)  # between two heartbeats, a process makes the same claim for all tasks
    def parse(text: str) -> Claim:
        """Parse a claim. Raises ValueError."""
        claim = build(Claim, _object(text), "the text", others=True)
        check_name("agent", claim.agent_id)
        if not (_ID.fullmatch(claim.instance) and _ID.fullmatch(claim.lease) and 0 < claim.expiry < math.inf):
            raise ValueError("its instance, lease or expiry is invalid")
        if not 0 <= claim.delay < math.inf:
            raise ValueError("its delay is invalid")
        return claim


class Failure(NamedTuple):
    """Why an attempt has failed, and the seconds before the first retry. Without an `error`, it has not failed."""

    error: str = ""
    retry_delay: float = 0.0


def failure_text(error: BaseException | str) -> str:
    """Return the end of an error's traceback in one line, as in `KeyError: 'size' (jobs.py:12, in resize)`.

    Its causes follow, and so does the first error of a group.
    """
    if isinstance(error, str):
        return error[:MAX_ERROR] or "an error without a message"
    shown = list(cause_chain(error, _shown_cause))
    del shown[_MAX_CAUSES - 1 : -1]  # the original error says most
    parts = [_last_lines(cause) for cause in shown]
    if len(text := _CAUSED_BY.join(parts)) <= MAX_ERROR:
        return text
    length = MAX_ERROR // len(parts) - len(_CAUSED_BY)
    return _CAUSED_BY.join(part[:length] for part in parts)


def _shown_cause(error: BaseException) -> BaseException | None:
    if isinstance(error, BaseExceptionGroup):
        return error.exceptions[0]
    return error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _last_lines(error: BaseException) -> str:
    try:
        message = " ".join(str(error)[: MAX_ERROR // _MAX_CAUSES].split())
    except Exception:  # the task must be released even so
        message = ""
    text = f"{type(error).__name__}: {message}".removesuffix(": ")
    for frame, line in list(traceback.walk_tb(error.__traceback__))[-1:]:
        text += f" ({Path(frame.f_code.co_filename).name}:{line}, in {frame.f_code.co_name})"
    return text


def ends_other_claim(record: Claim | Result, lease: str) -> bool:
    """Return whether a release or a result is void, because it follows the claim of another `lease` than its own."""
    ends_claim = isinstance(record, Result) or record.released
    return ends_claim and bool(lease) and record.lease not in ("", lease)


def marker_of(agent_id: str, sequence: int) -> str:
    """Return the name of the file that tells the summary about a changed registration."""
    return f"{agent_id}.{sequence}"


def _fields(record: Claim | Result) -> dict[str, Any]:
    """Like `asdict`, without its deep copy, which would take a tenth of the time of an empty task."""
    return {name: getattr(record, name) for name in record.__slots__}


def _object(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except RecursionError as error:
        raise ValueError("it is nested too deeply") from error
    if type(value) is not dict:
        raise ValueError("it is not a JSON object")
    return value


def check_capabilities(capabilities: Iterable[str]) -> tuple[str, ...]:
    """The capabilities, sorted and without duplicates. Raises BadName, BadValue, LimitExceeded."""
    if isinstance(capabilities, str | bytes):
        raise BadValue("capabilities must be a list of names; wrap a single name in a list")
    names = tuple(sorted({check_name("capability", name) for name in capabilities}))
    if len(names) > MAX_CAPABILITIES:
        raise _limit_error("an agent's capabilities", "max_capabilities", MAX_CAPABILITIES, len(names))
    return names


def as_json(what: str, value: Mapping[str, Any], limit: str, maximum: int) -> dict[str, Any]:
    """Return the value after a JSON round trip: tuples become lists, and keys become strings.

    Raises UnsupportedType, BadValue, LimitExceeded.
    """
    if not isinstance(value, Mapping):
        raise UnsupportedType(f"{what} must be a mapping with string keys, not {type(value).__name__}")
    data = json_bytes(what, dict(value), ensure_ascii=False)
    if len(data) > maximum:
        raise _limit_error(f"{what}, {len(data)} bytes as JSON,", limit, maximum, len(data))
    check_keys(data)
    decoded: dict[str, Any] = json.loads(data)
    return decoded


def _limit_error(what: str, limit: str, maximum: int, got: int) -> LimitExceeded:
    return LimitExceeded(
        f"{what} must not exceed {maximum}; store the rest in an artifact and refer to it by name",
        limit=limit,
        allowed=maximum,
        got=got,
    )


def iso(seconds: float) -> str:
    """Seconds since the epoch as an ISO 8601 string in UTC."""
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="microseconds")
