"""Measures load, add and save of an artifact with a long history, in a process that has loaded it before."""

from __future__ import annotations

import os
import time
import uuid

from laila.artifacts import Signer, Version, default_identity, layout
from laila.artifacts.artifact import now_us
from laila.artifacts.canonical import EMPTY, MerkleTree, content_hash
from laila.artifacts.contents import PendingBlock
from laila.artifacts.file_writer import FileIdentity, FileWriter
from laila.artifacts.provenance import Chain

from .laila_replicas import Laila
from .replica_contender import SERVERS
from .replica_works import SIZE, Settings, in_turns, middle
from .works import Numbers, check

NAME = "journal"


class HistoryWriter(FileWriter):
    """Writes in one pass the file that a save after each lineage block would leave. Those saves take minutes."""

    def _provenance(self, now: int) -> bytes:
        assert self.signer is not None
        chain, tree = Chain(self.identity.agent_id, self.signer.sign), MerkleTree()
        chain.genesis(self.identity.created, self.identity.file_id, self.identity.creator_id)
        for count, block in enumerate(self.drafts, 1):
            chain.added(now, layout.type_name(block.kind), block.digest, block.block_id, len(block.data))
            tree.add(block.digest)
            if block.metadata == layout.LINEAGE:
                chain.finalized(now, tree.root, count)
        return chain.finish()


def long_history(versions: int, signer: Signer) -> bytes:
    """Return an artifact in which each version has added one item."""
    identity = FileIdentity("bench", uuid.uuid4().bytes, uuid.uuid4().bytes, now_us())
    blocks, tree, parent = [], MerkleTree(), ""
    for sequence in range(1, versions + 1):
        version = Version(NAME, sequence, parent, 0, time.time(), (signer.certificate or b"").hex())
        for kind, data, metadata in (
            (b"BINA", os.urandom(SIZE), EMPTY),
            (b"META", version.encode(), layout.LINEAGE),
        ):
            blocks.append(PendingBlock(kind, data, metadata, uuid.uuid4().bytes, now_us()))
            tree.add(content_hash(data, metadata))
        parent = tree.root.hex()
    return HistoryWriter(identity, signer, blocks).to_bytes()


def history(contender: Laila, settings: Settings) -> Numbers:
    """Measure the milliseconds of a cycle, and of the first load, in which a node and the client verify everything."""
    store, versions = contender.store, settings.sizes.versions
    data = long_history(versions, Signer.of(default_identity(), contender.place.secret))
    for number in range(SERVERS):
        unfinished = contender.place.own(number) / NAME
        unfinished.write_bytes(data)
        unfinished.rename(contender.directory(number) / f"{NAME}.maif")

    def cycle(turn: int) -> None:
        artifact = store.load(NAME)
        artifact.add_binary(os.urandom(SIZE))
        check(store.save(NAME, artifact).sequence == versions + turn + 1, "the history was not continued")

    begin = time.perf_counter()
    store.load(NAME)
    first = time.perf_counter() - begin
    store.verify_replicas(NAME)  # or a node's first verification of the planted file would overlap the cycles
    times = in_turns({"cycle": cycle}, 3 * settings.seconds, fewest=3)["cycle"]
    return {
        "history.cycle": middle(times) * 1000,
        "history.first": first * 1000,
        "history.size": len(data) / 1e6,
    }
