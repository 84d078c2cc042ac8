"""Generates the requests of every service of a node, as plain values: from their types, and then spoiled or not."""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from operator import itemgetter
from typing import Any, NamedTuple

import msgpack
import msgspec
from blake3 import blake3
from hypothesis import strategies as st
from msgspec import inspect as types

from laila.entries import versioned_operations
from laila.locks.volumecheck import locking, steps
from laila.net.wire.messages import Opcode
from laila.replication import protocol
from laila.replication.commands import Put, Transaction

Strategy = st.SearchStrategy[Any]
JUNK = st.sampled_from(
    [None, True, -1, 0, 1 << 62, (1 << 63) - 1, (1 << 64) - 1, -(1 << 63), float("nan"), float("inf"), 1e300, "", "\0",
     "../x", b"", b"\xff", b"x" * 32, [], [[]], [None], {}, {"do": 1}]
)  # fmt: skip
UPLOADED = b"a value that is sent as a large one"


class Call(NamedTuple):
    """One request on a link. `name` is a pool's or a service's."""

    op: Opcode
    name: str | None
    arguments: Any
    buffers: Sequence[bytes] = ()


class Vocabulary(NamedTuple):
    """Values that mean something to the nodes, and that chance would never hit."""

    strings: list[str]
    blobs: list[bytes]
    numbers: list[int]
    volume: str


def calls(known: Vocabulary, record_head: bytes) -> Strategy:
    """Return calls of all services and pool operations. `record_head` is an encoded entry."""
    key, pool = (
        st.sampled_from(["free", "free@history", "other"]),
        st.sampled_from([None, "alpha", "unknown"]),
    )
    head = st.just(record_head) | st.binary(max_size=20)
    items = st.tuples(st.tuples(key), st.tuples(head), st.none())
    version = st.none() | st.sampled_from(known.numbers).map(str) | st.text(max_size=3)
    pool_arguments = {
        Opcode.MEMORIZE: items,
        Opcode.REMEMBER: st.lists(key, max_size=3),
        Opcode.EXISTS: st.lists(key, max_size=3),
        Opcode.FORGET: st.tuples(st.lists(key, max_size=3), st.booleans()),
        Opcode.KEYS: st.none() | key,
        Opcode.POOLS: st.none(),
        Opcode.PEERS: st.none(),
    }
    assert {*pool_arguments, Opcode.INVOKE} == set(Opcode)
    versions = st.fixed_dictionaries({
        "do": st.sampled_from(["read", "write", "wait", "next"]), "pool": pool, "key": key, "version": version,
        "seconds": st.floats(0, 0.1), "conditions": st.dictionaries(key, version, max_size=2), "items": items,
    })  # fmt: skip
    typed = {kind: _of_type(types.type_info(kind), known) for kind in protocol.REQUESTS}
    groups = [
        *typed.values(),
        *[typed[protocol.Write]] * 5,
        *[typed[protocol.Deliver]] * 3,
        *[_large_write()] * 3,
    ]
    requests = st.sampled_from(groups).flatmap(lambda group: group)
    services = {
        "replica/store": _maybe_spoiled(requests).map(lambda request: {"data": msgpack.packb(request)}),
        versioned_operations.SERVICE: _maybe_spoiled(versions),
        "volume": _maybe_spoiled(_volume_steps(known)),
    }
    invocations = {
        name: st.builds(Call, st.just(Opcode.INVOKE), st.just(name), fields, st.just(()))
        for name, fields in services.items()
    }
    others = st.one_of(
        *invocations.values(),
        st.one_of(
            st.builds(Call, st.just(op), pool, _maybe_spoiled(one), st.just(()))
            for op, one in pool_arguments.items()
        ),
        st.builds(Call, st.just(Opcode.INVOKE), st.sampled_from(list(services)), JUNK, st.lists(st.binary())),
    )
    return st.integers(0, 3).flatmap(lambda choice: others if choice == 1 else invocations["replica/store"])


def _of_type(kind: types.Type, known: Vocabulary) -> Strategy:
    """Return values of a type of msgspec, often at its bounds."""

    def fields() -> list[Strategy]:
        return [
            st.just(protocol.ANY) if field.name == "store" and issubclass(kind.cls, protocol.Request)
            else _of_type(field.type, known)
            for field in kind.fields
        ]  # fmt: skip

    def fits(value: Sequence[Any]) -> bool:
        return (kind.min_length or 0) <= len(value) <= (kind.max_length or len(value))

    match kind:
        case types.StructType(cls=cls) if cls is Put:
            return st.tuples(st.just(kind.tag), *fields()).map(_with_digest)
        case types.StructType(cls=cls) if cls is Transaction:  # few others get as far as the log
            operations = _of_type(kind.fields[4].type, known).map(
                lambda chosen: sorted(chosen, key=itemgetter(0))
            )
            return st.tuples(*fields()) | st.tuples(
                st.binary(max_size=16), *fields()[1:3], st.just(0), operations
            )
        case types.StructType(tag=None) | types.NamedTupleType():
            return st.tuples(*fields())
        case types.StructType():
            return st.tuples(st.just(kind.tag), *fields())
        case types.UnionType():
            return st.one_of(_of_type(one, known) for one in kind.types)
        case types.TupleType():
            return st.tuples(*(_of_type(one, known) for one in kind.item_types))
        case types.VarTupleType() | types.ListType():
            return st.lists(_of_type(kind.item_type, known), min_size=kind.min_length or 0, max_size=3)
        case types.DictType():
            return st.dictionaries(
                _of_type(kind.key_type, known), _of_type(kind.value_type, known), max_size=2
            )
        case types.IntType():
            low, high = -(1 << 63) if kind.ge is None else kind.ge, kind.le or (1 << 63) - 1
            return st.sampled_from([low, high, *(one for one in known.numbers if low <= one <= high)])
        case types.FloatType():
            return st.floats(kind.gt, kind.lt, exclude_min=True, exclude_max=True)
        case types.BytesType() | types.MemoryViewType():
            return st.sampled_from(list(filter(fits, known.blobs)))
        case types.StrType():
            return st.sampled_from(list(filter(fits, known.strings)))
    return {types.BoolType: st.booleans(), types.NoneType: st.none()}[type(kind)]


def _with_digest(put: tuple[Any, ...]) -> tuple[Any, ...]:
    tag, key, value, *_ = put
    return put if value is None else (tag, key, value, len(value), blake3(value).digest(), *put[5:])


def _large_write() -> Strategy:
    """The three steps of a large write, which come in any order."""
    size, digest = len(UPLOADED), blake3(UPLOADED).digest()
    put = msgspec.to_builtins(Put(b"efree", None, size, digest), builtin_types=[bytes])
    return st.one_of(
        st.just(("upload", "", b"lease", digest, size, 0, UPLOADED, False)),
        st.just(("spread", "", b"lease", [(digest, size)])),
        st.binary(max_size=16).map(
            lambda session: ("write", "", (session, 1, 1, 0, [put], [], b"lease"), [(digest, size)], False)
        ),
    )


def _volume_steps(known: Vocabulary) -> Strategy:
    values = st.sampled_from(
        [known.volume, "name", *locking.METHODS, *locking.MODES, "create", "link", 0, 0.01]
    )

    def step(name: str) -> Strategy:
        parameters = inspect.signature(steps.STEPS[name]).parameters.keys() & steps.ARGUMENTS.keys()
        return st.fixed_dictionaries({"do": st.just(name), **dict.fromkeys(sorted(parameters), values)})

    begin = st.just({"do": "begin", "path": known.volume, "probe": "0" * 16})
    return st.booleans().flatmap(lambda first: begin if first else st.one_of(map(step, steps.STEPS)))


def _maybe_spoiled(valid: Strategy) -> Strategy:
    return st.integers(0, 2).flatmap(lambda choice: valid.flatmap(_spoiled) if choice == 1 else valid)


@st.composite
def _spoiled(draw: st.DrawFn, value: Any) -> Any:
    """Replace, remove or add one part, at any depth."""
    if not value or not isinstance(value, dict | list | tuple) or draw(st.integers(0, 9)) == 5:
        return draw(JUNK)
    parts = dict(value) if isinstance(value, dict) else dict(enumerate(value))
    place, how = draw(st.sampled_from(list(parts))), draw(st.integers(0, 9))
    if how == 8:
        del parts[place]
    elif how == 9:
        parts["more"] = draw(JUNK)
    else:
        parts[place] = draw(_spoiled(parts[place]))
    return parts if isinstance(value, dict) else list(parts.values())
