"""Adapters for pyarrow: each value is one stream of Arrow IPC, without compression.

A decoded value shares the received bytes, because Arrow's arrays are immutable. It is validated in full first: Arrow's
functions trust every offset.
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Iterator
from typing import Any

import pyarrow as pa

from laila.codec import adapter, msgpack_head
from laila.codec.adapter import Adapter, RawBytes, require, validating
from laila.codec.adapters import arrow_ipc

_PIECE = 4 << 20


class _Sink(io.BytesIO):
    """Collects a stream as `bytes`, which an entry need not copy again. Other threads can run between two pieces."""

    def write(self, data: Any) -> int:
        view = memoryview(data)
        for at in range(0, view.nbytes, _PIECE):
            super().write(view[at : at + _PIECE])
        return view.nbytes


def _write(sink: Any, table: Any) -> Any:
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions()) as writer:
        writer.write(table)
    return sink


def split_table(table: Any) -> tuple[RawBytes]:
    """The stream of a table or record batch."""
    size = _write(pa.MockOutputStream(), table).size()

    def read() -> bytes:
        stream: bytes = _write(_Sink(bytes(size)), table).getvalue()  # a sink that grows would copy
        _, schema = _read(memoryview(stream))  # else an invalid array could be stored, and never read
        require(
            schema.equals(table.schema),
            "Arrow would read it with other types; write it with pyarrow.ipc.new_stream, and store what "
            "pyarrow.ipc.open_stream reads from that",
        )
        return stream

    return (RawBytes(size, read),)


@validating()
def _check(stream: Any) -> bool:
    """Check the sizes in a stream, and return whether it may have extension types."""
    items = 0
    has_extensions = False
    for message in pa.ipc.MessageReader.open_stream(stream):
        metadata = message.metadata.to_pybytes()
        has_extensions |= arrow_ipc.EXTENSION_NAME in metadata
        items += arrow_ipc.count_items(metadata, message.body.size if message.body else 0)
    # Each item takes at least one bit, except nulls and runs. Other packages allocate memory for those too.
    msgpack_head.check_items(items - 8 * stream.size, msgpack_head.MAX_ITEMS)
    return has_extensions


def join_table(data: memoryview) -> Any:
    """The table in a stream. Raises the errors of pyarrow, ValueError and LimitExceeded."""
    return pa.Table.from_batches(*_read(data))


def _read(data: memoryview) -> tuple[list[Any], Any]:
    stream = pa.py_buffer(data.toreadonly())
    has_extensions = _check(stream)
    if has_extensions:
        _require_extensions(stream)
    reader = pa.ipc.open_stream(stream)
    with validating():
        batches = list(reader)
        for batch in batches:
            batch.validate(full=True)
    return batches, reader.schema


def _require_extensions(stream: Any) -> None:
    """Make sure that pyarrow knows the stream's extension types. It would silently return their storage instead."""
    unknown = set(_unregistered(pa.ipc.open_stream(stream).schema))
    if not unknown.isdisjoint(arrow_ipc.OF_PANDAS):
        pandas = adapter.import_package("pandas")
        pa.array(pandas.array([], "period[D]"))  # pandas registers all its types at the first conversion
        unknown = set(_unregistered(pa.ipc.open_stream(stream).schema))
    if unknown:
        name = min(unknown)[:100].decode(errors="replace")
        raise adapter.other_release("pyarrow.Array", f"it has no extension type {name!r}")


def _unregistered(fields: Iterable[Any]) -> Iterator[bytes]:
    """Yield the names of the extension types that pyarrow has left in the metadata of fields."""
    for field in fields:
        kind = field.type
        is_extension = False
        while pa.types.is_dictionary(kind) or isinstance(kind, pa.BaseExtensionType):
            is_extension |= isinstance(kind, pa.BaseExtensionType)
            kind = kind.value_type if pa.types.is_dictionary(kind) else kind.storage_type
        if not is_extension and (name := (field.metadata or {}).get(arrow_ipc.EXTENSION_NAME)):
            yield name
        yield from _unregistered(map(kind.field, range(kind.num_fields)))


def _join_batch(data: memoryview) -> Any:
    (batch,), _ = _read(data)
    return batch


def _join_column(data: memoryview) -> Any:
    (column,) = join_table(data).columns
    return column


def _join_array(data: memoryview) -> Any:
    (array,) = _join_column(data).chunks
    return array


def _is_array(kind: type) -> bool:
    return issubclass(kind, pa.Array) and kind.__module__.startswith("pyarrow.")


ADAPTERS = (
    Adapter("pyarrow.Table", pa.Table, split_table, join_table, (RawBytes,)),
    Adapter("pyarrow.RecordBatch", pa.RecordBatch, split_table, _join_batch, (RawBytes,)),
    Adapter(
        "pyarrow.ChunkedArray",
        pa.ChunkedArray,
        lambda v: split_table(pa.table([v], [""])),
        _join_column,
        (RawBytes,),
    ),
    Adapter(
        "pyarrow.Array",
        _is_array,
        lambda v: split_table(pa.record_batch([v], [""])),
        _join_array,
        (RawBytes,),
    ),
    Adapter(
        "pyarrow.Schema",
        pa.Schema,
        lambda schema: split_table(pa.Table.from_batches([], schema)),
        lambda data: join_table(data).schema,
        (RawBytes,),
    ),
)
