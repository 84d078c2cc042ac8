"""Detect broken clients, so that a trial fails within seconds instead of waiting a minute for their first operation.

An action is either starting a client or one kind of operation of a workload. It has a defect if it has never succeeded
and keeps failing in a way that no state of the system explains: the program does not start, its reply is invalid, or
its code raises an error such as AttributeError.

Other errors are only suspicious: a KeyError or a 404 may be a typing mistake, but also come from a system that has no
data yet, or that a fault has hit. They get more time, and count only until the first fault.
"""

from __future__ import annotations

import ssl
import threading
import time
from collections.abc import Iterable
from dataclasses import dataclass, field
from urllib.error import URLError

from laila.errors import AuthenticationFailed, BadConfig, LabError

GRACE = 1.0
"""Seconds after its first failure during which an action may still succeed."""
SUSPICION_GRACE = 5.0
"""The same for an action whose errors are only suspicious."""
TRIES = 3
"""The minimum number of failures that count as a defect."""

Action = tuple[str, str]
"""A workload and a kind of operation, or a client's name and an empty string for its start."""

_SUSPICIOUS = (
    LookupError,
    ValueError,
    ArithmeticError,
    RecursionError,
    FileNotFoundError,
    BadConfig,
    AuthenticationFailed,
)
_WRONG_REQUEST = frozenset({400, 401, 403, 404, 405, 411, 415, 422, 501})
"""The HTTP statuses that a repetition of the request does not change."""
_WRONG_CALL = frozenset({"InvalidURL", "UnsupportedProtocol", "ProgrammingError"})
"""The names of errors for a wrong URL in http.client and httpx, and for wrong SQL in any driver (PEP 249)."""
_WRONG_TLS = frozenset({"WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "CERTIFICATE_VERIFY_FAILED"})
"""OpenSSL's reasons for a server that does not use TLS, and for one that the client does not trust."""


def is_suspicious(errors: Iterable[BaseException]) -> bool:
    """Whether an exception, given with those that led to it, points to the caller rather than to the system."""
    errors = list(errors)
    if any(
        isinstance(error, ssl.SSLError) and getattr(error, "reason", "") in _WRONG_TLS for error in errors
    ):
        return True
    found = False
    for error in errors:
        if isinstance(error, _SUSPICIOUS) or _is_wrong_request(error):
            found = True
        elif isinstance(error, OSError):  # the rest may follow from a connection that has failed
            return False
    return found


def _is_wrong_request(error: BaseException) -> bool:
    if _http_status(error) in _WRONG_REQUEST or any(
        kind.__name__ in _WRONG_CALL for kind in type(error).__mro__
    ):
        return True
    # urllib gives a text as the reason only for a URL that it cannot use.
    return type(error) is URLError and isinstance(error.reason, str)


def _http_status(error: BaseException) -> int | None:
    """Return the status in an error of urllib, aiohttp, requests or httpx."""
    status = getattr(error, "status", None) or getattr(getattr(error, "response", None), "status_code", None)
    return status if isinstance(status, int) else None


@dataclass(slots=True)
class _Failures:
    text: str
    deadline: float
    """When the grace period ends, on the monotonic clock."""
    count: int = 0


@dataclass(slots=True)
class Defects:
    """The actions that have only failed so far. Shared by all clients of a trial; thread-safe."""

    _worked: set[Action] = field(default_factory=set)
    _failing: dict[Action, _Failures] = field(default_factory=dict)
    _suspected: dict[Action, _Failures] = field(default_factory=dict)
    _suspects: bool = True
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def worked(self, action: Action) -> None:
        """Record a success. Later failures of this action may be caused by faults."""
        if action not in self._worked:
            with self._lock:
                self._worked.add(action)
                self._failing.pop(action, None)
                self._suspected.pop(action, None)

    def failed(self, action: Action, text: str) -> None:
        """Record a failure that the client itself caused."""
        with self._lock:
            if action not in self._worked:
                self._failing.setdefault(action, _Failures(text, time.monotonic() + GRACE)).count += 1

    def suspect(self, action: Action, text: str) -> None:
        """Record a failure that the client has probably caused itself."""
        text += (
            f". This looks like a mistake in the test's own code: it has not succeeded once in {SUSPICION_GRACE:g} s, "
            "before any fault. If the system needs longer to start, give it a health check that says so"
        )
        with self._lock:
            if self._suspects and action not in self._worked:
                self._suspected.setdefault(
                    action, _Failures(text, time.monotonic() + SUSPICION_GRACE)
                ).count += 1

    def end_suspicion(self) -> None:
        """Ignore suspicious failures from now on, because a fault may explain them."""
        with self._lock:
            self._suspects = False
            self._suspected.clear()

    def check(self, wait: bool = True) -> None:
        """Raise LabError if an action has a defect. With `wait`, first let every grace period run out."""
        while True:
            with self._lock:
                failing = [*self._failing.values(), *self._suspected.values()]
            now = time.monotonic()
            for defect in failing:
                if defect.count >= TRIES and now >= defect.deadline:
                    raise LabError(f"the client does not work: {defect.text}")
            if not wait or all(now >= defect.deadline for defect in failing):
                return
            time.sleep(0.05)
