"""A connection to the lab. The agent sends one greeting, and then answers the lab's commands in JSON lines."""

from __future__ import annotations

import os
from _socket import AF_UNIX, socket  # bound now, because tests replace or forbid such functions
from contextlib import closing, contextmanager, suppress
from json import dumps, loads
from typing import TYPE_CHECKING, Any

from .errors import sqlstate_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

ADDRESS = os.environ.get("LAILA_LAB_RACES", "")
_CHUNK = 1 << 18


class Link:
    """One conversation. Each request has its own, so threads, tasks and forked workers need no lock."""

    def __init__(self, kind: str, **fields: Any) -> None:
        self.socket = socket(AF_UNIX)
        try:
            self.socket.settimeout(None)
            self.socket.connect(ADDRESS)
            self._send({"kind": kind, "process": os.getpid(), **fields})
        except BaseException:
            self.close()
            raise

    def serve(self, commands: Mapping[str, Callable[..., Any]]) -> str:
        """Answer these commands. Return the name of the first other one, or "" when the lab hangs up."""
        while arguments := self._receive():
            if (name := arguments.pop("do")) not in commands:
                return str(name)
            try:
                result = commands[name](**arguments)
            except Exception as error:
                self._send({"error": str(error) or type(error).__name__, "sqlstate": sqlstate_of(error)})
            else:
                self.answer(result)
        return ""

    def answer(self, result: Any) -> None:
        self._send({"result": result})

    def close(self) -> None:
        self.socket.close()

    def _send(self, message: Mapping[str, Any]) -> None:
        self.socket.sendall(dumps(message).encode() + b"\n")

    def _receive(self) -> Any:
        line = bytearray()
        while not line.endswith(b"\n"):
            if not (data := self.socket.recv(_CHUNK)):
                return None
            line += data
        return loads(line)


def tell(kind: str, **fields: Any) -> None:
    """Send a greeting, and wait until the lab has dealt with it. The tests go on if the lab is gone."""
    with suppress(OSError), closing(Link(kind, **fields)) as link:
        link.serve({})


@contextmanager
def reporting_errors(action: str) -> Iterator[None]:
    """Keep a failure of the agent from the test, and have the lab name it in the verdict."""
    try:
        yield
    except Exception as error:
        tell("problem", text=f"the lab could not {action} ({type(error).__name__}: {error})")
