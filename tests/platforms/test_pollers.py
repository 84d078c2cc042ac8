"""The choice of a poller, and the parts of portable links that no call shows."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import selectors
import socket
import ssl
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from laila.errors import BadConfig, StorageError
from laila.net.transport import pollers
from laila.net.transport.pollers import END, FORCE, READ, READABLE, WRITE, SelectorPoller, new_poller
from laila.net.transport.tls import make_context
from laila.system.runtime import forks
from laila.trust.identity import Identity
from tests.peering.support import SECRET, node
from tests.support.waiting import wait_until


@pytest.fixture(params=["DefaultSelector", "PollSelector"])
def poller(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[SelectorPoller]:
    """The default selector of Linux stands in for kqueue: both keep their sockets in the kernel."""
    monkeypatch.setattr(selectors, "KqueueSelector", getattr(selectors, request.param), raising=False)
    with contextlib.closing(SelectorPoller()) as selector_poller:
        yield selector_poller


@pytest.fixture
def readable() -> Iterator[int]:
    one, other = socket.socketpair()
    with one, other:
        other.send(b"x")
        yield one.fileno()


@pytest.mark.linux
@pytest.mark.parametrize(
    ("value", "lacking", "kind"),
    [
        ("", "", "EpollPoller"),
        ("0", "", "EpollPoller"),
        ("1", "", "SelectorPoller"),
        ("", "select.epoll", "SelectorPoller"),
        ("0", "os.eventfd", "SelectorPoller"),
    ],
)
def test_the_choice(value: str, lacking: str, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FORCE, value)
    if lacking:
        monkeypatch.delattr(lacking)
    with node() as (policy, _):
        assert type(policy.communication.reactor._poll).__name__ == kind


def test_a_bad_value_of_the_variable_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FORCE, "yes")
    with pytest.raises(BadConfig, match="LAILA_PORTABLE_LINKS must be 1 or 0"):
        new_poller()


@pytest.mark.linux
def test_the_masks_are_those_of_epoll() -> None:
    expected = select.EPOLLIN, select.EPOLLOUT, select.EPOLLRDHUP | select.EPOLLONESHOT
    assert expected == (READABLE, WRITE, END)
    assert READ == select.EPOLLIN | select.EPOLLRDHUP


def test_a_change_by_another_thread_ends_the_wait(poller: SelectorPoller, readable: int) -> None:
    poller.register(readable, END)
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(poller.poll, 30)
        wait_until(lambda: poller._waiting and not poller._changed)
        poller.modify(readable, READ)
        assert waiting.result() == [(poller.wake_descriptor, READABLE)]
    poller.clear()
    assert poller.poll(60) == [(readable, READABLE)]


def test_a_socket_that_is_watched_no_more_is_not_reported(poller: SelectorPoller, readable: int) -> None:
    poller.register(readable, WRITE)
    assert poller.poll(60) == [(readable, WRITE)]
    poller.modify(readable, END)
    assert poller.poll(0) == []
    poller.unregister(readable)
    with pytest.raises(ValueError, match="not registered"):
        poller.modify(readable, READ)
    assert (poller.poll(0), len(poller._selector.get_map())) == ([], 1)


def test_a_new_socket_with_the_number_of_a_closed_one_is_watched(
    poller: SelectorPoller, readable: int
) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as old:
        poller.register(old.fileno(), READ)
        assert poller.poll(0) == []
        poller.unregister(old.fileno())
        os.dup2(readable, old.fileno())
        poller.register(old.fileno(), READ)
        assert poller.poll(30) == [(old.fileno(), READABLE)]


@pytest.mark.parametrize("call", ["register", "select"])
def test_a_failure_of_the_selector_stops_no_socket(
    call: str, poller: SelectorPoller, readable: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOMEM, "no memory")

    poller.poll(0)
    poller.register(readable, READ)
    with monkeypatch.context() as patch:
        patch.setattr(poller._selector, call, refuse)
        assert (readable, READABLE) in poller.poll(30)
    assert poller.poll(30) == [(readable, READABLE)]


def test_any_number_of_wake_ups_never_blocks(poller: SelectorPoller) -> None:
    for _ in range(20_000):
        poller.wake()
    assert poller.poll(30) == [(poller.wake_descriptor, READABLE)]


def test_a_forked_child_never_closes_the_selector(
    poller: SelectorPoller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forks, "inherited", [])
    assert poller in forks.connected
    poller.leave_to_parent()
    assert forks.inherited == [poller._selector]


def test_a_connection_without_an_address_is_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    accept, seen = socket.socket.accept, []
    with node("a") as (a, port), monkeypatch.context() as patch:
        a.communication.events.subscribe(lambda kind, fields: seen.append(kind))
        patch.setattr(socket.socket, "accept", lambda self: (accept(self)[0], None))
        with socket.create_connection(("127.0.0.1", port.port), timeout=30) as guest:
            assert guest.recv(1) == b""
    assert seen == []


def test_the_key_is_on_a_disk_only_encrypted_and_for_a_moment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    load, written = ssl.SSLContext.load_cert_chain, []

    def spy(context: ssl.SSLContext, file: str, password: bytes) -> None:
        written.append(Path(file).read_bytes())
        load(context, file, password=password)

    monkeypatch.setenv(pollers.FORCE, "1")
    monkeypatch.setattr(ssl.SSLContext, "load_cert_chain", spy)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    make_context(Identity.ephemeral(), SECRET, server=True)
    assert (b"BEGIN ENCRYPTED PRIVATE KEY" in written[0], list(tmp_path.iterdir())) == (True, [])
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(StorageError, match="TMPDIR"):
        make_context(Identity.ephemeral(), SECRET, server=True)


@pytest.mark.linux
def test_a_wake_that_overlaps_the_close_writes_to_no_other_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    closing, write = pollers.EpollPoller(), os.eventfd_write
    victim = tmp_path / "victim"

    def write_late(descriptor: int, value: int) -> None:
        with contextlib.ExitStack() as files:
            if descriptor == closing.wake_descriptor:
                closing.close()
                while files.enter_context(victim.open("ab")).fileno() < descriptor:
                    pass  # until the number has been reused, if it is free
            write(descriptor, value)

    with monkeypatch.context() as patch:
        patch.setattr(os, "eventfd_write", write_late)
        closing.wake()
    assert victim.read_bytes() == b""
    closing.wake()
