"""Adapters for the arrays and random keys of JAX. A decoded array is placed on the reader's default device."""

from __future__ import annotations

import math
from typing import Any

import jax
import numpy as np

from laila.codec import arrays
from laila.codec.adapter import Adapter, RawBytes, require
from laila.errors import UnsupportedType

_DTYPES = {
    value.dtype.name: value.dtype
    for value in vars(jax.numpy).values()
    if type(value) is type(jax.numpy.float32)
}
_GENERATORS = ("threefry2x32", "rbg", "unsafe_rbg")


def _split(array: Any) -> tuple[Any, ...]:
    require(array.dtype.name in _DTYPES, f"its dtype is {array.dtype}")
    device = min((str(holder) for holder in array.devices() if holder.platform != "cpu"), default="")
    block = RawBytes(
        array.size * array.dtype.itemsize, lambda: np.asarray(array).ravel().view("u1").data, None, device
    )
    return block, array.dtype.name, list(array.shape), bool(array.weak_type)


def _join(data: memoryview, name: str, shape: list[Any], is_weak: bool) -> Any:
    if name not in _DTYPES:
        raise ValueError(f"it has no dtype {name[:50]!r}")
    dtype = _DTYPES[name]
    needed = math.prod(arrays.check_shape(shape)) * dtype.itemsize
    require(needed == data.nbytes, f"its shape and dtype need {needed} bytes, not {data.nbytes}")
    if jax.dtypes.canonicalize_dtype(dtype) != dtype:
        raise UnsupportedType(
            f"holds a JAX array of {name}, which JAX would round to 32 bits here: "
            "call jax.config.update('jax_enable_x64', True) first",
            type_name="jax.Array",
        )
    # JAX may use the memory itself, and DLPack then lets other packages write to it.
    array = jax.device_put(np.frombuffer(arrays.aligned(data, write=True), dtype).reshape(shape))
    return _weakened(array) if is_weak else array


def _weakened(array: Any) -> Any:
    """Return the array with a weak type, so that it takes the dtype of its operands. Only a Python scalar gives one."""
    like = jax.numpy.broadcast_to(jax.numpy.asarray(array.dtype.type(0).item()), array.shape)
    if like.dtype != array.dtype:
        raise UnsupportedType(
            f"holds a weakly typed JAX array of {array.dtype}, but weak types have {like.dtype} here: set "
            "jax_enable_x64 as the writer did",
            type_name="jax.Array",
        )
    return like.at[...].set(array)


def _split_key(key: Any) -> tuple[Any, ...]:
    generator = str(jax.random.key_impl(key))
    require(generator in _GENERATORS, f"its generator is {generator}: store its jax.random.key_data()")
    return jax.random.key_data(key), generator


def _join_key(data: Any, generator: str) -> Any:
    require(generator in _GENERATORS, "its generator is unknown")
    return jax.random.wrap_key_data(data, impl=generator)


ADAPTERS = (
    # JAX does not export these two classes.
    Adapter(
        "jax.Array", lambda kind: kind.__name__ == "ArrayImpl", _split, _join, (RawBytes, str, list, bool)
    ),
    Adapter("jax.key", lambda kind: kind.__name__ == "PRNGKeyArray", _split_key, _join_key, (jax.Array, str)),
)
