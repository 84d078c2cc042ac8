"""The client of a `RuleBasedWorkload`: it calls a method, and turns the way the call ends into an outcome."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from laila.lab.checkers.operations import OK
from laila.lab.checkers.rules import to_json
from laila.lab.checkers.verdict import SOMETIMES
from laila.lab.run.client import ClientResult, describe_error, fail, ok, unknown
from laila.lab.run.rules.definition import ClientState, RuleBasedWorkload, current_client
from laila.lab.workloads.base import Invocation

SETUP, TEARDOWN = "setup()", "teardown()"
_MAX_MESSAGE = 100_000
"""The number of characters of an assertion's message that the history keeps: enough to name 4,000 lost writes."""
_LOOP_LOCK = threading.Lock()


class MethodClient:
    """Calls the methods of a workload for one client, in the thread of an `ObjectClient`.

    `test_name` is recorded as the node of a rule's evaluation: a node that a rule merely asks is not at fault.
    """

    def __init__(self, workload: RuleBasedWorkload, state: ClientState, test_name: str) -> None:
        self._workload = workload
        self._state = state
        self._test_name = test_name

    def invoke(self, invocation: Invocation) -> ClientResult:
        current_client.set(self._state)
        result = self._perform(invocation)
        if not invocation.key:  # only a rule has one
            return result
        return replace(_evaluation(invocation.key, result), node=result.node or self._test_name)

    def close(self) -> None:
        """Close the client's connection, if it has one."""
        connection, self._state.connection, self._state.connected = self._state.connection, None, False
        if close := getattr(connection, "aclose", None) or getattr(connection, "close", None):
            with suppress(Exception):  # a fault has broken it
                self._call(close)

    def _perform(self, invocation: Invocation) -> ClientResult:
        workload, state = self._workload, self._state
        try:
            if not state.connected:
                state.connection, state.connected = self._call(workload.connect), True
        except Exception as error:  # the operation itself has not begun
            return fail(describe_error(error))
        try:
            returned = self._call(getattr(workload, invocation.op.removesuffix("()")), **invocation.fields)
        except BaseException as error:  # a user's method may raise anything
            if _is_assertion(error) and invocation.op not in (SETUP, TEARDOWN):
                return ClientResult(OK, error=_message(error))
            self.close()
            return unknown(describe_error(error))
        result = returned if isinstance(returned, ClientResult) else ok(returned)
        return result if invocation.key else replace(result, value=to_json(result.value))

    def _call(self, function: Callable[..., Any], /, **arguments: Any) -> Any:
        returned = function(**arguments)
        if not inspect.isawaitable(returned):
            return returned
        with _LOOP_LOCK:
            loop = _event_loop()
        awaited = _await(returned, type(self._workload).timeout)
        return asyncio.run_coroutine_threadsafe(awaited, loop).result()


def _evaluation(kind: str, result: ClientResult) -> ClientResult:
    """Turn the result of a rule's method into whether the rule held."""
    if result.outcome != OK:
        return fail(result.error)
    if result.error:
        return ClientResult(OK, False, result.error)
    if result.value or (result.value is None and kind != SOMETIMES):
        return ok(True)
    return ClientResult(OK, False, f"it returned {result.value!r}")


def _is_assertion(error: BaseException) -> bool:
    """Whether this comes from an `assert`, or from `pytest.fail` or `pytest.raises`."""
    from_pytest = type(error).__name__ == "Failed" and not isinstance(error, Exception)
    return from_pytest or isinstance(error, AssertionError)


def _message(error: BaseException) -> str:
    """Return the message of an assertion, or else its source."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return str(error)[:_MAX_MESSAGE] or f"{frame.line} ({Path(frame.filename).name}, line {frame.lineno})"


@functools.cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the loop of all `async` methods. It outlives a trial, as an application's connection pool may."""
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="async-workloads", daemon=True).start()
    return loop


async def _await(awaitable: Awaitable[Any], timeout: float) -> Any:
    try:
        async with asyncio.timeout(timeout):
            return await awaitable
    except SystemExit as error:  # it would stop the loop
        raise RuntimeError(f"the method called sys.exit({error.code!r})") from error
