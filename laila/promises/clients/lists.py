"""A client program that keeps lists of texts on a shared volume, and can be paused just before it changes a file."""

from __future__ import annotations

import contextlib
import os
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from laila.codec import decode, encode
from laila.errors import DeadlineExceeded, NotFound
from laila.pools import FilesystemPool
from laila.promises.clients.base import ClientBase, Request, option, string_field
from laila.stores.shared import SharedArtifactStore

ARTIFACT = "artifact"
"""The form of a list that is kept as the texts of an artifact in a shared store."""
ENTRY = "entry"
"""The form of a list that is kept as an entry in a filesystem pool of its own."""
_CHANGES = ("os.rename", "os.link", "os.remove")


class ListsClient(ClientBase):
    """A client for lists in the option `directory`. A request names one by its `form` and `key`."""

    ops = ("add", "remove", "list", "pause", "await_paused", "resume")

    def open(self, options: Mapping[str, str]) -> None:
        self._directory = Path(option(options, "directory"))
        store = SharedArtifactStore(self._directory / "store", timeout=float(option(options, "lock_timeout")))
        self._store = self.resources.enter_context(store)
        self._pools: dict[str, FilesystemPool] = {}
        self._state = threading.Condition()
        self._to_pause = 0
        self._paused = 0
        self.resources.callback(self.resume, {}, 0.0)
        sys.addaudithook(self._pause_before_change)

    def add(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        text = string_field(request, "value")
        if request.get("form") == ARTIFACT:
            with self._store.edit(key, create=True) as artifact:
                artifact.add_text(text)
            return {}
        pool = self._pool(key)
        while True:
            before = pool.get(key)
            if pool.swap(key, before, encode([*(decode(before) if before else []), text])):
                return {}

    def remove(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        if request.get("form") == ARTIFACT:
            self._store.remove(key)
        else:
            self._pool(key).delete(key)
        return {}

    def list(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        with contextlib.suppress(NotFound):
            if request.get("form") == ARTIFACT:
                return {"values": self._store.load(key).texts}
            if record := self._pool(key).get(key):
                return {"values": decode(record)}
        return {"values": []}

    def _pool(self, key: str) -> FilesystemPool:
        with self._state:
            if key not in self._pools:
                self._pools[key] = self.resources.enter_context(
                    FilesystemPool(self._directory / f"pool-{key}")
                )
            return self._pools[key]

    # -- pausing --

    def pause(self, request: Request, timeout: float) -> dict[str, Any]:
        """Pause the next `count` operations after all their checks, before the system call that changes their list."""
        with self._state:
            self._to_pause = int(request["count"])
        return {}

    def await_paused(self, request: Request, timeout: float) -> dict[str, Any]:
        with self._state:
            if not self._state.wait_for(lambda: not self._to_pause, timeout):
                raise DeadlineExceeded(f"{self._to_pause} operations have not reached their change")
        return {}

    def resume(self, request: Request, timeout: float) -> dict[str, Any]:
        with self._state:
            self._to_pause = 0
            self._paused = 0
            self._state.notify_all()
        return {}

    def _pause_before_change(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event not in _CHANGES or not self._to_pause:
            return
        paths = [os.fspath(path) for path in arguments[:2] if isinstance(path, str | Path)]
        if event == "os.link" and Path(paths[0]) == Path(paths[1]).parent:
            return  # it only makes the client look the name up again
        if not any(path.endswith((".maif", ".rec")) and "/removed/" not in path for path in paths):
            return
        with self._state:
            if self._to_pause:
                self._to_pause -= 1
                self._paused += 1
                self._state.notify_all()
                self._state.wait_for(lambda: not self._paused)
