"""A user's own pool of four methods keeps the conformance suite."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.errors import BadConfig, Corrupt, StorageError
from tests.pools.dict_pool import DictPool
from tests.pools.pool_conformance import PoolConformance


class TestKeyValuePool(PoolConformance):
    def make(self, directory: Path) -> DictPool:
        return DictPool(store={})


def test_errors_of_the_store_and_of_its_settings() -> None:
    with pytest.raises(StorageError, match="cannot write to <DictPool .*TypeError"):
        DictPool(store=None)["k"] = 1
    with pytest.raises(Corrupt, match="'k' in <DictPool"):
        DictPool(store={"k": b"foreign"}).get("k")
    with pytest.raises(BadConfig, match="no setting host"):
        DictPool(host="x")


def test_each_pool_gets_its_own_default_from_pydantic() -> None:
    from pydantic import Field, PrivateAttr

    class Declared(DictPool):
        store: dict[str, bytes] = Field(default_factory=dict)
        _seen: list[str] = PrivateAttr(default=[])

    one, other = Declared(), Declared()
    one["k"] = 1
    one._seen.append("k")
    assert (one["k"], other["k"], other._seen) == (1, None, [])
