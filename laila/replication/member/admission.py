"""Decides whether the disks of the leader and of a quorum have space for a write.

A committed entry must be applied, so a write that would fill a disk has to be refused before it enters the log. The
leader knows the other disks only from reports, which are always a little old. The terms are:

    reported(m)   the free bytes in the last message of member m, beyond the reserve of its disk
    withheld(m)   the footprint of the entries that the leader has applied, but m had not received by then
    unheard(m)    the reservations for large values that m was not yet asked to fetch by then
    claimed       the footprint of the entries in the log that the leader has not applied yet

    free(m)   = reported(m) - withheld(m) - unheard(m)
    available = min(free(leader), the free(m) that a quorum reaches) - claimed

The invariant is that a write enters the log only if its size is at most `available`.

Suppose that A leads with 90 MB free, B reports 50 MB and C 10 MB, and 20 MB are claimed. A and B are a quorum, so 30 MB
are available. A write of 25 MB is admitted, although C will fall behind. One of 40 MB gets `Busy`, because claims are
estimates and may be returned; its client tries again. One of 60 MB is refused with `StorageError`, unless unfinished
uploads hold the difference. If only A lacked the space, it would hand over to a member that has it.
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
    """The free space of a store during one term. `hand_over` is that of `Leadership`."""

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
        """The bytes that each unapplied proposal needs, which the space that the members have reported may include."""
        self._claimed = 0
        self._spread: dict[bytes, ValueLease] = {}
        """The leases that the other members have too, and whose transactions are not in the log."""

    @property
    def free_bytes(self) -> int:
        """The bytes that this member and a quorum have left."""
        return min(self._exchange.free_bytes, self._free_bytes_of_quorum(self._free_bytes_of)) - self._claimed

    def require_space(self, size: int, *, frees_space: bool = False, lease: ValueLease | None = None) -> None:
        """Raise StorageError if the members lack the disk space for a write, Busy if it must wait, or NotLeader.

        A write that `frees_space` may use only half of the reserve, so a client cannot use it up with that claim.
        """
        reservations = self._reservations
        wanted = size - self._directory.reserve // 2 if frees_space else size
        if wanted <= self._exchange.least_free_bytes - self._claimed - reservations.total:
            return
        # Writes that have their space must not wait for each other.
        is_admitted = lease in reservations.sizes
        free_bytes_of = self._reported_by if is_admitted else self._free_bytes_of
        of_quorum = self._free_bytes_of_quorum(free_bytes_of)
        free_bytes = min(self._exchange.free_bytes, of_quorum)
        if wanted <= free_bytes - self._claimed:
            return
        if wanted <= free_bytes:
            raise Busy("the disks are nearly full, so this write waits for the earlier ones")
        reservations.suspect_writers()
        if self._exchange.free_bytes + reservations.returning < wanted <= of_quorum:
            answers, _ = self._exchange.answers()
            if self._hand_over({answer.sender.id for answer in answers if free_bytes_of(answer) >= wanted}):
                raise NotLeader("this member's disk is full, so it hands over")
        if wanted <= free_bytes + reservations.returning + (
            0 if is_admitted else self._held_by_others(lease)
        ):
            raise Busy(
                f"nothing was stored: other writes still hold the space for {size:,} bytes; try again when they have "
                "ended, or enlarge the disks"
            )
        if any(not one.heard and one.silent < ELECTION_TICKS for one in self._leader.followers.values()):
            raise Busy("a new leader has not heard from all members how much space they have")
        raise self._no_space(size, wanted, free_bytes_of)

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
        """Return the most bytes by which the space may grow when the other writers have ended."""
        # A piece that is being written may count twice: as promised, and in the measurement of the disk.
        held = self._reservations.total + self._reservations.unwritten
        if lease is None or not lease.values:  # or else two such writers could wait for each other
            held += self._reservations.unreserved()
        return held

    def _free_bytes_of_quorum(self, free_bytes_of: Callable[[Answer], int]) -> int:
        answers, needed = self._exchange.answers()
        largest = [self._exchange.free_bytes]
        for answer in sorted(answers, key=lambda answer: -answer.sender.free_bytes):
            if len(largest) > needed and answer.sender.free_bytes <= largest[needed]:
                break  # a full member may lack many entries, which each write would have to decode
            largest = sorted([*largest, free_bytes_of(answer)], reverse=True)
        return largest[min(needed, len(answers))]

    def _reported_by(self, answer: Answer) -> int:
        """Return what a follower has reported, less the applied entries that may have been withheld from it."""
        log = self._raft.log
        last = max(answer.sender.last, log.base)
        missed = max(0, self._header.applied.position - last)
        return answer.sender.free_bytes - sum(
            map(footprint_of, log.slice(last + 1, 2 * MAX_WITHHELD_BYTES)[:missed])
        )

    def _free_bytes_of(self, answer: Answer) -> int:
        """Return a follower's free space, less the large values that it had not been asked to fetch."""
        sizes = self._reservations.sizes
        unheard = sum(size for lease, size in sizes.items() if lease.spread_at >= answer.asked_at)
        return self._reported_by(answer) - unheard

    def _no_space(self, size: int, wanted: int, free_bytes_of: Callable[[Answer], int]) -> StorageError:
        free = {answer.sender.id: free_bytes_of(answer) for answer in self._exchange.answers()[0]}
        free[self._raft.id] = self._exchange.free_bytes
        answering = {self._raft.id, *(id for id, one in self._leader.followers.items() if one.active)}
        full = []
        silent = []
        for id, address, voter in self._raft.log.membership:
            if voter and (id not in answering or id not in free):
                silent.append(f"{address} does not answer")
            elif voter and free[id] < wanted:
                full.append(f"{address} has space for {max(0, free[id]):,}")
        advice = "enlarge the disks, or forget entries (a few at a time, since a removal needs space too)"
        if silent:
            advice = f"start the members that are down, {advice}"
        return StorageError(
            f"nothing was stored: there is no space for {size:,} more bytes on a majority of the replicas "
            f"({'; '.join(full + silent)}); {advice}",
            reason="ENOSPC",
            executed="no",
        )
