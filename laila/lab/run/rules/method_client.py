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
from laila.lab.checkers.rules import MISTAKE, to_json
from laila.lab.checkers.verdict import SOMETIMES
from laila.lab.history.client_errors import in_code
from laila.lab.run.client import (
    ClientResult,
    close_responses,
    describe_error,
    fail,
    involved,
    ok,
    unknown,
    with_suspicion,
)
from laila.lab.run.node import Nodes
from laila.lab.run.rules.definition import ClientState, RuleBasedWorkload, current_client
from laila.lab.workloads.base import Invocation

SETUP = "setup()"
TEARDOWN = "teardown()"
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
        connection, self._state.connection = self._state.connection, None
        self._state.connected = False
        if close := getattr(connection, "aclose", None) or getattr(connection, "close", None):
            with suppress(Exception):  # a fault has broken it
                self._call(close)

    def _perform(self, invocation: Invocation) -> ClientResult:
        workload = self._workload
        state = self._state
        try:
            if not state.connected:
                state.connection = self._call(workload.connect)
                state.connected = True
        except Exception as error:  # the operation itself has not begun
            close_responses(error)
            if invocation.op != SETUP:  # which may create what `connect` needs
                return with_suspicion(fail(describe_error(error)), error, self._doubt)
        method = getattr(workload, invocation.op.removesuffix("()"))
        try:
            returned = self._call(method, **invocation.fields)
        except BaseException as error:  # a user's method may raise anything
            close_responses(error)
            assertion = next(filter(_is_assertion, involved(error)), None)
            if assertion is not None and invocation.op not in (SETUP, TEARDOWN):
                return ClientResult(OK, error=_message(assertion))
            self.close()
            mistake = next((cause for cause in involved(error) if _is_mistake(cause, method)), None)
            if mistake is not None:
                return unknown(describe_error(mistake) + MISTAKE)
            return with_suspicion(unknown(describe_error(error)), error, self._doubt)
        result = returned if isinstance(returned, ClientResult) else ok(returned)
        return result if invocation.key else replace(result, value=to_json(result.value))

    def _doubt(self) -> str:
        nodes = self._workload.nodes
        return nodes.doubt_about_address() if isinstance(nodes, Nodes) else ""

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
        # What a condition looks for may exist only after a fault.
        return replace(fail(result.error), suspicion="" if kind == SOMETIMES else result.suspicion)
    if result.error:
        return ClientResult(OK, False, result.error)
    if result.value or (result.value is None and kind != SOMETIMES):
        return ok(True)
    return ClientResult(OK, False, f"it returned {result.value!r}")


def _is_mistake(error: BaseException, method: Any) -> bool:
    """Whether this is an error like NameError in the method's own file. Libraries may raise those during a fault."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return in_code(type(error).__name__) and files[-1:] == [inspect.unwrap(method).__code__.co_filename]


def _is_assertion(error: BaseException) -> bool:
    """Whether this comes from an `assert`, or from `pytest.fail` or `pytest.raises`."""
    from_pytest = type(error).__name__ == "Failed" and not isinstance(error, Exception)
    return from_pytest or isinstance(error, AssertionError)


def _message(error: BaseException) -> str:
    """Return the message of an assertion, or else its source."""
    if str(error) or error.__traceback__ is None:
        return str(error)[:_MAX_MESSAGE] or "an assertion failed"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{frame.line} ({Path(frame.filename).name}, line {frame.lineno})"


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
