"""Some directories, and clients of the register over them, without a membership that could change."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast

from laila.artifacts import Artifact, Signer, TrustSet, create_maif
from laila.errors import MembershipStale
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.configuration import Configuration, Member, Quorums
from laila.stores.replicated.model.quorum_call import ReplicaGroup
from laila.stores.replicated.model.replica import Replica, ReplicaIdentity
from laila.stores.replicated.model.time_limit import TimeLimit
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.model.versions import VersionInfo
from laila.stores.replicated.register import artifact_writes
from laila.stores.replicated.register.entries import Entries
from laila.stores.replicated.register.proposer import VersionProposer
from laila.stores.replicated.register.quorum_register import QuorumRegister
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.stores.replicated.faulty import Faulty

STORE = "5" * 32


@dataclass
class Client:
    """One program that saves and loads."""

    register: QuorumRegister
    signer: Signer
    trust: TrustSet
    owed: set[tuple[str, str]]

    def __post_init__(self) -> None:
        self.proposer = VersionProposer(self.register)
        self.entries = Entries(self.proposer, lambda: nullcontext(self.limit()))

    def save(self, name: str, text: str) -> Artifact:
        artifact = create_maif("writer")
        artifact.add_text(text)
        return self.save_artifact(name, artifact)

    def save_artifact(self, name: str, artifact: Artifact) -> Artifact:
        artifact_writes.save(self.proposer, name, artifact, self.signer, self.limit())
        return artifact

    def forget(self, name: str) -> None:
        assert artifact_writes.forget(self.proposer, name, self.signer, self.limit())

    def limit(self) -> TimeLimit:
        return TimeLimit(self.register.timeout, self.register.timeouts)

    def load(self, name: str) -> Artifact | None:
        """None when there is none, or it was forgotten."""
        copy = self.register.read(name)
        return None if copy is None or copy.info.gone else copy.artifact(self.trust)

    def text(self, name: str) -> str | None:
        artifact = self.load(name)
        return None if artifact is None else str(artifact.get_content_list()[0]["text"])


@dataclass
class Cluster:
    """`replicas` by member id, each behind a fault that does nothing yet."""

    view: Configuration
    replicas: dict[str, Faulty]
    signer: Signer
    trust: TrustSet
    rebuilding: set[str] = field(default_factory=set)
    _groups: list[ReplicaGroup] = field(default_factory=list)

    def client(self, signer: Signer | None = None, *, timeout: float = 20.0) -> Client:
        group = ReplicaGroup(dict(self.replicas))
        self._groups.append(group)
        owed: set[tuple[str, str]] = set()
        lock = threading.Lock()

        def record_hint(id: str, name: str) -> None:
            with lock:
                owed.add((id, name))

        register = QuorumRegister(self.members(group, timeout), record_hint)
        return Client(register, signer or self.signer, self.trust, owed)

    def members(self, group: ReplicaGroup, timeout: float = 20.0) -> MemberConnections:
        return cast(MemberConnections, Members(self, group, timeout))

    def plant(self, name: str, sequence: int, *ids: str, gone: bool = False, size: int = 0) -> VersionInfo:
        """Put one version to these replicas only, as a history of accidents would have left it there."""
        artifact = create_maif("writer")
        if not gone:
            artifact.add_text(f"{name} {sequence}")
            if size:
                artifact.add_binary(random.Random(1).randbytes(size))  # noqa: S311  # not to be packed
        artifact.name_as(name, sequence=sequence, tombstone=gone)
        with VersionFile.encode(name, artifact, self.signer, self.trust) as copy:
            for id in ids:
                self.replicas[id].replica.put(copy, 1)
            return copy.info

    def file(self, id: str, name: str) -> Path:
        return Path(self.replicas[id].where) / f"{name}.maif"

    def close_clients(self) -> None:
        """Wait for what goes on in the background."""
        for group in self._groups:
            group.ask([], lambda id, replica: None, 0)
            group.close()
        self._groups.clear()


class Members:
    """As MemberConnections, for a membership that only the test changes."""

    def __init__(self, cluster: Cluster, group: ReplicaGroup, timeout: float) -> None:
        self.replicas = group
        self.timeout = timeout
        self.timeouts = group.timeouts
        self.trust = cluster.trust
        self._cluster = cluster

    @property
    def view(self) -> Configuration:
        return self._cluster.view

    def rebuilding(self, id: str) -> bool:
        return id in self._cluster.rebuilding

    def verified(self, id: str) -> bool:
        return True

    def verify_identity(self, view: Configuration, id: str, replica: Replica) -> None: ...

    def stale(self, error: MembershipStale) -> None: ...


@contextmanager
def cluster(root: Path, signer: Signer, trust: TrustSet, count: int = 3, **quorums: int) -> Iterator[Cluster]:
    ids = [f"{number:032x}" for number in range(count)]
    replicas = {id: Faulty(DirectoryReplica(root / f"replica-{id[-1]}", trust)) for id in ids}
    for id, replica in replicas.items():
        replica.set_identity(ReplicaIdentity(STORE, id))
    members = tuple(Member(id, replica.where) for id, replica in replicas.items())
    made = Cluster(Configuration(STORE, 1, members, quorums=Quorums(**quorums)), replicas, signer, trust)
    try:
        yield made
    finally:
        for replica in replicas.values():
            replica.release()
        made.close_clients()
        for replica in replicas.values():
            replica.close()
