"""Delayed packets. A separate process holds them, so that other work does not delay them more."""

from __future__ import annotations

import contextlib
import heapq
import os
import random
import select
import signal
import socket
import struct
import subprocess
import time
from collections.abc import Iterator
from typing import Any

from laila.lab.remote.fault_agent.system import (
    AgentError,
    child,
    enlarge_buffer,
)

HOLD = "-j NFQUEUE"
LONGEST_QUEUE = 0.4
"""Seconds that a packet may queue on a link with limited bandwidth. One that would wait longer is dropped."""


class QueueProcess(subprocess.Popen[str]):
    """The child process that holds the packets of one kernel queue (NFQUEUE). The arguments are those of `hold`."""

    def __init__(self, *args: float) -> None:
        self.settings = args
        pipe = subprocess.PIPE
        super().__init__(child("hold", *args), stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT, text=True)
        assert self.stdout is not None
        message = "no reason given"
        while (line := self.stdout.readline()) != "ready\n":  # warnings of the system may come first
            if not line:
                self.end()
                raise AgentError(f"cannot delay packets here: {message}")
            message = line.strip()

    def end(self) -> None:
        """End the child; it releases the packets that it holds."""
        with self:  # waits for it, and closes its pipes
            with contextlib.suppress(OSError, subprocess.TimeoutExpired):
                self.communicate(timeout=5)
            self.kill()


class PacketQueue:
    """One kernel packet queue (NFQUEUE) whose verdicts this process issues. Raises OSError."""

    PACKET = 3 << 8
    VERDICT = 3 << 8 | 1
    CONFIG = 3 << 8 | 2
    DROP = 0
    ACCEPT = 1

    def __init__(self, number: int, *, whole: bool) -> None:
        """Bind to the queue.

        With `whole`, packets may be as large as the sender created them, instead of being split for the network.
        """
        self.number = number
        self.link = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)  # NETLINK_NETFILTER
        self.link.setsockopt(270, 5, 1)  # NETLINK_NO_ENOBUFS: an overflow is accepted, not lost
        enlarge_buffer(self.link, 16 << 20)
        self.link.bind((0, 0))
        self._configure((1, struct.pack(">BBH", 1, 0, 0)))  # bind
        # Copy 64 bytes of each packet: enough to know its flow.
        self._configure((2, struct.pack(">IB", 64, 2)))
        self._configure((3, struct.pack(">I", 65536)))  # maximum number of waiting packets
        # The mask and the flags: accept packets when the queue is full; give them whole.
        self._configure((4, struct.pack(">I", 5)), (5, struct.pack(">I", 5 if whole else 1)))
        self.link.setblocking(False)

    def _send(self, kind: int, *parts: tuple[int, bytes], flags: int = 1) -> None:
        body = struct.pack(">BBH", 0, 0, self.number)
        for attribute, value in parts:
            body += struct.pack("=HH", 4 + len(value), attribute) + value + b"\0" * (-len(value) % 4)
        self.link.send(struct.pack("=IHHII", 16 + len(body), kind, flags, 0, 0) + body)

    def _configure(self, *parts: tuple[int, bytes]) -> None:
        self._send(self.CONFIG, *parts, flags=5)  # REQUEST and ACK
        code = -int(struct.unpack_from("=i", self.link.recv(4096), 16)[0])
        if code:
            raise OSError(code, f"NFQUEUE {self.number}: {os.strerror(code)}")

    def arrived(self) -> Iterator[tuple[bytes, bytes]]:
        """Return the packets that have arrived, each with its kernel id and its first bytes."""
        while True:
            try:
                message = self.link.recv(65536)
            except BlockingIOError:
                return
            if struct.unpack_from("=H", message, 4) == (
                self.PACKET,
            ):  # else the answer to a verdict that came too late
                parts = attributes(message)
                yield parts[1][:4], parts.get(10, bytes(64))

    def decide(self, verdict: int, packet: bytes) -> None:
        with contextlib.suppress(OSError):  # its connection may be gone already
            self._send(self.VERDICT, (2, struct.pack(">I", verdict) + packet))


def hold(number: int, seconds: float, jitter: float, pace: float) -> None:
    """Delay each packet of a queue by `seconds` ± `jitter`, preserving order within a flow, until stdin is closed.

    With `pace`, the packets between two addresses pass one at a time, and each byte takes `pace` seconds. Packets that
    would then queue for longer than LONGEST_QUEUE are dropped, as a router would do; otherwise large transfers would
    delay all calls.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    queue = PacketQueue(number, whole=not pace)
    print("ready", flush=True)
    waiting: list[tuple[float, int, bytes]] = []
    latest: dict[bytes, float] = {}
    count = 0
    open_ = True
    ends = list[Any]([queue.link, 0])
    while open_:
        pause = max(0.0, waiting[0][0] - time.monotonic()) if waiting else None
        readable, _, _ = select.select(ends, [], [], pause)
        now = time.monotonic()
        if 0 in readable and not os.read(0, 4096):
            open_ = False
        for packet, head in queue.arrived() if queue.link in readable else ():
            flow, size = flow_of(head)
            flow = flow[1:-4] if pace else flow
            due = now + seconds + random.uniform(-jitter, jitter)  # noqa: S311  not a secret
            due = max(due, latest.get(flow, 0.0))
            if pace and due > now + LONGEST_QUEUE:
                queue.decide(queue.DROP, packet)
                continue
            due += size * pace
            latest[flow] = due
            count += 1
            heapq.heappush(waiting, (due, count, packet))
        now = time.monotonic()
        while waiting and (waiting[0][0] <= now or not open_):
            queue.decide(queue.ACCEPT, heapq.heappop(waiting)[2])
        if len(latest) > 4096:
            latest = {flow: due for flow, due in latest.items() if due > now}


def attributes(message: bytes) -> dict[int, bytes]:
    """Return a packet message's attributes by number: 1 holds the packet id, and 10 its first bytes."""
    by_type = dict[int, bytes]()
    at = 20
    while at + 4 <= len(message):
        size, attribute = struct.unpack_from("=HH", message, at)
        by_type[attribute] = message[at + 4 : at + size]
        at += max(4, (size + 3) & ~3)
    return by_type


def flow_of(head: bytes) -> tuple[bytes, int]:
    """Return a packet's flow (protocol, addresses and ports) and its length, parsed from its first bytes."""
    if head[0] >> 4 == 6:
        return head[6:7] + head[8:44], 40 + int.from_bytes(head[4:6], "big")
    ports = 4 * (head[0] & 15)
    return head[9:10] + head[12:20] + head[ports : ports + 4], int.from_bytes(head[2:4], "big")
