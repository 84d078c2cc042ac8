"""Arrays: encodes numpy arrays and scalars as a dtype, a shape, an order and bytes. See docs/internals/codec.md.

The bytes are not copied when the array is one block of memory, and a decoded array uses the received bytes directly. A
dtype has its own description: a string for plain types, a packed list for structured ones. Both are checked before
numpy sees them. When encoding, the dtype is rebuilt from its description and compared, so that an unknown dtype is
refused and never becomes a similar one. `object` has no description: see `adapters.numpy_objects`.

numpy is used only when the program has imported it already, or when an array is decoded.
"""

from __future__ import annotations

import math
import re
import sys
from typing import Any

import msgpack

from laila.codec import adapter, msgpack_head
from laila.errors import Corrupt, UnsupportedType

_MAX_NESTING = 16  # levels of structured dtypes
_MAX_DIMENSIONS = 64  # the limit of numpy 2
_DIMENSIONS_OF_NUMPY_1 = 32

# Byte order, kind, item size in bytes (characters for U); time unit, or mantissa bits of a long double.
_BFLOAT16 = "bfloat16"
"""The one dtype of another package, ml_dtypes, in which JAX returns its arrays."""
_PLAIN = re.compile(
    r"[<>|](?:[biufcSUV][0-9]{1,10}|[mM]8(?:\[[0-9]{0,9}(?:Y|M|W|D|h|m|s|ms|us|ns|ps|fs|as)\])?"
    r"|[qQ]8|[gG][0-9]{1,2}:[0-9]{1,3})"
)
# Types that differ from int64 and double only by their C name.
_C_NAMES = {"q": "longlong", "Q": "ulonglong", "g": "longdouble", "G": "clongdouble"}


def numpy() -> Any:
    """The numpy module. Raises UnsupportedType with the extra to install when numpy is missing."""
    try:
        import numpy as module
    except ImportError as error:
        raise UnsupportedType(
            "holds a numpy array or scalar, and numpy is not installed: pip install 'laila-kit[numpy]'",
            type_name="numpy.ndarray",
        ) from error
    return module


def is_array(kind: type) -> bool:
    """Whether a type is exactly numpy.ndarray. Subclasses (matrix, masked array, memmap) have more than their bytes."""
    return kind is getattr(sys.modules.get("numpy"), "ndarray", None)


def is_scalar(kind: type) -> bool:
    """Whether a type is one of numpy's own scalar types, not a subclass from other code."""
    np = sys.modules.get("numpy")
    if np is None or not issubclass(kind, getattr(np, "generic", ())) or kind is np.object_:
        return False
    return kind in (np.void, np.record) or np.dtype(kind).type is kind


def describe_dtype(dtype: Any) -> str | bytes:
    """Describe a dtype: a string such as `<f8`, or the packed list of a structured one.

    Raises UnsupportedType for object, for dtypes of other libraries, and for dtypes that cannot be rebuilt exactly.
    """
    # A view of some fields may have objects in the bytes between them, which its description does not show.
    if dtype.hasobject:
        raise _refuse(dtype, "has no codec")
    if dtype.type.__module__ == "ml_dtypes" and dtype.name == _BFLOAT16 and dtype.isnative:
        return _BFLOAT16
    description = _describe(dtype, 0)
    try:
        again = _build(numpy(), description, 0)
    except TypeError, ValueError:  # float8_e5m2 of ml_dtypes calls itself `<f1`, which numpy does not have
        raise _refuse(dtype, "has no codec") from None
    if again != dtype or again.type is not dtype.type:
        raise _refuse(dtype, "has no codec")
    return description if isinstance(description, str) else msgpack_head.pack(description)


def has_metadata(dtype: Any) -> bool:
    """Whether a dtype or one of its fields has `metadata`, which descriptions do not preserve."""
    if dtype.metadata:
        return True
    if dtype.subdtype is not None:
        return has_metadata(dtype.base)
    return dtype.names is not None and any(has_metadata(dtype[name]) for name in dtype.names)


def _describe(dtype: Any, nesting: int) -> str | list[Any]:
    if nesting > _MAX_NESTING:
        raise _refuse(dtype, f"is nested deeper than {_MAX_NESTING}")
    if dtype.subdtype is not None:
        base, shape = dtype.subdtype
        return ["array", _describe(base, nesting + 1), list(shape)]
    if dtype.names is None:
        return _describe_plain(dtype)
    fields = []
    for name in dtype.names:
        field, offset, *title = dtype.fields[name]
        if title and type(title[0]) is not str:
            raise _refuse(dtype, "has a title that is not a str")
        fields.append([name, _describe(field, nesting + 1), offset, *title])
    return ["struct", dtype.itemsize, dtype.isalignedstruct, dtype.type.__name__ == "record", fields]


def _describe_plain(dtype: Any) -> str:
    text = str(dtype.str)
    if dtype.char in "gG":
        text = f"{text[0]}{dtype.char}{dtype.itemsize}:{numpy().finfo(dtype).nmant}"
    elif dtype.char in "qQ" and numpy().dtype(text).char != dtype.char:
        text = f"{text[0]}{dtype.char}8"
    if not _PLAIN.fullmatch(text):
        raise _refuse(dtype, "has no codec")
    return text


def _refuse(dtype: Any, why: str) -> UnsupportedType:
    if dtype.names is not None:
        advice = "store a dict of its fields, {name: array[name] for name in array.dtype.names}"
    elif dtype.hasobject:
        advice = "convert it with .astype(object)"
    else:
        advice = f"store its .view('V{dtype.itemsize}'), and view that as {dtype} after reading"
    return UnsupportedType(
        f"has the numpy dtype {dtype}, which {why}: {advice}", path="", type_name=f"dtype {dtype}"
    )


def _no_extension(code: int, data: bytes) -> Any:
    raise ValueError("an extension where a dtype is described")


def build_dtype(description: Any) -> Any:
    """Build the dtype from its description. Raises Corrupt when the description is invalid."""
    np = numpy()
    if description == _BFLOAT16:
        return np.dtype(_bfloat16())
    try:
        if type(description) is bytes:
            msgpack_head.prove(description, len(description))
            description = msgpack_head.unpack(description, _no_extension)
        dtype = _build(np, description, 0)
    except UnsupportedType:
        raise
    except (TypeError, ValueError, OverflowError, msgpack.UnpackException) as error:
        raise Corrupt(f"an invalid numpy dtype: {error}") from error
    if dtype.hasobject or dtype.subdtype is not None:
        raise Corrupt("a numpy dtype that no array has")
    return dtype


def _bfloat16() -> Any:
    try:
        import ml_dtypes
    except ImportError as error:
        raise UnsupportedType(
            "holds a numpy array of bfloat16, which needs another package: pip install ml_dtypes",
            type_name="ml_dtypes.bfloat16",
        ) from error
    return ml_dtypes.bfloat16


def _build(np: Any, description: Any, nesting: int) -> Any:
    if nesting > _MAX_NESTING:
        raise ValueError(f"nested deeper than {_MAX_NESTING}")
    if type(description) is str:
        return _build_plain(np, description)
    if type(description) is not list or not description:
        raise ValueError("neither a string nor a list")
    if description[0] == "array":
        _, base, shape = description
        return np.dtype((_build(np, base, nesting + 1), check_shape(shape)))
    return _build_struct(np, description, nesting)


def _build_plain(np: Any, text: str) -> Any:
    if not _PLAIN.fullmatch(text):
        raise ValueError(f"{text[:20]!r} describes no dtype")
    name = _C_NAMES.get(text[1])
    if name is None:
        return np.dtype(text)
    dtype = np.dtype(name)
    if text[0] != ("<" if sys.byteorder == "little" else ">"):
        dtype = dtype.newbyteorder()
    size, _, mantissa = text[2:].partition(":")
    if dtype.itemsize != int(size) or (mantissa and np.finfo(dtype).nmant != int(mantissa)):
        raise UnsupportedType(
            f"holds a numpy.{name}, which has another layout on this machine: read it on a machine like the writer's, "
            "and store it as float64 or complex128",
            type_name=f"numpy.{name}",
        )
    return dtype


def _build_struct(np: Any, description: list[Any], nesting: int) -> Any:
    kind, itemsize, aligned, record, fields = description
    if kind != "struct" or type(itemsize) is not int or type(aligned) is not bool or type(record) is not bool:
        raise ValueError("not a structured dtype")
    columns: dict[str, list[Any]] = {"names": [], "formats": [], "offsets": [], "titles": []}
    for name, field, offset, *title in fields:
        if (
            type(name) is not str
            or type(offset) is not int
            or len(title) > 1
            or any(type(t) is not str for t in title)
        ):
            raise ValueError("not a field")
        columns["names"].append(name)
        columns["formats"].append(_build(np, field, nesting + 1))
        columns["offsets"].append(offset)
        columns["titles"].append(title[0] if title else None)
    dtype = np.dtype({**columns, "itemsize": itemsize}, align=aligned)
    return np.dtype((np.record, dtype)) if record else dtype


def check_shape(shape: Any) -> tuple[int, ...]:
    """Validate a decoded list of dimensions and return the shape. Raises Corrupt if it is invalid."""
    if type(shape) is not list or len(shape) > _MAX_DIMENSIONS:
        raise Corrupt("an array shape that is not a list of lengths")
    if any(type(length) is not int or length < 0 for length in shape):
        raise Corrupt("an array shape with an invalid length")
    return tuple(shape)


def block_of(array: Any) -> tuple[str, memoryview]:
    """Return an array's order ("C" or "F") and a view of its bytes, copying to C order if it is not contiguous.

    The dtype must be one that `describe_dtype` accepts.
    """
    if array.nbytes == 0:
        return ("F" if array.flags.fnc else "C"), memoryview(b"")
    order = "C"
    if array.flags.fnc:
        order = "F"
        array = array.T
    elif not array.flags.c_contiguous:
        array = array.copy(order="C")
    return order, memoryview(array.reshape(-1).view("u1"))


def build_array(description: Any, order: Any, shape: list[Any], data: Any, nbytes: int) -> Any:
    """Create an array on `data` without a copy; it is writable if `data` is. Raises Corrupt when sizes do not match."""
    dtype = build_dtype(description)
    if type(order) is not str or order not in ("C", "F"):
        raise Corrupt("an array that is neither in C nor in F order")
    lengths = check_shape(shape)
    needed = math.prod(lengths) * dtype.itemsize
    if needed != nbytes:
        raise Corrupt(
            f"an array of shape {lengths} and dtype {str(dtype)[:100]} needs {needed} bytes, not {nbytes}"
        )
    try:
        if type(data) is memoryview and data.readonly and nbytes:
            # `ndarray` would keep the writable owner of the view, and `setflags(write=True)` would then succeed.
            data = numpy().frombuffer(data, "u1")
        return numpy().ndarray(lengths, dtype, buffer=data, order=order)
    except (TypeError, ValueError, OverflowError) as error:
        if len(lengths) > _DIMENSIONS_OF_NUMPY_1:
            raise adapter.other_release("numpy.ndarray", str(error)) from error
        raise Corrupt(f"an invalid array: {error}") from error


def writable(array: Any, ndim: int | None, kinds: str = "") -> Any:
    """Return a decoded array, copying it if it is read-only or unaligned.

    Raises Corrupt if it is not an array, or does not match `ndim` and `kinds` where those are given.
    """
    if not is_array(type(array)) or ndim not in (None, array.ndim) or not array.itemsize:
        raise Corrupt("a part that is not an array, or has the wrong number of dimensions")
    if kinds and array.dtype.kind not in kinds:
        raise Corrupt(f"a part with the wrong dtype {str(array.dtype)[:100]}")
    return array if array.flags.writeable and array.flags.aligned else array.copy(order="K")


def aligned(buffer: msgpack_head.Buffer, *, write: bool) -> memoryview:
    """Return a view of a buffer, copying it if it is not 16-byte aligned, or if it is read-only and `write` is set."""
    view = memoryview(buffer).cast("B")
    np = sys.modules.get("numpy")
    if np is None:  # only Pillow and pyarrow work without it
        return memoryview(bytearray(view)) if write or type(buffer) is not bytes else view
    array = np.frombuffer(view, "u1")
    if not ((write and view.readonly) or array.ctypes.data % 16):
        return view
    # numpy copies to huge pages, and other threads run meanwhile. JAX would copy again unless aligned to 64 bytes.
    copy = np.empty(array.size + 64, "u1")
    copy = copy[-copy.ctypes.data % 64 :][: array.size]
    copy[:] = array
    return memoryview(copy)


def describe_scalar(value: Any) -> tuple[str | bytes, str | bytes]:
    """Return the dtype and bytes of a numpy scalar.

    For str_ and bytes_, these are "U" or "S" and the content including its trailing zeros.
    """
    np = numpy()
    kind = type(value)
    if kind is np.str_:
        return "U", str.__str__(value)  # np.str_.__str__ drops trailing zeros
    if kind is np.bytes_:
        return "S", bytes(value)
    return describe_dtype(value.dtype), value.tobytes()


def build_scalar(description: Any, data: Any) -> Any:
    """Build the scalar from its description. Raises Corrupt when the bytes do not match."""
    np = numpy()
    if type(description) not in (str, bytes):
        raise Corrupt("a numpy scalar without a dtype")
    if description == "U" and type(data) is str:
        return np.str_(data)
    if type(data) is not bytes:
        raise Corrupt("a numpy scalar without bytes")
    if description == "S":
        return np.bytes_(data)
    return build_array(description, "C", [], bytearray(data), len(data))[()]
