"""The adapter for the sparse arrays and matrices of scipy: the arrays that `scipy.sparse.save_npz` writes.

scipy's compiled code trusts the indices, so all of them are checked. It also sorts them in place, so an array on a
read-only buffer is copied.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from scipy import sparse

from laila.codec.adapter import Adapter, require, validating
from laila.codec.arrays import check_shape, writable

_STORED_AS = {
    "csr": "csr",
    "csc": "csc",
    "bsr": "bsr",
    "coo": "coo",
    "dia": "dia",
    "lil": "csr",
    "dok": "coo",
}
_CLASSES = {
    name: getattr(sparse, name) for form in _STORED_AS for name in (f"{form}_array", f"{form}_matrix")
}


def _split(value: Any) -> tuple[Any, ...]:
    stored = value.asformat(_STORED_AS[value.format])
    data = stored.data
    if stored.format == "coo":
        indices = list(stored.coords)
    elif stored.format == "dia":
        inside = _inside(stored.offsets, stored.shape)
        data = data[inside]
        indices = [stored.offsets[inside]]
    else:
        indices = [stored.indices, stored.indptr]
    return type(value).__name__, [int(length) for length in value.shape], data, indices


def _inside(offsets: Any, shape: Any) -> Any:
    return (offsets > -shape[0]) & (offsets < shape[1])


def _join(name: str, lengths: list[Any], data: Any, indices: list[Any]) -> Any:
    require(name in _CLASSES, "its format is unknown")
    form = _STORED_AS[name[:3]]
    shape = check_shape(lengths)
    build = _CLASSES[form + name[3:]]
    data = writable(data, {"bsr": 3, "dia": 2}.get(form, 1), "biufc")
    indices = [writable(index, 1, "i") for index in indices]
    if len(shape) != 2:
        build((1,) * len(shape))  # fails if this release of scipy does not support so many dimensions
    return _assemble(build, form, shape, data, indices).asformat(name[:3])


@validating()
def _assemble(build: Any, form: str, shape: tuple[int, ...], data: Any, indices: list[Any]) -> Any:
    if form == "coo":
        value = build((data, tuple(indices)), shape=shape)
    elif form == "dia":
        (offsets,) = indices
        require(_inside(offsets, shape).all(), "a diagonal lies outside")
        value = build((data, offsets), shape=shape)
    else:
        positions, starts = indices
        require((starts[:-1] <= starts[1:]).all(), "its rows or columns are not in order")
        require(
            all(not shape[axis] % size for axis, size in enumerate(data.shape[1:])),
            "its blocks do not fill it",
        )
        value = build((data, positions, starts), shape=shape)
        value.check_format(full_check=True)
    return value


ADAPTERS = (
    Adapter(
        "scipy.sparse", lambda kind: kind in _CLASSES.values(), _split, _join, (str, list, np.ndarray, list)
    ),
)
