"""A replica that one node serves and another asks, over a real link, both in this process."""

from __future__ import annotations

import itertools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.artifacts import Artifact, Signer, TrustSet
from laila.codec import Buffer
from laila.common.limits import Limits
from laila.macros.defaults import DefaultPolicy
from laila.peering.transport.identity import Identity
from laila.stores.replicated.model.configuration import Configuration, Member, encode
from laila.stores.replicated.model.replica import ReplicaIdentity
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import VersionFile
from laila.stores.replicated.remote.peer_replica import PeerReplica
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.peering.support import SECRET, node

WHERE = "laila://server/store"
SERVICE = "replica/store"
STORE = "5" * 32
ME = Identity.ephemeral()
TRUST = TrustSet([ME])
MIB = 1 << 20
CALM = Limits(dead_after=90.0, connect_timeout=60.0, request_timeout=180.0)
"""For tests that are about replicas: a machine with too much to do takes its time, and nobody is taken for dead."""

Handler = Callable[[Any, dict[str, Any], Sequence[Buffer]], Any]


def version(
    name: str, sequence: int = 1, size: int = 100, *, key: Identity = ME, gone: bool = False
) -> VersionFile:
    """A signed version of random bytes. Close it."""
    artifact = Artifact.create("writer")
    if not gone:
        artifact.add_binary(os.urandom(size))
    artifact.name_as(name, sequence=sequence, tombstone=gone)
    return VersionFile.encode(name, artifact, Signer(key), TrustSet([key]))


def membership(number: int) -> bytes:
    """A document of the store whose replica is served."""
    view = Configuration(STORE, number, (Member("1" * 32, "/one"),))
    return encode(view, Signer(ME), TRUST, by="a test")


def bytes_of(copy: VersionFile) -> bytes:
    return b"".join(bytes(piece) for _, piece in copy.chunks())


@dataclass
class Served:
    """Both sides. `answer` may be replaced, to look at or to change what the server does."""

    server: DefaultPolicy
    client: DefaultPolicy
    port: int
    directory: Path
    replica: DirectoryReplica
    service: ReplicaService
    peer: PeerReplica
    answer: Handler

    def before(self, op: str, act: Callable[[int], object]) -> None:
        """Call `act(n)` before the n-th request of that word, from 1 on, is answered."""
        count = itertools.count(1)

        def answer(caller: Any, fields: dict[str, Any], buffers: Sequence[Buffer]) -> Any:
            if fields.get("do") == op:
                act(next(count))
            return self.service(caller, fields, buffers)

        self.answer = answer


@contextmanager
def served(
    path: Path, *, timeout: float = 150.0, timeouts: Timeouts = DEFAULT_TIMEOUTS, blank: bool = False
) -> Iterator[Served]:
    with node("server", limits=CALM) as (server, protocol), node("client", limits=CALM) as (client, _):
        replica = DirectoryReplica(path, TRUST, where=WHERE)
        if not blank:
            replica.set_identity(ReplicaIdentity(STORE, "one"))
        service = ReplicaService(replica, TRUST, timeouts=timeouts, alive=server.communication.is_connected)
        client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)
        peer = PeerReplica(
            WHERE,
            lambda: client.communication.peers.named("server"),
            SERVICE,
            timeout=timeout,
            trust=TRUST,
        )
        found = Served(server, client, protocol.port, path, replica, service, peer, service)
        server.services.offer(SERVICE, lambda caller, fields, buffers: found.answer(caller, fields, buffers))
        try:
            yield found
        finally:
            peer.close()
            service.close()
            replica.close()
