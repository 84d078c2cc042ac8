"""Operations that use an address or a directory as an application does. Each opens it anew.

An address is a directory, or begins with `laila://`. Requests may have a `credential`.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import LockTimeout
from laila.promises.clients.base import ClientBase, Request, RequestRefused, string_field

if TYPE_CHECKING:
    from laila.client import Connection
    from laila.locks.base import Hold, LockService

OWN_NODE = "own-node"
"""In an address for the client of a node, this stands for that node's host and port."""
PLACE_OPERATIONS = ("put_at", "get_at", "closed_at", "hold_at", "try_at", "let_go")
_MAX_FILES = 20_000
_TTL = 300.0
"""Seconds of a lease that must outlast an outage of all nodes."""


class PlaceOperations(ClientBase):
    """The base of the clients that have these operations."""

    _held: dict[str, tuple[Hold, ExitStack]]

    def open(self, options: Mapping[str, str]) -> None:
        self._held = {}

    def reach(self, request: Request) -> tuple[str, str | Path | None]:
        """Return the address of a request, and the secret for it."""
        return string_field(request, "address"), request.get("credential") or None

    def put_at(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write the text `value` under `key`."""
        from laila.pools.entries import constant
        from laila.system.files.durable_files import make_directory

        key = string_field(request, "key")
        value = string_field(request, "value")
        if directory := _directory(request):
            make_directory(directory)
            (directory / key).write_text(value, encoding="utf-8")
            (directory / key).chmod(0o644)
        else:
            with self._connect(request, timeout) as connection:
                # It ends by the connection's timeout, whose error says what has not answered.
                connection.memorize(constant(value, nickname=key)).wait()
        return {}

    def get_at(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the `values` of those of the `keys` that exist."""
        if directory := _directory(request):
            files = [directory / key for key in request["keys"]]
            return {
                "values": {file.name: file.read_text(encoding="utf-8") for file in files if file.exists()}
            }
        with self._connect(request, timeout) as connection:
            found = [key for key in request["keys"] if connection.exists(key).data]
            return {"values": {key: connection.remember(key).data for key in found}}

    def closed_at(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return a `path` below the directory `path` that a writer needs, and that this user cannot use, or ""."""
        root = Path(string_field(request, "path"))
        for path in itertools.islice(root.rglob("*"), _MAX_FILES):
            # A store replaces its other files, and never changes them.
            needed = os.R_OK | (os.W_OK if path.is_dir() or path.suffix == ".lock" else 0)
            if path.name != "lost+found" and not os.access(path, needed) and os.access(path, os.F_OK):
                return {"path": str(path)}
        return {"path": ""}

    def hold_at(self, request: Request, timeout: float) -> dict[str, Any]:
        """Take the lock `key` until `let_go`, and return its `token`. Raises RequestRefused if another has it."""
        key = string_field(request, "key")
        with ExitStack() as stack:
            hold = _acquire(stack.enter_context(self._locks(request, timeout)), key)
            self._held[key] = hold, self.resources.enter_context(stack.pop_all())
        return {"token": hold.token}

    def try_at(self, request: Request, timeout: float) -> dict[str, Any]:
        """Like `hold_at`, but release the lock at once."""
        with self._locks(request, timeout) as service:
            hold = _acquire(service, string_field(request, "key"))
            hold.release()
        return {"token": hold.token}

    def let_go(self, request: Request, timeout: float) -> dict[str, Any]:
        """Release the lock `key`. `loss` says why it had been lost, if its holder was told so."""
        hold, stack = self._held.pop(string_field(request, "key"))
        with stack:
            loss = hold.loss
            hold.release()
        return {"loss": str(loss or "")}

    def _connect(self, request: Request, timeout: float) -> Connection:
        from laila.client import connect

        address, secret = self.reach(request)
        return connect(address, secret=secret, timeout=timeout)

    def _locks(self, request: Request, timeout: float) -> LockService:
        from laila.locks import connect
        from laila.locks.flock import UnguardedFlockService

        if directory := _directory(request):
            # The nodes' own volume gets its verdict in another step.
            return connect(str(directory)) if request.get("is_guarded") else UnguardedFlockService(directory)
        address, secret = self.reach(request)
        return connect(address, secret=secret, ttl=_TTL, timeout=timeout)


def _directory(request: Request) -> Path | None:
    address = string_field(request, "address")
    return Path(address) if address.startswith("/") else None


def _acquire(service: LockService, key: str) -> Hold:
    try:
        return service.lock(key).acquire(0.0, purpose="a check of the lab")
    except LockTimeout as error:
        raise RequestRefused(str(error)) from error
