"""Adapters for the values of numpy that are more than a block of bytes: object arrays, masked arrays and dtypes."""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from laila.codec import arrays, msgpack_head
from laila.codec.adapter import Adapter, require


def _split_objects(array: Any) -> tuple[Any, ...]:
    msgpack_head.check_items(array.size, msgpack_head.MAX_ITEMS)  # before the list is made
    return array.ravel().tolist(), list(array.shape)


def _join_objects(items: list[Any], shape: list[Any]) -> Any:
    require(math.prod(arrays.check_shape(shape)) == len(items), "its items do not fill its shape")
    return np.fromiter(items, object, len(items)).reshape(shape)  # np.array would look into the items


def _split_masked(array: Any) -> tuple[Any, ...]:
    mask = None if array.mask is np.ma.nomask else array.mask
    fill = None if array._fill_value is None else np.asarray(array._fill_value)
    return array.data, mask, fill, bool(array.hardmask)


def _join_masked(data: Any, mask: Any, fill: Any, hard: bool) -> Any:
    require(type(data) is np.ndarray, "its data is not a plain array")
    if mask is not None:
        fits = mask.shape == data.shape and mask.dtype == np.ma.make_mask_descr(data.dtype)
        require(fits, "its mask does not fit its data")
    require(fill is None or (type(fill) is np.ndarray and fill.size == 1), "it has no single fill value")
    if data.dtype.names is not None:  # numpy would allocate both, at whatever size the dtype declares
        require(mask is not None and fill is not None, "it has fields, and no mask or no fill value")
        require(fill.dtype == data.dtype, "its fill value does not fit its data")
    array: Any = np.ma.MaskedArray(data, np.ma.nomask if mask is None else mask, hard_mask=hard)
    # Not converted, because numpy lets it have another dtype: 999999 for int8, or an int after a division.
    array._fill_value = None if fill is None else fill.copy()
    return array


def _split_dtype(dtype: Any) -> tuple[Any, ...]:
    require(dtype.subdtype is None, "no array has it; store its base and its shape")
    return (None if dtype.kind == "O" else arrays.describe_dtype(dtype),)


def _join_dtype(description: str | bytes | None) -> Any:
    return np.dtype(object) if description is None else arrays.build_dtype(description)


ADAPTERS = (
    Adapter("numpy.objects", np.ndarray, _split_objects, _join_objects, (list, list), ""),
    Adapter(
        "numpy.MaskedArray",
        np.ma.MaskedArray,
        _split_masked,
        _join_masked,
        (np.ndarray, np.ndarray | None, np.ndarray | None, bool),
    ),
    Adapter("numpy.masked", type(np.ma.masked), lambda _: (), lambda: np.ma.masked, ()),
    Adapter(
        "numpy.dtype",
        lambda kind: issubclass(kind, np.dtype),
        _split_dtype,
        _join_dtype,
        (str | bytes | None,),
    ),
)
