"""The index of names gives what a look at every entry would."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import laila
from laila.codec import Encoded
from laila.pools import MemoryPool, Pool, SqlitePool
from laila.pools.backends import name_index
from laila.pools.ids import random_id
from laila.pools.listing import listed_name

TEXTS = st.builds(
    str.__add__,
    st.sampled_from(["", "n" * 30, "n" * 199, "n" * 300]),
    st.text("ab\0é", min_size=1, max_size=2),
)
KEYS = st.one_of(st.sampled_from([random_id(), "a@index", "a", "b"]), TEXTS)


@pytest.mark.parametrize("kind", ["memory", "sqlite"])
def test_a_listing_follows_writes_renames_and_removals(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    @given(st.lists(st.tuples(KEYS, st.one_of(TEXTS, st.sampled_from([None, "remove", "raw"])))), TEXTS)
    def check(changes: list[tuple[str, str | None]], prefix: str) -> None:
        pool.empty()
        for key, name in changes:
            if name == "remove":
                pool.delete(key)
            else:
                pool.put(
                    key,
                    Encoded(b"no entry at all") if name == "raw" else laila.constant(0, nickname=name).record,
                )
        names = {key: listed_name(key, key.nickname) for key in pool.keys(prefix="")}
        for wanted in {prefix, "n", *filter(None, names.values())}:
            assert pool.keys(prefix=wanted) == [key for key, name in names.items() if name.startswith(wanted)]

    monkeypatch.setattr(name_index, "MAX_BLOCK", 2)
    monkeypatch.setattr("laila.pools.backends.memory.MAX_UNINDEXED", 2)
    pool: Pool = MemoryPool() if kind == "memory" else SqlitePool(tmp_path / "pool")
    with pool:
        check()


def test_many_names_are_merged_into_the_index() -> None:
    names = [str(number * 7919 % 5000) for number in range(5000)]
    with MemoryPool() as pool:
        for name in names:
            pool[name] = 0
        pool.delete_many(names[::3])
        for prefix in ("1", "25", "499", "9"):
            assert pool.keys(prefix=prefix) == sorted(name for name in pool if name.startswith(prefix))
