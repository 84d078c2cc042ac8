"""The base of client programs, which run on a node and expose a laila component through JSON lines.

One line is one operation. Answers may come in any order and are matched by `id`. Several clients may share one
program, so operations may overlap; each is bounded by its timeout. An exception is returned as an error answer;
`RequestRefused` means that the operation certainly had no effect.
"""

from __future__ import annotations

import errno
import os
import re
import string
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, ClassVar

from laila.errors import BadConfig, BadValue, DeadlineExceeded, LailaError
from laila.system import startup
from laila.system.closable import Closable
from laila.system.json_lines import LineServer

CLIENT_NAME = "lab-client"
"""The peer name of these programs. They are not nodes, so lists of peers leave them out."""
DEFAULT_TIMEOUT = 10.0
MAX_TIMEOUT = 600.0
_MAX_REQUEST = 1 << 28
_PLAIN = frozenset(string.ascii_letters + string.digits + ".-")

Request = Mapping[str, Any]


class RequestRefused(LailaError):
    """The operation certainly had no effect."""

    executed = "no"


class ClientBase(Closable):
    """The base class of client programs.

    Each operation is a method that takes the request and its timeout in seconds, and returns the result as plain JSON.
    """

    ops: tuple[str, ...]
    """The names of the operations."""
    parallel: ClassVar[int] = 16
    """How many operations may run at once; with 1, answers come in the order of the requests."""

    def __init__(self, options: Mapping[str, str]) -> None:
        self.resources = ExitStack()
        """Everything that `close` releases."""
        try:
            self.open(options)
        except BaseException:
            self.close()
            raise

    def open(self, options: Mapping[str, str]) -> None:
        """Open the laila component under test. Raises BadConfig if an option is missing."""

    def hello(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the process id and the supported operations. The answer signals that the program is ready."""
        return {"pid": os.getpid(), "ops": list(self.ops)}

    def execute(self, request: Request) -> Any:
        """Run one operation, and return its result."""
        timeout = self._checked(request)
        return getattr(self, request["op"])(request, timeout)

    def _checked(self, request: Request) -> float:
        """Validate a request and return its timeout in seconds. Raises BadValue."""
        known = ("hello", *self.ops)
        if request.get("op") not in known:
            raise BadValue(f"`op` must be one of {', '.join(known)}")
        timeout = request.get("timeout", DEFAULT_TIMEOUT)
        number = isinstance(timeout, int | float) and not isinstance(timeout, bool)
        if not number or not 0 < timeout <= MAX_TIMEOUT:
            raise BadValue(f"`timeout` must be above 0 and at most {MAX_TIMEOUT:g} seconds")
        return float(timeout)

    def close(self) -> None:
        self.resources.close()


def run(make: Callable[[Mapping[str, str]], ClientBase], options: Mapping[str, str]) -> int:
    """Run a client program. Returns the exit code: 0 at the end of its input, or 2 if it fails to start."""
    try:
        if options.get("inherit") == "yes":
            from laila.promises.clients.own_node import inherit_settings  # it imports the node's settings

            inherit_settings()
        client = make(options)
    except (LailaError, OSError, ValueError) as error:
        print(f"laila lab: {type(error).__name__}: {error}", file=sys.stderr)
        return 2
    startup.end()
    with client, ThreadPoolExecutor(client.parallel, thread_name_prefix="operation") as pool:
        LineServer(client.execute, describe, submit=pool.submit, max_line=_MAX_REQUEST).serve()
    return 0


def describe(error: BaseException) -> dict[str, Any]:
    """Convert an error to JSON: its class, its message, and whether the operation may have taken effect."""
    if isinstance(error, TimeoutError) and not isinstance(error, LailaError):
        error = DeadlineExceeded(str(error) or "the operation timed out")
    number = error.errno if isinstance(error, OSError) else None
    return {
        "code": type(error).__name__,
        "message": str(error) or type(error).__name__,
        "executed": getattr(error, "executed", None),
        "reason": getattr(error, "reason", None) or (None if number is None else errno.errorcode.get(number)),
    }


def option(options: Mapping[str, str], name: str) -> str:
    """Return a required option. Raises BadConfig when it is missing."""
    if name not in options:
        raise BadConfig(f"missing option: pass --set {name}=…; got {', '.join(options) or 'none'}")
    return options[name]


def mapping_option(options: Mapping[str, str], name: str) -> dict[str, str]:
    """Return an option of the form `KEY=VALUE,KEY=VALUE`; empty if it is missing."""
    return dict(pair.split("=", 1) for pair in options.get(name, "").split(",") if pair)


def string_field(request: Request, key: str) -> str:
    """Return a required string field of the request. Raises BadValue."""
    value = request.get(key)
    if not isinstance(value, str):
        raise BadValue(f"`{key}` must be a string, not {value!r}")
    return value


def encode_name(value: str) -> str:
    """Encode any string as a valid name: each byte of a special character becomes `_` and two hexadecimal digits."""
    return "".join(chr(byte) if chr(byte) in _PLAIN else f"_{byte:02x}" for byte in f"x{value}".encode())


def decode_name(name: str) -> str:
    """Decode a name produced by `encode_name`."""
    decoded = re.sub(rb"_([0-9a-f]{2})", lambda hit: bytes([int(hit[1], 16)]), name.encode())
    return decoded.decode("utf-8", "replace").removeprefix("x")
