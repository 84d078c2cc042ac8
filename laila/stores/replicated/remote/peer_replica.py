"""A replica on another node, reached over a link: `laila://NODE/STORE`.

Rules
- This side checks everything that the other side sends: values against replica_messages.py, and versions against its
  own trust set. An acknowledgement must be for the version that was sent, or for a newer one.
- Errors of the replica are raised here with their original class. Errors of the connection (no such peer, a lost link,
  no such service) name the replica and give advice.
- Large copies are sent in pieces, several at a time, so that the link is never idle and memory use is bounded. A copy
  that changes while it is being read is read again from the start.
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
from laila.futures import Future
from laila.peering.call_future import CallFuture
from laila.peering.long_poll import LongPoll
from laila.peering.peer import Peer
from laila.peering.services import Caller
from laila.peering.wire.messages import Opcode, ServiceAnswer
from laila.stores.replicated.model.ballots import Grant
from laila.stores.replicated.model.merkle_tree import wrong_parts
from laila.stores.replicated.model.replica import (
    MAX_BATCHED_SIZE,
    Health,
    Listing,
    MerkleNode,
    NodeReport,
    PendingRequest,
    Replica,
    ReplicaIdentity,
)
from laila.stores.replicated.model.timeouts import DEFAULT_TIMEOUTS, Timeouts
from laila.stores.replicated.model.version_file import CHUNK, IncomingVersion, VersionFile
from laila.stores.replicated.model.versions import Found, VersionInfo
from laila.stores.replicated.remote import delegation
from laila.stores.replicated.remote.replica_messages import (
    BUFFERS,
    MAX_NAMES,
    MAX_PREFIXES,
    OPERATIONS,
    PAGE,
    check_size,
    decode,
    encode,
    same_file,
)

if TYPE_CHECKING:
    from laila.peering.policy import Policy

T = TypeVar("T")

WINDOW = 4
"""The number of pieces of one copy that are in flight at a time."""
TRIES = 3
"""The maximum number of attempts to transfer a copy that is dropped or changed during the transfer."""
_TRANSFERS = frozenset({"fetch", "read", "begin", "piece", "check", "scrub"})
"""The requests that are abandoned when their caller has gone. The others are short, or complete a version."""


class _Dropped(PeerLost):
    """The other node has dropped a transfer, or is stopping."""


class Unavailable(Unreachable):
    """The node cannot be reached, and waiting will not help: it is unknown, or has a different secret or version."""

    retryable = False


class _InvalidTransfer(Exception):
    """The received bytes are not valid: the version changed during the transfer, or the other node sent wrong data."""

    def __init__(self, cause: ArtifactError) -> None:
        super().__init__(str(cause))
        self.cause = cause


class OwnNode:
    """This process's own node, when a replica's address names it. Its services are called without a link."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self.global_id = policy.global_id
        self.communication = policy.communication

    def invoke(self, service: str, request: dict[str, Any], buffers: Sequence[Buffer] = ()) -> CallFuture:
        """Call a service as a peer would, in the caller's thread."""
        future = CallFuture(Opcode.INVOKE, (), True)
        try:
            handler = self._policy.services.find(service)
            answer = handler(Caller(self._policy.global_id, self._policy.name), request, buffers)
        except LailaError as error:
            future.reject(error)
        else:
            if isinstance(answer, LongPoll):
                future.driver = answer
                answer.add_done_callback(partial(_pass_on, future))
            else:
                future.resolve(answer if isinstance(answer, ServiceAnswer) else ServiceAnswer(answer))
        return future


def _pass_on(future: CallFuture, poll: Future) -> None:
    if (error := poll.exception) is not None:
        future.reject(error)
    else:
        future.resolve(ServiceAnswer(poll.data))


def _request(op: str) -> Any:
    """Return a replica method that consists of a single request."""
    return lambda self, *values: self._ask(op, *values)


@dataclass(eq=False, repr=False)
class PeerReplica(Replica):
    """The replica that a node serves as `service`. Thread-safe. Closing it does not close the link.

    `connect` returns the peer. It is called for each request, so that a restarted node is found again. `trust` has the
    trusted signers of fetched versions. `timeout` is how many seconds a request may make no progress.
    """

    remote = True
    makes_promises = None

    where: str
    connect: Callable[[], Peer | OwnNode]
    service: str
    trust: TrustSet
    timeout: float = 30.0
    timeouts: Timeouts = DEFAULT_TIMEOUTS

    def __post_init__(self) -> None:
        self._clock = self.timeouts.clock
        self._certificates: tuple[object, list[CertifiedKey]] = (None, [])
        self._remote_digest: str | None = None
        """The digest of the peer's key certificates, as sent with its identity; None before the first answer."""
        self._peer: Peer | OwnNode | None = None
        self._sender = ""
        """The node id of this side of the link; empty before the first request."""

    # -- identity and membership --

    def identity(self) -> ReplicaIdentity:
        answer = self._ask("identity")
        self._remote_digest = answer["certificates"]
        self.makes_promises = bool(answer["promises"])
        identity: ReplicaIdentity = answer["identity"]
        return replace(identity, at_home=answer["home"])

    def set_identity(self, identity: ReplicaIdentity, before: ReplicaIdentity | None = None) -> bool:
        done: bool = self._ask("set_identity", identity, before)
        return done

    membership = _request("membership")
    learn = _request("learn")
    ballot = _request("ballot")
    swap_ballot = _request("swap_ballot")

    def advertised_address(self) -> str:
        peer = self._peer
        if isinstance(peer, OwnNode):
            return next((listener.advertise for listener in peer.communication.connections), "")
        hello = peer and peer.last_link and peer.last_link.peer
        return hello.listen if hello else ""

    def unreachable_members(self, timeout: float) -> dict[str, str]:
        return dict(self._ask("reach", round(timeout * 1000)))

    def node_report(self, clients: Sequence[str]) -> NodeReport:
        try:
            return NodeReport(**self._ask("report", clients[:MAX_NAMES]))
        except BadValue:  # during an upgrade: the node does not know the operation
            return NodeReport()

    # -- key certificates --

    def certificates(self) -> list[CertifiedKey]:
        if self._remote_digest is None:
            self.identity()
        if not self._remote_digest:
            return []
        authorities = self.trust.authorities
        if (self._remote_digest, authorities) != self._certificates[0]:
            found: list[CertifiedKey] = []
            more = True
            while more:
                page, more = self._ask("certificates", len(found)).values()
                if more and not page:
                    raise ProtocolError(f"{self.where} announced more key certificates, but sent none")
                found += page
                if len(found) > MAX_CERTIFICATES:
                    raise ProtocolError(f"{self.where} sent more than {MAX_CERTIFICATES} key certificates")
            self.trust.learn(found)
            self._certificates = (
                (digest_certificates(found), authorities),
                [pair for pair in found if pair in self.trust.learned],
            )
        return self._certificates[1]

    def certify(self, certificates: Collection[CertifiedKey]) -> None:
        missing = sorted(set(certificates).difference(self.certificates()))
        for start in range(0, len(missing), PAGE):
            self._ask("certify", missing[start : start + PAGE])

    # -- versions --

    def stat(self, names: Sequence[str], number: int) -> list[Found]:
        pages = [names[start : start + MAX_NAMES] for start in range(0, len(names), MAX_NAMES)] or [[]]
        answers = self._stream("stat", ((page, number) for page in pages))
        return [
            found
            for page, some in zip(pages, answers, strict=True)
            for found in self._one_per_name(page, some)
        ]

    def begin_stat(self, names: Sequence[str], number: int) -> PendingRequest[list[Found]] | None:
        pending = self._begin("stat", names, number) if len(names) <= MAX_NAMES else None
        return pending and pending.then(partial(self._one_per_name, names))

    def begin_wait(
        self, known: Mapping[str, Found], number: int
    ) -> PendingRequest[list[Found] | None] | None:
        names = list(known)
        values = names, number, list(known.values())
        pending = self._begin("wait", *values)
        if pending is None and isinstance(self._peer, OwnNode):
            future = self._invoke("wait", *values, peer=self._peer)
            pending = PendingRequest(future, partial(self._wait, "wait", future, 0.0))
        if pending is None:
            return None
        pending.future.long_poll = True
        return pending.then(lambda found: None if found is None else self._one_per_name(names, found))

    def fetch(self, name: str, number: int) -> VersionFile | None:
        return self._again(lambda: self._fetch(name, number))

    def look_up(self, names: Sequence[str], number: int) -> list[VersionFile | Found]:
        return self._looked_up(names, self._ask("look_up", names, number))

    def begin_look_up(
        self, names: Sequence[str], number: int
    ) -> PendingRequest[list[VersionFile | Found]] | None:
        pending = self._begin("look_up", names, number)
        return pending and pending.then(partial(self._looked_up, names))

    def put(self, copy: VersionFile, number: int) -> VersionInfo:
        if copy.size <= CHUNK:
            info = self._ask("put", *self._put_request(copy, number))
        else:
            check_size(copy.size)
            info = self._again(lambda: self._send(copy, number))
        return self._acknowledged([copy], [info])[0]

    def put_many(self, copies: Sequence[VersionFile], number: int) -> list[VersionInfo]:
        if len(copies) > 1:
            return self._acknowledged(copies, self._ask("puts", *self._puts_request(copies, number)))
        return super().put_many(copies, number)

    def begin_put(
        self, copies: Sequence[VersionFile], number: int
    ) -> PendingRequest[list[VersionInfo]] | None:
        if len(copies) > 1:
            pending = self._begin("puts", *self._puts_request(copies, number))
            return pending and pending.then(partial(self._acknowledged, copies))
        pending = (
            self._begin("put", *self._put_request(copies[0], number))
            if copies[0].size <= MAX_BATCHED_SIZE
            else None
        )
        return pending and pending.then(lambda info: self._acknowledged(copies, [info]))

    # -- promises --

    def promise(self, ballots: Mapping[str, int], number: int) -> list[Grant]:
        return self._one_per_name(ballots, self._ask("promise", ballots, number))

    def begin_promise(self, ballots: Mapping[str, int], number: int) -> PendingRequest[list[Grant]] | None:
        pending = self._begin("promise", ballots, number)
        return pending and pending.then(partial(self._one_per_name, ballots))

    def promises(self, after: str, limit: int) -> list[tuple[str, int]]:
        page: list[tuple[str, int]] = self._ask("promises", after, limit)
        names = [name for name, _ in page]
        if any(map(ge, [after, *names], names)):
            raise ProtocolError(f"{self.where} listed promises out of order")
        return page

    adopt_promises = _request("adopt_promises")

    # -- repair and verification --

    def branches(self, prefixes: Sequence[str]) -> list[MerkleNode]:
        found: list[MerkleNode] = []
        while len(found) < len(prefixes):
            wanted = prefixes[len(found) : len(found) + MAX_PREFIXES]
            page = self._ask("branches", wanted)
            if wrong := wrong_parts(page, wanted[: len(page) or 1]):
                raise ProtocolError(f"{self.where}: {wrong}")
            found += page
        return found

    def names(self, number: int) -> Listing:
        return Listing(*self._names("names", number))

    def quarantined(self) -> list[str]:
        return self._names("quarantined")[0]

    check = _request("check")
    mark_suspect = _request("mark_suspect")
    clear_suspect = _request("clear_suspect")

    def scrub(self) -> Iterator[tuple[str, Health]]:
        token = self._require_key(self._ask("scrub"), "run")
        with self._dropped(token):
            done = False
            while not done:
                answer = self._ask("scrub", token)
                done = self._require_key(answer, "done")
                yield from self._require_key(answer, "healths")

    # -- transfers --

    def _fetch(self, name: str, number: int) -> VersionFile | None:
        answer = self._ask("fetch", name, number)
        info: VersionInfo | None = answer["info"]
        if info is None:
            return None
        check_size(info.size)
        first = self._piece(answer[BUFFERS], min(info.size, CHUNK))
        if info.size <= CHUNK:
            return self._verified(lambda: VersionFile.of_bytes(name, first, self.trust), info)
        token = self._require_key(answer, "download")
        with self._dropped(token), reported_unless_missing(f"buffer a copy of {name!r}"):
            incoming = IncomingVersion(name, info.size)
            incoming.write(0, first)
            pieces = [(at, min(CHUNK, info.size - at)) for at in range(CHUNK, info.size, CHUNK)]
            answers = self._stream("read", ((token, at, count) for at, count in pieces))
            for (at, count), piece in zip(pieces, answers, strict=True):
                incoming.write(at, self._piece(piece, count))
                checkpoint()
            self._ask("release", token, number)
            return self._verified(lambda: incoming.seal(self.trust), info)

    def _send(self, copy: VersionFile, number: int) -> VersionInfo:
        answer = self._ask("begin", copy.name, number, copy.info)
        token = answer["upload"]
        info: VersionInfo
        if token is None:  # it has this version, or a newer one
            info = self._require_key(answer, "info")
            return info
        upload = contextlib.nullcontext if copy.order is None else copy.order.upload
        with self._dropped(token), upload(copy.chunks(CHUNK)) as pieces:
            for _ in self._stream("piece", ((piece, token, at) for at, piece in pieces)):
                pass
            info = self._ask("end", token, number, delegation.sign(copy, self._sender))
            return info

    def _put_request(self, copy: VersionFile, number: int) -> tuple[Any, ...]:
        return copy.read(0, CHUNK), copy.name, number, copy.info, delegation.sign(copy, self._sender)

    def _puts_request(self, copies: Sequence[VersionFile], number: int) -> tuple[Any, ...]:
        data = b"".join([copy.read(0, copy.size) for copy in copies])
        delegations = [delegation.sign(copy, self._sender) for copy in copies]
        return data, [copy.name for copy in copies], number, [copy.info for copy in copies], delegations

    def _looked_up(self, names: Sequence[str], answer: Mapping[str, Any]) -> list[VersionFile | Found]:
        states, pieces = self._one_per_name(names, answer["found"]), self._one_per_name(names, answer["data"])
        return [
            VersionFile(name, found, memoryview(self._piece(data, found.size)))
            if data and isinstance(found, VersionInfo)
            else found
            for name, found, data in zip(names, states, pieces, strict=True)
        ]

    def _one_per_name(self, names: Collection[str], found: list[T]) -> list[T]:
        if len(found) != len(names):
            raise ProtocolError(f"{self.where} reported on {len(found)} names instead of {len(names)}")
        return found

    def _acknowledged(self, copies: Sequence[VersionFile], infos: list[VersionInfo]) -> list[VersionInfo]:
        """Return the answers to a put. Raises ProtocolError unless each is the copy's version, or a newer one."""
        if len(infos) != len(copies):
            raise ProtocolError(f"{self.where} acknowledged {len(infos)} versions instead of {len(copies)}")
        for copy, info in zip(copies, infos, strict=True):
            if not same_file(info, copy.info) and info.tag <= copy.info.tag:
                raise ProtocolError(
                    f"{self.where} was given version {copy.info.tag} of {copy.name!r} but acknowledged {info.tag}; "
                    "check that node"
                )
        return infos

    def _verified(self, verify: Callable[[], VersionFile], info: VersionInfo) -> VersionFile:
        try:
            copy = verify()
        except ArtifactError as error:
            raise _InvalidTransfer(error) from error
        received = copy.info.under(info.tag.ballot)
        if same_file(received, info):
            return copy.described_by(replace(received, preempted=True) if info.preempted else received)
        raise ProtocolError(
            f"{self.where} announced version {info.tag} of {copy.name!r} but sent {copy.info.tag}"
        )

    def _piece(self, piece: Buffer | None, count: int) -> Buffer:
        if piece is None or memoryview(piece).nbytes != count:
            raise ProtocolError(f"{self.where} did not send the {count} bytes that were requested")
        return piece

    def _again(self, attempt: Callable[[], T]) -> T:
        """Repeat a transfer that the other node dropped, or whose bytes were not valid because the version changed."""
        for _ in range(TRIES - 1):
            try:
                return attempt()
            except _InvalidTransfer as invalid:
                if isinstance(invalid.cause, UntrustedSigner):  # its key may have been certified just now
                    with contextlib.suppress(LailaError):
                        self.identity()
                        self.certificates()
            except _Dropped:
                continue
        try:
            return attempt()
        except _InvalidTransfer as invalid:
            raise invalid.cause from None

    @contextlib.contextmanager
    def _dropped(self, token: str) -> Iterator[None]:
        """After an error, drop the transfer on the other node too, instead of leaving it there until it expires."""
        try:
            yield
        except BaseException:
            with contextlib.suppress(LailaError):
                self._invoke("drop", token)
            raise

    # -- requests --

    def _names(self, op: str, *values: Any) -> list[list[str]]:
        """Collect the lists of a paged answer. Each page has the names of all lists up to some name."""
        found: list[list[list[str]]] = []
        after, more = "", True
        while more:
            *lists, more = self._ask(op, *values, after).values()
            page = sorted(chain(*lists))
            ordered = all(names == sorted(names) for names in lists)
            if not ordered or any(map(ge, [after, *page], page)) or (more and not page):
                raise ProtocolError(f"{self.where} listed names out of order")
            found.append(lists)
            after = page[-1] if page else after
        return [list(chain(*pages)) for pages in zip(*found, strict=True)]

    def _ask(self, op: str, *values: Any) -> Any:
        """Send one request and return the decoded answer. While the other node is busy, retry until the timeout."""
        deadline = self._clock.now() + self.timeout
        pauses = iter(self.timeouts.busy_backoff)
        while True:
            try:
                return self._wait(op, self._invoke(op, *values), deadline)
            except Busy as error:
                pause = next(pauses, self.timeouts.busy_backoff[-1])
                if self._clock.now() + pause > deadline:
                    raise DeadlineExceeded(
                        f"{self.where} was busy for {self.timeout:g} s: {error}"
                    ) from error
            time.sleep(pause)

    def _stream(self, op: str, requests: Iterable[Sequence[Any]]) -> Iterator[Any]:
        """Yield the answers in the order of the requests. Up to `WINDOW` requests are in flight at a time."""
        window: deque[CallFuture] = deque()
        try:
            for values in requests:
                window.append(self._invoke(op, *values))
                if len(window) == WINDOW:
                    yield self._wait(op, window.popleft(), self._clock.now() + self.timeout)
            while window:
                yield self._wait(op, window.popleft(), self._clock.now() + self.timeout)
        finally:
            for future in window:
                future.abandon()

    def _begin(self, op: str, *values: Any) -> PendingRequest[Any] | None:
        """Send a request over the link that was used last, if that is possible without blocking."""
        peer = self._peer
        link = peer.link if isinstance(peer, Peer) and peer.connected else None
        if link is None or not link.has_room:
            return None
        future = self._invoke(op, *values, peer=peer)
        return PendingRequest(future, partial(self._wait, op, future, 0.0))

    def _invoke(self, op: str, *values: Any, peer: Peer | OwnNode | None = None) -> CallFuture:
        if self._closed:
            raise Closed(f"{self.where} is closed in this process; open it again")
        if op in _TRANSFERS:
            stop_if_abandoned()
        request = OPERATIONS[op].request
        fields, buffers = encode(request, dict(zip(request, values, strict=False)))
        try:
            if peer is None:
                peer = self._peer = self._connect_member()
                self._sender = peer.communication.identity.node_id
            return peer.invoke(self.service, {"do": op, **fields}, buffers)
        except LailaError as error:
            self._raise_with_advice(error)

    def _connect_member(self) -> Peer | OwnNode:
        """Return the node. Raises MixedReplicas if the address now leads to another member, which would count twice."""
        before, peer = self._peer, self.connect()
        if self.member_id and before is not None and peer.global_id != before.global_id:
            answer = self._wait(
                "identity", self._invoke("identity", peer=peer), self._clock.now() + self.timeout
            )
            if (found := answer["identity"].replica) not in ("", self.member_id):
                raise MixedReplicas(
                    f"{self.where} now leads to replica {found[:8]}… instead of {self.member_id[:8]}…; nothing was "
                    "read from it or written to it. List each node by its own address, not by that of a load "
                    "balancer; if the nodes have moved, run `laila replicas members update`"
                )
        return peer

    def _wait(self, op: str, future: CallFuture, deadline: float) -> Any:
        """Return the value of an answer that has one field, and a dict otherwise."""
        try:
            if not future.done:
                self._finish(op, future, deadline)
            answer: ServiceAnswer = future.result
        except LailaError as error:
            self._raise_with_advice(error)
        fields, source = OPERATIONS[op].answer, f"the answer of {self.where}"
        values = decode(fields, answer.fields, answer.buffers, source, ProtocolError)
        return values if len(values) > 1 else next(iter(values.values()), None)

    def _finish(self, op: str, future: CallFuture, deadline: float) -> None:
        """Wait for a request to finish, extending the deadline while it makes progress.

        Raises DeadlineExceeded or Abandoned, and then tells the other node to stop.
        """
        try:
            while True:
                try:
                    return future.finish(
                        min(self.timeouts.poll_interval, max(0.0, deadline - self._clock.now()))
                    )
                except DeadlineExceeded:
                    progressed_at = self.timeouts.from_monotonic(future.progressed_at)
                    deadline = max(deadline, progressed_at + self.timeout)
                    if self._clock.now() >= deadline:
                        raise
                report_progress(future.progressed_at)
                if op in _TRANSFERS:
                    stop_if_abandoned()
        except BaseException:
            future.abandon()
            raise

    def _require_key(self, answer: Mapping[str, Any], key: str) -> Any:
        if answer[key] is None:
            raise ProtocolError(f"the answer of {self.where} has no {key!r}")
        return answer[key]

    def _raise_with_advice(self, error: LailaError) -> NoReturn:
        """Raise an error. A connection error gets the replica's name and advice."""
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
                raise DeadlineExceeded(f"{self.where} did not answer within {self.timeout:g} s") from error
            case RemoteError():
                raise StorageError(f"{self.where} failed: {error}", reason=error.kind) from error
            case MembershipStale() if type(error.number) is not int or type(error.document) is not bytes:
                raise ProtocolError(f"{self.where} sent an invalid membership") from error
        raise error
