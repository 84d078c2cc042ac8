"""WSGI applications, whichever client calls them: Flask's own, WebTest or httpx."""

from __future__ import annotations

import functools
import io
import re
from typing import TYPE_CHECKING, Any

from .. import copies, observation, tracing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

_OF_THE_CLIENT = ("werkzeug.", "flask.", "webob.", "paste.testing_variables")
"""The keys with which a test client keeps hold of the request and its context."""


def hook(owner: Any, describe: Callable[..., tracing.Request]) -> None:
    """Observe a class of applications. `describe` gets the application, the environment, the body and `send`."""

    def call(original: Callable[..., Any], app: Any, environ: dict[str, Any], start_response: Any) -> Any:
        if observation.is_nested():
            return original(app, environ, start_response)

        def copy() -> tracing.Request:
            body = _peek_body(environ)
            saved = {key: value for key, value in environ.items() if not key.startswith(_OF_THE_CLIENT)}
            return describe(app, saved, body, lambda: _send(app, {**saved, "wsgi.input": io.BytesIO(body)}))

        def start(status: str, *rest: Any, **options: Any) -> Any:
            observed.status = _code_of(status)
            return start_response(status, *rest, **options)

        with observation.observing(copy) as observed:
            return original(app, environ, start)

    tracing.wrap(owner, "__call__", call)


def headers_of(environ: Mapping[str, Any]) -> dict[str, str]:
    names = (key for key in environ if key.startswith(("HTTP_", "CONTENT_")))
    return {re.sub("^HTTP_", "", name).replace("_", "-").lower(): str(environ[name]) for name in names}


def _code_of(status: str) -> int:
    return int(status[:3]) if status[:3].isdigit() else 0


def _peek_body(environ: dict[str, Any]) -> bytes:
    stream = environ["wsgi.input"]
    length = str(environ.get("CONTENT_LENGTH"))
    body = b""
    if getattr(stream, "seekable", bool)():
        position = stream.tell()
        body = stream.read()
        stream.seek(position)
    elif length.isdigit() and int(length):
        environ["wsgi.input"] = io.BytesIO(body := stream.read(int(length)))
    return body


def _send(app: Any, environ: dict[str, Any]) -> tuple[int, bytes]:
    statuses = []
    body = io.BytesIO()

    def start(status: str, headers: Any, exc_info: Any = None) -> Any:
        statuses.append(_code_of(status))
        return body.write

    chunks = app(environ, start)
    try:
        body.writelines(chunks)
    finally:
        if hasattr(chunks, "close"):
            chunks.close()
    return statuses[-1], body.getvalue()


# -- Flask


def hook_flask(module: Any) -> None:
    hook(module.Flask, _describe_flask)
    copies.ON_ENTRY.append(lambda: tracing.wrap(module.Flask, "handle_exception", _handle_exception))


def _handle_exception(original: Callable[..., Any], app: Any, error: Exception) -> Any:
    copies.worker().note_exception(error)
    return original(app, error)


def _describe_flask(app: Any, environ: dict[str, Any], body: bytes, send: Any) -> tracing.Request:
    def route() -> str:
        """Return the rule that matches the request's path.

        Flask's own matching would run the application's converters again, which may query the database.
        """
        rules = [rule.rule for rule in app.url_map.iter_rules() if not rule.methods or method in rule.methods]
        matching = [rule for rule in rules if _pattern_of(rule).fullmatch(path)]
        return _general(min(matching, key=lambda rule: ("<path:" in rule, rule.count("<")), default=path))

    def routes() -> Iterator[tuple[str, str]]:
        for rule in app.url_map.iter_rules():
            yield from ((each, _general(rule.rule)) for each in rule.methods or [""])

    method = environ["REQUEST_METHOD"]
    path = "/" + environ.get("PATH_INFO", "").lstrip("/")  # as Flask matches it
    return tracing.Request(method, headers_of(environ), body, send, route, routes)


@functools.lru_cache(None)
def _pattern_of(rule: str) -> re.Pattern[str]:
    pattern = re.sub("<path:[^>]*>", ".+", re.escape(rule.rstrip("/")))
    return re.compile(re.sub("<[^>]*>", "[^/]+", pattern) + "/?")


def _general(rule: str) -> str:
    return re.sub("<[^>]*>", "*", rule)
