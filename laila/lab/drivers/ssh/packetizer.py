"""Keeps the messages of a channel from following its CLOSE.

paramiko (5.1.0) checks that a channel is open, releases the channel's lock, and only then sends data or EOF. Its own
thread may answer the host's CLOSE in between. sshd then ends the whole connection, or applies the message to a new
channel that has the same number.
"""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator
from typing import Any

import paramiko


class OrderedPacketizer(paramiko.Packetizer):  # type: ignore[misc]  # paramiko publishes no types
    """A transport's `packetizer_class` that drops the messages of closed channels."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__(sock)
        self._order = threading.Lock()
        self._caller = threading.local()

    @contextlib.contextmanager
    def while_open(self, channel: Any) -> Iterator[None]:
        """Send what this thread writes during the block only as long as the channel is open."""
        self._caller.channel = channel
        try:
            yield
        finally:
            self._caller.channel = None

    def send_message(self, data: Any) -> None:
        channel = getattr(self._caller, "channel", None)
        with self._order:  # `closed` is set before CLOSE is sent, and CLOSE needs this lock too
            if channel is None or not channel.closed:
                super().send_message(data)
