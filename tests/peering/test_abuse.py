"""A node under abuse: it lives, its memory stays bounded, other links are undisturbed."""

from __future__ import annotations

import random
import re
import resource
import socket
import ssl
import struct
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO

import pytest

import laila
from laila.macros.defaults import DefaultPolicy
from laila.net.limits import MIB, Limits
from laila.net.transport.tls import make_context
from laila.net.wire.frames import HEADER, Flag, FrameKind, frame
from laila.net.wire.messages import Hello, Opcode, pack_call, pack_hello
from laila.trust.identity import Identity
from tests.peering.hand_moved import QUIET, let_time_pass
from tests.peering.support import FAST, IMPATIENT, SECRET, child, node
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def memory(pid: int, kind: str) -> int:
    """Bytes of memory that a process holds now (VmRSS), or held at most (VmHWM)."""
    found = re.search(rf"{kind}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found, pid
    return int(found[1]) * 1024


@contextmanager
def insider(port: int) -> Iterator[ssl.SSLSocket]:
    """Somebody who knows the secret but not the manners: an authenticated raw connection."""
    identity = Identity.ephemeral()
    context = make_context(identity, SECRET, server=False)
    with socket.create_connection(("127.0.0.1", port), timeout=60) as raw, context.wrap_socket(raw) as sock:
        hello = Hello(identity.node_id, "insider", "x", max_body=1 << 40)
        sock.sendall(frame(FrameKind.HELLO, 0, pack_hello(hello)))
        read(sock, HEADER.unpack(read(sock, 12))[0])
        yield sock


def read(sock: ssl.SSLSocket, count: int) -> bytes:
    data = b""
    while len(data) < count:
        more = sock.recv(count - len(data))
        if not more:
            raise ConnectionError("closed")
        data += more
    return data


def received(stream: BinaryIO, kind: FrameKind, count: int = 1) -> bytes:
    """Read until `count` frames of a kind have come, and return the payload of the last one. The node's own pings and
    reports of progress come in between when this takes long.
    """
    payload = b""
    while count:
        size, got, flags, *_ = HEADER.unpack(stream.read(HEADER.size))
        payload = stream.read(size)
        count -= got == kind and flags != Flag.PROGRESS
    return payload


def ended(sock: ssl.SSLSocket) -> bytes:
    """What the node still said before it closed the connection."""
    data = b""
    try:
        while more := sock.recv(65536):
            data += more
    except ConnectionError, ssl.SSLError:
        pass
    return data


@contextmanager
def watched(maximum: int = 64 * MIB, dead_after: float = FAST.dead_after) -> Iterator[tuple[int, int]]:
    """A node in its own process with a healthy peer that works all the while: its pid and port. Its memory may grow by
    `maximum` bytes.
    """
    with child(dead_after=dead_after) as (process, port), DefaultPolicy(name="healthy") as healthy:
        peer = healthy.peers[healthy.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        entry = laila.constant("fine")
        peer.memorize(entry, pool_nickname="store").wait()
        stop = threading.Event()
        wrong: list[object] = []
        calls = [0]

        def work() -> None:
            while not stop.is_set():
                try:
                    if peer.remember(entry, pool_nickname="store").wait(60).data != "fine":
                        wrong.append("another value")
                except Exception as error:
                    wrong.append(error)
                    return
                calls[0] += 1
                time.sleep(0.02)

        thread = threading.Thread(target=work)
        thread.start()
        idle = memory(process.pid, "VmRSS")
        try:
            yield process.pid, port
        finally:
            before = calls[0]
            wait_until(lambda: wrong or calls[0] > before + 3)
            stop.set()
            thread.join(60)
        assert wrong == []
        assert process.poll() is None
        assert memory(process.pid, "VmHWM") - idle < maximum


@pytest.mark.linux
@pytest.mark.thorough
def test_ten_thousand_connections_that_never_speak() -> None:
    """They are turned away by the oldest; a real peer still gets in; under 64 MiB over idle."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    maximum = min(10_000, hard - 200)
    held: list[socket.socket] = []
    try:
        with watched() as (pid, port):
            for _ in range(maximum):
                held.append(socket.create_connection(("127.0.0.1", port), timeout=60))
            with DefaultPolicy(name="late") as late:
                late.communication.add_tcpip_peer("127.0.0.1", port, SECRET)
            assert len(list(Path(f"/proc/{pid}/fd").iterdir())) < 300
    finally:
        for sock in held:
            sock.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    assert maximum == 10_000, "this test needs 10,000 descriptors: raise the hard limit (ulimit -Hn)"


def client_hello() -> bytes:
    """The first bytes of a handshake."""
    context, outgoing = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), ssl.MemoryBIO()
    context.check_hostname = False
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    return outgoing.read()


@pytest.mark.linux
def test_random_bytes_and_half_a_handshake() -> None:
    """Rubbish before authentication ends that connection, nothing else."""
    rng = random.Random(7)  # noqa: S311  repeatable rubbish
    greeting = client_hello()
    with watched() as (_, port):
        for number in range(300):
            with socket.create_connection(("127.0.0.1", port), timeout=10) as sock:
                if number % 3 == 0:
                    sock.sendall(rng.randbytes(rng.randrange(1, 3000)))
                elif number % 3 == 1:
                    sock.sendall(greeting[: rng.randrange(1, len(greeting))])
                else:
                    broken = bytearray(greeting)
                    broken[rng.randrange(len(broken))] ^= 1 << rng.randrange(8)
                    sock.sendall(broken)


@pytest.mark.linux
def test_half_a_handshake_is_held_only_so_long() -> None:
    """Hundreds of begun handshakes at once stay within the bound, and are closed in time."""
    greeting = client_hello()
    held: list[socket.socket] = []
    with watched() as (pid, port):
        try:
            for _ in range(500):
                sock = socket.create_connection(("127.0.0.1", port), timeout=60)
                sock.sendall(greeting)  # the node answers, and waits for what never comes
                held.append(sock)
            wait_until(lambda: len(list(Path(f"/proc/{pid}/fd").iterdir())) < 200)
        finally:
            for sock in held:
                sock.close()


@pytest.mark.linux
def test_half_a_frame_and_silence() -> None:
    """An authenticated peer that stops in the middle of a frame is dropped as dead, and nothing waits for it."""
    with watched(dead_after=IMPATIENT.dead_after) as (_, port), insider(port) as sock:
        sock.settimeout(60)
        sock.sendall(HEADER.pack(1000, FrameKind.REQUEST, 0, 0, 1) + b"x" * 10)
        ended(sock)


@pytest.mark.parametrize(
    "breach",
    [
        frame(FrameKind.REQUEST, 1, b"\xc1rubbish"),
        frame(FrameKind.REQUEST, 1, b"\x91" * 5000 + b"\xc0"),
        frame(FrameKind.REQUEST, 1, b"\x94\xc0\xc0\xc0\xc0"),
    ],
    ids=["not msgpack", "deep nesting", "no op"],
)
@pytest.mark.linux
def test_a_breach_ends_that_link_with_a_reason(breach: bytes) -> None:
    with watched() as (_, port), insider(port) as sock:
        sock.settimeout(10)
        sock.sendall(breach)
        assert b"ProtocolError" in ended(sock)


@pytest.mark.linux
def test_bodies_that_are_announced_but_never_come() -> None:
    """Memory is set aside only by the budget, and given back when the link ends."""
    with watched() as (_, port):
        for _ in range(20):
            with insider(port) as sock:
                table = struct.pack(">HIQ", 1, 1, 1 << 30) + b"\xc0"
                sock.sendall(frame(FrameKind.REQUEST, 1, table, 1))


def test_a_body_of_which_nothing_comes_keeps_nobody_waiting() -> None:
    """The budget is set aside for it, until it has stood still for the time of a request."""
    limits = replace(QUIET, max_body=4 * MIB, body_budget=4 * MIB)
    with node("hub", limits=limits) as (hub, port), insider(port.port) as sock:
        sock.sendall(frame(FrameKind.REQUEST, 1, struct.pack(">HIQ", 1, 1, 4 * MIB) + b"\xc0", 1))
        read(sock, HEADER.size)  # it was granted
        [silent] = hub.communication._links
        with DefaultPolicy(name="guest", limits=QUIET) as guest:
            peer_id = guest.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)
            stored = guest.peers[peer_id].memorize(laila.constant(bytes(2 * MIB)), pool_nickname="store")
            silent.tick(time.monotonic())  # it notices that the body stands still
            let_time_pass(silent)
            stored.wait()
        assert b"sent nothing of a body" in ended(sock)


@pytest.mark.linux
@pytest.mark.thorough
def test_a_flood_of_tiny_frames() -> None:
    """Cancels of nothing, and requests whose answers are read: in little memory."""
    with watched() as (_, port):
        with insider(port) as sock, sock.makefile("rb") as answers:
            sock.settimeout(300)
            cancels = frame(FrameKind.CANCEL, 7) * 5000
            for _ in range(amount(20, 200)):
                sock.sendall(cancels)
            sock.sendall(frame(FrameKind.PING, 0, b"done"))
            assert received(answers, FrameKind.PONG) == b"done"
            tiny = pack_call(Opcode.EXISTS, "store", ["x"])
            for start in range(0, amount(20_000, 200_000), 500):
                sock.sendall(
                    b"".join(frame(FrameKind.REQUEST, start + number + 1, tiny) for number in range(500))
                )
                received(answers, FrameKind.REPLY, 500)


@pytest.mark.linux
def test_a_peer_that_never_reads_its_answers() -> None:
    """It is dropped when what waits for it reaches the limit; the node's memory stays bounded."""
    with watched(320 * MIB) as (_, port), insider(port) as sock:
        sock.settimeout(30)
        pings = frame(FrameKind.PING, 0, b"x" * 64) * 1000
        with pytest.raises((ConnectionError, ssl.SSLError, TimeoutError)):
            for _ in range(4000):
                sock.sendall(pings)


def test_a_peer_that_answers_rubbish() -> None:
    """A fake node's nonsense becomes an error of the call, or ends the link; never a value."""
    from laila.errors import LailaError

    answers = [
        frame(FrameKind.REPLY, 1, b"\xc1"),
        frame(FrameKind.REPLY, 1, b"\x92\x91\xc4\x01\xc1\xc0"),
        frame(FrameKind.REPLY, 1, b"\x92\x92\xc4\x00\xc4\x00\xc0"),
        frame(FrameKind.ERROR, 1, b"\xc1"),
        frame(FrameKind.ERROR, 1, b"\x92\xa6Ghosts\x80"),
        frame(FrameKind.REPLY, 5, b"\xc0"),
        b"\xff" * 100,
    ]
    identity = Identity.ephemeral()
    context = make_context(identity, SECRET, server=True)
    once = Limits(reconnect_min=600.0, reconnect_max=600.0)  # who dials again takes the next one's answer
    with socket.create_server(("127.0.0.1", 0)) as server, DefaultPolicy(limits=once) as policy:
        port = server.getsockname()[1]

        def fake() -> None:
            for answer in answers:
                raw, _ = server.accept()
                with raw, context.wrap_socket(raw, server_side=True) as sock:
                    read(sock, HEADER.unpack(read(sock, 12))[0])
                    sock.sendall(
                        frame(FrameKind.HELLO, 0, pack_hello(Hello(identity.node_id, "fake", str(answer))))
                    )
                    read(sock, HEADER.unpack(read(sock, 12))[0])
                    sock.sendall(answer)
                    sock.settimeout(5)
                    ended(sock)

        thread = threading.Thread(target=fake)
        thread.start()
        for _ in answers:
            peer_id = policy.communication.add_tcpip_peer("127.0.0.1", port, SECRET)
            with pytest.raises(LailaError):
                policy.peers[peer_id].remember("x").wait(60)
            policy.communication.remove_peer(peer_id)
        thread.join(60)
        assert not thread.is_alive()


@pytest.mark.linux
def test_the_session_survives_a_fuzzer() -> None:
    """Valid traffic with bytes flipped, cut and repeated, from many authenticated links."""
    rng = random.Random(11)  # noqa: S311  as above
    good = b"".join(
        [
            frame(
                FrameKind.REQUEST,
                1,
                pack_call(Opcode.MEMORIZE, "store", (["k"], [b"\x94\xa8constant\xc0\x00\x01"], None)),
            ),
            frame(FrameKind.REQUEST, 2, pack_call(Opcode.REMEMBER, "store", ["k"])),
            frame(FrameKind.PING, 0, b"1"),
            frame(FrameKind.REQUEST, 3, pack_call(Opcode.KEYS, "store", None)),
            frame(FrameKind.REQUEST, 4, struct.pack(">HIQ", 1, 1, 50_000) + b"\xc0", 1),
            frame(FrameKind.CANCEL, 4),
        ]
    )
    with watched(128 * MIB) as (_, port):
        for _ in range(amount(30, 150)):
            data = bytearray(good)
            for _ in range(rng.randrange(1, 6)):
                where = rng.randrange(len(data))
                action = rng.randrange(3)
                if action == 0:
                    data[where] ^= 1 << rng.randrange(8)
                elif action == 1:
                    del data[where : where + rng.randrange(1, 20)]
                else:
                    data[where:where] = data[where : where + rng.randrange(1, 40)]
                if not data:
                    data = bytearray(b"\0")
            with insider(port) as sock:
                sock.sendall(data)
                sock.settimeout(0.05)
                try:
                    sock.recv(65536)
                except TimeoutError, ConnectionError, ssl.SSLError:
                    continue


def test_bodies_wait_for_the_budget() -> None:
    """Two large values at once where there is capacity for one: both arrive, one after the other."""
    import numpy as np

    limits = Limits(body_budget=5 * 2**20)
    with DefaultPolicy(name="a") as a, node("b", limits=limits) as (b, at_b):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        with laila.guarantee:
            for number in range(6):
                array = np.full(500_000, number, dtype="f8")
                peer.memorize(laila.constant(array, nickname=str(number)), pool_nickname="store")
        for number in range(6):
            assert b.remember(nickname=str(number), pool_nickname="store").data[-1] == number


def test_a_body_over_the_limit_is_a_clear_error() -> None:
    import numpy as np

    from laila.errors import LimitExceeded

    limits = Limits(max_body=2**20)
    with DefaultPolicy(name="a", limits=limits) as a, node("b", limits=limits) as (b, at_b):
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        big = laila.constant(np.zeros(2**18), nickname="big")
        with pytest.raises(LimitExceeded, match="max_body.*several entries"):
            peer.memorize(big, pool_nickname="store").wait(60)
        b.memorize(big, pool_nickname="store").wait()
        with pytest.raises(LimitExceeded, match="max_body"):
            peer.remember(nickname="big", pool_nickname="store").wait(60)
        assert peer.keys("store").data == [big.global_id]


def test_large_answers_wait_for_capacity_and_large_batches_are_refused(tmp_path: Path) -> None:
    """Many entries asked for at once: a node that read all of them would be killed for its memory."""
    from laila.errors import LimitExceeded
    from laila.pools import SqlitePool

    limits = replace(FAST, max_body=4 * MIB, body_budget=8 * MIB)
    with DefaultPolicy(name="a") as a, node("b", limits=limits) as (b, at_b):
        b.memory.extend(SqlitePool(tmp_path / "kept"), "kept")
        names = [str(number) for number in range(amount(10, 20))]
        for name in names:
            b.memorize(laila.constant(bytearray(3 * MIB), nickname=name), pool_nickname="kept").wait()
        peer = a.peers[a.communication.add_tcpip_peer("127.0.0.1", at_b.port, SECRET)]
        assert b.communication._server is not None
        budget, maximum = b.communication._server.answers.memory, [0]
        grant = budget._grant
        budget._grant = lambda claim: (grant(claim), maximum.append(budget.used))  # type: ignore[assignment]
        answers = [peer.remember(nickname=name, pool_nickname="kept") for name in names]
        assert all(len(answer.wait(60).data) == 3 * MIB for answer in answers)
        assert 3 * MIB < max(maximum) <= 8 * MIB
        with pytest.raises(LimitExceeded, match="ask for fewer entries in one call"):
            peer.remember(nickname=names, pool_nickname="kept").wait(60)
        small = [laila.constant(bytearray(900_000), nickname=f"small {name}") for name in names]
        b.memorize(small, pool_nickname="kept").wait()
        with pytest.raises(LimitExceeded, match="ask for fewer entries in one call"):
            peer.remember(small, pool_nickname="kept").wait(60)
        wait_until(lambda: not budget.used, what="the memory to be free")
