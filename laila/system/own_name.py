"""The name by which people recognize this process in the logs and listings of others."""

from __future__ import annotations

import os
import socket

_MAX_LENGTH = 128
"""A link's greeting cuts off longer names, and with them the process id."""


def own_name() -> str:
    """Return LAILA_NAME, or else the host name, which in a container is that of the container or the pod."""
    return os.environ.get("LAILA_NAME", "") or socket.gethostname()


def process_name(role: str) -> str:
    """Return a name such as `laila-client-web-2-17`. The process id alone is 1 in most containers."""
    name = own_name()[:_MAX_LENGTH].encode(errors="replace").decode()  # the variable need not be UTF-8
    return f"laila-{role}-{name}-{os.getpid()}"
