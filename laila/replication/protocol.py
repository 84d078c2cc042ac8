"""The requests that a member answers. docs/internals/replica-service.md describes their answers.

Every request passes through `parse` where it arrives, also within one process. So a handler can trust the types and
bounds of its fields, and checks only what depends on the member's state.

Requests are msgspec records. Decoding one validates it, in less time than msgpack takes without any check. A later
release may add requests, and optional fields at their end (docs/internals/changing-formats.md).
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from typing import Annotated, Any, ClassVar, NamedTuple, Union

import msgspec
from msgspec import Meta

from laila.codec import Buffer
from laila.errors import BadValue, InvalidRequest
from laila.replication.commands import (
    Commit,
    Count,
    Digest,
    Key,
    LargeValues,
    Record,
    Revision,
    Seconds,
    Size,
    Token,
    Transaction,
    check_transaction,
    command_in,
    pack,
    unpack,
)
from laila.replication.raft.messages import MAX_MEMBERS, Address, AppendRequest, Id, Membership, Message
from laila.system.files.extents import Extent
from laila.system.records import without_defaults
from laila.trust.keyring import Role

ANY = ""
"""In place of a store's id: whichever store the member belongs to."""
MAX_REQUEST = 8 << 20
MAX_PIECE = 4 << 20
"""The most bytes of large values in one request or answer."""
MAX_KEYS = 2000
MAX_PIECES = 256
MAX_WATCH_LAG = 5000
"""The revisions after which a waiting watcher reads, although none concerns it. The history would leave it behind."""
MAX_LABELLED = 100_000
"""The most rows in a range of labels whose changes are read. Sorting more would hold up the heartbeats."""

Bound = Annotated[bytes, Meta(max_length=(1 << 18) + 1)]
"""A place in the order of keys or labels."""
PieceSize = Annotated[int, Meta(ge=1, le=MAX_PIECE)]
Messages = Annotated[list[Message], Meta(max_length=1000)]


class Request(Record, frozen=True):
    """A request to a member of `store`. `role` is the least one that may make it.

    The access rules of the store's pool apply too if it `reaches_data`, or if it `changes_store`.
    """

    role: ClassVar[Role] = Role.NODE
    reaches_data: ClassVar[bool] = False

    store: Id

    def changes_store(self) -> bool:
        """Whether it changes the rows, or who has them."""
        return False

    def check(self) -> None:
        """Check what the types cannot express. Raises BadValue."""

    def required_level(self) -> int:
        """Return the level that a store must have before a member serves this request."""
        return 1


class Missing(Enum):
    """Why a member has not sent a piece of a large value. The values are those on the wire."""

    LOST = False
    """The member needs that value too, and has no intact copy."""
    NOT_HERE = None
    """The member does not have the value, which is not a sign of damage."""


class Pieces(list[Buffer | Missing]):
    """An answer with pieces of large values. A link sends it without a copy."""


# -- reading --


class ReadRequest(Request, frozen=True):
    role = Role.READ
    reaches_data: ClassVar[bool] = True


class View(ReadRequest, frozen=True, tag="view"):
    reaches_data = False

    known: tuple[Id, Id, Count, Count, Id, Count] | None = None


class GetStatus(ReadRequest, frozen=True, tag="status"):
    reaches_data = False


class Get(ReadRequest, frozen=True, tag="get"):
    keys: Annotated[tuple[Key, ...], Meta(max_length=MAX_KEYS)]
    values: bool
    snapshot: Token = b""


class Scan(ReadRequest, frozen=True, tag="scan"):
    start: Bound
    end: Bound
    snapshot: Token = b""


class Labelled(ReadRequest, frozen=True, tag="labelled"):
    start: Bound
    end: Bound
    after_key: Bound
    snapshot: Token = b""
    values: bool = False
    limit: Count = 0


class Barrier(ReadRequest, frozen=True, tag="barrier"):
    """Waits like a `Get` of these keys, but returns only the revision."""

    reaches_data = False

    keys: Annotated[tuple[Key, ...], Meta(max_length=MAX_KEYS)] = ()


class Totals(ReadRequest, frozen=True, tag="totals"):
    pass


class Directories(ReadRequest, frozen=True, tag="directories"):
    """Reads the distinct beginnings, up to their first slash, of the keys or the labels in a range."""

    start: Bound
    end: Bound
    of_labels: bool


def after_directory(directory: bytes) -> bytes:
    """Return the first place after a result of `Directories` and all that it stands for."""
    return directory + (b"\xff" if directory.endswith(b"/") else b"\0")


class Measure(ReadRequest, frozen=True, tag="measure"):
    """Adds up the next rows of a snapshot whose keys are in a range, and end with `suffix` or do not.

    `position` is 0 at first. It and `start` then come from the last answer's `following`.
    """

    snapshot: Token
    start: Bound
    end: Bound
    position: Annotated[int, Meta(ge=0, le=1 << 62)]
    suffix: Bound
    has_suffix: bool
    label: Bound
    largest: Annotated[int, Meta(ge=0, le=MAX_KEYS)]


class Measured(NamedTuple):
    """The answer to `Measure`.

    Attributes:
        labelled: How many of the rows have a label that begins with the request's.
        largest: The sizes and the keys of the largest rows.
        following: The `start` and the `position` of the next request, unless this was the last.
    """

    rows: int
    labelled: int
    size: int
    largest: Sequence[tuple[int, bytes]]
    following: tuple[bytes, int] | None


class NextChange(ReadRequest, frozen=True, tag="next_change"):
    keys: Annotated[tuple[Key, ...], Meta(min_length=1, max_length=8)]
    after: Count | None


class Changes(ReadRequest, frozen=True, tag="changes"):
    revision: Count
    wait: bool


class AwaitRow(ReadRequest, frozen=True, tag="await_row"):
    """Waits for up to `seconds` until a row does not have this revision, which may be `ABSENT`."""

    key: Key
    revision: Count
    seconds: Seconds


class LabelChanges(ReadRequest, frozen=True, tag="label_changes"):
    """Reads the changes of the rows in a range of labels, from a revision and a key on; see member/label_changes.py.

    Versions that have ended by the revision `since` are left out. None stands for the current one. Without `values`,
    the rows have only their keys and revisions.
    """

    start: Bound
    end: Bound
    since: Count | None
    revision: Count
    key: Bound
    values: bool = True


class AwaitLabels(ReadRequest, frozen=True, tag="await_labels"):
    """Waits for up to `seconds` until a `LabelChanges` is due for one who has all changes up to `since`."""

    start: Bound
    end: Bound
    since: Count
    seconds: Seconds


class Download(ReadRequest, frozen=True, tag="download"):
    digest: Digest
    offset: Size
    size: PieceSize
    snapshot: Token = b""


class Check(ReadRequest, frozen=True, tag="check"):
    key: Key
    revision: Count


class Repair(ReadRequest, frozen=True, tag="repair"):
    """Has a member repair a key.

    `digest` is that of the value which the caller could not read. The key may have a newer one.
    """

    key: Key
    digest: Digest | None = None


class OpenSnapshot(ReadRequest, frozen=True, tag="open_snapshot"):
    revision: Count
    with_sessions: bool = False


class SnapshotPage(ReadRequest, frozen=True, tag="snapshot_page"):
    snapshot: Token
    after: Bound


def history_id(snapshot: bytes) -> bytes:
    """Return the id under which the history of a snapshot is read. A member that cannot send it answers NotFound."""
    return snapshot[::-1]


class CloseSnapshot(ReadRequest, frozen=True, tag="close_snapshot"):
    snapshot: Token


# -- writing --


class WriteRequest(Request, frozen=True):
    role = Role.WRITE
    reaches_data = True

    def changes_store(self) -> bool:
        return True


class GetForUpdate(WriteRequest, frozen=True, tag="get_for_update"):
    """Reads a row after waiting up to `seconds` for its session's turn. It needs WRITE, since it delays writers.

    If the key has no row, that of `otherwise` is read.
    """

    key: Key
    session: Token
    seconds: Seconds
    otherwise: Key | None = None


class Upload(WriteRequest, frozen=True, tag="upload"):
    lease: Token
    digest: Digest
    size: Size
    offset: Size
    piece: Annotated[memoryview, Meta(min_length=1, max_length=MAX_PIECE)]
    frees_space: bool

    def check(self) -> None:
        if self.offset + len(self.piece) > self.size:
            raise BadValue("this piece reaches beyond the end of its value")


class Spread(WriteRequest, frozen=True, tag="spread"):
    lease: Token
    values: LargeValues
    frees_space: bool = False


class Adopt(Request, frozen=True, tag="adopt"):
    """Has a node's member take large values that the node has on its disk. No link carries this request.

    `values` has the pieces of each, by its digest and size. With `if_leading`, only a leader takes them.
    """

    lease: Token
    values: Mapping[tuple[bytes, int], Sequence[Buffer | Extent]]
    frees_space: bool
    if_leading: bool


class Release(WriteRequest, frozen=True, tag="release"):
    """Ends the lease of a write that was given up. The leader passes a client's request on to the other members."""

    lease: Token
    from_leader: bool = False


class Write(WriteRequest, frozen=True, tag="write"):
    transaction: Transaction
    values: LargeValues
    frees_space: bool

    def check(self) -> None:
        check_transaction(self.transaction, self.values)

    def changes_store(self) -> bool:
        # `laila replicas verify` commits an empty one, to get a revision at which it compares the members.
        return bool(self.transaction.operations or self.transaction.parts or self.values)


# -- between members, and for operators --


class Sender(Record, frozen=True, forbid_unknown_fields=False):
    """What a member tells the others about itself. It only informs, so the fields of a later release are ignored.

    Attributes:
        address: Its address in its membership.
        free_bytes: The bytes that it can still store.
        time: Its Unix time.
        last: The index at which its log ends.
        hash: That of its table, at the index `applied`.
        behind: Whether it has not caught up, or its disk hangs.
        stuck: Whether it cannot catch up, because its disk is full.
        level: The highest compatibility level that its release supports.
    """

    store: Id
    epoch: Revision
    id: Id
    address: Address
    advertised: Address
    node: Id
    free_bytes: int
    time: Seconds
    commit: Count
    last: Count
    applied: Count
    hash: Annotated[int, Meta(ge=-1 << 63, le=(1 << 63) - 1)]
    behind: bool
    stuck: bool
    level: Count


class Delivered(NamedTuple):
    """The answer to `Deliver`. `excluded_at` is the index of a committed membership that lacks the asker, or 0."""

    sender: Sender
    messages: Messages
    excluded_at: Count


class Deliver(Request, frozen=True, tag="messages"):
    sender: Sender
    to: Id
    messages: Messages

    def check(self) -> None:
        for message in self.messages:
            for entry in message.entries if type(message) is AppendRequest else ():
                if entry.membership is not None:
                    _check_members(entry.membership)
                if isinstance(command := command_in(entry.data), Commit):
                    check_transaction(command.transaction, entry.values)


class Fetch(Request, frozen=True, tag="fetch"):
    lease: Token
    values: LargeValues


class Pull(Request, frozen=True, tag="pull"):
    """Asks for pieces of large values, each by the value's digest and size, and the piece's offset and size."""

    reaches_data = True

    pieces: Annotated[tuple[tuple[Digest, Size, Size, PieceSize], ...], Meta(max_length=MAX_PIECES)]
    snapshot: Token = b""

    def check(self) -> None:
        if sum(size for *_, size in self.pieces) > MAX_PIECE:
            raise BadValue(f"the pieces of one request have at most {MAX_PIECE:,} bytes")


class Inspect(Request, frozen=True, tag="inspect"):
    digest: Digest
    size: Size


class GetValue(Request, frozen=True, tag="value"):
    reaches_data = True

    key: Key
    digest: Digest


class GetHash(Request, frozen=True, tag="hash"):
    revision: Count


class Scrub(Request, frozen=True, tag="scrub"):
    reaches_data = True

    after: Bound


class Verify(Request, frozen=True, tag="verify"):
    snapshot: Token


class Rebuild(Request, frozen=True, tag="rebuild"):
    member: Id


class OperatorRequest(Request, frozen=True):
    def changes_store(self) -> bool:
        return True


class SkipTo(OperatorRequest, frozen=True, tag="skip_to"):
    """Appends an `Adjust`."""

    revision: Revision
    begins_history: bool = False


class RaiseLevel(OperatorRequest, frozen=True, tag="raise_level"):
    """Finishes an upgrade: appends an `Adjust` with this level, if every member supports it."""

    level: Count


class HandOver(Request, frozen=True, tag="hand_over"):
    pass


class Reconfigure(OperatorRequest, frozen=True, tag="reconfigure"):
    index: Count
    members: Membership

    def check(self) -> None:
        _check_members(self.members)


class Introduce(Request, frozen=True, tag="introduce"):
    addresses: Annotated[dict[Id, Address], Meta(max_length=MAX_MEMBERS)]


class Found(OperatorRequest, frozen=True, tag="found"):
    founded: Id
    epoch: Revision
    members: Membership
    revision: Revision
    time: Seconds | None = None
    level: Count = 1

    def check(self) -> None:
        _check_members(self.members)


class Reset(OperatorRequest, frozen=True, tag="reset"):
    epoch: Revision


class Intent(Request, frozen=True, tag="intent"):
    """Asks a node whether it is about to stop. The node answers this request, not its member."""

    clients: Annotated[tuple[Id, ...], Meta(max_length=1 << 16)]


REQUESTS: tuple[type[Request], ...] = (
    View, GetStatus, Get, Scan, Labelled, Barrier, Totals, NextChange, Changes, AwaitRow, LabelChanges, AwaitLabels,
    Download, Check, Repair, OpenSnapshot, SnapshotPage, CloseSnapshot, GetForUpdate, Upload, Spread, Write, Deliver,
    Fetch, Pull, Inspect, GetValue, GetHash, Scrub, Verify, Rebuild, SkipTo, HandOver, Reconfigure, Introduce, Found,
    Reset, Intent, Release, RaiseLevel, Directories, Measure,
)  # fmt: skip
_decode = msgspec.msgpack.Decoder[Request](Union[REQUESTS]).decode  # noqa: UP007  # `|` takes no tuple
_decode_delivered = msgspec.msgpack.Decoder(Delivered).decode


def parse(data: Buffer) -> Request:
    """Decode and validate a request. Raises BadValue."""
    try:
        if len(data) > MAX_REQUEST:
            raise ValueError(f"it has more than {MAX_REQUEST:,} bytes")
        request: Request = _decode(data)
        request.check()
    except BadValue:
        raise
    except (msgspec.DecodeError, ValueError) as error:
        raise InvalidRequest.to("a replica", f"{error!s:.200}") from None
    return request


def validated(request: object) -> Request:
    """Return a request of this process as it would arrive over a link. Raises BadValue."""
    return parse(encoded(request))


def encoded(request: object) -> bytes:
    """Encode a request. Raises BadValue."""
    try:
        if isinstance(request, Request) and request.__struct_defaults__:
            return pack(without_defaults(request))
        return pack(request)
    except (ValueError, TypeError, OverflowError) as error:
        raise BadValue(f"this is not a valid request to a replica: {error}") from None


def answer_decoder(request: Request) -> Callable[[Buffer], Any]:
    """Return the function that decodes the answer to a request."""
    return _decode_delivered if type(request) is Deliver else unpack


def store_id(member_ids: Iterable[str]) -> str:
    """Return the id of the store that these blank members form. Programs that create it at once agree on it."""
    return hashlib.sha256(" ".join(sorted(member_ids)).encode()).hexdigest()[:32]


def _check_members(members: Membership) -> None:
    ids = {member.id for member in members}
    addresses = {member.address for member in members}
    if not len(ids - {""}) == len(addresses) == len(members) or not any(member.voter for member in members):
        raise BadValue(f"a store needs 1 to {MAX_MEMBERS} members, each with its own directory and address")
