"""Logs the calls of a connection on the `laila` logger: the slow ones, and at DEBUG all.

    slow call: memorize 'plan' took 2.214 s in 2 attempts (queue 0.000, network 0.104, conflicts 0.000, failover
    2.110, local 0.000)

A line has no value, no address and no error message, since any of those could hold a secret.
"""

from __future__ import annotations

import functools
import math
import os
from collections.abc import Callable, Generator
from contextvars import copy_context
from time import monotonic
from typing import Any, cast

from laila.errors import BadConfig
from laila.system import units
from laila.system.display.formatting import quantity
from laila.system.runtime import call_trace
from laila.system.runtime.call_trace import CONFLICTS, LOCAL, CallTrace, Phase
from laila.system.runtime.interrupts import pass_on_interrupt

SLOW_CALL_ENV = "LAILA_SLOW_CALL"
DEFAULT_SLOW_CALL = 1.0
LOCK = "lock"
"""The verb of a call whose wait for another holder is its purpose."""
WAIT = "wait"
"""The verb of a call that is never slow."""
_INFO_SHARE = 0.1
"""From this share of the threshold on, a call is logged at INFO. Many such calls in a row are slow too."""
_MAX_LINES = 10
_INTERVAL = 60.0
_MAX_NAME = 200
# The levels of `logging`, which `import laila` does not load.
_DEBUG = 10
_INFO = 20
_WARNING = 30


class LineBudget:
    """Allows `_MAX_LINES` lines in each interval. It has no lock, since a signal handler may make calls."""

    def __init__(self) -> None:
        self._ends = -math.inf
        self._lines = 0
        self._left_out = 0

    def take(self, now: float) -> str | None:
        """Return None if a line must be left out, and otherwise what it has to say about such lines."""
        if now >= self._ends:
            self._ends = now + _INTERVAL
            self._lines = 0
        if self._lines >= _MAX_LINES:
            self._left_out += 1
            return None
        self._lines += 1
        left_out, self._left_out = self._left_out, 0
        if left_out:
            return f"; left out since the last line: {quantity(left_out, 'slow call')}"
        if self._lines == _MAX_LINES:
            return f"; further ones are only counted for {self._ends - now:.0f} s"
        return ""


budgets = {_INFO: LineBudget(), _WARNING: LineBudget()}
"""Those of the process, because a program may open a connection for each request."""


class CallLog:
    """The log of one connection. `threshold` is in seconds, and defaults to LAILA_SLOW_CALL. Raises BadConfig."""

    def __init__(self, threshold: float | None = None) -> None:
        import logging

        self.threshold = _checked_threshold(threshold)
        self._notable = self.threshold * _INFO_SHARE
        self._logger = logging.getLogger("laila")

    def may_write(self, trace: CallTrace) -> bool:
        """Whether a call that ends now may get a line. Most do not, and need not be described."""
        return monotonic() - trace.began >= self._notable or self._logger.isEnabledFor(_DEBUG)

    def write(
        self, trace: CallTrace, verb: str, name: object, error: BaseException | None, count: int = 1
    ) -> None:
        """Log a call on `count` names that has ended now, if its duration or the logger's level asks for that."""
        trace.enter(LOCAL)
        level = self._level_of(trace, verb)
        remark = ""
        if level > _DEBUG and self._logger.isEnabledFor(level):
            if (taken := budgets[level].take(monotonic())) is None:
                level = _DEBUG
            else:
                remark = taken
        if not self._logger.isEnabledFor(level):
            return
        name = name[:_MAX_NAME] if isinstance(name, str) else ""
        phases = {phase.name.lower(): trace.seconds[phase] for phase in Phase}
        seconds = sum(trace.seconds)
        failure = None if error is None else type(error).__name__
        fields = {
            "verb": verb,
            "name": name,
            "seconds": seconds,
            "attempts": trace.attempts,
            "error": failure,
        }
        self._logger.log(
            level,
            "%s: %s %s %.3f s in %s (%s)%s",
            "call" if level == _DEBUG else "slow call",
            _title(verb, name, count),
            "took" if failure is None else f"failed with {failure} after",
            seconds,
            quantity(trace.attempts, "attempt"),
            ", ".join(f"{phase} {spent:.3f}" for phase, spent in phases.items()),
            remark,
            extra={"laila_call": fields | phases},
        )

    def _level_of(self, trace: CallTrace, verb: str) -> int:
        if verb == WAIT:
            return _DEBUG
        seconds = sum(trace.seconds)
        if verb == LOCK:
            seconds -= trace.seconds[CONFLICTS]
        if seconds >= self.threshold:
            return _WARNING
        return _INFO if seconds >= self._notable else _DEBUG

    def run[T](self, verb: str, name: object, work: Callable[[], T]) -> T:
        """Return the result of `work`, and log it as one call. Within another call, it is a part of that."""
        if call_trace.current():
            return work()
        trace = CallTrace()
        context = copy_context()
        context.run(call_trace.make_current, (trace,))
        try:
            result = context.run(work)
        except Exception as error:
            self._end(trace, verb, name, error)
            raise
        self._end(trace, verb, name, None)
        return result

    def follow[Step, T](
        self, trace: CallTrace, verb: str, name: str, steps: Generator[Step, None, T]
    ) -> Generator[Step, None, T]:
        """Pass on the steps of a call, which keep its trace themselves, and log it when they end."""
        try:
            result = yield from steps
        except Exception as error:
            self._end(trace, verb, name, error)
            raise
        self._end(trace, verb, name, None)
        return result

    def _end(self, trace: CallTrace, verb: str, name: object, error: Exception | None) -> None:
        if self.may_write(trace):
            self.write(trace, verb, name, error)


def run_logged[T](log: CallLog | None, verb: str, name: object, work: Callable[[], T]) -> T:
    """Like `CallLog.run`, for a store, an agent or a lock that may belong to no connection."""
    try:
        return work() if log is None else log.run(verb, name, work)
    except BaseException as error:
        pass_on_interrupt(error)
        raise


def logged[Method: Callable[..., Any]](verb: str, parameter: str = "") -> Callable[[Method], Method]:
    """Log the calls of a method in its object's `_call_log`. `parameter` is the one that has the call's name."""

    def decorate(method: Method) -> Method:
        position = method.__code__.co_varnames.index(parameter) - 1 if parameter else None

        @functools.wraps(method)
        def call(self: Any, /, *arguments: Any, **options: Any) -> Any:
            name = options.get(parameter)
            if position is not None and position < len(arguments):
                name = arguments[position]
            return run_logged(
                self._call_log, verb, name, functools.partial(method, self, *arguments, **options)
            )

        return cast("Method", call)

    return decorate


def _title(verb: str, name: str, count: int) -> str:
    if not name:
        return verb
    title = f"{verb} {name!r}"  # `repr` escapes line breaks and all else that is not printable
    return f"{title} and {count - 1} more" if count > 1 else title


def _checked_threshold(given: float | None) -> float:
    if given is None:
        return _threshold_of_environment()
    if isinstance(given, bool) or not isinstance(given, int | float) or not given > 0:
        raise BadConfig(f"slow_call must be a positive number of seconds, or math.inf, not {given!r}")
    return given


def _threshold_of_environment() -> float:
    text = os.environ.get(SLOW_CALL_ENV, "").strip()
    if not text:
        return DEFAULT_SLOW_CALL
    if text == "inf":
        return math.inf
    try:
        return _checked_threshold(units.seconds(text))
    except BadConfig:
        raise BadConfig(
            f"{SLOW_CALL_ENV} must be a positive time such as 250ms or 2s, or inf, not {text!r}"
        ) from None
