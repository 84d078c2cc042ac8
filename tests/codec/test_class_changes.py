"""Two releases of an application, whose classes differ, read and write the same values."""

from __future__ import annotations

import dataclasses
import decimal
import enum
import operator
import subprocess
import sys
import threading
import weakref
from collections import Counter, deque, namedtuple
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgpack
import numpy as np
import pytest

import laila
from laila import codec
from laila.codec import decode, encode, type_registry
from laila.errors import BadValue, UnknownPool, UnsupportedType
from laila.macros.defaults import DefaultPolicy
from laila.maif import create_maif
from laila.pools import FilesystemPool
from laila.pools.backends.sqlite import SqliteBackend
from tests.support.memories import memory_at
from tests.support.sameness import essence, forged

KINDS = ("dataclass", "slots", "namedtuple", "model", "pydantic dataclass")
TRACEABLE = ("dataclass", "model")
Release = Callable[..., Any]


@pytest.fixture
def deploy(monkeypatch: pytest.MonkeyPatch) -> Iterator[Release]:
    """Register a class in place of the one with its name."""
    monkeypatch.setattr(type_registry, "by_name", {})
    monkeypatch.setattr(type_registry, "by_class", {})

    def register(cls: type, name: str = "app.Job", **options: Any) -> Any:
        if name in type_registry.by_name:
            codec.unregister(type_registry.by_name[name].cls)
        return codec.register(cls, name=name, **options)

    yield register
    type_registry.outdated.clear()


@pytest.fixture
def pydantic() -> Any:
    import pydantic

    return pydantic


@pytest.fixture(params=KINDS)
def release(request: pytest.FixtureRequest, deploy: Release, pydantic: Any) -> Release:
    """Define and register a class with required fields, and fields with defaults."""

    def define(required: str, name: str = "app.Job", **defaults: Any) -> Any:
        names = required.split()
        if request.param == "namedtuple":
            return deploy(namedtuple("Job", [*names, *defaults], defaults=defaults.values()), name)
        if request.param == "model":
            fields = {field: (Any, defaults.get(field, ...)) for field in (*names, *defaults)}
            return deploy(pydantic.create_model("Job", **fields), name)
        cls = type("Job", (), {"__annotations__": dict.fromkeys([*names, *defaults], Any), **defaults})
        if request.param == "pydantic dataclass":
            return deploy(pydantic.dataclasses.dataclass(cls), name)
        has_slots = request.param == "slots"
        return deploy(dataclasses.dataclass(cls, slots=has_slots, frozen=has_slots), name)

    return define


@pytest.fixture
def policy() -> Iterator[Any]:
    with DefaultPolicy() as policy:
        yield policy


def store(policy: Any, value: Any, entry: Any = laila.variable) -> None:
    policy.memorize(entry(value, nickname="job")).wait()


def copied(job: Any, **changes: Any) -> Any:
    if dataclasses.is_dataclass(job):
        return dataclasses.replace(job, **changes)
    return job._replace(**changes) if isinstance(job, tuple) else job.model_copy(update=changes)


def test_fields_are_matched_by_name(release: Release) -> None:
    stored = encode([release("a b gone")(a=1, b=(2,), gone=0)])
    new = release("b a", c=3)
    assert decode(stored) == [new(a=1, b=(2,))]
    assert repr(decode(stored)) == "[Job(b=(2,), a=1, c=3)]"


def test_a_new_field_without_a_default_is_named(release: Release) -> None:
    stored = encode(release("a")(a=1))
    release("a owner")
    with pytest.raises(
        UnsupportedType, match=r"app\.Job without the field 'owner'.*give that field a default"
    ):
        decode(stored)


@pytest.mark.parametrize("entry", [laila.variable, laila.constant])
def test_an_old_update_keeps_a_new_field(release: Release, deploy: Release, policy: Any, entry: Any) -> None:
    new = release("a", c=3)
    store(policy, new(a=0, c=7), entry)
    old = release("a")
    for function in (lambda job: job, lambda job: copied(job, a=1), lambda job: old(a=job.a + 1)):
        policy.update("job", function)
    deploy(new)
    assert policy.remember("job").data == new(a=2, c=7)


def test_the_next_version_of_a_variable_keeps_nested_fields(release: Release, deploy: Release) -> None:
    outer = release("inner", c=0)
    inner = release("a", "app.Inner", d=0)
    entry = laila.variable({"job": outer(inner=inner(a=0, d=8), c=7)})
    release("inner")
    release("a", "app.Inner")

    def advance(value: Any) -> Any:
        job = value["job"]
        return {"job": copied(job, inner=copied(job.inner, a=job.inner.a + 1))}

    entry = entry.evolve(advance(entry.data))
    entry.data = advance(entry.data)
    deploy(outer)
    deploy(inner, "app.Inner")
    assert entry.data == {"job": outer(inner=inner(a=2, d=8), c=7)}


def test_fields_follow_their_objects_through_a_list(release: Release, deploy: Release, policy: Any) -> None:
    new = release("a", c=0)
    store(policy, [new(a=1, c=c) for c in (1, 2, 3)])
    old = release("a")
    with pytest.warns(UserWarning, match="stores one without them"):
        policy.update("job", lambda jobs: [*jobs, old(a=2)])
    policy.update("job", lambda jobs: jobs[:0:-1])
    deploy(new)
    assert [(job.a, job.c) for job in policy.remember("job").data] == [(2, 0), (1, 3), (1, 2)]


@pytest.mark.parametrize(
    "change",
    [
        lambda jobs: jobs | {"queue": [None, copied(jobs["queue"][0])]},
        lambda jobs: jobs | {"x": copied(jobs["y"]), "y": copied(jobs["x"])},
        lambda jobs: jobs | {"x": copied(jobs["y"]), "y": None},
    ],
    ids=["moved in a list", "swapped", "moved"],
)
def test_an_ambiguous_update_is_refused(release: Release, deploy: Release, policy: Any, change: Any) -> None:
    new = release("a", c=0)
    store(policy, {"x": new(a=1, c=1), "y": new(a=2, c=2), "queue": [new(a=3, c=3)]})
    old = release("a")
    before = policy.remember("job").result
    for write in (lambda: policy.update("job", change), lambda: before.evolve(change(before.data))):
        with pytest.raises(
            UnsupportedType, match=r"lose the stored fields \['c'\] of a Job.*removed=\['c'\]"
        ):
            write()
    assert policy.remember("job").result == before
    deploy(old, removed=["c"])
    policy.update("job", change)
    deploy(new)
    assert policy.remember("job").data["x"].c == 0


@pytest.mark.parametrize("release", ["slots"], indirect=True)
@pytest.mark.parametrize("container", [list, tuple, set, dict.fromkeys])
def test_frozen_objects_are_replaced_one_per_update(
    release: Release, deploy: Release, policy: Any, container: Any
) -> None:
    new = release("a", c=0)
    store(policy, container([new(1, 7), new(2, 8)]))
    release("a")

    def negate(*chosen: int) -> None:
        policy.update(
            "job", lambda jobs: container(copied(job, a=-job.a) if job.a in chosen else job for job in jobs)
        )

    with pytest.raises(UnsupportedType, match="one object per update"):
        negate(1, 2)
    negate(1)
    negate(2)
    deploy(new)
    assert policy.remember("job").data == container([new(-1, 7), new(-2, 8)])


def test_a_copy_inherits_when_its_original_moves_to_a_history(
    release: Release, deploy: Release, policy: Any
) -> None:
    new = release("a", c=0)
    store(policy, {"now": new(a=1, c=7)})
    release("a")
    policy.update("job", lambda jobs: {"now": copied(jobs["now"], a=2), "past": [jobs["now"]]})
    deploy(new)
    assert policy.remember("job").data == {"now": new(a=2, c=7), "past": [new(a=1, c=7)]}


def test_a_new_field_is_an_extra_value_where_those_are_allowed(deploy: Release, pydantic: Any) -> None:
    new = deploy(pydantic.create_model("Job", c=(int, 0)))
    stored = encode(new(c=7))
    deploy(pydantic.create_model("Job", __config__={"extra": "allow"}))
    job = decode(stored)
    job.c += 1
    stored = encode(job)
    deploy(new)
    assert decode(stored) == new(c=8)


def test_a_rebuilt_model_keeps_the_new_fields_among_its_extra_values(
    deploy: Release, pydantic: Any, policy: Any
) -> None:
    new = deploy(pydantic.create_model("Job", a=(int, 0), c=(int, 0), d=(int, 0)))
    store(policy, new(a=0, c=7, d=8))
    for function in (lambda job: job, copied, lambda job: type(job)(a=1), lambda job: type(job)(a=2, d=9)):
        deploy(pydantic.create_model("Job", a=(int, 0), __config__={"extra": "allow"}))
        policy.update("job", function)
    deploy(new)
    assert policy.remember("job").data.model_dump(exclude_unset=True) == {"a": 2, "c": 7, "d": 9}


def test_models_with_extra_values_are_refused_only_if_they_lose_a_field(
    deploy: Release, pydantic: Any, policy: Any
) -> None:
    new = deploy(pydantic.create_model("Job", a=(int, 0), c=(int, 0)))
    store(policy, [new(c=7), new(c=8)])
    old = deploy(pydantic.create_model("Job", a=(int, 0), __config__={"extra": "allow"}))
    for function in (lambda jobs: [old(), old()], lambda jobs: [{"a": 0}] * 2):
        with pytest.raises(UnsupportedType, match=r"lose the stored fields \['c'\]"):
            policy.update("job", function)
    policy.update("job", lambda jobs: [copied(job, a=1) for job in jobs])
    entry = policy.remember("job").result
    jobs = entry.data
    del jobs[0].c
    assert entry.evolve(jobs).data == [old(a=1), old(a=1, c=8)]
    dumped = policy.update("job", lambda jobs: [job.model_dump() for job in jobs]).data
    assert dumped == [{"a": 1, "c": 7}, {"a": 1, "c": 8}]


def test_evolve_refuses_functions_that_drop_a_nested_key(deploy: Release) -> None:
    class Job(int):
        pass

    deploy(Job, encode=lambda job: [int(job), {"data": {"c": 7}}], decode=Job)
    entry = laila.variable(Job(1))
    functions = {"encode": lambda job: [int(job), {"data": {}}], "decode": lambda stored: Job(stored[0])}
    deploy(Job, **functions)
    with pytest.raises(UnsupportedType, match=r"removed=\['c'\]"):
        entry.evolve(Job(2))
    deploy(Job, **functions, removed=["c"])
    assert entry.evolve(Job(2)).data == 2


WRITES = {
    "constant": lambda api, job: api.memorize(laila.constant(job, nickname="job")),
    "variable": lambda api, job: api.memorize(laila.variable(job, nickname="job", history=False)),
    "list": lambda api, job: api.memorize([laila.constant(1), laila.constant(job, nickname="job")]),
    "manifest": lambda api, job: api.memorize(laila.manifest({"a": laila.constant(job, nickname="job")})),
}


@pytest.mark.filterwarnings("ignore:this program has read")
@pytest.mark.parametrize("write", WRITES)
def test_no_write_of_a_copy_erases_fields(release: Release, deploy: Release, policy: Any, write: str) -> None:
    new = release("a", c=0)
    store(policy, {"jobs": [new(a=1, c=7)]}, laila.constant)
    release("a")
    (job,) = policy.remember("job").data["jobs"]
    with pytest.raises(UnsupportedType, match=r"\['c'\] of a Job.*laila.update"):
        WRITES[write](policy, {"jobs": [copied(job, a=2)]}).wait()
    deploy(new)
    assert policy.remember("job").data == {"jobs": [new(a=1, c=7)]}


@pytest.mark.filterwarnings("ignore:this program has read")
@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
@pytest.mark.parametrize("way", ["peer", "connection", "replicas"])
def test_fields_are_guarded_wherever_the_pool_is(release: Release, way: str, tmp_path: Path) -> None:
    with memory_at(way, tmp_path) as api:
        store(api, release("a", c=0)(a=1, c=7), laila.constant)
        old = release("a")
        with pytest.raises(UnsupportedType, match="would lose"):
            store(api, copied(api.remember("job").data, a=2), laila.constant)
        with laila.guarantee:  # a new object may take a new name, and the place of one without such fields
            for number in (3, 4):
                api.memorize(laila.constant(old(a=number), nickname="other"))
        assert api.remember(["job", "other"]).data == [old(a=1), old(a=4)]
        failed = api.memorize(laila.constant(old(a=5), nickname="job"), pool="absent")
        assert isinstance(failed.exception, BadValue if way == "connection" else UnknownPool)


@pytest.mark.parametrize("write", WRITES)
def test_a_program_that_has_read_nothing_erases_no_fields(release, deploy, policy, write):
    new = release("a", c=0)
    store(policy, {"jobs": [new(a=1, c=7)]}, laila.constant)
    old = release("a")
    with pytest.raises(UnsupportedType, match=r"\['c'\] of a Job.*laila.update"):
        WRITES[write](policy, {"jobs": [old(a=2)]}).wait()
    deploy(new)
    assert policy.remember("job").data == {"jobs": [new(a=1, c=7)]}


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
@pytest.mark.parametrize("way", ["memory", "sqlite", "peer", "connection", "replicas"])
@pytest.mark.parametrize("is_conditional", [False, True])
def test_a_first_write_is_compared_in_the_order_of_the_calls(release, deploy, way, is_conditional, tmp_path):
    with memory_at(way, tmp_path) as api:
        new = release("a", c=0)
        stored = laila.constant(new(a=1, c=7), nickname="job")
        api.memorize(stored).wait()
        version = api.remember("job", versioned=True).result.version
        old = release("a")
        entries = [laila.constant(old(a=number), nickname="job") for number in (2, 3)]
        refused = api.memorize(entries[0], **({"if_version": version} if is_conditional else {}))
        api.forget("job")
        allowed = api.memorize(entries[1])
        assert api.remember("job").data == old(a=3)
        assert isinstance(refused.exception, UnsupportedType)
        assert allowed.exception is None


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
@pytest.mark.parametrize("way", ["sqlite", "connection", "peer"])
def test_the_comparison_does_not_keep_the_caller_waiting(release, way, tmp_path, monkeypatch):
    may_read = threading.Event()
    read = SqliteBackend.read
    with memory_at(way, tmp_path) as api:
        store(api, 0, laila.constant)
        monkeypatch.setattr(SqliteBackend, "read", lambda *arguments: may_read.wait(60) and read(*arguments))
        job = release("a")(a=1)
        write = api.memorize(laila.constant(job, nickname="job"))
        assert not write.done
        may_read.set()
        assert api.remember("job").data == job


@pytest.mark.parametrize("has_new_field", [True, False])
def test_a_value_that_cannot_be_read_keeps_its_new_fields(release, deploy, policy, has_new_field):
    state = deploy(enum.Enum("State", "QUEUED PAUSED"), "app.State")
    new = release("a", c=0) if has_new_field else release("a")
    store(policy, [new(a=state.PAUSED)], laila.constant)
    state = deploy(enum.Enum("State", "QUEUED"), "app.State")
    old = release("a")
    write = policy.memorize(laila.constant([old(a=state.QUEUED)], nickname="job"))
    if has_new_field:
        assert "would lose the stored fields ['c']" in str(write.exception)
    else:
        assert write.exception is None


@pytest.mark.filterwarnings("ignore:this program has read")
@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
def test_a_manifest_is_not_replaced_by_one_with_copies_of_its_members(release, deploy, policy):
    def save(job):
        policy.memorize(laila.manifest({"job": laila.constant(job)}, nickname="checkpoint")).wait()

    save(release("a", c=0)(a=1, c=7))
    release("a")
    job = policy.remember(policy.remember("checkpoint").data["job"]).data
    with pytest.raises(UnsupportedType, match=r"\['c'\] of a Job.*forget the manifest"):
        save(copied(job, a=2))
    job.a = 2
    save(job)


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
def test_a_key_does_not_hide_the_fields_of_the_entry_with_that_nickname(release, policy):
    store(policy, release("a", c=0)(a=1, c=7), laila.constant)
    with pytest.raises(UnsupportedType, match="would lose"):
        policy.alpha_pool["job"] = release("a")(a=2)


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
def test_a_damaged_entry_hides_the_fields_of_no_other(release, tmp_path):
    with FilesystemPool(tmp_path / "pool") as pool, laila.Policy() as policy:
        pool[laila.resolve_global_id("damaged")] = 1
        (file,) = (tmp_path / "pool").rglob("*.rec")
        file.write_bytes(b"nonsense")
        pool[laila.resolve_global_id("job")] = release("a", c=0)(a=1, c=7)
        old = release("a")
        damaged, job = (laila.constant(old(a=2), nickname=name) for name in ("damaged", "job"))
        with pytest.raises(UnsupportedType, match="would lose"):
            policy.memorize([damaged, job], pool=pool).wait()
        policy.memorize(damaged, pool=pool).wait()
        assert pool[damaged.global_id] == old(a=2)


@pytest.mark.filterwarnings("ignore:this program has read")
@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
def test_what_keeps_the_fields_is_stored_and_a_conversion_is_not(
    release: Release, deploy: Release, policy: Any
) -> None:
    new = release("a", c=0)
    pool = policy.memory.alpha_pool
    key = laila.resolve_global_id("job")
    store(policy, [new(a=1, c=7)], laila.constant)
    old = release("a")
    store(policy, [*policy.remember("job").data, old(a=2)], laila.constant)
    with pytest.raises(UnsupportedType, match="converting"):
        store(policy, list(map(dataclasses.asdict, policy.remember("job").data)), laila.constant)
    with pytest.raises(UnsupportedType, match="would lose"):
        pool[key] = [copied(job, a=3) for job in pool[key]]
    deploy(new)
    assert policy.remember("job").data == [new(a=1, c=7), new(a=2)]


@pytest.mark.parametrize("release", ["dataclass"], indirect=True)
def test_an_outdated_program_stores_a_sparse_matrix(release: Release) -> None:
    sparse = pytest.importorskip("scipy.sparse")
    entry = laila.constant(release("a", c=0)(a=1, c=7))
    release("a")
    assert entry.data.a == 1
    assert laila.constant(sparse.dok_array(np.eye(2))).data.nnz == 2


def test_a_plain_write_refuses_functions_that_drop_a_key(deploy: Release, policy: Any) -> None:
    class Job(int):
        pass

    deploy(Job, encode=lambda job: {"a": int(job), "c": 7}, decode=lambda stored: Job(stored["a"]))
    store(policy, Job(1), laila.constant)
    deploy(Job, encode=lambda job: {"a": int(job)}, decode=lambda stored: Job(stored["a"]))
    with pytest.raises(UnsupportedType, match=r"removed=\['c'\]"):
        store(policy, Job(2), laila.constant)
    assert policy.remember("job").data == 1


def test_a_copy_warns_and_cannot_replace_a_version(release: Release, deploy: Release, policy: Any) -> None:
    new = release("a", c=0)
    store(policy, new(a=1, c=7))
    release("a")
    seen = policy.remember("job", versioned=True).result
    job = copied(seen.data, a=2)
    with pytest.warns(UserWarning, match=r"Job with the fields \['c'\]"):
        create_maif("app").add_value(job)
    with pytest.warns(UserWarning, match="use laila.update") as warned:
        entry = laila.constant(job, nickname="job")
    assert warned[0].filename == __file__
    with pytest.raises(UnsupportedType, match=r"\['c'\] of a Job.*evolve"):
        policy.memorize(entry, if_version=seen.version).wait()
    policy.memorize(seen.evolve(job), if_version=seen.version).wait()
    deploy(new)
    assert policy.remember("job").data == new(a=2, c=7)


@pytest.mark.parametrize("release", TRACEABLE, indirect=True)
def test_an_object_takes_its_fields_anywhere_while_it_lives(release: Release, deploy: Release) -> None:
    new = release("a", c=0)
    stored = encode(new(a=1, c=7))
    complete = encode(release("a")(a=1))
    job = decode(stored)
    assert encode(decode(complete)) == complete
    job.a = 2
    assert vars(job) == {"a": 2}
    artifact = create_maif("app")
    artifact.add_value([job])
    deploy(new)
    assert artifact.values == [[new(a=2, c=7)]]
    reference = weakref.ref(job)
    del job
    assert reference() is None


def test_a_new_field_may_hold_new_classes_and_buffers(release: Release, deploy: Release, policy: Any) -> None:
    state = deploy(enum.Enum("State", "DONE"), "app.State")
    content = [{state.DONE: np.arange(5000)}, {"k": b"x" * 70000}, np.ma.ones(3), {decimal.Decimal(1)}]
    new = release("c a")
    store(policy, new(a=None, c=content))
    codec.unregister(state)
    release("a")
    policy.update("job", lambda job: copied(job, a=np.ones(5000)))
    deploy(new)
    deploy(state, "app.State")
    job = policy.remember("job").data
    assert essence([job.a, job.c]) == essence([np.ones(5000), content])


def test_an_update_that_converts_an_object_is_refused(release: Release, policy: Any) -> None:
    store(policy, [release("a", c=0)(a=1, c=7)])
    release("a")
    with pytest.raises(UnsupportedType, match=r"\['c'\] of a Job.*converting"):
        policy.update("job", lambda jobs: [{"a": job.a} for job in jobs])
    policy.update("job", lambda jobs: [])


@pytest.mark.parametrize("method", ["__post_init__", "__init__"])
@pytest.mark.parametrize(
    "part",
    [[1], deque([1]), Counter(a=1), bytearray(b"a"), np.ones(3), np.ones(5000), np.ma.ones(5000)],
    ids=lambda part: f"{type(part).__name__} of {len(part)}",
)
def test_a_constructor_changes_no_field_twice(deploy: Release, method: str, part: Any) -> None:
    def double(job: Any, **fields: Any) -> None:
        vars(job).update(fields)
        (inner,) = job.parts["inner"]
        operator.iadd(inner, inner.copy())

    cls = deploy(dataclasses.make_dataclass("Job", ["parts"], namespace={method: double}))
    job = cls(parts={"inner": (part.copy(),)})
    assert essence(laila.constant(job).data.parts) == essence(job.parts)


@pytest.mark.parametrize("release", TRACEABLE, indirect=True)
def test_a_constructor_changes_no_inner_object_twice(release: Release, deploy: Release) -> None:
    @deploy
    @dataclasses.dataclass
    class Job:
        step: Any
        weights: Any

        def __post_init__(self) -> None:
            self.step.depth += 1
            self.index = [self.step, self.weights]

    job = decode(encode(Job(release("depth", "app.Step")(depth=0), np.ones(3))))
    assert job.step.depth == 1
    assert job.index[0] is job.step
    assert job.index[1] is job.weights


def test_a_setter_must_not_change_a_stored_value(deploy: Release) -> None:
    cls: Any = dataclasses.make_dataclass("Job", ["cost"])
    cls.cost = property(lambda job: job.cents, lambda job, cost: setattr(job, "cents", cost * 100))
    deploy(cls)
    for cost in (0, float("nan"), np.zeros(2)):
        assert essence(decode(encode(cls(cost))).cost) == essence(cost)
    for cost in (2, np.ones(2)):
        with pytest.raises(UnsupportedType, match="the setter of 'cost' changes"):
            decode(encode(cls(cost)))


def test_a_dataclass_with_extra_values_needs_functions(deploy: Release, pydantic: Any) -> None:
    cls = pydantic.dataclasses.dataclass(type("Job", (), {}), config={"extra": "allow"})
    with pytest.raises(BadValue, match="give encode= and decode="):
        deploy(cls)
    deploy(cls, encode=vars, decode=lambda stored: cls(**stored))
    assert decode(encode(cls(more=1))).more == 1


def test_a_decode_function_may_write_to_a_large_array(deploy: Release) -> None:
    class Job(list[float]):
        pass

    deploy(Job, encode=np.negative, decode=lambda array: Job(np.negative(array, out=array)))
    entry = laila.constant(Job([1.0] * 600))
    assert entry.data == entry.data == [1.0] * 600


def test_a_dataclass_computes_its_new_fields(deploy: Release) -> None:
    stored = encode([deploy(dataclasses.make_dataclass("Job", "a"))(2)] * 2)

    @deploy
    @dataclasses.dataclass(slots=True)
    class Job:
        a: int
        tags: list[str] = dataclasses.field(default_factory=list)
        twice: int = dataclasses.field(init=False)

        def __post_init__(self) -> None:
            self.twice = 2 * self.a

    first, second = decode(stored)
    assert first == Job(2)
    assert first.tags is not second.tags
    deploy(dataclasses.make_dataclass("Job", ["a", ("late", int, dataclasses.field(init=False))]))
    with pytest.raises(UnsupportedType, match="without the field 'late'"):
        decode(stored)
    deploy(dataclasses.make_dataclass("Job", "a", namespace={"__post_init__": lambda job: 1 / 0}))
    with pytest.raises(UnsupportedType, match="class rejects .ZeroDivisionError"):
        decode(stored)


def test_a_model_gets_its_defaults_and_keeps_private_attributes(
    deploy: Release, pydantic: Any, policy: Any
) -> None:
    old = deploy(pydantic.create_model("Job", a=(int, ...)))
    store(policy, old(a=2))

    @deploy
    class Job(pydantic.BaseModel, extra="allow"):
        a: int
        twice: int = pydantic.Field(default_factory=lambda fields: 2 * fields["a"])
        folder: Path = pydantic.Field("out", validate_default=True)
        _tries: int = 3
        _log: list[str] = pydantic.PrivateAttr(default_factory=list)
        _unset: int

    job = policy.remember("job").data
    assert (job, job.model_extra, job.model_fields_set) == (Job(a=2), {}, {"a"})
    job._tries = 9
    job.twice = 5
    store(policy, job)
    deploy(old)
    policy.update("job", lambda job: old(a=job.a))
    deploy(Job)
    back = policy.remember("job").data
    assert (back, back.model_fields_set) == (job, job.model_fields_set)
    policy.forget("job").wait()
    store(policy, Job(a=1, more=1))
    deploy(pydantic.create_model("Job", more=(int, 0)))
    assert policy.remember("job").data.model_dump() == {"more": 1}


def test_a_root_model_keeps_its_private_attributes(deploy: Release, pydantic: Any) -> None:
    @deploy
    class Numbers(pydantic.RootModel[list[int]]):
        _unit: str = "m"

    numbers = Numbers([1])
    numbers._unit = "km"
    assert decode(encode(numbers))._unit == "km"


def test_an_unregistered_named_tuple_may_change_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(globals(), "Row", namedtuple("Row", "b a c", defaults=[3]))
    assert decode(forged("collections.namedtuple", f"{__name__}.Row", {"a": 1, "b": 2})) == (2, 1, 3)


@pytest.mark.parametrize("base", [enum.Enum, enum.Flag, enum.IntFlag])
def test_members_are_matched_by_name(deploy: Release, base: Any) -> None:
    stored = encode(deploy(base("Right", "READ WRITE")).READ)
    new = deploy(base("Right", "ADMIN WRITE READ"))
    assert decode(stored) is new.READ
    deploy(base("Right", "VIEW"))
    with pytest.raises(UnsupportedType, match=r"app\.Job with the member 'READ'.*alias"):
        decode(stored)
    renamed = deploy(base("Right", {"VIEW": 1, "READ": 1}))
    assert decode(stored) is renamed.VIEW


def test_a_flag_may_be_stored_as_a_number_or_have_unnamed_bits(deploy: Release) -> None:
    right = deploy(enum.IntFlag("Right", {"READ": 1, "WRITE": 2, "a|b": 4, "WIDE": 24}))
    assert (
        decode((msgpack.packb([msgpack.ExtType(0, b"\x09"), "app.Job", 3]), ())) is right.READ | right.WRITE
    )
    flags = list(map(right, range(-2, 70)))
    assert decode(encode(flags)) == flags


@pytest.mark.parametrize("container", [set, dict.fromkeys])
@pytest.mark.parametrize("is_frozen", [True, False])
def test_keys_that_the_class_cannot_tell_apart_are_refused(
    deploy: Release, container: Any, is_frozen: bool
) -> None:
    new = deploy(dataclasses.make_dataclass("Job", "ac", frozen=True))
    stored = encode(container([(new(1, 1),), (new(1, 2),)]))
    deploy(dataclasses.make_dataclass("Job", "a", frozen=is_frozen))
    with pytest.raises(UnsupportedType, match=r"Job differs .* lacks the fields \['c'\]"):
        decode(stored)


def test_an_update_refuses_functions_that_drop_a_key(deploy: Release, policy: Any) -> None:
    class Job(int):
        pass

    deploy(Job, encode=lambda job: {"a": int(job), "c": 7}, decode=Job)
    store(policy, Job(1))
    functions = {"encode": lambda job: {"a": int(job)}, "decode": lambda stored: Job(stored["a"])}
    deploy(Job, **functions)
    assert policy.remember("job").data == 1
    with pytest.raises(
        UnsupportedType, match=r"\['c'\] of a .*Job, which its decode and encode functions drop"
    ):
        policy.update("job", Job)
    with pytest.raises(BadValue, match="takes a list"):
        deploy(Job, **functions, removed="c")
    deploy(Job, **functions, removed=["c"])
    assert policy.update("job", Job).data == 1


def test_a_spawned_worker_reads_the_classes_of_its_script(deploy: Release) -> None:
    def define(module: str) -> Any:
        return deploy(enum.Enum("State", "DONE", module=module), name=None)

    stored = encode(define("__main__").DONE)
    in_worker = define("__mp_main__")
    assert decode(stored) is in_worker.DONE
    assert encode(in_worker.DONE) == stored


def test_a_decimal_does_not_depend_on_the_context_of_its_writer() -> None:
    with decimal.localcontext(capitals=0):
        assert decode(encode(decimal.Decimal("1E+9"))) == 10**9


@pytest.mark.real
def test_an_old_program_in_its_own_process_keeps_a_new_field(
    deploy: Release, policy: Any, tmp_path: Path
) -> None:
    new = deploy(dataclasses.make_dataclass("Job", "ca"))
    policy.memory.extend(laila.pools.FilesystemPool(tmp_path), "files")
    policy.memorize(laila.variable(new(7, 1), nickname="job"), pool="files").wait()
    program = """
import dataclasses, sys, laila
Job = laila.register(dataclasses.make_dataclass("Job", "a"), name="app.Job")
laila.active_policy.memory.extend(laila.pools.FilesystemPool(sys.argv[1]), "files")
job = laila.update("job", lambda job: Job(job.a + 1), pool="files").data
"""
    done = subprocess.run(
        [sys.executable, "-c", program, tmp_path], capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert policy.remember("job", pool="files").data == new(7, 2)
