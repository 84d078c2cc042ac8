"""What users override in a pool takes effect, and what they pass to it is not dropped."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.codec import Encoded
from laila.errors import BadConfig, BadValue
from laila.pools import FilesystemPool, KeyValuePool, MemoryPool


class DictPool(KeyValuePool):
    data: dict[str, bytes]

    def _read(self, key: str) -> bytes | None:
        return self.data.get(key)

    def _write(self, key: str, value: bytes) -> None:
        self.data[key] = value

    def _delete(self, key: str) -> None:
        del self.data[key]

    def _keys(self) -> list[str]:
        return list(self.data)


def test_single_records_pass_through_the_batch_methods(tmp_path: Path) -> None:
    reads: list[str] = []

    class ReadOnly(FilesystemPool):
        def put_many(self, items: Sequence[tuple[str, Encoded]]) -> None:
            raise BadValue("it is read-only")

        def get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
            reads.extend(keys)
            return super().get_many(keys)

    with ReadOnly(tmp_path) as pool, MemoryPool() as origin:
        with pytest.raises(BadValue, match="read-only"):
            laila.memorize(laila.constant(1), pool=pool).wait()
        assert not pool._put_group([("k", laila.constant(1).record)])
        origin["k"], pool.upstream = 1, origin
        assert (pool["k"], reads) == (1, ["k"])


def test_a_subclass_may_have_its_own_repr_and_lock() -> None:
    class Own(DictPool):
        lock = threading.Lock()

        def __repr__(self) -> str:
            return f"<{len(self.data)} keys>"

        def atomic(self) -> Any:
            assert not self.lock.locked()
            return self.lock

    with Own(data={}) as pool, pool.atomic():
        pool["k"] = 1
        assert repr(pool) == "<1 keys>"


def test_an_attribute_of_all_pools_cannot_be_replaced_by_accident() -> None:
    with DictPool(data={}) as pool, pytest.raises(BadConfig, match="rename that of DictPool"):
        pool.expiry = 3600


def test_batches_may_be_generators() -> None:
    with MemoryPool() as pool:
        pool.put_many((key, laila.constant(1).record) for key in "ab")
        assert pool.delete_many(key for key in "ab") == 2


def test_a_batch_method_may_call_the_single_one_for_each_record() -> None:
    class OneByOne(MemoryPool):
        def put_many(self, items: Sequence[tuple[str, Encoded]], *, replace: bool = True) -> None:
            for key, record in items:
                self.put(key, record)

        def get_many(self, keys: Sequence[str]) -> list[Encoded | None]:
            return [self.get(key) for key in keys]

    with OneByOne() as pool:
        for ttl in (None, 60):
            entry_id = laila.memorize(laila.constant(1, ttl=ttl), pool=pool).data
            assert laila.remember(entry_id, pool=weakref.proxy(pool)).data == 1
