"""Reads that take one request. A row has its value only if that is small and intact; `Client.get` loads others."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from blake3 import blake3

from laila.replication import protocol
from laila.replication.client import END, Client, next_keys
from laila.replication.commands import Row, row_of
from laila.replication.protocol import ANY


def page_of_labels(
    client: Client, prefix: bytes, after: tuple[bytes, bytes], limit: int, *, values: bool
) -> tuple[list[Row], bool]:
    """Return the next rows of `Client.labelled` after a label and a key, and whether there may be more."""
    start, key = max(after, (prefix, b""))
    page, more = client.read(protocol.Labelled(ANY, start, prefix + END, key, values=values, limit=limit))
    return list(map(_with_intact_value, page)), more


def first_rows(client: Client, keys: Sequence[bytes]) -> list[Row | None]:
    """Return the rows of as many of the first keys as fit into an answer."""
    page, _ = client.read(protocol.Get(ANY, next_keys(keys, 0), True))
    return [fields and _with_intact_value(fields) for fields in page]


def totals(client: Client, prefix: bytes) -> tuple[int, int]:
    """Return the number and the total size of the rows whose keys begin with this byte."""
    count, size = client.read(protocol.Totals(ANY)).get(prefix, (0, 0))
    return count, size


def _with_intact_value(fields: Sequence[Any]) -> Row:
    row = row_of(fields)
    if row.value is None or blake3(row.value).digest() == row.digest:
        return row
    return row._replace(value=None)
