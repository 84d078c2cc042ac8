"""Makes the requests of a botocore client overlap, to find servers that check a condition and write in two steps.

Threads that merely start together overlap only by luck. So a request is held back in the middle: its headers are out,
the server has asked for the body (`Expect: 100-continue`), and the body waits for the other side of the race. A server
that locks the object first keeps that other side waiting, so the body waits only for `patience` seconds.
"""

from __future__ import annotations

import contextlib
import io
import operator
import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import Any

from laila.errors import LailaError
from laila.system.runtime.concurrency import in_parallel

Request = Callable[[], bool]
"""Makes a change, and returns False if its condition failed."""

_Pause = Callable[[], object]
_OPERATIONS = ("PutObject", "CompleteMultipartUpload", "DeleteObject")
_START_TIMEOUT = 10.0
_THREAD = "laila-s3-race"
_pauses: ContextVar[tuple[_Pause, _Pause] | None] = ContextVar("pauses", default=None)
"""Not a `threading.local`, which all greenlets would share if gevent patches after this import."""


def allow_races(client: Any) -> None:
    """Let the functions below hold back the requests of this client. Its other requests are not affected."""
    for operation in _OPERATIONS:
        client.meta.events.register(f"before-send.s3.{operation}", _hold_back)


def has_one_winner(requests: Sequence[Request], patience: float, clean_up: Callable[[], object]) -> bool:
    """Let requests reach the server at the same moment, and return whether at most one of them succeeds.

    SeaweedFS 4.18 lets the losers wait for seconds. So a request that has no answer `patience` seconds after the
    winner counts as lost, and `clean_up` then runs in the background, after that answer.
    """
    ready = threading.Barrier(len(requests))
    # Looked up now, since gevent replaces it.
    outcomes: queue.SimpleQueue[bool | Exception] = queue.SimpleQueue()
    unanswered = len(requests)

    def meet(timeout: float) -> None:
        with contextlib.suppress(threading.BrokenBarrierError):
            ready.wait(timeout)

    def run(request: Request) -> None:
        try:
            with _held(before_headers=lambda: meet(_START_TIMEOUT), before_body=lambda: meet(patience)):
                outcomes.put(request())
        except Exception as error:  # the caller raises it
            outcomes.put(error)
        ready.abort()  # after an error, the others would wait for this one

    def clean_up_later() -> None:
        for _ in range(unanswered):
            outcomes.get()
        with contextlib.suppress(
            LailaError
        ):  # the pool may be closed by now; a later probe removes the object
            clean_up()

    for request in requests:
        threading.Thread(target=run, args=(request,), name=_THREAD, daemon=True).start()
    answers: list[bool | Exception] = []
    with contextlib.suppress(queue.Empty):
        while unanswered:
            answers.append(outcomes.get(timeout=patience if True in answers else None))
            unanswered -= 1
    if unanswered:
        threading.Thread(target=clean_up_later, name=_THREAD, daemon=True).start()
    else:
        clean_up()
    for answer in answers:
        if isinstance(answer, Exception):
            raise answer
    return answers.count(True) <= 1


def survives_overtaking(upload: Request, change: Callable[[], object], patience: float) -> bool:
    """Make a change while an upload waits for its body. Return whether the upload succeeded after that change."""
    begun = threading.Event()
    changed = threading.Event()
    was_overtaken = False

    def let_pass() -> None:
        nonlocal was_overtaken
        begun.set()
        was_overtaken = changed.wait(patience)

    def run_upload() -> bool:
        try:
            with _held(before_headers=lambda: None, before_body=let_pass):
                return upload()
        finally:
            begun.set()

    def run_change() -> bool:
        begun.wait()
        change()
        changed.set()
        return True

    outcomes = in_parallel(operator.call, [run_upload, run_change], name=_THREAD)
    return outcomes[run_upload] and was_overtaken


@contextlib.contextmanager
def _held(before_headers: _Pause, before_body: _Pause) -> Iterator[None]:
    with _pauses.set((before_headers, before_body)):
        yield


def _hold_back(request: Any, **_: object) -> None:
    if pauses := _pauses.get():
        before_headers, before_body = pauses
        before_headers()
        if hasattr(request.body, "read"):
            body = request.body
            request.body = _LateBody(body.read(), before_body)
            body.seek(0)  # a throttled request is sent again from this one
        else:
            before_body()


class _LateBody(io.BytesIO):
    def __init__(self, data: bytes, pause: _Pause) -> None:
        super().__init__(data)
        self._pause = pause

    def read(self, size: int | None = -1) -> bytes:
        if not self.tell():
            self._pause()
        return super().read(size)
