"""The adapters that need no package but numpy: containers, named tuples, object arrays and masked arrays."""

from __future__ import annotations

import subprocess
import sys
import types
from collections import Counter, OrderedDict, deque, namedtuple
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
import pytest

import laila
from laila import codec
from laila.codec import Encoded, adapter, decode, encode, type_registry
from laila.errors import Corrupt, LimitExceeded, UnsupportedType
from tests.support.sameness import essence, forged, limited

CALLED: list[str] = []
Plain = namedtuple("Plain", "x y")


class Typed[T](NamedTuple):
    x: T
    y: int = 0

    def total(self) -> Any:
        return self.x + self.y


class Checked(Plain):
    def __new__(cls, x: int, y: int) -> Any:
        CALLED.append("new")
        return super().__new__(cls, x, y)


class Hashed(NamedTuple):
    x: int
    y: int

    def __hash__(self) -> int:
        CALLED.append("hash")
        return 0


@pytest.fixture(autouse=True)
def _nothing_written(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(type_registry, "written_classes", {})
    yield
    CALLED.clear()


def objects(*items: Any) -> np.ndarray:
    return np.fromiter(items, object)


VALUES = [
    OrderedDict([((1, 2), "b"), ("a", OrderedDict())]),
    Counter("abracadabra"),
    deque([1, (2,)]),
    deque([1], maxlen=5),
    {Plain(1, Typed(2.5)): Checked(1, 2)},
    objects([1, 2], [3, 4]),
    objects(None, "a", range(10**12), np.arange(2000.0), 1.5, {}).reshape(2, 3).T,
    objects().reshape(0, 4),
    np.array(None),
    np.ma.array([1, 2, 3], "i1", mask=[0, 1, 0]),
    np.ma.array(np.arange(6000.0).reshape(2, -1), mask=np.arange(6000) % 3, fill_value=-1, hard_mask=True),
    np.ma.array(["a", "b"]),
    np.ma.array(objects(1, "b"), mask=[1, 0], fill_value="none"),
    np.ma.array([(1, 2.0)], [("a", "i2"), ("b", "f8")], mask=[(0, 1)]),
    [np.ma.masked, np.dtype(">f4"), np.dtype(object), np.dtype([("a", "i2")])],
]


@pytest.mark.parametrize("value", VALUES, ids=lambda value: type(value).__name__)
def test_a_value_comes_back_the_same(value: Any) -> None:
    assert essence(laila.constant(value).data) == essence(value)
    encoded = encode(value)
    for limit in ("max_items", "max_depth"):
        assert [_passes(lambda: encode(value), limit, maximum) for maximum in range(1, 60)] == [
            _passes(lambda: decode(encoded), limit, maximum) for maximum in range(1, 60)
        ]


def _passes(call: Any, limit: str, maximum: int) -> bool:
    try:
        with limited(**{limit: maximum}):
            call()
    except LimitExceeded:
        return False
    return True


def test_an_ordered_dict_keeps_its_order_and_attributes() -> None:
    value = OrderedDict(a=1, b=2)
    value.move_to_end("a")
    value._metadata = {"": {"version": 2}}
    back = decode(encode(value))
    assert (list(back), back._metadata) == (["b", "a"], value._metadata)


def test_a_change_of_an_array_among_objects_or_under_a_mask_does_not_reach_the_entry() -> None:
    inner, masked = np.zeros(5000), np.ma.array(np.zeros(5000), mask=np.zeros(5000))
    entry = laila.constant([objects(inner), masked])
    inner[0], masked[0], masked[1] = 1, 1, np.ma.masked
    for change in (1, np.ma.masked):
        with pytest.raises(ValueError, match="read-only"):
            entry.data[1][2] = change
    assert (entry.data[0][0].sum(), entry.data[1].sum(), entry.data[1].count()) == (0, 0, 5000)


def test_too_many_objects_are_not_listed_first() -> None:
    with pytest.raises(LimitExceeded, match="max_items"):
        encode(np.broadcast_to(np.array(None), (2**40,)))


def test_the_advice_for_a_dtype_loses_nothing() -> None:
    texts = np.array(["a", None], np.dtypes.StringDType(na_object=None))
    with pytest.raises(UnsupportedType, match=r"astype\(object\)"):
        encode(texts)
    assert decode(encode(texts.astype(object))).tolist() == ["a", None]
    with pytest.raises(UnsupportedType, match="a dict of its fields"):
        encode(np.zeros(1, [("a", "i4"), ("b", object)]))

    class WithUnit(np.ndarray):
        pass

    with pytest.raises(UnsupportedType) as caught:
        encode(np.zeros(1).view(WithUnit))
    assert "asarray" not in str(caught.value)


# Named tuples


def named(name: str, **fields: Any) -> Encoded:
    return forged("collections.namedtuple", name, fields)


def test_a_plain_named_tuple_of_an_imported_module_needs_no_registration() -> None:
    assert type(decode(named(f"{__name__}.Plain", x=1, y=2))) is Plain
    assert decode(named(f"{__name__}.Typed", x=1, y=2)).total() == 3


@pytest.mark.parametrize(
    "name",
    [f"{__name__}.{name}" for name in ("Checked", "Hashed", "objects", "Counter", "Nothing", "Plain.x")]
    + ["this.Plain", "os.system", "builtins.tuple", "lazy.Plain", "", "."],
)
def test_bytes_choose_no_code_and_import_nothing(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    class Lazy(types.ModuleType):
        def __getattribute__(self, name: str) -> Any:
            CALLED.append(name)

    with (
        monkeypatch.context() as patch,
        pytest.raises(UnsupportedType, match=r"^the value .* laila\.register\("),
    ):
        patch.setitem(sys.modules, "lazy", Lazy("lazy"))
        decode(named(name, x=1, y=2))
    assert CALLED == []
    assert "this" not in sys.modules


def test_a_named_tuple_with_code_is_read_once_it_is_registered() -> None:
    codec.register(Checked, name="elsewhere.Checked")
    try:
        assert type(decode(named("elsewhere.Checked", x=1, y=2))) is Checked
        assert CALLED == []
    finally:
        codec.unregister(Checked)


def test_named_tuples_of_one_name_are_told_apart_by_their_fields() -> None:
    rows = [namedtuple("Row", "a")(1), namedtuple("Row", "b c")(2, 3)]
    assert essence(decode(encode(rows))) == essence(rows)


def test_a_named_tuple_with_more_than_its_fields_is_refused() -> None:
    value = Checked(1, 2)
    value.more = 3
    with pytest.raises(UnsupportedType, match="attributes other than its fields"):
        encode(value)


@pytest.mark.parametrize(
    "parts",
    [
        (),
        (5,),
        ("collections.deque", []),
        ("collections.deque", range(10**12), None),
        ("collections.deque", [1, 2], 1),
        ("collections.OrderedDict", {}, {"items": 1}),
        ("collections.OrderedDict", {}, {"__deepcopy__": 1}),
        ("collections.namedtuple", "x", {1: 2}),
        ("numpy.objects", [1], [10**12]),
        ("numpy.objects", [1], [-1]),
        ("numpy.MaskedArray", np.zeros(3), np.zeros(1, bool), None, False),
        ("numpy.MaskedArray", np.zeros(0, [("a", "i1", (10**9,))]), None, None, False),
        ("numpy.dtype", "O"),
    ],
    ids=lambda parts: str(parts[:1]),
)
def test_parts_that_do_not_fit_are_corrupt(parts: tuple[Any, ...]) -> None:
    with pytest.raises(Corrupt):
        decode(forged(*parts))


@pytest.mark.real
def test_no_package_is_imported_before_a_value_needs_it_and_a_missing_one_is_named() -> None:
    packages = {name: extra for name, (_, extra) in adapter._PACKAGES.items() if extra}
    heads = [forged(f"{name}.any").head for name in packages]
    program = f"""
import collections, sys
asked = []
class Missing:
    def find_spec(name, *_):
        if name in {list(packages)}:
            asked.append(name)
            raise ModuleNotFoundError(f"No module named {{name!r}}")
sys.meta_path.insert(0, Missing)
import laila
from laila import codec, errors
entry = laila.constant(collections.OrderedDict(a=collections.namedtuple("P", "x")({{1}})))
laila.memorize(entry).wait()
assert laila.remember(entry.global_id).data["a"].x == {{1}} and laila.active_policy.communication
try: laila.constant(object())
except errors.UnsupportedType: assert asked == [], asked
for head in {heads}:
    try: codec.decode(codec.Encoded(head))
    except errors.UnsupportedType as error: print(str(error).rpartition(": ")[2])
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    advice = [f"pip install 'laila-kit[{extra}]'" for extra in packages.values()]
    assert done.stdout.splitlines() == advice, done.stderr


def test_a_fill_value_of_another_dtype_is_kept() -> None:
    halves = np.ma.array([1, 2], mask=[False, True], fill_value=-9999) / 2
    assert decode(encode(halves)).filled().tolist() == [0.5, -9999]
