"""Applies the grants of a named credential to the requests that a member gets, and to their answers.

Clients read and write rows at the leader, so a member must tell from a row whose it is. For the application `shop`:

    eshop/ID@application_entry    the key of an entry (pool.py), whose label and anchor begin with `ashop/`
    rSPACE@shop/NAME              the key of any other row (replica_table.py)

Every key, label and range of a request must lie within an application that is granted. A request that is not listed
here is refused. Three things take more than that:

- The feed of changed keys and a scan of entries can meet the rows of others, so their answers are filtered.
- A large value is asked for by its digest, which anyone could guess from a guess of the content. So a credential can
  download only the values whose rows this member has shown it. At a new leader, the client reads the row again.
- A write may list a large value that the store has already, and so copy it without having it. The values that the
  credential was not shown therefore count as lacking, and must be uploaded.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

from laila.errors import NotFound
from laila.net import write_log
from laila.replication import protocol
from laila.replication.commands import MAX_INLINE_VALUE, Delete, IfNotWritten, IfRevision, Operation, Put
from laila.trust.grants import COMMON_SPACES, NamedCredential

_ENTRY_SUFFIX = b"@application_entry"
_KEY = re.compile(rb"e([^/]+)/(.*)@application_entry|r([^/@]+)@([^/]+)(/.*)", re.DOTALL)
_KEY_RANGE = re.compile(rb"(?:e|r[^/@]+@)([^/]+)/")
_LABEL_RANGE = re.compile(rb"a([^/]+)/")
_COMMON_ROWS = tuple(f"r{space}/".encode() for space in COMMON_SPACES)
_WRITES = (Put, Delete)
_MAX_SHOWN = 1 << 16
"""A credential can download at least this many of the large values that it was shown last."""
_WITHOUT_ROWS = frozenset(
    (
        protocol.View, protocol.GetStatus, protocol.OpenSnapshot, protocol.CloseSnapshot, protocol.Upload,
        protocol.Spread, protocol.Release,
    )
)  # fmt: skip
"""The requests that name no row. The member asks `has_seen` about the values in a `Spread`."""

Reply = Callable[[Any], object]


class ReplicaGrants:
    """What one named credential may do at one member."""

    def __init__(self, named: NamedCredential) -> None:
        self._named = named
        self._readable = frozenset(application.encode() for application in named.applications)
        self._writable = frozenset(application.encode() for application in named.writable)
        self._readable_entries = tuple(b"e%b/" % application for application in self._readable)
        self._shown: set[bytes] = set()
        self._shown_earlier: set[bytes] = set()

    def admit(self, request: protocol.Request, reply: Reply) -> Reply:
        """Raise AccessDenied unless a request is granted. Return the function to which its answer must go."""
        revise = self._check(request)
        return reply if revise is None else partial(_revised, revise, reply)

    def has_seen(self, digest: bytes) -> bool:
        """Whether this member has shown the credential a row with this large value."""
        return digest in self._shown or digest in self._shown_earlier

    def check_operations(self, operations: Sequence[Operation]) -> None:
        """Raise AccessDenied unless all operations of a transaction, or of one of its parts, are granted."""
        self._require_readable([operation.key for operation in operations if type(operation) is IfRevision])
        entries: tuple[bytes, ...] = ()  # how the keys of the last application's entries begin
        labels = b""
        for operation in operations:
            if type(operation) is IfNotWritten:
                self._require_range(_LABEL_RANGE, operation.label, operation.label)
            elif type(operation) is not IfRevision:
                assert isinstance(operation, _WRITES)
                if not (operation.key.startswith(entries) and operation.key.endswith(_ENTRY_SUFFIX)):
                    application = self._require_key(operation.key, self._writable)
                    entries = (b"e%b/" % application,)
                    labels = b"a%b/" % application
                if type(operation) is Put:
                    for label in (operation.label, operation.anchor):
                        if label is not None and not label.startswith(labels):
                            raise self._named.refusal("give a row the label of another application")
        if write_log.is_enabled():
            self._log(operations)

    def _check(self, request: protocol.Request) -> Callable[[Any], Any] | None:
        """Return the function that notes or filters the request's answer, if that needs one."""
        match request:
            case protocol.Write():
                self.check_operations(request.transaction.operations)
            case protocol.Get():
                self._require_readable(request.keys)
                return self._note_page if request.values else None
            case protocol.GetForUpdate():
                for key in filter(None, (request.key, request.otherwise)):
                    self._require_key(key, self._writable)
                return self._note_row
            case protocol.Labelled():
                self._require_range(_LABEL_RANGE, request.start, request.end)
                return self._note_page if request.values else None
            case protocol.LabelChanges():
                self._require_range(_LABEL_RANGE, request.start, request.end)
                return self._note_changes if request.values else None
            case protocol.AwaitLabels():
                self._require_range(_LABEL_RANGE, request.start, request.end)
            case protocol.Scan():
                self._require_scan(request.start, request.end)
                return _only_entries if request.start.startswith(b"e") else None
            case protocol.NextChange():
                self._require_readable(request.keys)
                return self._note_change
            case protocol.Barrier():
                self._require_readable(request.keys)
            case protocol.AwaitRow() | protocol.Check() | protocol.Repair():
                self._require_readable([request.key])
            case protocol.Download():
                if not self.has_seen(request.digest):
                    raise NotFound(f"this member has not shown {self._named} a row with that value")
            case protocol.Changes():
                return self._only_readable
            case _ if type(request) not in _WITHOUT_ROWS:
                raise self._named.refusal(
                    f"use the operation {request.__struct_config__.tag!r} on a whole store"
                )
        return None

    # -- requests --

    def _require_readable(self, keys: Iterable[bytes]) -> None:
        entries = self._readable_entries
        for key in keys:
            if key.startswith(entries) and key.endswith(_ENTRY_SUFFIX):  # a list has thousands of these
                continue
            if not key.startswith(_COMMON_ROWS):
                self._require_key(key, self._readable)

    def _require_key(self, key: bytes, granted: frozenset[bytes]) -> bytes:
        """Return the application of a key, which must be among the `granted` ones."""
        application = _application_of(key)
        if application not in granted:
            self._named.require(_text(application), write=granted is self._writable)
        return application

    def _require_scan(self, start: bytes, end: bytes) -> None:
        if not any(start.startswith(prefix) and end.startswith(prefix) for prefix in _COMMON_ROWS):
            self._require_range(_KEY_RANGE, start, end)

    def _require_range(self, pattern: re.Pattern[bytes], start: bytes, end: bytes) -> None:
        """If both ends have the prefix of an application, so has all that lies between them."""
        match = pattern.match(start)
        application = match[1] if match and end.startswith(match[0]) else b""
        if application not in self._readable:
            self._named.require(_text(application), write=False)

    def _log(self, operations: Iterable[Operation]) -> None:
        written = defaultdict[tuple[str, str], list[str]](list)
        for operation in operations:
            if isinstance(operation, Put | Delete) and (match := _KEY.fullmatch(operation.key)):
                key = match[2] if match[1] else match[3] + match[5]
                kind = "put" if type(operation) is Put else "delete"
                written[_text(match[1] or match[4]), kind].append(_text(key))
        for (application, kind), keys in written.items():
            write_log.record(self._named, application, kind, keys)

    # -- answers --

    def _note(self, rows: Iterable[Sequence[Any] | None]) -> None:
        digests = [row[3] for row in rows if row and row[2] > MAX_INLINE_VALUE]
        if digests and len(self._shown) >= _MAX_SHOWN:
            self._shown_earlier, self._shown = self._shown, set()
        self._shown.update(digests)

    def _note_page(self, answer: Any) -> Any:
        self._note(answer[1][0])
        return answer

    def _note_row(self, answer: Any) -> Any:
        self._note([answer[1]])
        return answer

    def _note_change(self, answer: Any) -> Any:
        if isinstance(answer[1], tuple):
            self._note([answer[1][2]])
        return answer

    def _note_changes(self, answer: Any) -> Any:
        if isinstance(answer[1], tuple):
            self._note(change[3] for change in answer[1][0])
        return answer

    def _only_readable(self, answer: Any) -> Any:
        revision, keys = answer
        if keys is None:
            return answer
        return revision, [
            key for key in keys if _application_of(key) in self._readable or key.startswith(_COMMON_ROWS)
        ]


def _revised(revise: Callable[[Any], Any], reply: Reply, answer: Any) -> None:
    reply(answer if isinstance(answer, BaseException) else revise(answer))


def _only_entries(answer: Any) -> Any:
    """Drop the entries of no application whose keys merely begin like those of one."""
    revision, (rows, more) = answer
    own = [row for row in rows if row[0].endswith(_ENTRY_SUFFIX)]
    if more and not rows[-1][0].endswith(_ENTRY_SUFFIX):  # the client continues after the last key
        own.append((rows[-1][0], 0, 0, b"", None, None, None, None, None))
    return revision, (own, more)


def _application_of(key: bytes) -> bytes:
    match = _KEY.fullmatch(key)
    return b"" if match is None else match[1] or match[4]


def _text(data: bytes) -> str:
    return data.decode(errors="replace")
