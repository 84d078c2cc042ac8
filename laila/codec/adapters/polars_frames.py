"""Adapters for polars: a frame or series is one stream of Arrow IPC.

pyarrow reads and validates the stream. polars gets only the types that it writes itself, because it trusts its input.
"""

from __future__ import annotations

from typing import Any

import polars as pl
import pyarrow as pa

from laila.codec.adapter import Adapter, RawBytes, refusal, require
from laila.codec.adapters.arrow_tables import join_table, split_table

_KINDS = "null boolean integer floating large_string large_binary date32 time64 timestamp duration decimal128"
_TESTS = [
    getattr(pa.types, f"is_{kind}") for kind in f"{_KINDS} large_list fixed_size_list struct map".split()
]


def _is_known(field: Any) -> bool:
    kind = field.type
    if not all(key.startswith(b"_PL_") for key in field.metadata or ()):
        return False
    if pa.types.is_dictionary(kind):
        return bool(pa.types.is_large_string(kind.value_type))
    return any(test(kind) for test in _TESTS) and all(map(_is_known, map(kind.field, range(kind.num_fields))))


def _to_arrow(frame: Any) -> Any:
    """The frame as a table, or None if Arrow lacks one of its types."""
    try:
        # The oldest level has no string views. With them, a slice would carry all strings of the whole frame.
        table = frame.to_arrow(compat_level=pl.CompatLevel.oldest())
    except pa.ArrowException, pl.exceptions.PanicException:
        return None
    return table if all(map(_is_known, table.schema)) else None


def _split(value: Any) -> tuple[RawBytes]:
    frame = value.to_frame() if isinstance(value, pl.Series) else value
    table = _to_arrow(frame)
    if table is None:
        bad = {column.name: column.dtype for column in frame if _to_arrow(column.to_frame()) is None}
        raise refusal(
            value, f"with columns that Arrow cannot hold, {bad}: store the to_list() of each separately"
        )
    return split_table(table)


def _join(data: memoryview) -> Any:
    table = join_table(data)
    require(all(map(_is_known, table.schema)), "it has a type that polars does not write")
    try:
        # Numbers as names, because polars would rename a column whose name is empty.
        frame = pl.from_arrow(table.rename_columns(list(map(str, range(table.num_columns)))), rechunk=False)
        frame.columns = table.column_names
    except pl.exceptions.PanicException as error:  # it is not an Exception
        raise ValueError(str(error)) from error
    if frame.height != table.num_rows:
        raise ValueError("it has no frames with rows and without columns")
    return frame


def _join_series(data: memoryview) -> Any:
    (series,) = _join(data).get_columns()
    return series


ADAPTERS = (
    Adapter("polars.DataFrame", pl.DataFrame, _split, _join, (RawBytes,)),
    Adapter("polars.Series", pl.Series, _split, _join_series, (RawBytes,)),
)
