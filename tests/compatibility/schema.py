"""What the bytes of sample messages do not show: the order and the defaults of fields, and the names in protocols.

A default is a part of the protocol, because a field that has it is not sent.
"""

from __future__ import annotations

import ast
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec import inspect as types

import laila
from laila.entries.table_operations import TableRequest
from laila.entries.versioned_operations import VersionedRequest
from laila.net.wire.messages import Hello
from laila.replication.protocol import ANY, GetStatus, OpenSnapshot
from laila.version import LEVEL
from tests.compatibility.messages import RECORDS

_SHARED_NAME = re.compile(r"laila/[\w/-]*|laila[\w -]*, version \d+\W*")
"""Services, keys in servers, annotations, and the labels of keys and proofs."""
_PACKAGES = [
    "agents",
    "artifacts",
    "backup",
    "coordination",
    "entries",
    "locks",
    "net",
    "peering",
    "pools",
    "replication",
    "servers",
    "stores",
    "system",
    "trust",
]


def lines() -> Iterator[str]:
    yield f"level {LEVEL}"
    for group, kinds in RECORDS.items():
        for kind in kinds:
            yield from _fields(group, types.type_info(kind))
    for record in (Hello, TableRequest, VersionedRequest):
        for position, name in enumerate(record._fields):
            default = record._field_defaults.get(name, msgspec.NODEFAULT)
            if record is Hello and name in ("level", "first", "last"):  # each release announces its own
                default = msgspec.NODEFAULT
            yield _field("call", record.__name__, position, name, default)
    yield from _shared_names()
    yield from _keys_of_answers()


def incompatibilities(released: set[str], current: set[str]) -> Iterator[str]:
    """Yield the reasons why a release with the lines `current` cannot work with one that has the lines `released`."""

    def level(schema: set[str]) -> set[str]:
        return {line for line in schema if line.startswith("level ")}

    for line in released - current - level(released):
        yield f"removed or changed: {line}"
    stored_records = {line.partition(".")[0] for line in released if line.startswith("stored ")}
    for line in current - released:
        if line.partition(".")[0] in stored_records:
            yield f"a stored record has grown: {line}"
        elif level(current) == level(released):
            yield f"added without raising LEVEL: {line}"


def _field(group: str, record: str, position: int, name: str, default: object) -> str:
    line = f"{group} {record}.{position:02} {name}"
    return line if default is msgspec.NODEFAULT else f"{line} = {default!r}"


def _fields(group: str, info: types.Type) -> Iterator[str]:
    """Yield the fields of a record, and of the records inside it."""
    match info:
        case types.StructType() | types.NamedTupleType() | types.DataclassType():
            for position, field in enumerate(info.fields):
                yield _field(group, info.cls.__name__, position, field.name, field.default)
                yield from _fields(group, field.type)
        case types.UnionType():
            for member in info.types:
                yield from _fields(group, member)
        case types.ListType() | types.VarTupleType():
            yield from _fields(group, info.item_type)


def _shared_names() -> Iterator[str]:
    root = Path(laila.__file__).parent
    for path in (path for package in _PACKAGES for path in (root / package).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
                text = node.value if isinstance(node.value, str) else node.value.decode("latin-1")
                if _SHARED_NAME.fullmatch(text):
                    yield f"name {text!r}"


def _keys_of_answers() -> Iterator[str]:
    with tempfile.TemporaryDirectory() as root, laila.ReplicatedStore([root]) as store:
        yield from (f"key of a status: {key}" for key in store.admin._client.request(GetStatus(ANY)))
        summary = store.admin._client.request(OpenSnapshot(ANY, 0, with_sessions=True))[1]
        yield from (f"key of a snapshot: {key}" for key in summary)
