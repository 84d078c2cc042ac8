"""ASGI applications, whichever client calls them: Starlette's own, or httpx."""

from __future__ import annotations

import asyncio
import inspect
import re
from typing import TYPE_CHECKING, Any

from .. import copies, observation, tracing
from . import sqlalchemy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_TASK_SECONDS = 0.25
"""How long a copy waits for the tasks that a request leaves behind."""


def hook(owner: Any, describe: Callable[..., tracing.Request]) -> None:
    """Observe a class of applications. `describe` gets the application, the scope, the body and `send`."""

    async def call(original: Callable[..., Any], app: Any, scope: Any, receive: Any, send: Any) -> Any:
        if scope.get("type") != "http" or observation.is_nested():
            return await original(app, scope, receive, send)
        body = bytearray()

        def copy() -> tracing.Request:
            saved = _copy_of(scope)
            return describe(
                app, scope, body, lambda: copies.worker().run(_send(app, _copy_of(saved), bytes(body)))
            )

        async def receive_and_keep() -> Any:
            message = await receive()
            if isinstance(chunk := message.get("body"), bytes):
                body.extend(chunk)
            return message

        async def send_and_note(message: Any) -> None:
            observed.status = message.get("status", observed.status)
            await send(message)

        with observation.observing(copy) as observed:
            return await original(app, scope, receive_and_keep, send_and_note)

    tracing.wrap_async(owner, "__call__", call)


def headers_of(scope: Mapping[str, Any]) -> dict[str, str]:
    return {
        name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope.get("headers", ())
    }


def _copy_of(scope: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value.copy() if type(value) in (dict, list) else value for key, value in scope.items()}


async def _send(app: Any, scope: dict[str, Any], body: bytes) -> tuple[int, bytes]:
    unread = [{"type": "http.request", "body": body}]
    is_answered = asyncio.Event()
    statuses = []
    chunks = []
    earlier_tasks = asyncio.all_tasks()

    async def receive() -> Any:
        if unread:
            return unread.pop()
        await is_answered.wait()
        return {"type": "http.disconnect"}

    async def send(message: Any) -> None:
        if message["type"] == "http.response.start":
            statuses.append(int(message["status"]))
        elif message["type"] == "http.response.body":
            chunks.append(message.get("body", b""))
            if not message.get("more_body"):
                is_answered.set()

    try:
        await app(scope, receive, send)
    except Exception as error:  # after its response has begun, a client does not learn of that
        copies.worker().note_exception(error)
    if tasks := asyncio.all_tasks() - earlier_tasks:
        for task in (await asyncio.wait(tasks, timeout=_TASK_SECONDS))[1]:
            task.cancel()
    return statuses[0] if statuses else 500, b"".join(chunks)


# -- Starlette and FastAPI


def hook_starlette(module: Any) -> None:
    hook(module.Starlette, _describe_starlette)


def _describe_starlette(app: Any, scope: dict[str, Any], body: bytes, send: Any) -> tracing.Request:
    path = scope["path"]
    overrides = dict(getattr(app, "dependency_overrides", {}))

    def send_with_own_objects() -> Any:
        if overrides:
            app.dependency_overrides = {key: _reloading(override) for key, override in overrides.items()}
        return send()

    def route() -> str:
        general = path
        for value in reversed(list(scope.get("path_params", {}).values())):
            general = re.sub(rf"(.*)(?<![\w-]){re.escape(str(value))}(?![\w-])", r"\1*", general, count=1)
        return str(general)

    def routes() -> Iterator[tuple[str, str]]:
        return ((method.upper(), re.sub(r"\{[^}]*\}", "*", path)) for method, path in _routes_of(app))

    return tracing.Request(scope["method"], headers_of(scope), body, send_with_own_objects, route, routes)


def _reloading(override: Any) -> Any:
    """Wrap a dependency override so that each request loads its own object.

    An override such as `lambda: user` gives every request one object. The real dependency loads it each time.
    """
    if not inspect.isfunction(override) or inspect.signature(override).parameters:
        return override
    if inspect.isgeneratorfunction(override) or inspect.isasyncgenfunction(override):
        return override

    async def provide() -> Any:
        return await sqlalchemy.reloaded(
            await override() if inspect.iscoroutinefunction(override) else override()
        )

    return provide


def _routes_of(router: Any) -> Iterator[tuple[str, str]]:
    named = [route for route in router.routes if hasattr(route, "path")]
    for route in named:
        if hasattr(route, "routes"):
            yield from ((method, route.path + path) for method, path in _routes_of(route))
        elif hasattr(route, "methods"):
            yield from ((method, route.path) for method in route.methods or [""])
    if len(named) < len(router.routes) and hasattr(router, "openapi"):  # included routers are opaque
        yield from (
            (method, path) for path, methods in router.openapi()["paths"].items() for method in methods
        )
