"""Client programs on a shared volume: for artifacts, for locks and the values they protect, and for agents."""

from __future__ import annotations

import json
import os
import stat
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from laila.agents import DistributedAgent
from laila.artifacts import create_maif
from laila.errors import ArtifactError, ArtifactNotFound, LockTimeout
from laila.locks import Hold, connect
from laila.locks.flock import UnguardedFlockService
from laila.promises.clients.base import (
    ClientBase,
    Request,
    RequestRefused,
    decode_name,
    encode_name,
    option,
    string_field,
)
from laila.stores.shared import SharedArtifactStore
from laila.system.files.durable_files import closing, sync_directory

EXPIRY = 3600.0
"""The expiry of a trial's agents in seconds. They send no heartbeats, and must not expire while it runs."""
_LENGTH = 512
"""The minimum size in bytes of a protected value, so that a killed writer leaves no mixture of two lengths."""
LOCK_TIMEOUT = 4.0
"""Seconds that an operation waits for a lock. It is below its timeout, so that the answer reports the failed wait."""


class SharedClient(ClientBase):
    """A client for a shared store in the option `directory`. Every second read uses the cache."""

    ops = ("read", "write", "cas")

    def open(self, options: Mapping[str, str]) -> None:
        directory = option(options, "directory")
        self._store = self.resources.enter_context(SharedArtifactStore(directory, timeout=LOCK_TIMEOUT))
        self._turn = 0

    def write(self, request: Request, timeout: float) -> dict[str, Any]:
        artifact = create_maif("lab-check")
        artifact.add_text(json.dumps(request.get("value")))
        self._store.save(string_field(request, "key"), artifact)
        return {}

    def read(self, request: Request, timeout: float) -> dict[str, Any]:
        self._turn += 1
        load = self._store.load_cached if self._turn % 2 else self._store.load
        try:
            return {"value": json.loads(load(string_field(request, "key")).get_content_list()[-1]["text"])}
        except ArtifactNotFound:
            return {"value": None}
        except ArtifactError as error:
            # no client damages artifacts, so this is a wrong value and not a refusal
            return {"value": f"{type(error).__name__}: {error}"}

    def cas(self, request: Request, timeout: float) -> dict[str, Any]:
        """Add the text `new` to the artifact if its last text is `old`, under the artifact's lock."""
        key = string_field(request, "key")
        old = request.get("old")
        new = json.dumps(request.get("new"))
        with self._store.edit(key, create=True) as artifact:
            texts = artifact.get_content_list()
            same = (json.loads(texts[-1]["text"]) if texts else None) == old
            if same:
                artifact.add_text(new)
        return {"swapped": same}


class LocksClient(ClientBase):
    """A client for locks and the values that they protect.

    Options: `service` (a directory on the volume, or the address of a lock service) and `values` (a directory for plain
    files that only the locks protect). With `fsync=yes` those files survive a power loss.
    """

    ops: tuple[str, ...] = ("acquire", "release", "read", "write")

    def open(self, options: Mapping[str, str]) -> None:
        address = option(options, "service")
        # On an unsafe volume, the trial shows the harm that programs are spared by its refusal.
        service = UnguardedFlockService(address) if address.startswith("/") else connect(address)
        self._service = self.resources.enter_context(service)
        self._values = Path(options.get("values", ""))
        self._fsync = options.get("fsync") == "yes"
        if "values" in options:
            self._values.mkdir(parents=True, exist_ok=True)
            _share_with_group(self._values)
        else:
            self.ops = ("acquire", "release")
        self._shared: set[Path] = set()
        self._holds: dict[str, Hold] = {}
        self._issued: set[str] = set()
        """The locks that this program has held exclusively."""
        self.resources.callback(self._release_all)
        self._lock = threading.Lock()

    def acquire(self, request: Request, timeout: float) -> dict[str, Any]:
        key = string_field(request, "key")
        wait = float(request.get("wait") or 0.0)
        try:
            hold = self._service.lock(key).acquire(
                min(wait, timeout), shared=request.get("shared") is True, purpose="a trial of the lab"
            )
        except LockTimeout as error:
            raise RequestRefused(str(error)) from error
        with self._lock:
            self._holds[key] = hold
            if not hold.shared:
                self._issued.add(key)
        # This program may be the first after a power loss, which takes back the token that flock's readers get.
        is_promised = key in self._issued or self._service.kind != "flock"
        return {"token": hold.token if is_promised else None}

    def release(self, request: Request, timeout: float) -> dict[str, Any]:
        """Release the lock. Raises RequestRefused if it had already been lost."""
        with self._lock:
            hold = self._holds.pop(string_field(request, "key"), None)
        if hold is None:
            raise RequestRefused(f"{request.get('key')!r} is not held by this client")
        loss = hold.loss
        hold.release()
        if loss:
            raise RequestRefused(f"the lock was lost: {loss}")
        return {}

    def read(self, request: Request, timeout: float) -> dict[str, Any]:
        try:
            content = (self._values / encode_name(string_field(request, "key"))).read_bytes().strip()
        except FileNotFoundError:
            return {"value": None}
        try:
            return {"value": json.loads(content) if content else None}
        except ValueError:
            return {"value": content.decode("utf-8", "replace")}  # the checker says what is wrong with it

    def write(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write as an ordinary program does: open, write, close. No temporary file and no rename."""
        data = json.dumps(request.get("value")).encode().ljust(_LENGTH)
        path = self._values / encode_name(string_field(request, "key"))
        with closing(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666)) as file:
            if path not in self._shared:  # only once, because it refreshes the cache of a network volume
                _share_with_group(path)
                self._shared.add(path)
            os.write(file, data)
            if self._fsync:
                os.fsync(file)
                sync_directory(self._values)
        return {}

    def _release_all(self) -> None:
        for hold in self._holds.values():
            hold.release()


def _share_with_group(path: Path) -> None:
    """Let nodes that run as other users of the same group write there too."""
    with suppress(PermissionError):  # it belongs to one of them
        if not (mode := path.stat().st_mode) & stat.S_IWGRP:
            path.chmod(mode | stat.S_IWGRP)


class AgentsClient(ClientBase):
    """A client for agents in the option `directory`. Each element of the set `key` is an agent with a result."""

    ops = ("add", "list", "register", "heartbeat", "active")

    def open(self, options: Mapping[str, str]) -> None:
        self._root = Path(option(options, "directory"))
        self._readers: dict[str, DistributedAgent] = {}
        self._agents: dict[str, DistributedAgent] = {}
        self._lock = threading.Lock()

    def add(self, request: Request, timeout: float) -> dict[str, Any]:
        with DistributedAgent(
            encode_name(string_field(request, "value")),
            str(self._root / string_field(request, "key")),
            expiry=EXPIRY,
            timeout=timeout / 2,
        ) as agent:
            agent.register()
            agent.publish_result(agent.agent_id, {"of": agent.agent_id})
        return {}

    def list(self, request: Request, timeout: float) -> dict[str, Any]:
        reader = self._reader(string_field(request, "key"))
        done = {result["task_id"] for result in reader.results() if result["status"] == "ok"}
        names = [agent["agent_id"] for agent in reader.get_active_agents()]
        return {"values": [decode_name(name) for name in names if name in done]}

    def register(self, request: Request, timeout: float) -> dict[str, Any]:
        """Register the agent `value` with an `expiry` in seconds. It sends heartbeats only on request."""
        name = string_field(request, "value")
        directory = self._root / string_field(request, "key")
        agent = DistributedAgent(name, directory, expiry=request["expiry"], timeout=timeout / 2)
        self._agents[name] = self.resources.enter_context(agent)
        agent.register()
        return {}

    def heartbeat(self, request: Request, timeout: float) -> dict[str, Any]:
        self._agents[string_field(request, "value")].heartbeat()
        return {}

    def active(self, request: Request, timeout: float) -> dict[str, Any]:
        """List the active agents, as seen by this program's long-lived reader (`old`) and by a new one (`new`)."""
        key = string_field(request, "key")
        with DistributedAgent("lab-reader", self._root / key) as new:
            readers = {"old": self._reader(key), "new": new}
            return {
                age: [agent["agent_id"] for agent in by.get_active_agents()] for age, by in readers.items()
            }

    def _reader(self, key: str) -> DistributedAgent:
        with self._lock:
            if key not in self._readers:
                reader = DistributedAgent("lab-reader", str(self._root / key), expiry=EXPIRY)
                self._readers[key] = self.resources.enter_context(reader)
            return self._readers[key]
