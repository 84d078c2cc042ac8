"""A user's own pool of four methods."""

from __future__ import annotations

from laila.pools import KeyValuePool


class DictPool(KeyValuePool):
    store: dict[str, bytes]

    def _read(self, key: str) -> bytes | None:
        return self.store.get(key)

    def _write(self, key: str, value: bytes) -> None:
        self.store[key] = value

    def _delete(self, key: str) -> None:
        del self.store[key]

    def _keys(self) -> list[str]:
        return list(self.store)
