"""What every way to a pool must do with a prefix. A subclass has the fixture `api`."""

import asyncio
import random
import uuid

import numpy as np
import pytest

import laila
from laila import constant, errors, variable


def fill(api, prefix, names):
    api.memorize([constant(name, nickname=prefix + name) for name in names]).wait()


class Prefixes:
    @pytest.fixture(autouse=True)
    def small_pages(self, monkeypatch):
        """Nodes in other processes keep their sizes."""
        monkeypatch.setattr("laila.pools.prefixes.INDEXED_PAGE", 7)
        monkeypatch.setattr("laila.pools.prefixes.SCANNED_PAGE", 7)
        monkeypatch.setattr("laila.pools.prefixes._REMOVED_AT_ONCE", 3)
        monkeypatch.setattr("laila.entries.prefix_calls.VALUES_AT_ONCE", 3)

    @pytest.fixture
    def prefix(self):
        return f"{uuid.uuid4().hex[:8]}/"

    def test_a_prefix_is_read_and_removed_and_its_neighbours_stay(self, api, prefix):
        names = sorted({f"{number:x}" for number in range(20)} | {"", "a/b", "é", "\U0001f600", "\uffff"})
        fill(api, prefix, names)
        fill(api, prefix[:-1], ["", ".", "0"])
        assert api.remember(prefix=prefix).data == names
        assert [entry.nickname for entry in api.remember(prefix=prefix).result] == [prefix + n for n in names]
        assert api.forget(prefix=prefix).data == len(names)
        assert (api.remember(prefix=prefix).data, api.forget(prefix=prefix).data) == ([], 0)
        assert api.remember(prefix=prefix[:-1]).data == ["", ".", "0"]

    @pytest.mark.parametrize("limit", [1, 7, 9])
    def test_pages_have_each_entry_once(self, api, prefix, limit):
        chance = random.Random(limit)  # noqa: S311
        # An index has 200 bytes of a name, and two entries may have the same one.
        names = [f"{prefix}{'x' * chance.choice([0, 1, 300])}{chance.randrange(9)}" for _ in range(18)]
        api.memorize([constant(name, nickname=name, global_id=str(uuid.uuid4())) for name in names]).wait()
        whole = api.keys(prefix=prefix).data
        keys, entries = [], []
        while page := api.keys(prefix=prefix, limit=limit, after=keys[-1] if keys else None).data:
            assert len(page) == min(limit, len(names) - len(keys))
            keys += page
            entries += api.remember(prefix=prefix, limit=limit, after=entries[-1] if entries else None).result
        assert keys == whole == [entry.global_id for entry in entries]
        assert [(key.nickname, key.size, key.created) for key in keys] == [
            (key.nickname, key.size, key.created) for key in whole
        ]
        assert [entry.data for entry in entries] == sorted(names)

    def test_a_page_may_begin_after_any_name(self, api, prefix):
        fill(api, prefix, ["a", "b", "ba", "c"])
        for after, expected in [("b", ["ba", "c"]), ("bb", ["c"]), ("", ["a", "b", "ba", "c"]), ("d", [])]:
            assert api.remember(prefix=prefix, after=prefix + after).data == expected
        assert api.remember(prefix=prefix, after="!", limit=1).data == ["a"]
        assert api.remember(prefix=prefix, after="z").data == []
        assert len(api.keys(prefix=prefix, limit=10**30).data) == 4

    def test_pages_of_all_entries_include_those_without_a_name(self, api, prefix):
        api.memorize([constant(number) for number in range(9)]).wait()
        fill(api, prefix, "abcdefghi")
        keys = []
        while page := api.keys(limit=8, after=keys[-1] if keys else None).data:
            keys += page
        assert keys == api.keys(prefix="").data

    def test_large_values_are_read_in_their_places_and_may_be_changed(self, api, prefix):
        arrays = [np.full(size, size) for size in (10, 100_000, 20, 5000)]
        api.memorize([constant(one, nickname=f"{prefix}{at}") for at, one in enumerate(arrays)]).wait()
        for _ in range(2):
            for read, array in zip(api.remember(prefix=prefix).data, arrays, strict=True):
                assert np.array_equal(read, array)
                read[0] = -1

    def test_a_removal_takes_histories_and_what_only_its_manifests_lead_to(self, api, prefix):
        first = variable(1, nickname=f"{prefix}counter")
        gone = [constant("unnamed"), variable("changing"), constant("nested")]
        kept = [constant("named", nickname=f"x{prefix}"), constant("on its own"), constant("shared")]
        inner = laila.manifest({"deep": gone[2]})
        model = laila.manifest({"all": [*gone[:2], *kept], "inner": inner}, nickname=f"{prefix}model")
        other = laila.manifest({"one": kept[2]}, nickname=f"x{prefix}model")
        for entry in (first, first.evolve(2), kept[1], model, other):
            api.memorize(entry).wait()
        assert api.forget(prefix=prefix).data == 2
        removed = [first.reference, first.global_id, inner.global_id, *(entry.global_id for entry in gone)]
        assert api.exists(removed).data == [False] * 6
        assert api.remember([entry.global_id for entry in kept]).data == ["named", "on its own", "shared"]

    def test_a_coroutine_awaits_them(self, api, prefix):
        async def main():
            listed = await api.keys(prefix=prefix, limit=9)
            entries = await api.remember(prefix=prefix)
            return len(listed), [entry.data for entry in entries], await api.forget(prefix=prefix)

        fill(api, prefix, "abcdefghij")
        assert asyncio.run(main()) == (9, list("abcdefghij"), 10)

    def test_mistakes_are_refused_and_remove_nothing(self, api, prefix):
        fill(api, prefix, "a")
        for call, message in [
            (lambda: api.forget(prefix=""), "every entry"),
            (lambda: api.forget(prefix=b"a"), "beginning of a nickname"),
            (lambda: api.forget("a", prefix=prefix), "either prefix= or entries"),
            (lambda: api.forget(prefix=prefix, if_version="1"), "either prefix= or entries"),
            (lambda: api.remember(prefix=prefix, versioned=True), "either prefix= or entries"),
            (lambda: api.remember("a", limit=1), "only with prefix="),
            (lambda: api.keys(limit=0), "above 0"),
            (lambda: api.keys(limit=True), "above 0"),
            (lambda: api.keys(after=3), "last key or entry"),
            (lambda: api.keys(after=str(uuid.uuid4())), "is an id"),
        ]:
            with pytest.raises(errors.BadValue, match=message):
                call()
        assert api.remember(prefix=prefix).data == ["a"]

    def test_update_gives_a_ttl_only_to_an_entry_that_it_creates(self, api, prefix):
        api.memorize(constant(1, nickname=f"{prefix}old")).wait()
        for name in ("new", "new", "old"):
            api.update(prefix + name, lambda count: count + 1, default=0, ttl=600)
        assert api.remember(prefix=prefix).data == [2, 2]
        assert [key.expires is None for key in api.keys(prefix=prefix).data] == [False, True]
        for options, message in [({"ttl": 5}, "needs default="), ({"ttl": -1, "default": 0}, "above 0")]:
            with pytest.raises(errors.BadValue, match=message):
                api.update(f"{prefix}old", abs, **options)
