"""Decides whether the disks of the leader and of a quorum have room for a write.

Each member reports its room with every message. The leader subtracts what a report cannot include yet: the *claims* of
the entries that are not applied, and the reservations of the large values that the member has not heard of.

A write that does not fit waits if the earlier ones may leave enough room, as they do when they fail or replace a value.
If only the leader lacks the room, it hands over. Otherwise the write is refused.
"""

from __future__ import annotations

from collections.abc import Callable

from laila.errors import Busy, NotLeader, StorageError
from laila.replication.member.exchange import Answer, Exchange
from laila.replication.member.footprint import footprint_of
from laila.replication.member.host import Host
from laila.replication.member.retention import WRITE, Retention, ValueLease
from laila.replication.protocol import Release
from laila.replication.raft.core import Raft
from laila.replication.raft.leader import ELECTION_TICKS, MAX_WITHHELD_BYTES, Leader
from laila.replication.storage.directory import Directory
from laila.replication.storage.table import Header


class Admission:
    """The room of a store during one term. `hand_over` is that of `Leadership`."""

    def __init__(
        self,
        raft: Raft,
        leader: Leader,
        directory: Directory,
        parts: tuple[Header, Exchange, Retention],
        host: Host,
        hand_over: Callable[[set[str]], bool],
    ) -> None:
        self._raft = raft
        self._leader = leader
        self._directory = directory
        self._header, self._exchange, self._retention = parts
        self._reservations = self._retention.reservations
        self._host = host
        self._hand_over = hand_over
        self._claims: dict[int, int] = {}
        """The bytes that each unapplied proposal needs, which the room that the members have reported may include."""
        self._claimed = 0
        self._spread: dict[bytes, ValueLease] = {}
        """The leases that the other members have too, and whose transactions are not in the log."""

    @property
    def room(self) -> int:
        """The bytes that this member and a quorum have left."""
        return min(self._exchange.room, self._room_of_quorum(self._room_of)) - self._claimed

    def require_room(self, size: int, *, frees_space: bool = False, lease: ValueLease | None = None) -> None:
        """Raise StorageError if the members lack the disk space for a write, or NotLeader or Busy if it must wait.

        What `frees_space` may use half of the reserve. A client's word must not be enough to fill the disks.
        """
        reservations = self._reservations
        wanted = size - self._directory.reserve // 2 if frees_space else size
        if wanted <= self._exchange.least_room - self._claimed - reservations.total:
            return
        # Writes that have their room must not wait for each other.
        is_admitted = lease in reservations.sizes
        room_of = self._reported_by if is_admitted else self._room_of
        of_quorum = self._room_of_quorum(room_of)
        room = min(self._exchange.room, of_quorum)
        if wanted <= room - self._claimed:
            return
        if wanted <= room:
            raise NotLeader("the disks are nearly full, so this write waits for the earlier ones")
        reservations.suspect_writers()
        if self._exchange.room + reservations.returning < wanted <= of_quorum:
            answers, _ = self._exchange.answers()
            if self._hand_over({answer.sender.id for answer in answers if room_of(answer) >= wanted}):
                raise NotLeader("this member's disk is full, so it hands over")
        if wanted <= room + reservations.returning + (0 if is_admitted else self._held_by_others(lease)):
            raise Busy(
                f"nothing was stored: other writes still hold the room for {size:,} bytes; try again when they have "
                "ended, or enlarge the disks"
            )
        if any(not one.heard and one.silent < ELECTION_TICKS for one in self._leader.followers.values()):
            raise NotLeader("a new leader has not heard from all members how much room they have")
        raise self._no_room(size, wanted, room_of)

    def claim(self, index: int, size: int) -> None:
        self._claims[index] = size
        self._claimed += size

    def applied(self, index: int) -> None:
        self._claimed -= self._claims.pop(index, 0)

    def spreading(self, token: bytes) -> None:
        """Note that the other members are asked to fetch the values of a lease."""
        if lease := self._retention.renew(WRITE, token):
            lease.spread_at = min(lease.spread_at, self._host.now())
            self._spread[token] = lease

    def proposed(self, token: bytes) -> None:
        """Note that a lease's transaction is in the log, so that each member ends the lease by itself."""
        self._spread.pop(token, None)

    def release(self, token: bytes) -> None:
        """Have the other members end a lease."""
        self._spread.pop(token, None)
        request = Release(self._directory.identity.store, token, from_leader=True)
        for id in self._leader.followers:
            self._host.send(self._exchange.address_of(id), request, lambda _: None)

    def tick(self) -> None:
        for token in [token for token, lease in self._spread.items() if lease.has_ended]:
            self.release(token)

    def end(self) -> None:
        """Discard the incomplete uploads, which their clients begin again at the next leader."""
        for lease in list(self._reservations.sizes):
            if lease.key[0] == WRITE and lease.unwritten:
                self._retention.end(*lease.key)
        self._reservations.suspect_writers()

    def _held_by_others(self, lease: ValueLease | None) -> int:
        """Return the most bytes by which the room may grow when the other writers have ended."""
        # A piece that is being written may count twice: as promised, and in the measurement of the disk.
        held = self._reservations.total + self._reservations.unwritten
        if lease is None or not lease.values:  # or else two such writers could wait for each other
            held += self._reservations.unreserved()
        return held

    def _room_of_quorum(self, room_of: Callable[[Answer], int]) -> int:
        answers, needed = self._exchange.answers()
        rooms = [self._exchange.room]
        for answer in sorted(answers, key=lambda answer: -answer.sender.room):
            if len(rooms) > needed and answer.sender.room <= rooms[needed]:
                break  # a full member may lack many entries, which each write would have to decode
            rooms = sorted([*rooms, room_of(answer)], reverse=True)
        return rooms[min(needed, len(answers))]

    def _reported_by(self, answer: Answer) -> int:
        """Return what a follower has reported, less the applied entries that may have been withheld from it."""
        log = self._raft.log
        last = max(answer.sender.last, log.base)
        missed = max(0, self._header.applied.position - last)
        return answer.sender.room - sum(
            map(footprint_of, log.slice(last + 1, 2 * MAX_WITHHELD_BYTES)[:missed])
        )

    def _room_of(self, answer: Answer) -> int:
        """Return a follower's room, less the large values that it had not been asked to fetch."""
        sizes = self._reservations.sizes
        unheard = sum(size for lease, size in sizes.items() if lease.spread_at >= answer.asked_at)
        return self._reported_by(answer) - unheard

    def _no_room(self, size: int, wanted: int, room_of: Callable[[Answer], int]) -> StorageError:
        rooms = {answer.sender.id: room_of(answer) for answer in self._exchange.answers()[0]}
        rooms[self._raft.id] = self._exchange.room
        answering = {self._raft.id, *(id for id, one in self._leader.followers.items() if one.active)}
        full = []
        silent = []
        for id, address, voter in self._raft.log.membership:
            if voter and (id not in answering or id not in rooms):
                silent.append(f"{address} does not answer")
            elif voter and rooms[id] < wanted:
                full.append(f"{address} has room for {max(0, rooms[id]):,}")
        advice = "enlarge the disks, or forget entries (a few at a time, since a removal needs room too)"
        if silent:
            advice = f"start the members that are down, {advice}"
        return StorageError(
            f"nothing was stored: there is no room for {size:,} more bytes on a majority of the replicas "
            f"({'; '.join(full + silent)}); {advice}",
            reason="ENOSPC",
            executed="no",
        )
