"""Runs a function in a thread that stops just before one of its system calls, or makes such calls fail."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Callable, Container, Iterator
from types import FrameType
from typing import Any
from unittest import mock

_MODULES = ("posix", "fcntl", "io", "_io")
_NOT_CALLS = ("fspath", "getpid", "geteuid", "urandom", "_path_normpath", "text_encoding", "strerror")
_TIMEOUT = 60


def _is_system_call(event: str, function: Any) -> bool:
    return event == "c_call" and function.__module__ in _MODULES and function.__name__ not in _NOT_CALLS


def calls_of(work: Callable[[], Any]) -> list[str]:
    """Run `work`, and return the names of its system calls."""
    calls: list[str] = []
    sys.setprofile(
        lambda _, event, function: _is_system_call(event, function) and calls.append(function.__name__)
    )
    try:
        work()
    finally:
        sys.setprofile(None)
    return calls


@contextlib.contextmanager
def failing(call: str, number: int) -> Iterator[None]:
    """Make the function of `os` with this name fail with this error number."""
    with mock.patch.object(os, call, side_effect=OSError(number, os.strerror(number))):
        yield


class Stopped:
    """Starts `work`, and returns when it is about to make its system call number `at` (from 1), or has ended.

    `call` is the name of that call, or "" if the work made fewer. With `only`, other calls are not counted.
    """

    def __init__(self, work: Callable[[], Any], at: int, only: Container[str] | None = None) -> None:
        self.call, self._left, self._only = "", at, only
        self._outcome: Any = None
        self._stopped, self._resumed = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run, args=(work,), daemon=True)
        self._thread.start()
        assert self._stopped.wait(_TIMEOUT)

    def finish(self) -> Any:
        """Resume the work. Return its result, or the exception that it raised."""
        self._resumed.set()
        self._thread.join(_TIMEOUT)
        assert not self._thread.is_alive()
        return self._outcome

    def _run(self, work: Callable[[], Any]) -> None:
        sys.setprofile(self._count)
        try:
            self._outcome = work()
        except Exception as error:  # the test judges it
            self._outcome = error
        finally:
            self._stopped.set()

    def _count(self, frame: FrameType, event: str, function: Any) -> None:
        if _is_system_call(event, function) and (self._only is None or function.__name__ in self._only):
            self._left -= 1
            if not self._left:
                sys.setprofile(None)
                self.call = function.__name__
                self._stopped.set()
                self._resumed.wait()
