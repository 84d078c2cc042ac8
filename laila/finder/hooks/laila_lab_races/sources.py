"""Finds the application's own lines on the stack."""

from __future__ import annotations

import functools
import inspect
import itertools
import os
import re
import sys
import traceback
import zlib
from contextvars import ContextVar
from io import FileIO  # tests replace `open`
from pathlib import Path
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any

from .tracing import wrap_async

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from types import CodeType, FrameType

_ROOT = os.environ.get("LAILA_LAB_RACES_ROOT") or str(Path.cwd())
_AGENT = str(Path(__file__).parent)
_STANDARD_LIBRARY = str(Path(os.__file__).parent)
_INSTALLED = re.compile(r".*/(?:site|dist)-packages/")
_TEST_FILE = re.compile(r"/(?:conftest|tests|test_\w*|\w*_tests?)\.py$")
_FRAMEWORKS = re.compile(
    r"(?:django/(?!contrib)|(?:rest_framework|asgiref|flask|flask_sqlalchemy|werkzeug|starlette|fastapi|anyio"
    r"|sqlalchemy|sqlmodel|peewee|tortoise|databases|psycopg\w*|asyncpg|pymysql|sentry_sdk)\b)"
)
_DISPATCHERS = (
    "_get_response",
    "_get_response_async",
    "dispatch_request",
    "run_endpoint_function",
    "handle",
)
"""The functions with which Django, Flask, FastAPI and Starlette call a view."""
_ENTRIES = {f"{_AGENT}/adapters/{name}.py" for name in ("asgi", "wsgi", "django_web")}
_MAX_LINES = 24
_awaiting_frames: ContextVar[tuple[tuple[FrameType, int], ...]] = ContextVar("laila_lab_frames", default=())


def call_for(callers: Sequence[tuple[FrameType, int]], function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call a function that another thread has handed over. `current_frames` goes on with that thread's `callers`."""
    return function(*args, **kwargs)


async def await_for(callers: Sequence[tuple[FrameType, int]], coroutine: Any) -> Any:
    """Await a coroutine that another task has handed over. `current_frames` goes on with that task's `callers`."""
    return await coroutine


_HANDOVERS = call_for.__code__, await_for.__code__


def current_frames() -> Iterator[tuple[FrameType, int]]:
    """Yield the stack from the inside out, and then that of the code which has handed the work over."""
    for frame, number in _frames_of_thread():
        if frame.f_code.co_name == "thread_handler" and _awaiting_frames.get():
            yield from _awaiting_frames.get()
            return
        yield frame, number
        if frame.f_code in _HANDOVERS:
            yield from frame.f_locals["callers"]
            return


def _frames_of_thread() -> Iterator[tuple[FrameType, int]]:
    """Yield this thread's stack. SQLAlchemy runs the statements of a coroutine in a greenlet."""
    yield from traceback.walk_stack(inspect.currentframe())
    greenlet = sys.modules["greenlet"].getcurrent().parent if "greenlet" in sys.modules else None
    while greenlet is not None and greenlet.gr_frame is not None:
        yield from traceback.walk_stack(greenlet.gr_frame)
        greenlet = greenlet.parent


def frames_of_coroutine(coroutine: Any) -> list[tuple[FrameType, int]]:
    """Return the stack at which a coroutine waits, from the inside out."""
    frames = []
    while frame := getattr(coroutine, "cr_frame", None):
        frames.append((frame, frame.f_lineno))
        coroutine = coroutine.cr_await
    return frames[::-1]


def before_handover(frames: Iterable[tuple[FrameType, int]]) -> list[tuple[FrameType, int]]:
    """Return the frames of the thread or the task that does the work, without those that have handed it over."""
    return list(itertools.takewhile(lambda pair: pair[0].f_code not in _HANDOVERS, frames))


def lines_in(frames: Iterable[tuple[FrameType, int]]) -> list[tuple[str, int, str]]:
    """Return the file, the line and the function of the frames that `code_in` selects."""
    return [line for line, _ in code_in(frames)]


def code_in(frames: Iterable[tuple[FrameType, int]]) -> list[tuple[tuple[str, int, str], CodeType]]:
    """Return the line and the code of the project's frames; without any, those of installed packages.

    Middleware and decorators are left out, unless nothing else remains. A generic view runs no code of the project,
    so the line of its class stands in for it.
    """
    own: dict[tuple[str, int, str], CodeType] = {}
    others: dict[tuple[str, int, str], CodeType] = {}
    callees: set[int] = set()
    for frame, number in frames:
        code = frame.f_code
        file = code.co_filename
        function = _qualified_name(code)
        if _is_dispatcher(code) and (own or others):
            break  # only middleware follows
        if is_own(file) or (own and _is_test(file)):  # a view may be in a file such as `speed_test.py`
            if not own or callees.isdisjoint(map(id, _given_functions(frame))):
                own[_shown(file), number, function] = code
        elif view := _own_view(frame):
            own.setdefault(view, code)
        elif not _is_framework(file):
            others[_shown(file), number, function] = code
        callees.add(id(code))
    return list((own or others).items())[:_MAX_LINES]


def layer_of(frames: Sequence[tuple[FrameType, int]]) -> str:
    """Return the value of `laila.lab.remote.calls.Layer` for a stack."""
    outermost = None
    for frame, _ in frames:
        if _is_dispatcher(frame.f_code):
            break
        if frame.f_code.co_filename in _ENTRIES:
            return "middleware"
        if is_own(frame.f_code.co_filename):
            outermost = frame
    if outermost is None:
        return "view"
    yields = outermost.f_code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR)
    given = set(_given_functions(outermost))
    is_outside_its_view = given and given.isdisjoint(frame.f_code for frame, _ in frames)
    return "wrapper" if yields or is_outside_its_view else "view"


def _is_dispatcher(code: CodeType) -> bool:
    return code.co_name in _DISPATCHERS and bool(_FRAMEWORKS.match(_installed_name(code.co_filename)))


def _given_functions(frame: FrameType) -> Iterator[CodeType]:
    """Yield the code of the functions that a frame knows only as parameters, as a decorator knows its view."""
    code = frame.f_code
    variables = frame.f_locals
    for name in (*code.co_varnames[: code.co_argcount], *code.co_freevars):
        for value in _wrapped_by(variables.get(name)):
            function = value.__func__ if type(value) is MethodType else value
            if type(function) is FunctionType and function.__name__ != name:
                yield function.__code__


def _wrapped_by(value: Any) -> list[Any]:
    """Return the function of a partial, the attributes of a callable object of the project, or else the value."""
    kind = type(value)  # `isinstance` would evaluate a lazy object
    if kind is functools.partial:
        return [value.func]
    if type(kind.__call__) is FunctionType and is_own(kind.__call__.__code__.co_filename):
        return list(getattr(value, "__dict__", {}).values())
    return [value]


def own_lines(frames: Iterable[tuple[FrameType, int]]) -> list[tuple[str, int, str]]:
    """Return the project's lines in a request. This is much quicker than `lines_in`."""
    lines = []
    for frame, number in frames:
        if (file := frame.f_code.co_filename) in _ENTRIES:
            break
        if is_own(file) or _is_test(file):
            lines.append((_shown(file), number, ""))
    return lines


def place_of(frames: Iterable[tuple[FrameType, int]]) -> str:
    """Return words such as ` at app.py:7` for the project's innermost line; empty if there is none."""
    return "".join(f" at {file}:{number}" for file, number, _ in own_lines(frames)[:1])


def is_called_by_project() -> bool:
    """Whether the innermost frame outside the agent is the project's own."""
    files = (frame.f_code.co_filename for frame, _ in current_frames())
    return is_own(next((file for file in files if not file.startswith(_AGENT)), ""))


def _qualified_name(code: CodeType) -> str:
    """Return a function's name with its class. Code knows that only from Python 3.11 on, but keys must not differ."""
    name: str = getattr(code, "co_qualname", "")
    if name or _is_framework(code.co_filename):
        return name or code.co_name
    return _qualified_names_in(code.co_filename).get((code.co_firstlineno, code.co_name), code.co_name)


@functools.lru_cache(None)
def _qualified_names_in(file: str) -> dict[tuple[int, str], str]:
    def walk(outer: CodeType, prefix: str) -> Iterator[tuple[tuple[int, str], str]]:
        for code in filter(inspect.iscode, outer.co_consts):
            name = prefix + code.co_name
            yield (code.co_firstlineno, code.co_name), name
            yield from walk(code, name + (".<locals>." if code.co_flags & inspect.CO_OPTIMIZED else "."))

    try:
        with FileIO(file) as content:
            return dict(walk(compile(content.readall(), file, "exec"), ""))
    except (OSError, SyntaxError, ValueError):  # such as the code of a template
        return {}


def hook_asgiref(module: Any) -> None:
    """Pass the stack of Django's async views on to the thread that sends their statements."""

    async def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        token = _awaiting_frames.set(tuple(current_frames()))
        try:
            return await original(*args, **kwargs)
        finally:
            _awaiting_frames.reset(token)

    wrap_async(module.SyncToAsync, "__call__", call)


@functools.lru_cache(None)
def checksum_of(file: str) -> int:
    try:
        with FileIO(Path(_ROOT, file)) as content:
            return zlib.crc32(content.readall())
    except OSError:
        return 0


@functools.lru_cache(None)
def _installed_name(file: str) -> str:
    """Return the path of a file within the directory of installed packages; empty if it is in none."""
    if installed := _INSTALLED.match(file):
        return file[installed.end() :]
    parents = (
        entry for entry in map(str, sys.path) if entry not in ("", _ROOT) and file.startswith(entry + os.sep)
    )
    return next((os.path.relpath(file, entry) for entry in parents if _has_packages(entry)), "")


@functools.lru_cache(None)
def _has_packages(directory: str) -> bool:
    """Whether a directory has installed packages, as after `pip install --target`."""
    return any(Path(directory).glob("*.dist-info"))


@functools.lru_cache(None)
def _is_test(file: str) -> bool:
    return bool(_TEST_FILE.search(file))


@functools.lru_cache(None)
def is_own(file: str) -> bool:
    return file.endswith(".py") and not (_is_framework(file) or _installed_name(file) or _is_test(file))


@functools.lru_cache(None)
def _is_framework(file: str) -> bool:
    if file.endswith(".pyx") or file.startswith(("<", _AGENT)):
        return True
    name = _installed_name(file)
    return bool(_FRAMEWORKS.match(name)) if name else file.startswith(_STANDARD_LIBRARY)


@functools.lru_cache(None)
def _shown(file: str) -> str:
    return _installed_name(file) or os.path.relpath(file, _ROOT)


def _own_view(frame: FrameType) -> tuple[str, int, str] | None:
    code = frame.f_code
    if code.co_varnames[:1] != ("self",) or "/db/" in code.co_filename or "/sqlalchemy/" in code.co_filename:
        return None
    owner: Any = type(frame.f_locals.get("self"))
    return _line_of_view(owner)


@functools.lru_cache(None)
def _line_of_view(owner: Any) -> tuple[str, int, str] | None:
    file = getattr(sys.modules.get(owner.__module__), "__file__", None)
    if not (file and is_own(file) and (hasattr(owner, "as_view") or hasattr(owner, "changeform_view"))):
        return None
    with FileIO(file) as content:  # `inspect` would parse the whole module
        source = content.readall().decode(errors="replace")
    found = re.search(rf"(?m)^[ \t]*class {re.escape(owner.__name__)}\b", source)
    return (_shown(file), source.count("\n", 0, found.start()) + 1, owner.__qualname__) if found else None
