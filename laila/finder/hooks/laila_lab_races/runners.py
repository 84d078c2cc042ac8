"""Follows pytest and unittest from test to test.

Races run beside the tests. The runner waits for them only between two tests, where no timeout applies, and before its
last teardown, which may stop the database server.
"""

from __future__ import annotations

import atexit
import functools
import os
import unittest
from typing import TYPE_CHECKING, Any

from laila_lab_tests import tests_in  # type: ignore[import-not-found]

from . import link

if TYPE_CHECKING:
    from collections.abc import Iterator

_SELECTED = os.environ.get("LAILA_LAB_RACES_TEST", "")


class _Runner:
    """The runner of this process. `test` is the id of its current test; empty if the runner is unknown."""

    def __init__(self) -> None:
        self.test = ""
        self._has_copies = False
        self._has_new_copies = False

    def note_copy(self) -> None:
        self._has_copies = True
        self._has_new_copies = True

    def begin(self, test: str) -> None:
        self.test = test
        if self._has_new_copies:
            self._has_new_copies = False
            link.tell("pause", is_last=False)

    def finish(self) -> None:
        if self._has_copies:
            self._has_copies = False
            link.tell("pause", is_last=True)


RUNNER = _Runner()


def hook_into_unittest() -> None:
    start_test = unittest.TestResult.startTest
    run_suite = unittest.TextTestRunner.run

    @functools.wraps(start_test)
    def start(result: Any, test: Any) -> None:
        RUNNER.begin(_id_of(test))
        start_test(result, test)

    @functools.wraps(run_suite)
    def run(runner: Any, suite: Any) -> Any:
        if _SELECTED:
            neighbours = _SELECTED.rpartition(".")[0] + "."
            suite = unittest.TestSuite(
                test for test in tests_in(suite) if _id_of(test).startswith(neighbours)
            )
        result = run_suite(runner, suite)
        RUNNER.finish()
        return result

    unittest.TestResult.startTest = start  # type: ignore[method-assign,assignment]
    unittest.TextTestRunner.run = run  # type: ignore[method-assign,assignment]
    atexit.register(RUNNER.finish)


def _id_of(test: Any) -> str:
    """Return the id of a test, even if its class uses the attribute `id` for something else."""
    return unittest.TestCase.id(test) if isinstance(test, unittest.TestCase) else ""


def pytest_plugin() -> object:
    import pytest

    class Plugin:
        @pytest.hookimpl(trylast=True)
        def pytest_collection_modifyitems(self, items: list[Any]) -> None:
            """Keep only the selected test and the earlier ones in its file, on which it may depend."""
            if _SELECTED:
                items[:] = [item for item in items if item.nodeid.split("::")[0] == _SELECTED.split("::")[0]]
                ids = [item.nodeid for item in items]
                del items[ids.index(_SELECTED) + 1 if _SELECTED in ids else 0 :]

        @pytest.hookimpl(hookwrapper=True, tryfirst=True)
        def pytest_runtest_protocol(self, item: Any) -> Iterator[None]:
            RUNNER.begin(item.nodeid)
            yield

        @pytest.hookimpl(tryfirst=True)
        def pytest_runtest_teardown(self, item: Any, nextitem: Any) -> None:
            if nextitem is None:
                if cancel_timeout := getattr(item.config.hook, "pytest_timeout_cancel_timer", None):
                    cancel_timeout(item=item)
                RUNNER.finish()

    return Plugin()
