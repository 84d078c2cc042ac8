"""Programs that open one store on disks in memory, each with links of its own that can be cut at any call."""

from __future__ import annotations

import contextlib
import threading
import warnings
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from laila.artifacts import Signer, TrustSet
from laila.errors import StorageError
from laila.stores.replicated.members.bootstrap import Bootstrap, MembershipDiffers
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.members.reconfiguration import Reconfiguration
from laila.stores.replicated.model.configuration import Configuration, Quorums, SignedMembership, place
from laila.stores.replicated.model.quorum_call import ReplicaGroup
from tests.stores.replicated.memory_replica import Disk, MemoryReplica


class Links:
    """A program's way to all replicas; after `limit` calls nothing gets through any more, as if it had been killed."""

    def __init__(self, limit: int | None = None) -> None:
        self._left = limit
        self._mutex = threading.Lock()
        self.cut = False

    def pass_through(self, what: str) -> None:
        with self._mutex:
            if self._left is None:
                return
            self._left -= 1
            if self._left < 0:
                self.cut = True
                raise StorageError("this program was killed")


@dataclass
class Program:
    """A store as one program has it open."""

    replicas: ReplicaGroup
    members: MemberConnections
    changes: Reconfiguration
    caught_up: list[Configuration]

    @property
    def view(self) -> Configuration:
        return self.members.view

    @property
    def wheres(self) -> list[str]:
        return [member.where for member in self.view.members]


class World:
    """Disks by place."""

    def __init__(self, signer: Signer, trust: TrustSet) -> None:
        self.signer = signer
        self.trust = trust
        self.disks: dict[str, Disk] = defaultdict(Disk)

    def replica(self, where: str, links: Links | None = None) -> MemoryReplica:
        replica = MemoryReplica(where, self.trust, self.disks[place(where)])
        if links is not None:
            replica.before = links.pass_through  # type: ignore[method-assign]
        return replica

    @contextmanager
    def program(
        self,
        wheres: Sequence[str],
        links: Links | None = None,
        *,
        quorums: Quorums | None = None,
        catch_up: Callable[[Configuration], None] = lambda view: None,
        timeout: float = 30.0,
        by: str = "",
        differs: bool = False,
    ) -> Iterator[Program]:
        def open(where: str) -> MemoryReplica:
            return self.replica(where, links)

        with contextlib.ExitStack() as stack:
            if differs:  # not safe under threads, so only where it is needed
                stack.enter_context(warnings.catch_warnings())
                warnings.simplefilter("ignore", MembershipDiffers)
            members = Bootstrap(
                [open(where) for where in wheres],
                open,
                signer=self.signer,
                trust=self.trust,
                quorums=quorums or Quorums(),
                timeout=timeout,
            ).run()
        caught_up: list[Configuration] = []

        def noted(view: Configuration) -> None:
            caught_up.append(view)
            catch_up(view)

        changes = Reconfiguration(members, signer=self.signer, catch_up=noted, by=by)
        try:
            yield Program(members.replicas, members, changes, caught_up)
        finally:
            members.close()

    def check(self) -> dict[int, SignedMembership]:
        """All that was ever learned, by number: one document each, and every one follows the one before."""
        found: dict[int, SignedMembership] = {}
        for disk in self.disks.values():
            for data in disk.learned:
                document = SignedMembership.read(data, self.trust)
                number = document.view.number
                assert found.setdefault(number, document).data == data, f"two documents have number {number}"
        for number, document in found.items():
            if number - 1 in found:
                before = found[number - 1].view
                assert (before.next == ()) or document.view.members in (before.next, before.members)
                assert before.next or before.members == document.view.members
        assert len({document.view.store for document in found.values()}) <= 1
        return found

    def numbers(self) -> dict[str, int]:
        """Which membership each disk knows."""
        return {
            where: 0
            if disk.document is None
            else SignedMembership.read(disk.document, self.trust).view.number
            for where, disk in self.disks.items()
        }
