"""A pool keeps one history of a variable, whoever writes to it."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from datetime import datetime
from functools import partial
from pathlib import Path

import pytest

import laila
from laila import Entry
from laila.codec import encode
from laila.entries.memory_api import MemoryApi
from laila.errors import EntryNotFound, Immutable, LimitExceeded
from laila.pools import MemoryPool
from laila.pools.entries import record_header
from tests.support.memories import memory_at

everywhere = pytest.mark.parametrize("api", ["sqlite", "replicas", "peer", "connection"], indirect=True)


@pytest.fixture
def api(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[MemoryApi]:
    with memory_at(getattr(request, "param", "memory"), tmp_path) as api:
        yield api


def versions(name: str, count: int, after: Entry | None = None) -> list[Entry]:
    """Return the versions of a new run, or those that follow an entry. Each value is `name` and its number."""
    first = laila.variable(f"{name}0", nickname="v") if after is None else after
    values = [f"{name}{first.evolution + 1 + step}" for step in range(count)]
    made = list(itertools.accumulate(values, Entry.evolve, initial=first))
    return made[:count] if after is None else made[1:]


def errors_of(api: MemoryApi, entries: list[Entry]) -> set[type]:
    """Memorize entries like a program that does not wait for each."""
    return {type(call.exception) for call in list(map(api.memorize, entries))} - {type(None)}


def history(api: MemoryApi) -> str:
    """Return the stored versions, and after a bar what `remember` gives without a number."""
    keys = [f"v@evolution={number}" for number in range(12)]
    stored = api.remember(list(itertools.compress(keys, api.exists(keys).data))).data
    assert api.remember("v", evolution=-1).data == stored[-1]
    return f"{' '.join(stored)} | {api.remember('v').data}"


@everywhere
def test_a_second_run_is_refused_however_far_it_goes(api: MemoryApi) -> None:
    assert not errors_of(api, versions("a", 3))
    assert errors_of(api, versions("b", 6)) == {Immutable}
    assert history(api) == "a0 a1 a2 | a2"
    api.memorize(api.remember("v", evolution=-1).wait().evolve("c3")).wait()
    assert history(api) == "a0 a1 a2 c3 | c3"
    api.forget("v").wait()
    assert not errors_of(api, versions("d", 2))
    assert history(api) == "d0 d1 | d1"


@everywhere
def test_a_resume_from_an_earlier_version_is_refused(api: MemoryApi) -> None:
    assert not errors_of(api, versions("a", 5)[::2])
    assert errors_of(api, versions("b", 5, api.remember("v", evolution=2).wait())) == {Immutable}
    assert history(api) == "a0 a2 a4 | a4"


@everywhere
def test_of_two_programs_that_resume_only_one_goes_on(api: MemoryApi) -> None:
    api.memorize(versions("a", 2)).wait()
    winner, loser = (versions(name, 4, api.remember("v").wait()) for name in "bc")
    assert not errors_of(api, winner[:2])
    assert errors_of(api, loser) == {Immutable}
    assert not errors_of(api, winner[2:])
    assert history(api) == "a0 a1 b2 b3 b4 b5 | b5"


@everywhere
def test_a_repeated_write_is_harmless(api: MemoryApi) -> None:
    run = versions("a", 3)
    assert not errors_of(api, [*run, *run])
    api.memorize(api.remember("v").wait()).wait()
    assert history(api) == "a0 a1 a2 | a2"


def test_a_lone_first_version_is_replaced_and_its_run_ends(api: MemoryApi) -> None:
    replaced, other = versions("a", 2), versions("b", 1)
    assert not errors_of(api, [replaced[0], other[0]])
    assert errors_of(api, replaced[1:]) == {Immutable}
    assert history(api) == "b0 | b0"


def test_a_condition_does_not_admit_another_run(api: MemoryApi) -> None:
    api.memorize(versions("a", 2)).wait()
    seen = api.remember("v", versioned=True).result
    with pytest.raises(Immutable, match=r"up to version 1.*evolution=-1.*forget\('v'\)"):
        api.memorize(versions("b", 1)[0], if_version=seen.version).wait()
    assert history(api) == "a0 a1 | a1"


def test_one_call_cannot_bring_two_runs(api: MemoryApi) -> None:
    with pytest.raises(Immutable, match="two histories"):
        api.memorize([versions("a", 1)[0], versions("b", 2)[1]]).wait()
    assert api.keys().data == []


def test_a_manifest_keeps_another_run_outside_of_the_history(api: MemoryApi) -> None:
    api.memorize(versions("a", 2)).wait()
    checkpoint = laila.manifest({"weights": versions("b", 3)[1:]})
    api.memorize(checkpoint).wait()
    assert (api.remember(checkpoint).data, history(api)) == (["b1", "b2"], "a0 a1 | a1")


def overtake(pool: MemoryPool, method: str, key_part: str, other: Callable[[], object]) -> None:
    """Let another writer run just before the next call of the backend that has `key_part` in its keys."""
    original = getattr(pool.backend, method)

    def call(keys: object, *arguments: object, **options: object) -> object:
        if key_part in str(keys if isinstance(keys, str) else list(keys)):
            delattr(pool.backend, method)
            other()
        return original(keys, *arguments, **options)

    setattr(pool.backend, method, call)


@pytest.mark.parametrize(("steps", "expected"), [(1, "a0 a1 c2 | c2"), (2, "a0 a1 c3 | c3")])
def test_a_writer_that_is_overtaken_after_its_check_loses(api: MemoryApi, steps: int, expected: str) -> None:
    api.memorize(versions("a", 2)).wait()
    slow = versions("b", 1, api.remember("v").wait())[0]
    fast = versions("c", steps, api.remember("v").wait())[-1]
    overtake(api.memory.alpha_pool, "swap", "@evolution", lambda: api.memorize(fast).wait())
    assert errors_of(api, [slow]) == {Immutable}
    assert history(api) == expected


def test_two_first_versions_at_once_leave_one_of_them_everywhere(api: MemoryApi) -> None:
    slow, fast = versions("a", 1)[0], versions("b", 1)[0]
    overtake(api.memory.alpha_pool, "write", slow.global_id, lambda: api.memorize(fast).wait())
    api.memorize(slow).wait()
    assert history(api) == "b0 | b0"


def test_a_version_whose_head_cannot_be_stored_is_withdrawn(api: MemoryApi) -> None:
    def refuse() -> None:
        raise LimitExceeded("the pool is full")

    run = versions("a", 3)
    api.memorize(run[:2]).wait()
    overtake(api.memory.alpha_pool, "write", run[0].global_id, refuse)
    assert errors_of(api, run[2:]) == {LimitExceeded}
    assert history(api) == "a0 a1 | a1"


def test_a_history_without_lineages_can_be_continued_but_not_restarted(api: MemoryApi) -> None:
    for number in range(2):
        record = encode(
            ["variable", "v", number, f"2026-01-01T00:00:0{number}.000+00:00", True, f"a{number}"]
        )
        api.memorize(Entry.from_record("v", record)).wait()
    assert errors_of(api, versions("b", 4)) == {Immutable}
    assert not errors_of(api, versions("c", 2, api.remember("v").wait()))
    assert history(api) == "a0 a1 c2 c3 | c3"


def test_a_lineage_does_not_change_the_time() -> None:
    entry = laila.variable(0).evolve(1)
    assert len(entry.creation_timestamp) == len("2026-01-31T12:00:00.123+00:00")
    stored = record_header(entry.record).timestamp
    assert datetime.fromisoformat(stored) == datetime.fromisoformat(entry.creation_timestamp)


@everywhere
@pytest.mark.parametrize("second_run", [laila.constant, partial(laila.variable, history=False)])
def test_an_abandoned_history_does_not_pass_for_the_latest_value(api: MemoryApi, second_run) -> None:
    assert errors_of(api, [*versions("first", 3), second_run("second", nickname="v")]) == set()
    assert api.remember("v").data == "second"
    assert isinstance(api.remember("v", evolution=-1).exception, EntryNotFound)
    assert api.remember("v", evolution=2).data == "first2"
