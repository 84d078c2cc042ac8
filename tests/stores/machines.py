"""Machines with keys, caches and secrets of their own, which one process imitates by changing its environment."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import laila
from laila import ReplicatedStore, SharedArtifactStore
from laila.artifacts import Artifact
from laila.cli.main import main
from laila.connection.opening import Storage
from laila.maif import create_maif
from laila.pools import SqlitePool
from laila.trust.keyring import Keyring
from tests.coordination.storages import opened_storage
from tests.peering.support import node

Store = SharedArtifactStore | ReplicatedStore
KINDS = ("shared", "replicated")


def artifact_with(*texts: str) -> Artifact:
    artifact = create_maif("writer")
    for text in texts:
        artifact.add_text(text)
    return artifact


def command(*words: object) -> int:
    return main(list(map(str, words)))


class Site:
    """The directories of one store of this kind on a volume, and the files of the machines that use it."""

    def __init__(self, root: Path, kind: str) -> None:
        self.root = root
        self.kind = kind
        self.volume = root / "volume"
        self.directories = [self.volume / name for name in ("a" if kind == "shared" else "abc")]
        for directory in self.directories:
            directory.mkdir(parents=True)

    @property
    def jobs(self) -> Storage:
        """What the agents share."""
        return self.volume / "jobs"

    def secret(self, name: str) -> Path:
        """Return the file of the secret with this name."""
        file = self.root / f"secret-{name}"
        if not file.exists():
            file.touch(0o600)
            file.write_text(laila.new_secret())
        return file

    @contextlib.contextmanager
    def machine(self, name: str, secret: str | None = "first") -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_STATE_DIR", str(self.root / name))
            patch.setenv("LAILA_SECRET_FILE", str(self.secret(secret)) if secret else "")
            yield

    def open(self, **options: Any) -> Store:
        if self.kind == "shared":
            return SharedArtifactStore(self.directories[0], **options)
        return ReplicatedStore(self.directories, **options)

    @contextlib.contextmanager
    def store_on(self, machine: str, secret: str | None = "first", **options: Any) -> Iterator[Store]:
        with self.machine(machine, secret), self.open(**options) as store:
            yield store

    def texts(self, name: str = "plan", secret: str | None = "first") -> list[str]:
        """Return what a machine reads that has written nothing."""
        with self.store_on("reader", secret) as store:
            return store.load(name).texts

    def file(self, name: str = "plan") -> Path:
        return self.directories[0] / f"{name}.maif"

    def save_plainly(self, artifact: Artifact, name: str = "plan") -> None:
        """Write an artifact without a store, as the programs of the seeds do."""
        for directory in self.directories:
            artifact.save(directory / f"{name}.maif", sign=True)

    def renew(self, old: str, new: str) -> int:
        return command(
            "secret",
            "renew",
            "--store",
            self.volume,
            "--secret-file",
            self.secret(new),
            "--also-accept",
            self.secret(old),
        )


class CombinedSite(Site, contextlib.ExitStack):
    """A store and agents in one place: a "directory", "sqlite", "postgres", "s3", "replicas" or "nodes".

    Sites with the same `root` have the same machines and secrets.
    """

    def __init__(self, root: Path, kind: str, name: str = "site") -> None:
        contextlib.ExitStack.__init__(self)
        self.root = root
        self.kind = kind
        self.volume = root / name
        self.address = str(self.volume)
        self._storage: Storage = self.volume
        self._replicas = ""
        self.accepted = Keyring([self.secret("first").read_text()])
        """The secrets of the nodes."""
        if kind == "nodes":
            policy, listener = self.enter_context(node("node", self.accepted))
            policy.memory.extend(SqlitePool(self.volume), "cluster")
            laila.activate_policy(self.enter_context(laila.Policy()))
            self.address = self._storage = f"laila://127.0.0.1:{listener.port}/cluster"
        elif kind != "directory":
            self.volume.mkdir()
            self._storage = self.enter_context(opened_storage(kind, self.volume))
            if isinstance(self._storage, str):
                self.address = self._storage
            elif kind == "sqlite":
                self.address = f"sqlite:{self.volume}/pool"
            elif kind == "replicas":
                self._replicas = ",".join(str(self.volume / name) for name in "abc")

    @property
    def jobs(self) -> Storage:
        return self._storage

    def open(self, **options: Any) -> SharedArtifactStore:
        return SharedArtifactStore(self._storage, **options)

    def renew(self, old: str, new: str) -> int:
        self.accepted.replace([self.secret(name).read_text() for name in (new, old)])
        return command(
            "secret",
            "renew",
            "--store",
            self.address,
            "--secret-file",
            self.secret(new),
            "--also-accept",
            self.secret(old),
        )

    def back_up(self, file: Path, *options: object) -> int:
        return command("backup", "create", file, "--store", self._replicas or self.address, *options)

    def restore(self, file: Path, *options: object) -> int:
        return command("backup", "restore", file, "--store", self._replicas or self.address, *options)
