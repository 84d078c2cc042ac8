"""A replica on another node, reached over a link: `laila://NODE/STORE`.

Rules
- This side checks everything that the other side sends: values (replica_messages.py), and versions against its
  own trust set. An acknowledgement must be for the version that was sent, or for a newer one.
- Errors from the replica are raised here with their class. Errors of the connection (no such peer, a lost link, no
  such service) name the replica and give advice.
- Large copies are sent in pieces, several at the same time, so that the link is never idle and memory is bounded. A
  copy that changes while it is read is read again from the start.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from operator import ge
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from laila.artifacts import TrustSet
from laila.artifacts.trust import MAX_CERTIFICATES, CertifiedKey, digest_certificates
from laila.codec import Buffer
from laila.common.activity import checkpoint, report_progress, stop_if_abandoned
from laila.common.system.durable_files import reported_unless_missing
from laila.errors import (
    ArtifactError,
    BadValue,
    Busy,
    Closed,
    DeadlineExceeded,
    LailaError,
    MembershipStale,
    MixedReplicas,
    PeerLost,
    ProtocolError,
    RemoteError,
    StorageError,
    UnknownPeer,
    UnknownService,
    Unreachable,
    UntrustedSigner,
)
from laila.peering.call_future import CallFuture
from laila.peering.peer import Peer
from laila.peering.services import Caller
from laila.peering.wire.messages import Opcode, ServiceAnswer
from laila.stores.replicated.model.replica import (
    SHARED,
    Begun,
    Health,
    Listing,
    MerkleNode,
    Replica,
    ReplicaIdentity,
)
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Found, VersionInfo
from laila.stores.replicated.remote import delegation
from laila.stores.replicated.remote.replica_messages import (
    BUFFERS,
    NAMES,
    OPERATIONS,
    PAGE,
    PREFIXES,
    check_size,
    decode,
    encode,
    same_file,
)
from laila.stores.replicated.storage.merkle_tree import wrong_parts

if TYPE_CHECKING:
    from laila.peering.policy import Policy

T = TypeVar("T")

WINDOW = 4
"""Pieces of one copy that are sent at the same time."""
TRIES = 3
"""Maximum attempts to transfer a copy that was dropped, or changed, during the transfer."""
_PAUSES = (0.02, 0.05, 0.1, 0.2, 0.5)
"""Seconds before the next request to a busy node; the last value repeats."""
_POLL = 0.1
"""Seconds between two looks at the progress of a question, and at whether its caller still waits."""
_TRANSFERS = frozenset({"fetch", "read", "begin", "piece", "check", "scrub"})
"""The questions that are given up when their caller has gone. The others are short, or finish a version."""


class _Dropped(PeerLost):
    """The other node has dropped a transfer, or is stopping."""


class Unavailable(Unreachable):
    """The node cannot be reached, and waiting does not help: it is unknown, or has another secret or version."""

    retryable = False


class _Torn(Exception):
    """The received bytes are not valid: the version changed during the transfer, or the other node sent wrong data."""

    def __init__(self, because: ArtifactError) -> None:
        super().__init__(str(because))
        self.because = because


class OwnNode:
    """This program's own node, when a replica's address names it: its services are called without a link."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self.global_id = policy.global_id
        self.communication = policy.communication

    def invoke(self, service: str, question: dict[str, Any], buffers: Sequence[Buffer] = ()) -> CallFuture:
        """Call a service, as a peer would; it runs in the caller's thread."""
        future = CallFuture(Opcode.INVOKE, (), True)
        try:
            handler = self._policy.services.find(service)
            answer = handler(Caller(self._policy.global_id, self._policy.name), question, buffers)
        except LailaError as error:
            future.reject(error)
        else:
            future.resolve(answer if isinstance(answer, ServiceAnswer) else ServiceAnswer(answer))
        return future


def _question(do: str) -> Any:
    """Return the method of a replica that is one question."""
    return lambda self, *values: self._ask(do, *values)


@dataclass(eq=False, repr=False)
class PeerReplica(Replica):
    """The replica that a node serves as `service`. Safe under threads. Closing it does not close the link.

    `connect` returns the peer and is called for each request, so a restarted node is found again. `timeout`: maximum
    seconds that a question may make no progress. `trust`: the trusted signers of fetched
    versions.
    """

    remote = True

    where: str
    connect: Callable[[], Peer | OwnNode]
    service: str
    trust: TrustSet
    timeout: float = 30.0

    def __post_init__(self) -> None:
        self._book: tuple[str, list[CertifiedKey]] = ("", [])
        self._their_book: str | None = None
        """The digest of the peer's key certificates, by its last stamp; None for a node of a version without them."""
        self._peer: Peer | OwnNode | None = None
        self._sender = ""
        """The node id of this side of the link; empty before the first question."""
        self._knows_puts = True
        """False from a refusal of `puts` until the next stamp: the node may have been upgraded by then."""

    # -- identity and membership --

    def stamp(self) -> ReplicaIdentity:
        answer = self._ask("stamp")
        self._their_book, self._knows_puts = answer["vouchers"], True
        stamp: ReplicaIdentity = answer["stamp"]
        return replace(stamp, at_home=answer["home"])

    def mark(self, stamp: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        done: bool = self._ask("mark", stamp, before)
        return done

    membership = _question("membership")
    learn = _question("learn")
    ballot = _question("ballot")
    cast = _question("cast")

    def advertised_address(self) -> str:
        peer = self._peer
        if isinstance(peer, OwnNode):
            return next((listener.advertise for listener in peer.communication.connections), "")
        hello = peer and peer.last_link and peer.last_link.peer
        return hello.listen if hello else ""

    def unreachable_members(self, timeout: float) -> dict[str, str]:
        try:
            return dict(self._ask("reach", round(timeout * 1000)))
        except BadValue:  # a node of a version without this question
            return {}

    # -- key certificates --

    def vouchers(self) -> list[CertifiedKey]:
        if self._their_book is None:
            self.stamp()
        if not self._their_book:
            return []
        if self._their_book != self._book[0]:
            found: list[CertifiedKey] = []
            more = True
            while more:
                page, more = self._ask("vouchers", len(found)).values()
                if more and not page:
                    raise ProtocolError(f"{self.where} announced more key certificates, and sent none")
                found += page
                if len(found) > MAX_CERTIFICATES:
                    raise ProtocolError(f"{self.where} sent more than {MAX_CERTIFICATES} key certificates")
            self.trust.learn(found)
            self._book = digest_certificates(found), [pair for pair in found if pair in self.trust.learned]
        return self._book[1]

    def vouch(self, vouchers: Collection[CertifiedKey]) -> None:
        lacking = sorted(set(vouchers).difference(self.vouchers()))
        if self._their_book is None:
            return
        for start in range(0, len(lacking), PAGE):
            self._ask("vouch", lacking[start : start + PAGE])

    # -- versions --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        pages = [names[start : start + NAMES] for start in range(0, len(names), NAMES)] or [[]]
        answers = self._stream("look", ((page, number) for page in pages))
        return [
            found for page, some in zip(pages, answers, strict=True) for found in self._looked(page, some)
        ]

    def begin_stat(self, names: Sequence[str], number: int) -> Begun[list[Found]] | None:
        begun = self._begin("look", names, number) if len(names) <= NAMES else None
        return begun and begun.then(partial(self._looked, names))

    def fetch(self, name: str, number: int) -> VersionFile | None:
        return self._again(lambda: self._fetch(name, number))

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        if copy.size <= CHUNK:
            stand = self._ask("put", *self._put_question(copy, number))
        else:
            check_size(copy.size)
            stand = self._again(lambda: self._send(copy, number))
        return self._acknowledged([copy], [stand])[0]

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        if len(copies) > 1 and self._knows_puts:
            try:
                return self._acknowledged(copies, self._ask("puts", *self._puts_question(copies, number)))
            except BadValue:  # a node of a version without this question
                self._knows_puts = False
        return super().put_many(copies, number)

    def begin_put(self, copies: Sequence[VersionFile], number: int) -> Begun[list[VersionInfo]] | None:
        if len(copies) > 1:
            begun = self._begin("puts", *self._puts_question(copies, number)) if self._knows_puts else None
            return begun and begun.then(partial(self._acknowledged, copies))
        begun = (
            self._begin("put", *self._put_question(copies[0], number)) if copies[0].size <= SHARED else None
        )
        return begun and begun.then(lambda stand: self._acknowledged(copies, [stand]))

    # -- repair and verification --

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        found: list[MerkleNode] = []
        while len(found) < len(prefixes):
            wanted = prefixes[len(found) : len(found) + PREFIXES]
            page = self._ask("branches", wanted)
            if wrong := wrong_parts(page, wanted[: len(page) or 1]):
                raise ProtocolError(f"{self.where}: {wrong}")
            found += page
        return found

    def names(self, number: int) -> Listing:
        return Listing(*self._names("names", number))

    def quarantined(self) -> list[str]:
        return self._names("quarantined")[0]

    check = _question("check")
    mark_suspect = _question("distrust")
    clear_suspect = _question("settle")

    def scrub(self) -> Iterator[tuple[str, Health]]:
        token = self._required(self._ask("scrub"), "run")
        with self._dropped(token):
            done = False
            while not done:
                answer = self._ask("scrub", token)
                done = self._required(answer, "done")
                yield from self._required(answer, "healths")

    # ---- copies ----

    def _fetch(self, name: str, number: int) -> VersionFile | None:
        answer = self._ask("fetch", name, number)
        stand: VersionInfo | None = answer["stand"]
        if stand is None:
            return None
        check_size(stand.size)
        first = self._piece(answer[BUFFERS], min(stand.size, CHUNK))
        if stand.size <= CHUNK:
            return self._verified(lambda: VersionFile.of_bytes(name, first, self.trust), stand)
        token = self._required(answer, "loan")
        with self._dropped(token), reported_unless_missing(f"keep a copy of {name!r}"):
            arrival = IncomingVersion(name, stand.size)
            arrival.write(0, first)
            pieces = [(at, min(CHUNK, stand.size - at)) for at in range(CHUNK, stand.size, CHUNK)]
            answers = self._stream("read", ((token, at, count) for at, count in pieces))
            for (at, count), piece in zip(pieces, answers, strict=True):
                arrival.write(at, self._piece(piece, count))
                checkpoint()
            self._ask("return", token, number)
            return self._verified(lambda: arrival.seal(self.trust), stand)

    def _send(self, copy: VersionFile, number: int) -> VersionInfo:
        answer = self._ask("begin", copy.name, number, copy.stand)
        token = answer["upload"]
        stand: VersionInfo
        if token is None:  # it has this version, or a newer one
            stand = self._required(answer, "stand")
            return stand
        upload = contextlib.nullcontext if copy.order is None else copy.order.upload
        with self._dropped(token), upload(copy.chunks(CHUNK)) as pieces:
            for _ in self._stream("piece", ((piece, token, at) for at, piece in pieces)):
                pass
            stand = self._ask("end", token, number, delegation.sign(copy, self._sender))
            return stand

    def _put_question(self, copy: VersionFile, number: int) -> tuple[Any, ...]:
        return copy.read(0, CHUNK), copy.name, number, copy.stand, delegation.sign(copy, self._sender)

    def _puts_question(self, copies: Sequence[VersionFile], number: int) -> tuple[Any, ...]:
        data = b"".join([copy.read(0, copy.size) for copy in copies])
        delegations = [delegation.sign(copy, self._sender) for copy in copies]
        return data, [copy.name for copy in copies], number, [copy.stand for copy in copies], delegations

    def _looked(self, names: Sequence[str], found: list[Found]) -> list[Found]:
        if len(found) != len(names):
            raise ProtocolError(f"{self.where} reports on {len(found)} names, instead of {len(names)}")
        return found

    def _acknowledged(self, copies: Sequence[VersionFile], stands: list[VersionInfo]) -> list[VersionInfo]:
        """Return the answers to a put. Raises ProtocolError unless each is the copy's version, or a newer one."""
        if len(stands) != len(copies):
            raise ProtocolError(f"{self.where} acknowledged {len(stands)} versions, instead of {len(copies)}")
        for copy, stand in zip(copies, stands, strict=True):
            if not same_file(stand, copy.stand) and stand.tag <= copy.stand.tag:
                raise ProtocolError(
                    f"{self.where} was given version {copy.stand.tag} of {copy.name!r} and acknowledged "
                    f"{stand.tag}; see to that node"
                )
        return stands

    def _verified(self, verify: Callable[[], VersionFile], stand: VersionInfo) -> VersionFile:
        try:
            copy = verify()
        except ArtifactError as error:
            raise _Torn(error) from error
        if same_file(copy.stand, stand):
            return copy
        raise ProtocolError(
            f"{self.where} announced version {stand.tag} of {copy.name!r} and sent {copy.stand.tag}"
        )

    def _piece(self, piece: Buffer | None, count: int) -> Buffer:
        if piece is None or memoryview(piece).nbytes != count:
            raise ProtocolError(
                f"{self.where} sent something else than the {count} bytes that it was asked for"
            )
        return piece

    def _again(self, attempt: Callable[[], T]) -> T:
        """Repeat a transfer that the other node dropped, or whose bytes were not valid because the version changed."""
        for _ in range(TRIES - 1):
            try:
                return attempt()
            except _Torn as torn:
                if isinstance(torn.because, UntrustedSigner):  # its key may have been certified just now
                    with contextlib.suppress(LailaError):
                        self.stamp()
                        self.vouchers()
            except _Dropped:
                continue
        try:
            return attempt()
        except _Torn as torn:
            raise torn.because from None

    @contextlib.contextmanager
    def _dropped(self, token: str) -> Iterator[None]:
        """After an error, drop the transfer on the other node too, so that it does not keep it until it is idle."""
        try:
            yield
        except BaseException:
            with contextlib.suppress(LailaError):
                self._invoke("drop", token)
            raise

    # ---- questions ----

    def _names(self, do: str, *values: Any) -> list[list[str]]:
        """Return the lists of an answer in pages. Each page contains the names of all lists up to some name."""
        found: list[list[list[str]]] = []
        after, more = "", True
        while more:
            *lists, more = self._ask(do, *values, after).values()
            page = sorted(chain(*lists))
            ordered = all(names == sorted(names) for names in lists)
            if not ordered or any(map(ge, [after, *page], page)) or (more and not page):
                raise ProtocolError(f"{self.where} lists names that are not in order")
            found.append(lists)
            after = page[-1] if page else after
        return [list(chain(*pages)) for pages in zip(*found, strict=True)]

    def _ask(self, do: str, *values: Any) -> Any:
        """Ask one question; while the other node is busy, repeat it until the timeout. Return the decoded answer."""
        deadline = time.monotonic() + self.timeout
        pauses = iter(_PAUSES)
        while True:
            try:
                return self._wait(do, self._invoke(do, *values), deadline)
            except Busy as error:
                pause = next(pauses, _PAUSES[-1])
                if time.monotonic() + pause > deadline:
                    raise DeadlineExceeded(
                        f"{self.where} was busy for {self.timeout:g} s: {error}"
                    ) from error
            time.sleep(pause)

    def _stream(self, do: str, questions: Iterable[Sequence[Any]]) -> Iterator[Any]:
        """Yield the answers in the order of the questions. Up to `WINDOW` questions are open at the same time."""
        window: deque[CallFuture] = deque()
        try:
            for values in questions:
                window.append(self._invoke(do, *values))
                if len(window) == WINDOW:
                    yield self._wait(do, window.popleft(), time.monotonic() + self.timeout)
            while window:
                yield self._wait(do, window.popleft(), time.monotonic() + self.timeout)
        finally:
            for future in window:
                future.abandon()

    def _begin(self, do: str, *values: Any) -> Begun[Any] | None:
        """Send a question over the link that was used last, if that takes it at once."""
        peer = self._peer
        link = peer.link if isinstance(peer, Peer) and peer.connected else None
        if link is None or not link.has_room:
            return None
        future = self._invoke(do, *values, peer=peer)
        return Begun(future, partial(self._wait, do, future, 0.0))

    def _invoke(self, do: str, *values: Any, peer: Peer | OwnNode | None = None) -> CallFuture:
        if self._closed:
            raise Closed(f"{self.where} was closed here; open it again")
        if do in _TRANSFERS:
            stop_if_abandoned()
        question = OPERATIONS[do].question
        words, buffers = encode(question, dict(zip(question, values, strict=False)))
        try:
            if peer is None:
                peer = self._peer = self._connect_member()
                self._sender = peer.communication.identity.node_id
            return peer.invoke(self.service, {"do": do, **words}, buffers)
        except LailaError as error:
            self._raise_told(error)

    def _connect_member(self) -> Peer | OwnNode:
        """Return the node. Raises MixedReplicas if the address now leads to another member, which would count twice."""
        before, peer = self._peer, self.connect()
        if self.member_id and before is not None and peer.global_id != before.global_id:
            answer = self._wait("stamp", self._invoke("stamp", peer=peer), time.monotonic() + self.timeout)
            if (found := answer["stamp"].replica) not in ("", self.member_id):
                raise MixedReplicas(
                    f"{self.where} now leads to replica {found[:8]}… instead of {self.member_id[:8]}…; nothing was "
                    "read from it or written to it. List each node by an address of its own, not by that of a load "
                    "balancer; if the nodes have moved, run `laila replicas members update`"
                )
        return peer

    def _wait(self, do: str, future: CallFuture, deadline: float) -> Any:
        """Return the value of an answer that has one, else a dict with its values."""
        try:
            if not future.done:
                self._finish(do, future, deadline)
            answer: ServiceAnswer = future.result
        except LailaError as error:
            self._raise_told(error)
        fields, who = OPERATIONS[do].answer, f"the answer of {self.where}"
        values = decode(fields, answer.fields, answer.buffers, who, ProtocolError)
        return values if len(values) > 1 else next(iter(values.values()), None)

    def _finish(self, do: str, future: CallFuture, deadline: float) -> None:
        """Wait for the end of a question, beyond the deadline while it makes progress. Raises DeadlineExceeded,
        Abandoned; then the other node is told to stop.
        """
        try:
            while True:
                try:
                    return future.finish(min(_POLL, max(0.0, deadline - time.monotonic())))
                except DeadlineExceeded:
                    deadline = max(deadline, future.progressed_at + self.timeout)
                    if time.monotonic() >= deadline:
                        raise
                report_progress(future.progressed_at)
                if do in _TRANSFERS:
                    stop_if_abandoned()
        except BaseException:
            future.abandon()
            raise

    def _required(self, answer: Mapping[str, Any], key: str) -> Any:
        if answer[key] is None:
            raise ProtocolError(f"the answer of {self.where} has no {key!r}")
        return answer[key]

    def _raise_told(self, error: LailaError) -> NoReturn:
        """Raise an error; one of the connection with the replica's name and advice."""
        match error:
            case UnknownService():
                raise StorageError(
                    f"{self.where}: that node serves no replica of this name; set LAILA_REPLICAS there, as in "
                    f"{self.service.rpartition('/')[2]}=/var/lib/laila/replica ({error})",
                    reason="UnknownService",
                ) from error
            case UnknownPeer():
                raise Unavailable(f"{self.where}: no such peer is connected: {error}") from error
            case Closed():
                raise _Dropped(f"{self.where}: {error}") from error
            case PeerLost():
                raise PeerLost(f"{self.where}: {error}", executed=error.executed) from error
            case DeadlineExceeded():
                raise DeadlineExceeded(f"{self.where} gave no answer within {self.timeout:g} s") from error
            case RemoteError():
                raise StorageError(f"{self.where} failed: {error}", reason=error.kind) from error
            case MembershipStale() if type(error.number) is not int or type(error.document) is not bytes:
                raise ProtocolError(f"{self.where} sent a membership that is not valid") from error
        raise error
