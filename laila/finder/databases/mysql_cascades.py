"""Derives the rows that MySQL's foreign keys delete or update, for which it fires no triggers.

The lab keeps a copy of each child table, and follows the log in it. A trigger on the parent could read the children
instead, but it would lock them in another way than the cascade does, and so cause new deadlocks.
"""

from __future__ import annotations

import unicodedata
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import replace

from laila.finder.databases.gaps import MAX_BYTES, MAX_ROWS, Gaps
from laila.finder.databases.mysql_tables import ACTIVE_RULES, ForeignKey, Layout, Place
from laila.finder.databases.net_effect import Image
from laila.system.grouping import grouped

Write = tuple[Layout, Image | None, Image | None]
"""A table, and the old and the new version of a row."""


class _TableSnapshot:
    """The rows of a child table, with an index for each of its foreign keys."""

    def __init__(self, layout: Layout, keys: Sequence[ForeignKey]) -> None:
        self.layout = layout
        self.size = 0
        self.rows: dict[Hashable, list[Image]] = {}
        self.indexes: dict[ForeignKey, dict[Hashable, dict[Hashable, None]]] = {key: {} for key in keys}
        self._collations = {column.name: column.collation for column in layout.columns}

    def add(self, image: Image) -> None:
        identity = image.identity
        self.rows.setdefault(identity, []).append(image)
        self.size += _size(image)
        for key, index in self.indexes.items():
            index.setdefault(self._comparable(key, image.select(key.columns)), {})[identity] = None

    def remove(self, identity: Hashable) -> None:
        if identity not in self.rows:
            return
        image = self.rows[identity].pop()
        self.size -= _size(image)
        if self.rows[identity]:
            return
        del self.rows[identity]
        for key, index in self.indexes.items():
            value = self._comparable(key, image.select(key.columns))
            del index[value][identity]
            if not index[value]:
                del index[value]

    def children(self, key: ForeignKey, fields: Sequence[str | None]) -> Iterator[Image]:
        """Yield the rows that refer to these values. A nested cascade may change or remove them meanwhile."""
        for identity in list(self.indexes[key].get(self._comparable(key, fields), ())):
            yield from list(self.rows.get(identity, ()))

    def _comparable(self, key: ForeignKey, fields: Sequence[str | None]) -> Hashable:
        return tuple(
            map(_fold, fields, (self._collations.get(name, "") for name in key.columns), strict=False)
        )


class Cascades:
    """The copies of a server's child tables."""

    def __init__(self, gaps: Gaps) -> None:
        self._gaps = gaps
        self._copies: dict[Place, _TableSnapshot] = {}
        self._by_parent: dict[Place, list[ForeignKey]] = {}
        self._by_child: dict[Place, list[ForeignKey]] = {}

    @property
    def capacity(self) -> int:
        """The bytes that further copies may take."""
        return MAX_BYTES - sum(copy.size for copy in self._copies.values())

    def define(self, keys: Sequence[ForeignKey], unchanged: set[Place]) -> list[Place]:
        """Take the server's foreign keys, and return the tables that must be loaded."""
        self._by_parent = grouped((key.parent, key) for key in keys)
        self._by_child = grouped((key.child, key) for key in keys)
        self._copies = {
            place: copy
            for place, copy in self._copies.items()
            if place in unchanged and copy.indexes.keys() == set(self._by_child.get(place, ()))
        }
        return [place for place in self._by_child if place not in self._copies]

    def load(self, layout: Layout, images: Sequence[Image]) -> None:
        """Take all rows of a child table."""
        copy = _TableSnapshot(layout, self._by_child[layout.place])
        self._copies[layout.place] = copy
        for image in images:
            copy.add(image)

    def forget(self) -> None:
        """Drop the copies, because changes were missed."""
        self._copies.clear()

    def follow(self, write: Write, *, cascades: bool) -> list[Write]:
        """Apply a write to the copies. Returns it with the writes that it has caused."""
        layout, old, new = write
        if copy := self._copies.get(layout.place):
            if old:
                copy.remove(old.identity)
            if new:
                if new.key:
                    copy.remove(new.identity)
                copy.add(new)
            if copy.layout.id != layout.id or len(copy.rows) > MAX_ROWS or copy.size > MAX_BYTES:
                del self._copies[layout.place]
        writes = [write]
        if old and cascades:
            for key in self._by_parent.get(layout.place, ()):
                for caused in self._apply_rule(key, old, new):
                    writes += self.follow(caused, cascades=True)
        return writes

    def _apply_rule(self, key: ForeignKey, old: Image, new: Image | None) -> Iterator[Write]:
        rule = key.on_update if new else key.on_delete
        before = old.select(key.parent_columns)
        after = new.select(key.parent_columns) if new else None
        if rule not in ACTIVE_RULES or before == after or None in before:
            return
        if (copy := self._copies.get(key.child)) is None:
            self._gaps.add(f"a foreign key may have changed rows of {key.child[1]}")
            return
        if rule == "SET NULL":
            after = (None,) * len(before)
        for child in copy.children(key, before):
            if after is None:
                yield copy.layout, child, None
            else:
                fields = child.by_column | dict(zip(key.columns, after, strict=True))
                yield copy.layout, child, replace(child, fields=tuple(fields.values()))


def _size(image: Image) -> int:
    return sum(len(field or "") + 1 for field in image.fields)


def _fold(field: str | None, collation: str) -> str | None:
    """Approximate the equality of a collation, which may ignore trailing spaces, case and accents."""
    if field is None or not collation:
        return field
    text = bytes.fromhex(field).decode(errors="replace")
    if "_0900_" not in collation and "_nopad_" not in collation:
        text = text.rstrip(" ")
    if not collation.endswith("_ci"):
        return text
    if "_as_" not in collation:
        text = "".join(
            letter for letter in unicodedata.normalize("NFD", text) if not unicodedata.combining(letter)
        )
    return text.casefold()
