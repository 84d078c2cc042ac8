"""A future's attributes as functions, as in the public LAILA library."""

from __future__ import annotations

from typing import Any

from laila.net.futures import Future, FutureGroup, Status

__all__ = ["exception", "result", "status", "wait"]


def status(future: Future | FutureGroup) -> Status:
    """Return whether the call is pending, done or failed, without waiting."""
    return future.status


def result(future: Future | FutureGroup) -> Any:
    """Wait for the call and return its entry or entries. Raises the call's error."""
    return future.result


def exception(future: Future | FutureGroup) -> BaseException | None:
    """Wait for the call and return its error, or None."""
    return future.exception


def wait(future: Future | FutureGroup, timeout: float | None = None) -> Any:
    """Wait at most `timeout` seconds, and return the result. Raises DeadlineExceeded, and the call's error."""
    return future.wait(timeout)
