"""The documents of a MongoDB server. It has no triggers, so the lab compares its collections with copies of them.

A standalone server's `dbHash` tells which collections need a comparison. A replica set's oplog does that instead,
because `dbHash` waits for open transactions, and its lock would fail new ones.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any
from urllib.parse import quote

import bson
import pymongo
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.raw_bson import RawBSONDocument
from pymongo.errors import OperationFailure, PyMongoError

from laila.errors import LabError
from laila.finder.databases.base import Change, Database, Row, Table
from laila.finder.databases.endpoint import Endpoint, LoginRefused, Standby
from laila.finder.databases.gaps import MAX_BYTES, MAX_ROWS, Gaps

_SYSTEM = ("admin", "config", "local")
_REFUSALS = (13, 18)
_DECODED: CodecOptions[Any] = CodecOptions(
    tz_aware=True,
    datetime_conversion=DatetimeConversion.DATETIME_AUTO,
    unicode_decode_error_handler="replace",
)
_RAW = _DECODED.with_options(document_class=RawBSONDocument)


@dataclass(slots=True)
class _CollectionSnapshot:
    """The documents of a collection by their keys, both in BSON. `version` is None if they may be out of date."""

    documents: dict[bytes, bytes] = field(default_factory=dict)
    version: object = None
    size: int = 0


class MongoDbRows(Database):
    """A standalone MongoDB server, or the primary of a replica set."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._client = _client(endpoint)
        self._copies: dict[Table, _CollectionSnapshot] = {}
        self._uncopied: set[Table] = set()
        self._gaps = Gaps()
        self._watching = False
        try:
            with _lab_errors():
                self._oplog = self._check_access()
        except LabError:
            self._client.close()
            raise

    def watch(self) -> None:
        if not self._watching:  # later collections begin empty, and need no preparation
            with _lab_errors():
                self._copies |= self._read_changed(())
            self._watching = True

    def changes(self, only: Collection[str] = ()) -> list[Change]:
        if not self._watching:
            return []
        with _lab_errors():
            try:
                fresh = self._read_changed(only)
            except pymongo.errors.AutoReconnect:
                fresh = self._read_changed(only)
        changes: list[Change] = []
        for table, copy in fresh.items():
            changes += _difference(
                table, self._copies.pop(table, _CollectionSnapshot()).documents, copy.documents
            )
            if copy.version is not None:
                self._copies[table] = copy
        return changes

    def take_gaps(self) -> list[str]:
        return self._gaps.take()

    def undo(self, changes: Sequence[Change]) -> None:
        targets: dict[Table, dict[bytes, bytes | None]] = defaultdict(dict)
        for change in changes:
            if row := change.old or change.new:
                targets[change.table].setdefault(_key(row.image), change.old.image if change.old else None)
        with _lab_errors():
            for table, documents in targets.items():
                self._restore(table, documents)

    def close(self) -> None:
        self._client.close()
        self._endpoint.release()

    def _check_access(self) -> _Oplog | None:
        hello = self._client.admin.command("isMaster")
        if not hello["ismaster"]:
            if hello.get("primary") not in (None, hello.get("me")):
                raise Standby("the server is not the primary")
            raise LabError("its replica set has no primary")
        _databases(self._client)
        if "setName" not in hello:
            return None
        self._client.local["oplog.rs"].find_one()
        return _Oplog(self._client)

    def _versions(self, only: Collection[str]) -> Mapping[Table, object]:
        """Return a value for each collection that changes when its documents do."""
        if self._oplog:
            return self._oplog.versions()
        return {
            _table(database, name): digest
            for database in _databases(self._client)
            for name, digest in self._client[database]
            .command("dbHash", collections=list(only))["collections"]
            .items()
        }

    def _read_changed(self, only: Collection[str]) -> dict[Table, _CollectionSnapshot]:
        versions = self._versions(only)
        fresh = {}
        capacity = MAX_BYTES - sum(copy.size for copy in self._copies.values())
        for table in {**self._copies, **versions}:
            known = self._copies.get(table, _CollectionSnapshot())
            version = versions.get(table)
            if (only and table.name not in only) or (version is not None and version == known.version):
                continue
            if version is None:
                self._gaps.add(f"{table.name} was dropped")  # an undo does not bring its indexes back
                self._uncopied.discard(table)
                fresh[table] = _CollectionSnapshot()
            elif copy := self._read(table, version, capacity + known.size):
                fresh[table] = copy
                capacity -= copy.size - known.size
            else:
                self._uncopied.add(table)
                self._copies[table] = _CollectionSnapshot(version=version)
                if self._watching:
                    self._gaps.add(f"{table.name} has changed, but the lab keeps no copy of it")
        return fresh

    def _read(self, table: Table, version: object, capacity: int) -> _CollectionSnapshot | None:
        """Copy a collection; None if it is too large, or holds the buckets of a time series."""
        if table in self._uncopied or table.name.startswith("system."):
            return None
        keys = {
            document: key
            for key, document in self._copies.get(table, _CollectionSnapshot()).documents.items()
        }
        copy = _CollectionSnapshot()
        checksum = hashlib.md5(usedforsecurity=False)
        with self._collection(table).find(batch_size=MAX_ROWS).sort("_id") as cursor:
            for found in cursor:
                document = bytes(found.raw)
                copy.documents[keys.get(document) or _key(document)] = document
                copy.size += len(document)
                checksum.update(document)
                if copy.size > capacity or len(copy.documents) > MAX_ROWS:
                    return None
        # This is the `dbHash` of what was read. The earlier one is wrong if a write came in between.
        copy.version = version if self._oplog else checksum.hexdigest()
        return copy

    def _restore(self, table: Table, documents: Mapping[bytes, bytes | None]) -> None:
        """Restore documents by their keys. All are deleted first, which frees their unique values."""
        restored = {key: document for key, document in documents.items() if document}
        writes: list[Any] = [pymongo.DeleteOne(RawBSONDocument(key, _RAW)) for key in documents]
        writes += [pymongo.InsertOne(RawBSONDocument(document, _RAW)) for document in restored.values()]
        self._collection(table).bulk_write(writes, bypass_document_validation=True)
        if table not in self._uncopied:
            copy = self._copies.setdefault(table, _CollectionSnapshot())
            copy.version = None
            for key in documents:
                copy.documents.pop(key, None)
            copy.documents |= restored

    def _collection(self, table: Table) -> Any:
        return self._client[table.database].get_collection(table.name, _RAW)


class _Oplog:
    """Tells the position of each collection's latest write in a replica set."""

    def __init__(self, client: pymongo.MongoClient[Any]) -> None:
        self._client = client
        self._entries = client.local["oplog.rs"]
        self._position = None
        self._versions: dict[Table, object] = {}

    def versions(self) -> Mapping[Table, object]:
        if self._position is None or not self._advance():
            position = next(self._entries.find({}, ["ts"]).sort("$natural", -1).limit(1))["ts"]
            self._versions = {
                _table(database, name): position
                for database in _databases(self._client)
                for name in self._client[database].list_collection_names(filter={"type": "collection"})
            }
            self._position = position
        return self._versions

    def _advance(self) -> bool:
        """Follow the new entries. Returns False if some are lost, or are not writes to a known collection."""
        entries = list(
            self._entries.find(
                {"ts": {"$gte": self._position}}, ["ts", "ns", "o.applyOps.ns"], limit=MAX_ROWS
            )
        )
        if not entries or entries[0]["ts"] != self._position or len(entries) == MAX_ROWS:
            return False
        for entry in entries[1:]:
            writes = entry["o"].get("applyOps", [entry]) if entry["ns"] == "admin.$cmd" else [entry]
            for write in writes:
                database, _, name = write["ns"].partition(".")
                if (table := _table(database, name)) in self._versions:
                    self._versions[table] = entry["ts"]
                elif database not in ("", "config"):
                    return False
        self._position = entries[-1]["ts"]
        return True


def _client(endpoint: Endpoint) -> pymongo.MongoClient[Any]:
    login = endpoint.login
    address = quote(endpoint.host, safe="") if endpoint.is_unix else f"{endpoint.host}:{endpoint.port}"
    return pymongo.MongoClient(
        f"mongodb://{address}/?directConnection=true&w=1&retryWrites=false&appName=laila_lab",
        username=login.user or None,
        password=login.password or None,
        authSource=login.database or "admin",
        serverSelectionTimeoutMS=3000,
        socketTimeoutMS=30_000,
    )


@contextlib.contextmanager
def _lab_errors() -> Iterator[None]:
    """Turn PyMongo's errors into LabError, without the server's message, which may quote a document."""
    try:
        yield
    except OperationFailure as error:
        kind = LoginRefused if error.code in _REFUSALS else LabError
        raise kind(f"MongoDB failed with error {error.code}") from None
    except PyMongoError as error:
        raise LabError(f"MongoDB failed: {type(error).__name__}") from None


def _databases(client: pymongo.MongoClient[Any]) -> list[str]:
    return [name for name in client.list_database_names() if name not in _SYSTEM]


def _table(database: str, name: str) -> Table:
    return Table(database, "", name, ("_id",))


def _key(document: bytes) -> bytes:
    return bson.encode({"_id": RawBSONDocument(document, _RAW)["_id"]})


def _difference(
    table: Table, before: Mapping[bytes, bytes], after: Mapping[bytes, bytes]
) -> Iterator[Change]:
    for key in {**before, **after}:
        if before.get(key) != after.get(key):
            yield Change(table, _row(before.get(key)), _row(after.get(key)))


def _row(document: bytes | None) -> Row | None:
    return None if document is None else Row(_plain(bson.decode(document, _DECODED)), document)


def _plain(value: Any) -> Any:
    """Convert a BSON value to the types of `Row.values`."""
    if isinstance(value, dict):
        return {name: _plain(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_plain(item) for item in value]
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bson.Decimal128) and value.to_decimal().is_finite():
        return float(value.to_decimal())
    if isinstance(value, bytes):
        return bytes(value)
    for kind in (bool, int, float):
        if isinstance(value, kind):
            return kind(value)
    return None if value is None else str(value)
