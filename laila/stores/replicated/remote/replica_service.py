"""The service `replica/NAME`, through which a node serves a replica to its peers.

Rules
- Every value from a peer is validated. An invalid request is refused with a reason, and has no effect.
- Every version is verified here before it is put into the replica: by its digest if it is an entry or comes from its
  writer (delegation.py), and in full otherwise.
- Answers are bounded: long lists are sent in pages, and large copies in pieces. Scrubs run in short turns, so that they
  do not starve other calls of threads.
- An open transfer or scrub belongs to the peer that started it, and has a random token. Their number and size are
  limited. One that has been idle for some time, or whose peer is gone, is dropped, and its file is closed once no call
  uses it. A peer that is killed midway therefore leaves nothing behind.
"""

from __future__ import annotations

import bisect
import contextlib
import secrets
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from itertools import accumulate
from typing import Any

from laila.artifacts import TrustSet
from laila.artifacts.trust import CertifiedKey, digest_certificates
from laila.codec import Buffer
from laila.common.system.durable_files import storage_error
from laila.common.timers import call_later
from laila.errors import (
    ArtifactCorrupt,
    BadValue,
    Busy,
    Closed,
    LailaError,
    LimitExceeded,
    MixedReplicas,
    StorageError,
)
from laila.peering.long_poll import MAX_HOLD, LongPoll
from laila.peering.services import Caller
from laila.peering.wire.messages import ServiceAnswer
from laila.stores.replicated.model.paxos import is_founding_vote
from laila.stores.replicated.model.replica import (
    MAX_BATCHED_SIZE,
    Health,
    MerkleNode,
    NodeReport,
    Replica,
    next_scrub_results,
)
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.model.versions import Found, Tag, VersionInfo, is_entry
from laila.stores.replicated.remote.delegation import certificate_in, is_valid
from laila.stores.replicated.remote.replica_messages import (
    BUFFERS,
    MAX_ANSWER_SIZE,
    MAX_LISTED,
    MAX_NAMES,
    MAX_TRANSFER_SIZE,
    OPERATIONS,
    PAGE,
    check_size,
    decode,
    encode,
    same_file,
)

MAX_HUNG_CALLS = 12
"""The maximum number of hung calls. Further ones are refused, so that the node keeps threads for its other services."""
MAX_CHECKS = 2
"""The maximum number of concurrent checks of stored bytes."""
MAX_PROBES = 4
"""The maximum number of concurrent probes of the other members. Each occupies a thread while a member hangs."""
MAX_PER_PEER = 8
"""The maximum number of open uploads, downloads or scrubs of one peer."""
MAX_AWAITED = 64 * MAX_NAMES
"""The maximum number of names in all held `wait` requests."""
MAX_TOTAL = 64
_SWEEPS = 12
"""How many times per `Timeouts.transfer_idle` expired items are swept."""
UPLOADS, DOWNLOADS, SCRUBS = "uploads", "downloads", "scrubs"

ClientId = tuple[str, str]
"""The id of the calling peer, and that of the origin if the peer is relaying, or ""."""


@dataclass(eq=False, repr=False)
class ReplicaService:
    """The handler of the service `replica/NAME`. Close it before the replica, which its owner closes.

    `trust` has the trusted signers. `alive` tells whether a peer is connected, so that the transfers of a lost peer are
    dropped early. `probe_members(seconds)` runs the function of that name in reachability.py.
    """

    replica: Replica
    trust: TrustSet
    timeouts: Timeouts = DEFAULT_TIMEOUTS
    alive: Callable[[str], bool] = lambda peer: True
    probe_members: Callable[[float], Mapping[str, str]] = lambda seconds: {}

    def __post_init__(self) -> None:
        self.counts = Counter[str]()
        """Counters since the start: `puts` (verified versions, newer or not), `fetches`, `bytes_in` and `bytes_out`."""
        self._certificate_digest: tuple[list[CertifiedKey] | None, str] = (None, "")
        self._awaited = 0
        self._clients: frozenset[str] = frozenset()
        self._counting = threading.Lock()
        self._running: dict[int, float] = {}
        self._checks = threading.BoundedSemaphore(MAX_CHECKS)
        self._probing = threading.BoundedSemaphore(MAX_PROBES)
        self.transfers = Transfers(self.timeouts, self.alive)
        self.taken: Callable[[str], None] = lambda name: None
        """Called with the name of each version that was stored."""
        self.peer_with_store: Callable[[], str | None] = lambda: None
        """Returns the address of a peer whose replica of the same name belongs to a store, if there is one."""
        self.node_report: Callable[[list[str]], Mapping[str, str]] = lambda clients: asdict(NodeReport())
        """Returns the fields of the node's `NodeReport`."""

    def __call__(
        self, caller: Caller, request: Mapping[str, Any], buffers: Sequence[Buffer] = ()
    ) -> ServiceAnswer | LongPoll:
        """Answer one request. Raises BadValue for an invalid one, and whatever the replica raises."""
        thread = self._enter()
        try:
            return self._answer(caller, request, buffers)
        except (LailaError, FileNotFoundError):
            raise
        except OSError as error:
            raise storage_error("serve this replica", error) from error
        finally:
            del self._running[thread]

    def _answer(
        self, caller: Caller, request: Mapping[str, Any], buffers: Sequence[Buffer]
    ) -> ServiceAnswer | LongPoll:
        op = request.get("do")
        operation = OPERATIONS.get(op) if type(op) is str else None
        if operation is None:
            raise BadValue(f"a replica has no operation {str(op)[:32]!r}; it has {', '.join(OPERATIONS)}")
        values = decode(operation.request, request, buffers, f"the request {op!r}", BadValue).values()
        if operation.method.startswith("_"):
            client = caller.node_id, caller.origin[0] if caller.origin is not None else ""
            answer = getattr(self, operation.method)(client, *values)
        else:
            answer = getattr(self.replica, operation.method)(*values)
        if isinstance(answer, LongPoll):
            return answer
        if len(operation.answer) < 2:
            answer = dict.fromkeys(operation.answer, answer)
        return ServiceAnswer(*encode(operation.answer, answer))

    def close(self) -> None:
        """Drop all transfers and scrubs. Idempotent."""
        self.transfers.close()

    def clients(self) -> list[str]:
        """Return the ids of the connected peers that use this replica."""
        return list(filter(self.alive, self._clients))

    # -- identity and key certificates --

    def _identity(self, client: ClientId) -> dict[str, Any]:
        if client[0] not in self._clients:  # every client asks this first
            with self._counting:
                self._clients = frozenset([client[0], *self.clients()])
        identity = self.replica.identity()
        found = self.replica.certificates()
        if (
            found is not self._certificate_digest[0]
        ):  # while they are unchanged, the replica returns the same list
            self._certificate_digest = found, digest_certificates(found)
        return {
            "identity": identity,
            "certificates": self._certificate_digest[1],
            "home": identity.at_home,
            "promises": True,
        }

    def _reach(self, client: ClientId, milliseconds: int) -> list[tuple[str, str]]:
        if not self._probing.acquire(blocking=False):
            raise Busy(
                f"{MAX_PROBES} probes of the other members are already running here; try again in a moment"
            )
        try:
            return list(self.probe_members(milliseconds / 1000).items())
        finally:
            self._probing.release()

    def _report(self, client: ClientId, clients: list[str]) -> Mapping[str, str]:
        return self.node_report(clients)

    def _swap_ballot(self, client: ClientId, before: bytes | None, after: bytes) -> bool:
        if before is None and is_founding_vote(after) and (peer := self.peer_with_store()):
            raise MixedReplicas(
                f"this replica is blank, and its peer {peer} has a store of this name, so no second store is created "
                "here; list that peer too, or use a different name for the replicas of another store"
            )
        return self.replica.swap_ballot(before, after)

    def _certificates(self, client: ClientId, at: int) -> dict[str, Any]:
        found = self.replica.certificates()
        return {"certificates": found[at : at + PAGE], "more": at + PAGE < len(found)}

    # -- versions --

    def _wait(
        self, client: ClientId, names: list[str], number: int, known: list[Found]
    ) -> list[Found] | LongPoll:
        """Return the states of the names if they differ from `known`. Otherwise hold the request until a put."""
        if len(names) != len(known):
            raise BadValue(f"{len(names)} names and {len(known)} states do not match")
        poll, subscriptions = LongPoll(MAX_HOLD), self.replica.subscriptions
        release = partial(poll.end, {"found": None})
        cancel_timer = call_later(poll.seconds, release)

        def unsubscribe(_: object) -> None:
            cancel_timer()
            self._count_awaited(-len(names))
            for name in names:
                subscriptions.remove(name, release)

        for name in names:  # before the stat, so that no put falls between the two
            subscriptions.add(name, release)
        poll.add_done_callback(unsubscribe)
        try:
            if self._count_awaited(len(names)) > MAX_AWAITED:
                raise Busy(f"clients are waiting for {MAX_AWAITED} names here already; try again later")
            found = self.replica.stat(names, number)
        except BaseException:
            release()
            raise
        if list(map(_tag_or_none, found)) == list(map(_tag_or_none, known)):
            return poll
        release()
        return found

    def _count_awaited(self, change: int) -> int:
        with self._counting:
            self._awaited += change
            return self._awaited

    def _fetch(self, client: ClientId, name: str, number: int) -> dict[str, Any]:
        copy = self.replica.fetch(name, number)
        if copy is None:
            return {"info": None}
        answer: dict[str, Any] = {BUFFERS: self._sent(copy, 0, min(copy.size, CHUNK)), "info": copy.info}
        if copy.size > CHUNK:
            answer["download"] = self.transfers.begin(client, DOWNLOADS, copy, copy.size)
        self._note(fetches=1)
        return answer

    def _look_up(self, client: ClientId, names: list[str], number: int) -> dict[str, Any]:
        answers = self.replica.look_up(names, number)
        data = [
            bytes(one.read(0, one.size))
            if isinstance(one, VersionFile) and one.size <= MAX_BATCHED_SIZE
            else None
            for one in answers
        ]
        sizes = [len(piece) for piece in data if piece is not None]
        self._note(fetches=len(sizes), bytes_out=sum(sizes))
        return {"found": [one.info if isinstance(one, VersionFile) else one for one in answers], "data": data}

    def _read(self, client: ClientId, download: str, at: int, count: int) -> Buffer:
        _require_piece(count)
        with self.transfers.use(client, DOWNLOADS, download) as copy:
            if at + count > copy.size:
                raise BadValue(
                    f"a piece of {count} bytes at offset {at} lies outside the {copy.size} bytes of the copy"
                )
            return self._sent(copy, at, count)

    def _release(self, client: ClientId, download: str, number: int) -> None:
        with self.transfers.use(client, DOWNLOADS, download) as copy:
            # This raises MembershipStale if the membership has changed during the transfer.
            self.replica.stat([copy.name], number)
        self.transfers.drop(client, download)

    def _put(
        self,
        client: ClientId,
        data: Buffer,
        name: str,
        number: int,
        info: VersionInfo,
        delegation: bytes | None,
    ) -> VersionInfo:
        size = _size_of_put(data)
        return self._store([self._received(client, name, info, data, delegation)], number, size)[0]

    def _puts(
        self,
        client: ClientId,
        data: Buffer,
        names: list[str],
        number: int,
        infos: list[VersionInfo],
        delegations: list[bytes | None] | None,
    ) -> list[VersionInfo]:
        size, view = _size_of_put(data), memoryview(data).cast("B")
        ends, delegations = (
            list(accumulate(info.size for info in infos)),
            delegations or [None] * len(names),
        )
        if not len(names) == len(infos) == len(delegations) or ends[-1:] != [size]:
            raise BadValue(
                f"{len(names)} names, {len(infos)} versions, {len(delegations)} delegations and {size} bytes do not "
                "match"
            )
        copies = [
            self._received(client, name, info, view[end - info.size : end], delegation)
            for name, info, end, delegation in zip(names, infos, ends, delegations, strict=True)
        ]
        return self._store(copies, number, size)

    def _begin(self, client: ClientId, name: str, number: int, info: VersionInfo) -> dict[str, Any]:
        check_size(info.size)
        there = self.replica.stat([name], number)[0]
        if isinstance(there, VersionInfo) and there.tag >= info.tag:
            return {"info": there}
        arriving = self.replica.receive(name, info.size), info
        return {"upload": self.transfers.begin(client, UPLOADS, arriving, info.size)}

    def _piece(self, client: ClientId, piece: Buffer, upload: str, at: int) -> None:
        size = memoryview(piece).nbytes
        _require_piece(size)
        with self.transfers.use(client, UPLOADS, upload) as (arriving, _):
            arriving.write(at, piece)
        self._note(bytes_in=size)

    def _end(self, client: ClientId, token: str, number: int, delegation: bytes | None) -> VersionInfo:
        with self.transfers.use(client, UPLOADS, token, alone=True) as (arriving, info):
            self.transfers.drop(client, token)
            copy = _announced(arriving.seal(None), info)
            (copy.require_digest if _delegated(client, info, delegation) else copy.require)(self.trust)
            return self._store([copy], number)[0]

    def _drop(self, client: ClientId, token: str) -> None:
        self.transfers.drop(client, token)

    def _received(
        self, client: ClientId, name: str, info: VersionInfo, data: Buffer, delegation: bytes | None
    ) -> VersionFile:
        """Return the verified copy of a version that came in one piece. Raises ArtifactError."""
        if not (is_entry(name) or _delegated(client, info, delegation)) or len(data) != info.size:
            return _announced(VersionFile.of_bytes(name, data, self.trust), info)
        copy = VersionFile(
            name, info.under(info.tag.ballot), memoryview(data), certificate=certificate_in(delegation or b"")
        )
        copy.require_digest(self.trust)
        return copy

    def _store(self, copies: Sequence[VersionFile], number: int, size: int = 0) -> list[VersionInfo]:
        """Store verified copies. `size` is their total size, unless it was already counted."""
        found = self.replica.put_many(copies, number)
        self._note(puts=len(copies), bytes_in=size)
        for copy, there in zip(copies, found, strict=True):
            if there.tag == copy.info.tag:
                self.taken(copy.name)
        return found

    # -- repair and verification --

    def _branches(self, client: ClientId, prefixes: list[str]) -> list[MerkleNode]:
        """Return the first parts: at least one, and up to about `MAX_ANSWER_SIZE` bytes."""
        found: list[MerkleNode] = []
        weight = 0
        for branch in self.replica.branches(prefixes):
            weight += 64 + len(branch.branches) + 400 * len(branch.entries)
            if found and weight > MAX_ANSWER_SIZE:
                break
            found.append(branch)
        return found

    def _names(self, client: ClientId, number: int, after: str) -> dict[str, Any]:
        listing = self.replica.names(number)
        suspect = set(listing.suspect)
        page, more = _page(sorted([*listing.live, *suspect]), after)
        return {
            "names": [name for name in page if name not in suspect],
            "suspect": [name for name in page if name in suspect],
            "more": more,
        }

    def _quarantined(self, client: ClientId, after: str) -> dict[str, Any]:
        page, more = _page(self.replica.quarantined(), after)
        return {"names": page, "more": more}

    def _check(self, client: ClientId, name: str, number: int) -> Health:
        with self._check_permit():
            return self.replica.check(name, number)

    def _scrub(self, client: ClientId, run: str | None) -> dict[str, Any]:
        if run is None:
            return {"run": self.transfers.begin(client, SCRUBS, self.replica.scrub())}
        with self._check_permit(), self.transfers.use(client, SCRUBS, run, alone=True) as found:
            results, done = next_scrub_results(
                found, MAX_NAMES, self.timeouts.served_scrub_turn, self.timeouts.clock
            )
        if done:
            self.transfers.drop(client, run)
        return {"healths": results, "done": done}

    # -- limits and counters --

    @contextlib.contextmanager
    def _check_permit(self) -> Iterator[None]:
        if not self._checks.acquire(blocking=False):
            raise Busy(f"{MAX_CHECKS} checks of stored bytes are already running here; try again in a moment")
        try:
            yield
        finally:
            self._checks.release()

    def _enter(self) -> int:
        """Count a call of this thread, and return the thread's id. Raises StorageError if too many others hang."""
        now, thread = self.timeouts.clock.now(), threading.get_ident()
        if len(self._running) >= MAX_HUNG_CALLS:
            hanging = sum(now - since > self.timeouts.hung_call for since in list(self._running.values()))
            if hanging >= MAX_HUNG_CALLS:
                raise StorageError(
                    f"the disk of this replica does not answer: {hanging} calls have been waiting for it for more "
                    f"than {self.timeouts.hung_call:g} s; check the disk",
                    reason="ETIMEDOUT",
                )
        self._running[thread] = now
        return thread

    def _note(self, **counts: int) -> None:
        with self._counting:
            self.counts.update(counts)

    def _sent(self, copy: VersionFile, at: int, count: int) -> Buffer:
        data = copy.read(at, count)
        if len(data) != count:
            raise Closed(f"the file of {copy.name!r} was truncated while it was being read; start over")
        self._note(bytes_out=count)
        return data


def _delegated(client: ClientId, info: VersionInfo, delegation: bytes | None) -> bool:
    """Return whether a version comes directly from its writer, with no relay that could have changed it."""
    return delegation is not None and not client[1] and is_valid(delegation, info.tag.writer, client[0])


def _announced(copy: VersionFile, info: VersionInfo) -> VersionFile:
    """Return the copy. Raises ArtifactCorrupt unless it is this version."""
    copy = copy.under(info.tag.ballot)
    if not same_file(copy.info, info):
        raise ArtifactCorrupt(
            f"version {info.tag} of {copy.name!r} was announced, but {copy.info.tag} arrived", path=copy.name
        )
    return copy


def _tag_or_none(found: Found) -> Tag | None:
    return found.tag if isinstance(found, VersionInfo) else None


def _page(names: Sequence[str], after: str) -> tuple[Sequence[str], bool]:
    """Return the names after `after`, as many as fit into one answer, and whether there are more."""
    start = bisect.bisect_right(names, after)
    return names[start : start + MAX_LISTED], start + MAX_LISTED < len(names)


def _size_of_put(data: Buffer) -> int:
    size = memoryview(data).nbytes
    if size > CHUNK:
        raise LimitExceeded(
            f"{size} bytes in one put; a copy larger than {CHUNK} bytes must be sent in pieces, after `begin`",
            limit="CHUNK",
            allowed=CHUNK,
            got=size,
        )
    return size


def _require_piece(count: int) -> None:
    if not 0 < count <= CHUNK:
        raise BadValue(f"a piece must have from 1 to {CHUNK} bytes, not {count}")


@dataclass(slots=True)
class _Item:
    kind: str
    value: Any
    client: ClientId
    size: int
    last: float
    users: int = 0
    alone: bool = False
    """Whether its current user needs exclusive access."""


@dataclass(eq=False, repr=False)
class Transfers:
    """The open transfers and scrubs of all peers. Close it after use."""

    timeouts: Timeouts = DEFAULT_TIMEOUTS
    alive: Callable[[str], bool] = lambda peer: True

    def __post_init__(self) -> None:
        self._items: dict[str, _Item] = {}
        self._lock = threading.Lock()
        self._watched = False
        self._closed = threading.Event()

    def begin(self, client: ClientId, kind: str, value: Any, size: int = 0) -> str:
        """Add an item and return its token.

        Raises Busy if there are too many, LimitExceeded if it is too large, and Closed.
        """
        check_size(size)
        token = secrets.token_hex(16)
        with self._lock:
            if self._closed.is_set():
                raise Closed("this node is stopping; use another one")
            items = [item for item in self._items.values() if item.kind == kind]
            own = [item for item in items if item.client == client]
            if len(own) >= MAX_PER_PEER or len(items) >= MAX_TOTAL:
                raise Busy(
                    f"{len(own)} {kind} of this peer are in progress, and {len(items)} in all; the limits are "
                    f"{MAX_PER_PEER} and {MAX_TOTAL}: try again when one has ended"
                )
            if sum(item.size for item in own) + size > MAX_TRANSFER_SIZE:
                raise Busy(f"the {kind} of this peer would exceed {MAX_TRANSFER_SIZE} bytes; try again later")
            self._items[token] = _Item(kind, value, client, size, self.timeouts.clock.now())
            if not self._watched:
                threading.Thread(target=self._watch, name="laila-transfers", daemon=True).start()
                self._watched = True
        return token

    @contextlib.contextmanager
    def use(self, client: ClientId, kind: str, token: str, *, alone: bool = False) -> Iterator[Any]:
        """Yield an item. Raises Closed if it does not exist, and Busy if it is in use and either call is `alone`."""
        with self._lock:
            item = self._items.get(token)
            if item is None or (item.client, item.kind) != (client, kind):
                raise Closed(
                    f"this token belongs to none of the {kind} in progress here, or has expired; start over"
                )
            if item.users and (alone or item.alone):
                raise Busy("another call is using it; wait for all answers, then try again")
            item.users += 1
            item.alone = alone
        try:
            yield item.value
        finally:
            with self._lock:
                item.users -= 1
                item.last = self.timeouts.clock.now()

    def drop(self, client: ClientId, token: str) -> None:
        """Remove an item, if it still exists."""
        with self._lock:
            item = self._items.get(token)
            if item is not None and item.client == client:
                del self._items[token]

    def sweep(self) -> None:
        """Drop the items that have been idle for too long, and those of peers that are gone."""
        peers = {item.client[0] for item in list(self._items.values())}
        gone = {peer for peer in peers if not self.alive(peer)}
        now = self.timeouts.clock.now()
        with self._lock:
            self._items = {
                token: item
                for token, item in self._items.items()
                if item.users
                or (now - item.last <= self.timeouts.transfer_idle and item.client[0] not in gone)
            }

    def close(self) -> None:
        """Drop all items and refuse new ones. Idempotent."""
        with self._lock:
            self._closed.set()
            self._items = {}

    def _watch(self) -> None:
        """Sweep periodically, for as long as there are items."""
        while not self._closed.wait(self.timeouts.transfer_idle / _SWEEPS):
            self.sweep()
            with self._lock:
                if not self._items:
                    self._watched = False
                    return
