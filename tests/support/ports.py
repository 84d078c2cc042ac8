"""Ports for servers that start later, or again: outside the ranges from which the system and the lab take ports."""

from __future__ import annotations

import os
import random
import socket

_FIRST, _LAST = 10_000, 19_999
reservations: list[socket.socket] = []
"""Names in the system's table of Unix sockets: other test processes do not choose these ports while this one runs."""


def free_port() -> int:
    """A port of 127.0.0.1 that nothing else takes until this process ends."""
    while True:
        port = random.randint(_FIRST, _LAST)  # noqa: S311  no secret
        name = socket.socket(socket.AF_UNIX)
        try:
            if os.uname().sysname == "Linux":  # other systems have no names without a file
                name.bind(f"\0laila-test-port-{port}")
            with socket.create_server(("127.0.0.1", port)):
                reservations.append(name)
                return port
        except OSError:
            name.close()
