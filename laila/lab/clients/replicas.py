"""A replicated store, through a program that is a peer of every node: registers, sets, and a replica's files.

The program reaches the same nodes as its own node, and none when its node is cut off. It signs with the identity of its
node.
"""

from __future__ import annotations

import hashlib
import json
import os
import signal
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.artifacts import create_maif
from laila.artifacts.trust import known_secret
from laila.common.host_port import split_address
from laila.errors import ArtifactNotFound, BadValue, DeadlineExceeded
from laila.lab.clients.base import ClientBase, Words, named, option, text, valued
from laila.lab.clients.node import CLIENT_NAME

if TYPE_CHECKING:
    from laila.macros.defaults import DefaultPolicy

JOIN = 40.0
"""Seconds until the links must be up."""


class Replicas(ClientBase):
    """Options: `nodes` (NAME=HOST:PORT, by commas), `links` (how many of them must be linked first; by default more
    than half), `replicas` (places, by commas), `patience` (seconds), `directory` (of the node's own replica).
    """

    ops = ("read", "write", "add", "remove", "list", "digest", "write_and_die", "repair")

    def open(self, options: Mapping[str, str]) -> None:
        from laila.macros.defaults import DefaultPolicy
        from laila.stores.replicated.store import ReplicatedStore

        nodes = dict(word.split("=", 1) for word in option(options, "nodes").split(",") if word)
        places = option(options, "replicas").split(",")
        self._directory = Path(option(options, "directory"))
        policy = self.resources.enter_context(DefaultPolicy(name=CLIENT_NAME))
        _join(policy, nodes, int(options.get("links", len(nodes) // 2 + 1)))
        patience = float(options.get("patience", "5"))
        self._store = self.resources.enter_context(ReplicatedStore(places, timeout=patience, policy=policy))

    def write(self, words: Words, timeout: float) -> dict[str, Any]:
        self._save(text(words, "key"), json.dumps(words.get("value")))
        return {}

    def read(self, words: Words, timeout: float) -> dict[str, Any]:
        try:
            return {"value": json.loads(self._store.load(text(words, "key")).get_content_list()[0]["text"])}
        except ArtifactNotFound:
            return {"value": None}

    def add(self, words: Words, timeout: float) -> dict[str, Any]:
        key, value = text(words, "key"), text(words, "value")
        self._save(f"{key}--{named(value)}", value)
        return {}

    def remove(self, words: Words, timeout: float) -> dict[str, Any]:
        self._store.forget(f"{text(words, 'key')}--{named(text(words, 'value'))}")
        return {}

    def list(self, words: Words, timeout: float) -> dict[str, Any]:
        prefix = f"{text(words, 'key')}--"
        names = [name.removeprefix(prefix) for name in self._store.names() if name.startswith(prefix)]
        found = [valued(name) for name in names]
        return {"values": found}

    def digest(self, words: Words, timeout: float) -> dict[str, Any]:
        """SHA-256 of every file in the node's own replica. Reads the directory itself, without a request to a node."""
        found = {}
        for path in sorted(self._directory.glob("*.maif")):
            try:
                found[path.stem] = hashlib.sha256(path.read_bytes()).hexdigest()[:32]
            except FileNotFoundError:
                continue  # it was replaced or forgotten meanwhile
        return {"digests": found}

    def write_and_die(self, words: Words, timeout: float) -> dict[str, Any]:
        """Write, and die of SIGKILL once the replica `at` (a place) has the version, before any other replica gets it.

        It replaces a private method of the store, because the public API has no way to stop halfway.
        """
        register, place = self._store._register, text(words, "at")
        put = register._put

        def put_and_die(view: Any, id: str, replica: Any, copy: Any) -> Any:
            if place not in [member.where for member in view if member.id == id]:
                time.sleep(timeout)
                raise DeadlineExceeded("this writer should have been killed by now")
            put(view, id, replica, copy)
            os.kill(os.getpid(), signal.SIGKILL)

        register._put = put_and_die  # type: ignore[method-assign]
        return self.write(words, timeout)

    def repair(self, words: Words, timeout: float) -> dict[str, Any]:
        """Let every replica verify all its files, and repair all names. Returns both reports as text."""
        return {"scrub": str(self._store.scrub()), "repair": str(self._store.repair())}

    def _save(self, name: str, value: str) -> None:
        artifact = create_maif("lab-check")
        artifact.add_text(value)
        self._store.save(name, artifact)


def _join(policy: DefaultPolicy, nodes: Mapping[str, str], needed: int) -> None:
    """Keep a link to every node (name to `host:port`), and wait until `needed` of them are up."""
    secret = known_secret()
    if secret is None:
        raise BadValue("LAILA_SECRET_FILE names no secret, so every node refuses this program")
    until = time.monotonic() + JOIN
    for address in nodes.values():
        policy.communication.maintain(*split_address(address), secret)
    while len(up := {link.peer_name for link in policy.communication.links() if link.state == "up"}) < needed:
        if time.monotonic() > until:
            raise DeadlineExceeded(f"no link to {', '.join(sorted(set(nodes) - up))}")
        time.sleep(0.02)
