"""What the parts of the fault agent need of the system: programs, namespaces and socket buffers."""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import shutil
import socket
import subprocess
from typing import Any

from laila.lab.remote.program import FAULT_AGENT, command

COMMAND_TIMEOUT = 20.0
SYSTEM_PATHS = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
CLONE_NEWNS = 0x00020000
CLONE_NEWNET = 0x40000000


class AgentError(Exception):
    """Raised for an invalid operation, or one that cannot be done here. The message says why."""


def find_program(*names: str) -> str:
    """Return the path of the first of these programs that is installed, else an empty string."""
    search = f"{os.environ.get('PATH', '')}:{SYSTEM_PATHS}"
    return next((path for path in (shutil.which(name, path=search) for name in names) if path), "")


def run(argv: list[str], stdin: str = "", name: str = "") -> str:
    """Run a program and return its output. Raises AgentError with its `name` or command, and the end of its stderr."""
    name = name or " ".join(argv)
    try:
        done = subprocess.run(
            argv, input=stdin, capture_output=True, text=True, timeout=COMMAND_TIMEOUT, check=False
        )
    except subprocess.TimeoutExpired:
        raise AgentError(f"{name} did not finish within {COMMAND_TIMEOUT:g} s") from None
    except OSError as error:
        raise AgentError(f"{argv[0]}: {error.strerror}") from None
    if done.returncode:
        message = [line for line in done.stderr.strip().splitlines() if not line.startswith("Try `")]
        raise AgentError(f"{name}: {' '.join(message)[-300:] or f'exit code {done.returncode}'}")
    return done.stdout


def child(*args: Any) -> list[str]:
    """Return the command that runs `hold` or `mount`, as named by the first argument, in another process."""
    return [*command(FAULT_AGENT), "--child", json.dumps(args)]


def enter(pid: int, what: str, flag: int) -> None:
    """Move this thread, and the threads that it starts later, into a namespace of a process."""
    try:
        with open(f"/proc/{pid}/ns/{what}", "rb") as namespace:  # noqa: PTH123  one file, one idiom
            libc = ctypes.CDLL(None, use_errno=True)
            if libc.setns(namespace.fileno(), flag):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    except OSError as error:
        raise AgentError(f"cannot enter the {what} namespace of process {pid}: {error.strerror}") from None


def enlarge_buffer(sock: socket.socket, size: int) -> None:
    """Set the receive buffer of a socket, in bytes. In a rootless container it is capped at `net.core.rmem_max`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, 33, size)  # SO_RCVBUFFORCE
