"""The lower bound for an encrypted call in Python: the minimum that a client and a server do with TLS and msgpack.

It has no framing, ids, timeouts or errors: each side writes one TLS record and reads one per call. The raw TLS
contender does more. Its server also receives into a 256 KiB buffer, which glibc maps and unmaps for each request.
"""

from __future__ import annotations

import socket
import ssl

import msgpack

from . import raw_frames, raw_tls
from .contender import Address, Announce, Record

RECORD = 16 * 1024


class FloorTls(raw_tls.RawTls):
    """A request is a key, followed by the value for a put. Supports only sequential calls with small values."""

    def serve(self, announce: Announce) -> None:
        pem = raw_tls.certificate()
        listener, port = raw_frames.listen()
        announce({"port": port, "pem": pem})
        context = raw_tls.context(ssl.Purpose.CLIENT_AUTH, pem)
        sock = context.wrap_socket(listener.accept()[0], server_side=True)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        store: dict[bytes, bytes] = {}
        while request := sock.read(RECORD):
            if len(request) == raw_frames.KEY:
                sock.write(store[request])
            else:
                store[request[: raw_frames.KEY]] = request[raw_frames.KEY :]
                sock.write(b"1")

    def connect(self, address: Address) -> None:
        super().connect(address)
        assert isinstance(self.sock, ssl.SSLSocket)
        self.read = self.sock.read
        self.write = self.sock.write

    def put(self, value: Record) -> str:
        key = next(self.keys)
        self.write(key.encode() + msgpack.packb(value))
        self.read(RECORD)
        return key

    def get(self, key: str) -> Record:
        self.write(key.encode())
        return msgpack.unpackb(self.read(RECORD))  # type: ignore[no-any-return]
