"""Reduces a series of changes to the writes that undo it."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from laila.finder.databases.base import Change


@dataclass(frozen=True, slots=True)
class Image:
    """A row of a SQL table, in text from which its server restores each field exactly.

    Attributes:
        place: Identifies the table or the partition that stores the row.
        key: The columns of the primary key.
    """

    place: tuple[str, str]
    key: tuple[str, ...]
    columns: tuple[str, ...]
    fields: tuple[str | None, ...]

    @property
    def by_column(self) -> dict[str, str | None]:
        return dict(zip(self.columns, self.fields, strict=True))

    @property
    def identity(self) -> Hashable:
        """What all versions of the row share. Without a key, a row has only one version."""
        return self.place, self.select(self.key) if self.key else self.fields

    def select(self, columns: Iterable[str]) -> tuple[str | None, ...]:
        """Return the fields of these columns."""
        return tuple(map(self.by_column.get, columns))


class Repair(NamedTuple):
    """The writes for one row: remove whatever has the identity of `remove`, then insert `restore`."""

    remove: Image | None
    restore: Image | None

    @property
    def image(self) -> Image:
        image = self.restore or self.remove
        assert image is not None
        return image


def repairs(changes: Iterable[Change]) -> list[Repair]:
    """Return the repairs that undo these changes, whose rows have an `Image`.

    Versions are counted instead of replayed, because nested triggers can log the changes of a row out of order.
    """
    balances: dict[Hashable, Counter[Image]] = defaultdict(Counter)
    inserted = set()
    for change in changes:
        for row, weight in ((change.old, 1), (change.new, -1)):
            if row is not None:
                identity = row.image.identity
                if change.old is None and identity not in balances:
                    inserted.add(identity)
                balances[identity][row.image] += weight
    return [
        repair for identity, balance in balances.items() for repair in _settle(balance, identity in inserted)
    ]


def _settle(balance: Counter[Image], was_inserted: bool) -> list[Repair]:
    lost = list(balance.elements())
    gained = list((-balance).elements())
    if not next(iter(balance)).key:
        return [Repair(image, None) for image in gained] + [Repair(None, image) for image in lost]
    if lost and not was_inserted:
        return [Repair(lost[0], lost[0])]
    return [Repair(gained[0], None)] if gained else []


def batches(items: Sequence[str], separator: str, max_items: int = 500) -> Iterable[str]:
    """Join pieces of SQL into texts that stay well below the servers' limits on a statement."""
    start = 0
    size = 0
    for end, item in enumerate(items, 1):
        size += len(item)
        if end - start == max_items or size > 1 << 20 or end == len(items):
            yield separator.join(items[start:end])
            start = end
            size = 0
