"""Convert vectors to the little-endian float32 values of an embeddings block.

An array or a tensor is converted as a whole, and anything else row by row. numpy is used only if the program has
imported it already.
"""

from __future__ import annotations

import math
import struct
import sys
from collections.abc import Mapping, Set
from typing import Any

from laila.errors import BadValue

_OUT_OF_RANGE = "embeddings are float32: a number is not finite, or out of range"


def embedding_data(vectors: Any) -> tuple[bytes, int, int]:
    """Encode rows of numbers, and return (data, rows, dimensions). Raises BadValue."""
    if hasattr(vectors, "columns"):  # the tables of polars and Arrow iterate over their columns
        raise BadValue("embeddings must be rows of numbers, not a table; pass numpy.asarray(table)")
    try:
        data, rows, dimensions = _matrix(vectors)
    except OverflowError as error:
        raise BadValue(_OUT_OF_RANGE) from error
    except (TypeError, ValueError, NotImplementedError, struct.error) as error:
        raise BadValue(
            f"embeddings must be rows of numbers, such as [[0.1, 0.2], [0.3, 0.4]]: {error}"
        ) from error
    if not _is_finite(data):
        raise BadValue(_OUT_OF_RANGE)
    return data, rows, dimensions


def _matrix(vectors: Any) -> tuple[bytes, int, int]:
    array = _float32_array(vectors)
    if array is not None:
        if array.ndim != 2:
            raise ValueError(f"the shape is {array.shape}, not (rows, dimensions)")
        return array.tobytes(), *array.shape
    if isinstance(vectors, memoryview):  # it cannot iterate over two dimensions
        vectors = vectors.tolist()
    rows = [_row(row) for row in vectors]
    if len(set(map(len, rows))) > 1:
        raise ValueError("the rows must have the same length")
    return b"".join(rows), len(rows), len(rows[0]) // 4 if rows else 0


def _row(row: Any) -> bytes:
    if isinstance(row, str | bytes | bytearray | Mapping | Set):
        raise TypeError(f"a {type(row).__name__} is not a row of numbers")
    array = _float32_array(row)
    if array is not None and array.ndim == 1:
        return bytes(array.tobytes())
    numbers = tuple(row)
    return struct.Struct(f"<{len(numbers)}f").pack(*numbers)


def _float32_array(value: Any) -> Any:
    """Convert an array, a tensor or a memoryview of numbers to a numpy array. Return None for anything else."""
    np = sys.modules.get("numpy")
    if np is None or not (hasattr(value, "__array__") or isinstance(value, memoryview)):
        return None
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(value, torch.Tensor) and not value.is_complex():
        # numpy has no bfloat16. A copy, because a tensor can never be resized once numpy has seen its memory.
        value = value.detach().to("cpu", torch.float32, copy=True).to_dense()
    array = np.asanyarray(value)
    if np.any(getattr(array, "mask", False)):
        raise ValueError("some are masked")
    if array.dtype.kind == "O":
        return None
    with np.errstate(all="ignore"):  # an overflow gives infinity, which is refused later
        return array.astype("<f4", casting="same_kind", subok=False, copy=False)


def _is_finite(data: bytes) -> bool:
    # The last byte of a value has its sign and seven bits of its exponent. These are all set only from 1.7e38 on.
    last_bytes = data[3::4]
    if 0x7F not in last_bytes and 0xFF not in last_bytes:
        return True
    return all(math.isfinite(number) for (number,) in struct.iter_unpack("<f", data))
