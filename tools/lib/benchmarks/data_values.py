"""Values for the `data` group. Each function takes a size in bytes, and imports only the package that it needs."""

from __future__ import annotations

import functools
import operator
from collections import OrderedDict, deque
from collections.abc import Callable
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np

ITEM = 4096
"""A container gets one item per ITEM bytes of the requested size; the items themselves are much smaller."""


class Row(NamedTuple):
    name: str
    number: int
    value: float


def numbers(count: int, dtype: Any = np.float64) -> Any:
    return np.random.default_rng(0).random(count, dtype)


def tensor(size: int) -> Any:
    return import_module("torch").from_numpy(numbers(size // 2, np.float32)).bfloat16()


def state(size: int) -> Any:
    """Return a state dict with a matrix and a bias per layer: 32 layers for 64 MiB, and 128 for 1 GiB."""
    torch = import_module("torch")
    layers = 128 if size >= 1 << 30 else 32
    tensors = OrderedDict()
    count = size // 4 // layers
    for layer in range(layers):
        tensors[f"layers.{layer}.weight"] = torch.rand(count - count // 1024).view(-1, 1)
        tensors[f"layers.{layer}.bias"] = torch.rand(count // 1024)
    return tensors


def arrow(size: int) -> Any:
    pa = import_module("pyarrow")
    rows = size // 40
    names = pa.array(np.arange(rows) + 10**7).cast(pa.large_string())
    return pa.table({"id": np.arange(rows), "x": numbers(rows), "y": -numbers(rows), "name": names})


def xarray(size: int) -> Any:
    data = numbers(size // 8).reshape(-1, 512)
    return import_module("xarray").DataArray(data, {"time": np.arange(len(data)), "x": np.arange(512)})


def scipy(size: int) -> Any:
    rows = size // 12 // 64
    columns = np.tile(np.arange(64, dtype="i4") * 100, rows)
    starts = np.arange(rows + 1, dtype="i4") * 64
    return import_module("scipy.sparse").csr_array((numbers(rows * 64), columns, starts), (rows, 6400))


def image(size: int) -> Any:
    pixels = np.random.default_rng(0).integers(0, 256, (size // 3 // 1024, 1024, 3), "u1")
    return import_module("PIL.Image").fromarray(pixels)


@functools.cache
def _model() -> Any:
    fields = {"name": (str, ...), "number": (int, ...), "value": (float, ...)}
    globals()["Model"] = import_module("pydantic").create_model("Model", __module__=__name__, **fields)
    return globals()["Model"]  # pickle looks for it there


def rows(kind: Any, size: int) -> list[Any]:
    return [kind(name=f"sensor-{n}", number=n, value=n / 7) for n in range(size // ITEM)]


def _equals(one: Any, other: Any) -> bool:
    return bool(one.equals(other))


def _all_equal(one: Any, other: Any) -> bool:
    return bool((one == other).all())


TYPES: dict[str, tuple[Callable[[int], Any], Callable[[Any, Any], bool]]] = {
    "tensor": (tensor, lambda one, other: one.equal(other)),
    "state": (state, lambda one, other: all(one[key].equal(other[key]) for key in other)),
    "jax": (lambda size: import_module("jax.numpy").asarray(numbers(size // 4, np.float32)), np.array_equal),
    "pandas": (lambda size: arrow(size).to_pandas(), _equals),
    "polars": (lambda size: import_module("polars").from_arrow(arrow(size)), _equals),
    "arrow": (arrow, _equals),
    "xarray": (xarray, _equals),
    "scipy": (
        scipy,
        lambda one, other: _all_equal(one.data, other.data) and _all_equal(one.indices, other.indices),
    ),
    "image": (image, operator.eq),
    "masked": (lambda size: np.ma.masked_less(numbers(size // 9), 0.1), _all_equal),
    "objects": (lambda size: np.array([row.name for row in rows(Row, size)], object), _all_equal),
    "pydantic": (lambda size: rows(_model(), size), operator.eq),
    "namedtuple": (lambda size: rows(Row, size), operator.eq),
    "ordered": (lambda size: OrderedDict((row.name, row.value) for row in rows(Row, size)), operator.eq),
    "deque": (lambda size: deque(row.value for row in rows(Row, size)), operator.eq),
}
"""For each workload, a function that creates its value, and a function that compares two values."""
