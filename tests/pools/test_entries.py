"""Entries: immutable snapshots with ids."""

from __future__ import annotations

import pickle
import uuid

import numpy as np
import pytest

import laila
from laila import codec
from laila.codec import msgpack_head
from laila.errors import BadValue, Corrupt, UnsupportedType
from laila.pools.entries import MAX_HEAD, Entry, Kind
from laila.pools.ids import is_generated_id, nickname_id


def test_large_bytes_are_not_copied_into_the_head(monkeypatch: pytest.MonkeyPatch) -> None:
    """No other thread of the process could run meanwhile, and peers would take it for dead."""
    packed = []
    pack = msgpack_head.pack
    monkeypatch.setattr(msgpack_head, "pack", lambda tree: packed.append(pack(tree)) or packed[-1])
    data = bytes(1 << 20)
    for value in (data, {"file": data}, [data], {"files": [data]}):
        laila.constant(value)
    assert max(map(len, packed)) < 1000


@pytest.mark.parametrize("other", [1, bytes(70_000)], ids=["alone", "beside a buffer"])
def test_a_large_payload_leaves_the_head(other: object) -> None:
    value = ["x" * MAX_HEAD, other]
    entry = laila.variable(value, nickname="text", ttl=600)
    assert len(entry.record.head) < 1000
    with laila.Policy() as policy:
        policy.memorize(entry).wait()
        assert policy.update("text", lambda old: [*old, 2]).data == [*value, 2]
        remembered = policy.remember("text", evolution=0)
        assert remembered.data == value
        if other == 1:  # no memory of the record was handed out
            assert remembered.result.data == value


def test_a_head_may_end_like_that_of_a_large_payload() -> None:
    value = [bytes(70_000), b"\xc1"]
    assert laila.constant(value).data == value


def test_nickname_ids_are_those_of_the_public_library() -> None:
    assert nickname_id("remote-entry") == "f69bf63a-dc0f-5a54-a7bc-92438d0f83df"
    assert laila.constant(1, nickname="remote-entry").global_id == nickname_id("remote-entry")
    assert laila.constant(1).global_id != laila.constant(1).global_id


def test_random_ids_are_uuids_of_version_4() -> None:
    ids = {laila.constant(0).global_id for _ in range(500)}
    assert len(ids) == 500
    assert {str(uuid.UUID(one, version=4)) for one in ids} == ids
    assert all(map(is_generated_id, ids))


def test_a_nested_value_of_few_items_is_packed_without_the_encoder(monkeypatch: pytest.MonkeyPatch) -> None:
    value = {"tags": ["a", b"b"], "more": [{"deep": [2**70, None, "x" * 100_000]}]}
    monkeypatch.setattr(
        codec.type_registry, "outdated", {}
    )  # other tests have read objects with unknown fields
    monkeypatch.delattr(codec, "Encoder")
    record = laila.constant(value).record
    monkeypatch.undo()
    assert record.head == codec.msgpack_head.pack(
        codec.Encoder().tree(["constant", None, 0, codec.decode(record)[3], value], 0)
    )


def test_a_constant_is_one() -> None:
    """Neither the object it was made from, nor what `data` returned, nor an attribute changes it."""
    source = {"a": [1, 2]}
    entry = laila.constant(source)
    source["a"].append(3)
    entry.data["a"].append(4)
    assert entry.data == {"a": [1, 2]}
    with pytest.raises(AttributeError, match="immutable"):
        entry.nickname = "x"
    with pytest.raises(AttributeError, match="immutable"):
        del entry.nickname
    with pytest.raises(BadValue, match="variable"):
        entry.evolve(1)


def test_an_array_in_a_constant_is_a_snapshot() -> None:
    array = np.arange(100_000.0)
    entry = laila.constant(array)
    array[0] = 9
    assert entry.data[0] == 0
    with pytest.raises(ValueError, match="read-only"):
        entry.data[0] = 1
    with pytest.raises(ValueError, match="WRITEABLE"):
        entry.data.setflags(write=True)


def test_an_array_can_be_handed_over() -> None:
    """Without a copy the array itself becomes read-only; what others may still write to is refused."""
    array = np.arange(100_000.0)
    entry = laila.constant(array, copy=False)
    with pytest.raises(ValueError, match="read-only"):
        array[0] = 1
    assert np.shares_memory(entry.data, array)
    for value in (
        np.arange(10.0)[::2],
        [1, 2],
        b"x",
        np.array([array, None], object),
        np.ma.array([1]).copy(),
    ):
        with pytest.raises(BadValue, match="owns its memory"):
            laila.constant(value, copy=False)


def test_a_variable_evolves() -> None:
    first = laila.variable({"n": 0}, nickname="v")
    second = first.evolve({"n": 1})
    assert (first.evolution, second.evolution) == (0, 1)
    assert (first.data, second.data) == ({"n": 0}, {"n": 1})
    assert first.global_id == second.global_id
    assert second.kind is Kind.VARIABLE
    assert second.state.value == "ready"


def test_a_record_comes_back_as_the_same_entry() -> None:
    entry = laila.variable([1, (2,), np.arange(5000)], nickname="n").evolve(b"x" * 100_000)
    again = Entry.from_record(entry.global_id, entry.record)
    assert again == entry
    assert (again.nickname, again.evolution, again.data) == ("n", 1, b"x" * 100_000)
    assert hash(again) == hash(entry)


def test_a_value_that_is_not_an_entry_is_corrupt() -> None:
    from laila.codec import encode

    with pytest.raises(Corrupt, match="not an entry"):
        Entry.from_record("x", encode([1, 2]))


def test_an_unsupported_type_says_where_it_sits() -> None:
    with pytest.raises(UnsupportedType, match=r"laila\.register") as caught:
        laila.constant({"a": [1, object()]})
    assert caught.value.path == "value['a'][1]" or caught.value.path == 'value["a"][1]'
    assert caught.value.path in str(caught.value)


@pytest.mark.parametrize("nickname", ["", 5, b"x"])
def test_a_nickname_is_a_string(nickname: object) -> None:
    with pytest.raises(BadValue, match="nickname"):
        laila.constant(1, nickname=nickname)


def test_entries_are_not_pickled() -> None:
    with pytest.raises(TypeError, match="memorize"):
        pickle.dumps(laila.constant(1))
    with pytest.raises(TypeError, match="constant"):
        Entry()
