"""The messages of the replica service: one table, from which both sides encode and decode them.

docs/reference/replica-service.md lists the requests and their answers. Each side checks the type, size and meaning of
every value that it decodes. This module limits the size of every request and answer.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from laila.artifacts.trust import pack_certificates, unpack_certificates
from laila.codec import Buffer
from laila.errors import LailaError, LimitExceeded
from laila.stores.replicated.model.ballots import MAX_BALLOT, Grant
from laila.stores.replicated.model.configuration import MAX_MEMBERS
from laila.stores.replicated.model.field_types import (
    FLAG,
    HASH,
    NUMBER,
    FieldType,
    exact,
    list_of,
    optional,
    row,
    text,
)
from laila.stores.replicated.model.replica import MAX_BATCH, Health, MerkleNode, ReplicaIdentity
from laila.stores.replicated.model.versions import (
    VERSION,
    Found,
    Suspect,
    Tag,
    VersionInfo,
    check_version_name,
    first_ballot,
)

MAX_NAMES = 4096
"""The maximum number of names in one request, and of results in one answer. Longer lists are sent in pages."""
MAX_LISTED = 65536
"""The number of names in one page of a listing."""
MAX_PREFIXES = 256
"""The maximum number of Merkle tree prefixes in one request."""
MAX_ANSWER_SIZE = 4 << 20
"""The size at which an answer about the tree is cut off. The client asks again for the rest."""
MAX_DOCUMENT_SIZE = 1 << 20
"""The maximum size of a membership document, or of an acceptor's state."""
MAX_TRANSFER_SIZE = 16 << 30
"""The maximum size of a copy, and of all open transfers of one peer together."""
PAGE = 8192
"""The number of key certificates in one message. Each has 96 bytes."""
_MAX_LENGTH = 1000
"""The maximum length of a string."""
BUFFERS = "buffers"
"""The key in the table for the one buffer that accompanies a message's map."""


# -- field types --

TEXT = text(_MAX_LENGTH)
REASON = FieldType(TEXT.decode, lambda value: value[:_MAX_LENGTH])
MARK = text(100)
PREFIX = exact(str, "a string of up to 64 hex digits", re.compile(r"[0-9a-f]{0,64}", re.ASCII).fullmatch)
DATA = exact(bytes, f"at most {MAX_DOCUMENT_SIZE} bytes", lambda value: len(value) <= MAX_DOCUMENT_SIZE)
DIGEST = exact(bytes, "a digest", lambda value: len(value) == 16)
DIGESTS = exact(bytes, "256 digests", lambda value: len(value) in (0, 256 * 16))
DELEGATION = optional(exact(bytes, "a delegation", lambda value: len(value) in (64, 128)))
CERTIFICATES = FieldType(lambda value: unpack_certificates(DATA.decode(value)), pack_certificates)
NAME = FieldType(check_version_name, check_version_name)
IDENTITY = row(ReplicaIdentity, TEXT, TEXT, FLAG, TEXT)
_WRITER = FieldType(lambda value: value if value == "" else HASH.decode(value))
_FULL_TAG = row(Tag, NUMBER, NUMBER, _WRITER, HASH, parts=tuple)
_SHORT_TAG = row(
    lambda sequence, writer, digest: Tag(sequence, first_ballot(sequence), writer, digest),
    *(NUMBER, _WRITER, HASH),
    parts=lambda tag: (tag.sequence, tag.writer, tag.digest),
)
TAG = FieldType(
    lambda value: (_SHORT_TAG if type(value) is list and len(value) == 3 else _FULL_TAG).decode(value),
    lambda tag: (_SHORT_TAG if tag.ballot == first_ballot(tag.sequence) else _FULL_TAG).encode(tag),
)
SUSPECT = row(Suspect, REASON, MARK)


def _found(value: Any) -> Found:
    found: Found = (SUSPECT if type(value) is list and len(value) == 2 else VERSION).decode(value)
    return found


FOUND = optional(
    FieldType(_found, lambda state: (SUSPECT if isinstance(state, Suspect) else VERSION).encode(state))
)
HEALTH = row(Health, FOUND, FLAG, REASON)
NAMED_HEALTH = row(
    lambda name, *health: (name, Health(*health)),
    *(NAME, FOUND, FLAG, REASON),
    parts=lambda named: (named[0], named[1].found, named[1].valid, named[1].error),
)
_ENTRIES = list_of(row(lambda *entry: entry, NAME, FOUND, parts=tuple), MAX_LISTED)
ENTRIES = FieldType(lambda value: tuple(_ENTRIES.decode(value)), _ENTRIES.encode)
BRANCH = row(MerkleNode, PREFIX, DIGEST, NUMBER, DIGESTS, ENTRIES)
ONE_BUFFER = FieldType(
    lambda value: exact(list, "exactly one buffer", lambda value: len(value) == 1).decode(value)[0],
    lambda buffer: [buffer],
)
BALLOT = exact(int, "a ballot", lambda value: 0 <= value < MAX_BALLOT)
NAMED_BALLOT = row(lambda *pair: pair, NAME, BALLOT, parts=tuple)
GRANT = row(Grant, FLAG, BALLOT, FOUND, parts=tuple)
PAGE_LIMIT = exact(int, f"an integer from 1 to {MAX_NAMES}", lambda value: 0 < value <= MAX_NAMES)


def _ballots(limit: int) -> FieldType:
    pairs = list_of(NAMED_BALLOT, limit)
    return FieldType(lambda value: dict(pairs.decode(value)), lambda ballots: pairs.encode(ballots.items()))


# -- requests and answers --

Fields = Mapping[str, FieldType]


@dataclass(frozen=True, slots=True)
class Operation:
    """One kind of request, and the method that answers it.

    `method` is a method of the replica or, with a leading `_`, of `ReplicaService`. It receives the request's values in
    this order. It returns the value itself if the answer has one field, and a dict otherwise.
    """

    method: str
    request: Fields
    answer: Fields


OPERATIONS = {
    # identity and membership
    "identity": Operation(
        "_identity",
        {},
        {"identity": IDENTITY, "certificates": text(32), "home": optional(FLAG), "promises": optional(FLAG)},
    ),
    "set_identity": Operation(
        "set_identity", {"identity": IDENTITY, "before": optional(IDENTITY)}, {"done": FLAG}
    ),
    "membership": Operation("membership", {}, {"document": optional(DATA)}),
    "learn": Operation("learn", {"document": DATA}, {}),
    "ballot": Operation("ballot", {}, {"state": optional(DATA)}),
    "swap_ballot": Operation("_swap_ballot", {"before": optional(DATA), "after": DATA}, {"done": FLAG}),
    "reach": Operation(
        "_reach",
        {"milliseconds": NUMBER},
        {"unreachable": list_of(row(lambda *pair: pair, TEXT, REASON, parts=tuple), 2 * MAX_MEMBERS)},
    ),
    "report": Operation(
        "_report", {"clients": list_of(TEXT, MAX_NAMES)}, {"intent": TEXT, "problem": REASON}
    ),
    "certificates": Operation("_certificates", {"at": NUMBER}, {"certificates": CERTIFICATES, "more": FLAG}),
    "certify": Operation("certify", {"certificates": CERTIFICATES}, {}),
    # versions
    "stat": Operation(
        "stat", {"names": list_of(NAME, MAX_NAMES), "number": NUMBER}, {"found": list_of(FOUND, MAX_NAMES)}
    ),
    "wait": Operation(
        "_wait",
        {"names": list_of(NAME, MAX_NAMES), "number": NUMBER, "known": list_of(FOUND, MAX_NAMES)},
        {"found": optional(list_of(FOUND, MAX_NAMES))},
    ),
    "fetch": Operation(
        "_fetch",
        {"name": NAME, "number": NUMBER},
        {BUFFERS: optional(ONE_BUFFER), "info": optional(VERSION), "download": optional(TEXT)},
    ),
    "look_up": Operation(
        "_look_up",
        {"names": list_of(NAME, MAX_BATCH), "number": NUMBER},
        {"found": list_of(FOUND, MAX_BATCH), "data": list_of(optional(DATA), MAX_BATCH)},
    ),
    "read": Operation("_read", {"download": TEXT, "at": NUMBER, "count": NUMBER}, {BUFFERS: ONE_BUFFER}),
    "release": Operation("_release", {"download": TEXT, "number": NUMBER}, {}),
    "put": Operation(
        "_put",
        {BUFFERS: ONE_BUFFER, "name": NAME, "number": NUMBER, "info": VERSION, "delegation": DELEGATION},
        {"info": VERSION},
    ),
    "puts": Operation(
        "_puts",
        {
            BUFFERS: ONE_BUFFER,
            "names": list_of(NAME, MAX_BATCH),
            "number": NUMBER,
            "infos": list_of(VERSION, MAX_BATCH),
            "delegations": optional(list_of(DELEGATION, MAX_BATCH)),
        },
        {"infos": list_of(VERSION, MAX_BATCH)},
    ),
    "begin": Operation(
        "_begin",
        {"name": NAME, "number": NUMBER, "info": VERSION},
        {"upload": optional(TEXT), "info": optional(VERSION)},
    ),
    "piece": Operation("_piece", {BUFFERS: ONE_BUFFER, "upload": TEXT, "at": NUMBER}, {}),
    "end": Operation("_end", {"upload": TEXT, "number": NUMBER, "delegation": DELEGATION}, {"info": VERSION}),
    "drop": Operation("_drop", {"token": TEXT}, {}),
    # promises
    "promise": Operation(
        "promise", {"ballots": _ballots(MAX_BATCH), "number": NUMBER}, {"grants": list_of(GRANT, MAX_BATCH)}
    ),
    "promises": Operation(
        "promises", {"after": TEXT, "limit": PAGE_LIMIT}, {"ballots": list_of(NAMED_BALLOT, MAX_NAMES)}
    ),
    "adopt_promises": Operation("adopt_promises", {"ballots": _ballots(MAX_NAMES)}, {}),
    # lists, verification and repair
    "branches": Operation(
        "_branches", {"prefixes": list_of(PREFIX, MAX_PREFIXES)}, {"branches": list_of(BRANCH, MAX_PREFIXES)}
    ),
    "names": Operation(
        "_names",
        {"number": NUMBER, "after": TEXT},
        {"names": list_of(NAME, MAX_LISTED), "suspect": list_of(NAME, MAX_LISTED), "more": FLAG},
    ),
    "quarantined": Operation(
        "_quarantined", {"after": TEXT}, {"names": list_of(NAME, MAX_LISTED), "more": FLAG}
    ),
    "check": Operation("_check", {"name": NAME, "number": NUMBER}, {"health": HEALTH}),
    "scrub": Operation(
        "_scrub",
        {"run": optional(TEXT)},
        {
            "run": optional(TEXT),
            "healths": optional(list_of(NAMED_HEALTH, MAX_NAMES)),
            "done": optional(FLAG),
        },
    ),
    "mark_suspect": Operation("mark_suspect", {"name": NAME, "reason": REASON}, {}),
    "clear_suspect": Operation("clear_suspect", {"name": NAME, "tag": optional(TAG), "mark": MARK}, {}),
}


def encode(fields: Fields, values: Mapping[str, Any]) -> tuple[dict[str, Any], list[Buffer]]:
    """Return the map and the buffers of a message. Keys without a value are left out. Raises BadName."""
    message = {key: fields[key].encode(value) for key, value in values.items()}
    return message, message.pop(BUFFERS, [])


def decode(
    fields: Fields,
    message: Mapping[str, Any],
    buffers: Sequence[Buffer],
    source: str,
    refuse: type[LailaError],
) -> dict[str, Any]:
    """Return the validated values of a message, with None for missing optional ones.

    Raises `refuse`, with `source` as the subject of the error message.
    """
    if buffers and BUFFERS not in fields:
        raise refuse(f"{source} has unexpected buffers")
    values = {}
    for key, kind in fields.items():
        try:
            values[key] = kind.decode((list(buffers) or None) if key == BUFFERS else message.get(key))
        except (ValueError, LailaError) as error:
            raise refuse(f"{source} has no valid {key!r}: {error}") from None
    return values


def same_file(first: VersionInfo, other: VersionInfo) -> bool:
    """Return whether two versions can have the same bytes. Their times may differ: no decision depends on them."""
    return (first.tag, first.root, first.gone, first.size) == (other.tag, other.root, other.gone, other.size)


def check_size(size: int) -> None:
    """Raise LimitExceeded for a copy that is too large to be sent."""
    if size > MAX_TRANSFER_SIZE:
        raise LimitExceeded(
            f"a copy of {size} bytes exceeds the limit of {MAX_TRANSFER_SIZE} bytes for transfers between replicas",
            limit="MAX_TRANSFER_SIZE",
            allowed=MAX_TRANSFER_SIZE,
            got=size,
        )
