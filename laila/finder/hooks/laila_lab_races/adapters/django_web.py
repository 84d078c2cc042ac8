"""Django's test clients and handlers, and its outbox."""

from __future__ import annotations

import copy
import itertools
import re
import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from .. import copies, observation, tracing
from . import asgi, wsgi

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_MAX_CHUNKS = 100
_GROUP = re.compile(r"\((?:\\.|\[[^\]]*\]|[^()\[\\])*\)[?*+]?")


def hook_wsgi(module: Any) -> None:
    wsgi.hook(module.WSGIHandler, _describe_wsgi)
    tracing.wrap(module.base.BaseHandler, "resolve_request", _resolve)
    copies.ON_ENTRY.append(_enter)


def hook_asgi(module: Any) -> None:
    asgi.hook(module.ASGIHandler, _describe_asgi)


def hook_clients(module: Any) -> None:
    tracing.wrap(module.ClientHandler, "__call__", _call_client)
    tracing.wrap_async(module.AsyncClientHandler, "__call__", _call_async_client)


def _call_client(original: Callable[..., Any], handler: Any, environ: dict[str, Any]) -> Any:
    if observation.is_nested():
        return original(handler, environ)

    def describe() -> tracing.Request:
        saved = dict(environ)
        payload = copy.deepcopy(environ["wsgi.input"])
        forced = {
            name: copy.copy(value) for name, value in vars(handler).items() if name.startswith("_force_")
        }

        def send() -> tuple[int, bytes]:
            own = copy.copy(handler)
            vars(own).update({name: _reloaded(value) for name, value in forced.items()})
            return _result_of(original(own, {**saved, "wsgi.input": copy.deepcopy(payload)}))

        return _describe_wsgi(handler, saved, copy.deepcopy(payload).read(), send)

    with observation.observing(describe) as observed:
        response = original(handler, environ)
        observed.status = response.status_code
        return response


async def _call_async_client(original: Callable[..., Any], handler: Any, scope: dict[str, Any]) -> Any:
    if observation.is_nested():
        return await original(handler, scope)

    def describe() -> tracing.Request:
        saved = copy.deepcopy(scope)
        call = import_module("asgiref.sync").async_to_sync
        body = copy.deepcopy(saved["_body_file"]).read() if "_body_file" in saved else b""
        return _describe_asgi(
            handler, saved, body, lambda: _result_of(call(original)(handler, copy.deepcopy(saved)))
        )

    with observation.observing(describe) as observed:
        response = await original(handler, scope)
        observed.status = response.status_code
        return response


def _reloaded(forced: Any) -> Any:
    """Return a fresh copy of the user or token that DRF's `force_authenticate` shares, as a real login would."""
    own = copy.copy(forced)
    if isinstance(own, sys.modules["django.db.models"].Model):
        with suppress(own.DoesNotExist):
            own.refresh_from_db()
    return own


def _result_of(response: Any) -> tuple[int, bytes]:
    if not response.streaming:
        return response.status_code, response.content
    # The view's generator may write, and it may never end.
    chunks = () if getattr(response, "is_async", False) else response.streaming_content
    return response.status_code, b"".join(itertools.islice(chunks, _MAX_CHUNKS))


def _describe_wsgi(handler: Any, environ: dict[str, Any], body: bytes, send: Any) -> tracing.Request:
    return _describe(environ["REQUEST_METHOD"], environ["PATH_INFO"], wsgi.headers_of(environ), body, send)


def _describe_asgi(handler: Any, scope: dict[str, Any], body: bytes, send: Any) -> tracing.Request:
    return _describe(scope["method"], scope["path"], asgi.headers_of(scope), body, send)


def _describe(method: str, path: str, headers: dict[str, str], body: bytes, send: Any) -> tracing.Request:
    return tracing.Request(method, headers, body, send, lambda: path, _routes)


def _resolve(original: Callable[..., Any], handler: Any, request: Any) -> Any:
    """Note the route as Django resolves it. Resolving it again would call the application's converters twice."""
    match = original(handler, request)
    if isinstance(trace := tracing.CURRENT.get(), observation.Observation) and isinstance(match.route, str):
        trace.route = trace.route or _general(match.route)
    return match


def _routes(patterns: Any = None, prefix: str = "") -> Iterator[tuple[str, str]]:
    for entry in import_module("django.urls").get_resolver().url_patterns if patterns is None else patterns:
        route = prefix + str(entry.pattern)
        if hasattr(entry, "url_patterns"):
            yield from _routes(entry.url_patterns, route)
        elif not re.search(r"<(?:\w+:)?format>", route):  # DRF serves each route with a suffix too
            yield from ((method.upper(), _general(route)) for method in _methods_of(entry.callback))


def _methods_of(view: Any) -> list[str]:
    if actions := getattr(view, "actions", None):
        return list(actions)
    if owner := getattr(view, "view_class", None):
        # Django's form views take PUT only as another spelling of POST.
        alias = "put" if hasattr(owner, "form_valid") else ""
        return [method for method in owner.http_method_names if hasattr(owner, method) and method != alias]
    return [""]


def _general(route: str) -> str:
    while _GROUP.search(route):
        route = _GROUP.sub("*", route)
    return "/" + re.sub(r"\\Z|[\\^$?]", "", re.sub("<[^>]*>", "*", route))


def _enter() -> None:
    def note_exception(**_: Any) -> None:
        if error := sys.exc_info()[1]:
            copies.worker().note_exception(error)

    import_module("django.core.signals").got_request_exception.connect(note_exception, weak=False)
    tracing.wrap(import_module("django.core.mail.backends.locmem").EmailBackend, "send_messages", _send_mails)
    # The report of an error to ADMINS is a log, and must not make a harmless 500 look like a second mail.
    tracing.wrap(import_module("django.utils.log").AdminEmailHandler, "emit", lambda *_: None)


def _send_mails(original: Callable[..., int], backend: Any, messages: Any) -> int:
    sent = 0
    for message in messages:
        with copies.worker().recording(tracing.Statement("MAIL", tracing.SMTP)):
            sent += original(backend, [message])
    return sent
