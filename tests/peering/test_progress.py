"""The progress of large calls: on the future, on a terminal, and nowhere else."""

from __future__ import annotations

import asyncio
import io
import os
import re
import select
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, redirect_stderr
from types import SimpleNamespace
from typing import Any

import anyio
import pytest

import laila
from laila.errors import DeadlineExceeded, PeerLost
from laila.net.futures import Future, FutureGroup
from laila.net.limits import MIB
from laila.net.wire import frames as wire
from laila.net.wire.messages import pack
from laila.system.display import progress
from tests.peering.hand_moved import QUIET, hand_moved
from tests.peering.support import node
from tests.support.waiting import wait_until

CLEARED = "\r\x1b[1A\x1b[2K"


def test_a_remember_counts_the_bytes_that_have_come() -> None:
    record = laila.constant(bytes(MIB)).record
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port) as slow:
        call = hub.peers[slow.node_id].remember("large")
        request = slow.read_until(wire.Batch)
        assert call.progress is None
        slow.session.reply(request.request_id, pack([[record.head], [1]]), record.buffers)
        slow.meet()  # the first pong may overtake the credit
        for chunks in range(3):
            slow.meet()
            assert call.progress == (chunks * wire.CHUNK, MIB)
            slow.send_piece()
        slow.meet()
        assert repr(call) == "<CallFuture remember large pending, 192.0 KiB of 1.0 MiB>"
        slow.send()
        assert call.data == bytes(MIB)
        assert call.progress == (MIB, MIB)


def test_a_memorize_counts_the_bytes_that_were_sent() -> None:
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port) as slow:
        peer = hub.peers[slow.node_id]
        calls = FutureGroup(peer.memorize(laila.constant(bytes(size))) for size in (10, MIB, 2 * MIB))
        offer = slow.read_until(wire.BodyOffered, 2)
        assert [call.progress for call in calls] == [None, (0, MIB), (0, 2 * MIB)]
        slow.session.accept_body(offer.kind, offer.request_id)
        slow.send()
        slow.read_until(wire.BodyReceived)
        assert (calls[2].done, calls[2].progress) == (False, (2 * MIB, 2 * MIB))
        assert calls.progress == (2 * MIB, 3 * MIB)
        slow.socket.close()
        assert [type(call.exception) for call in calls] == [PeerLost] * 3
        assert calls.progress is None


def test_a_wait_ends_in_time_while_bytes_come_without_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    with node("hub", limits=QUIET) as (hub, port), hand_moved(port.port) as slow:
        peer = hub.peers[slow.node_id]
        call, link, end = peer.keys(), peer.link, time.monotonic() + 30
        with monkeypatch.context() as patch:
            patch.setattr(link._spinner, "spin", lambda poll: time.monotonic() < end)
            patch.setattr(socket.socket, "recv_into", lambda *_: 1)
            patch.setattr(link._stream, "decrypt_into", lambda *_: [])  # so that no frame is ever complete
            with pytest.raises(DeadlineExceeded):
                call.wait(0.05)
        assert time.monotonic() < end
        slow.socket.close()
        assert isinstance(call.exception, PeerLost)


# ---- the display ----


class Body:
    def __init__(self, left: int) -> None:
        self.left = left


def halfway(what: str = "remember x") -> Future:
    """A call that has moved 1 of 2 MiB."""
    future, body = Future(what), Body(2 * MIB)
    future.follow(body)
    body.left = MIB
    future.add_done_callback(lambda _: body)  # keeps it alive
    return future


@pytest.fixture
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in {"VISIBLE": True, "DELAY": 0.01, "EVERY": 0.01}.items():
        monkeypatch.setattr(progress, name, value)
    monkeypatch.setattr(progress, "display", progress._Display())
    monkeypatch.setenv("TERM", "xterm")
    for name in ("LAILA_PROGRESS", "NO_COLOR"):
        monkeypatch.delenv(name, raising=False)


@contextmanager
def terminal() -> Iterator[Callable[[], str]]:
    """Make standard error a terminal. Gives a function that returns all that was written so far."""
    master, slave = os.openpty()
    written = bytearray()

    def screen() -> str:
        while select.select([master], [], [], 0)[0]:
            written.extend(os.read(master, 65536))
        return re.sub(r"\x1b\[[\d;]*m", "", written.decode(errors="replace"))

    with os.fdopen(master), os.fdopen(slave, "w") as stream, redirect_stderr(stream):
        yield screen


@contextmanager
def ending_when(condition: Callable[[], object], *futures: Future) -> Iterator[None]:
    def end() -> None:
        try:
            wait_until(condition)
        finally:
            for future in futures:
                future.resolve(1)

    thread = threading.Thread(target=end)
    thread.start()
    yield
    thread.join()


async def in_tasks(futures: list[Any]) -> None:
    async with anyio.create_task_group() as group:
        for future in futures:
            group.create_task(future)


@pytest.mark.usefixtures("short_delays")
@pytest.mark.parametrize(
    ("wait", "line"),
    [
        (lambda calls: calls[0].data, "remember  ━━━━━━╺━━━━━   50%  1.0 MiB of 2.0 MiB"),
        (lambda calls: FutureGroup(calls).wait(60), "calls  ━━━━━━╺━━━━━   50%  2.0 MiB of 4.0 MiB"),
        (lambda calls: anyio.run(in_tasks, calls), "remember  ━━━━━━╺━━━━━   50%  2.0 MiB of 4.0 MiB"),
        (lambda calls: anyio.run(in_tasks, calls, backend="trio"), "50%  2.0 MiB of 4.0 MiB"),
    ],
    ids=["data", "group", "asyncio", "trio"],
)
def test_a_long_wait_draws_one_line_and_clears_it(wait: Callable[[list[Future]], object], line: str) -> None:
    calls = [halfway(), halfway()]
    with terminal() as screen:
        with ending_when(lambda: line in screen(), *calls):
            wait(calls)
        wait_until(lambda: screen().endswith(CLEARED))
        assert screen().count("\n") == 1, "the one at the end, which is taken back"


@pytest.mark.usefixtures("short_delays")
def test_the_line_has_the_rate_and_says_when_only_the_answer_is_missing() -> None:
    call, body = Future("memorize x"), Body(2 * MIB)
    call.follow(body)
    with terminal() as screen:
        for body.left, message in (
            (2 * MIB, "  0%"),
            (MIB, " s left"),
            (0, "2.0 MiB  waiting for the answer"),
        ):
            wait_until(lambda message=message: progress.display.show(call) or message in screen())
        progress.display.hide(call)


@pytest.mark.usefixtures("short_delays")
def test_ctrl_c_clears_the_line() -> None:
    call = halfway()
    with terminal() as screen:

        def drive(future: Future, deadline: float) -> None:
            if "50%" in screen():
                raise KeyboardInterrupt
            future.block(deadline)

        call.driver = SimpleNamespace(drive=drive)
        with pytest.raises(KeyboardInterrupt):
            call.wait(60)
        wait_until(lambda: screen().endswith(CLEARED))


@pytest.mark.usefixtures("short_delays")
@pytest.mark.parametrize("case", ["short", "small", "off", "dumb", "pipe", "thread", "background"])
def test_nothing_is_drawn(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    call, pipe = Future("keys") if case == "small" else halfway(), io.StringIO()
    monkeypatch.setattr(progress, "DELAY", 1000.0 if case == "short" else 0.01)
    monkeypatch.setenv("LAILA_PROGRESS", "0" if case == "off" else "1")
    monkeypatch.setenv("TERM", "dumb" if case == "dumb" else "xterm")
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + (case == "background"))

    def wait() -> None:
        with pytest.raises(DeadlineExceeded, match=r"no answer within 0\.1 s"):
            call.wait(0.1)

    with terminal() as screen, redirect_stderr(pipe if case == "pipe" else sys.stderr):
        anyio.run(anyio.to_thread.run_sync, wait) if case == "thread" else wait()
        print("end", file=sys.stderr, flush=True)
        wait_until(lambda: "end" in screen() + pipe.getvalue())
        assert (screen() + pipe.getvalue()).strip() == "end"


@pytest.mark.usefixtures("short_delays")
def test_a_task_of_a_stopped_loop_does_not_keep_the_line() -> None:
    """Ctrl-C in `run_until_complete` leaves the loop so."""
    left, later = halfway(), halfway("memorize x")
    with terminal() as screen, closing(asyncio.new_event_loop()) as loop:
        task = loop.create_task(left)
        wait_until(lambda: loop.run_until_complete(asyncio.sleep(0)) or "remember" in screen())
        left.resolve(1)
        with ending_when(lambda: "of 4.0 MiB" in screen(), later):
            later.wait(60)
        wait_until(lambda: screen().endswith(CLEARED))
        loop.run_until_complete(task)


@pytest.mark.usefixtures("short_delays")
def test_a_forked_child_shows_no_progress() -> None:
    if not (child := os.fork()):
        os._exit(progress.VISIBLE)
    assert (os.waitpid(child, 0)[1], progress.VISIBLE) == (0, True)
