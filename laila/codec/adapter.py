"""Adapters: each splits the values of one type into parts that the codec knows, and joins them again.

The modules of `adapters/` hold them, one for each package. Such a module imports its package, so it is loaded only for
a value of that package. Bytes name an adapter, and the fixed table `_PACKAGES` decides what that name imports.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sys
from collections.abc import Callable, Hashable, Iterator, Sequence
from importlib import import_module
from typing import Any, NamedTuple

from laila.codec.msgpack_head import Buffer, unknown_type
from laila.codec.type_registry import RegisteredClass
from laila.codec.unknown_fields import UnknownFields
from laila.errors import Corrupt, LailaError, UnsupportedType


class RawBytes(NamedTuple):
    """A first part that is a block of bytes. `join` gets a memoryview for it, which is aligned and may be read-only.

    `read` runs after the limits were checked, because it may copy. Blocks with the same `place` are stored once.
    `device` names the GPU that `read` copies from.
    """

    nbytes: int
    read: Callable[[], Buffer]
    place: Hashable = None
    device: str = ""


class SharedBytes:
    """Marks RawBytes in `Adapter.parts` that may have a `place`.

    `join` gets the same writable memory for each use of a buffer and must not copy it, because a short head could refer
    to a large buffer any number of times.
    """


class Adapter(NamedTuple):
    """How one type is encoded.

    `accepts` is the exact type, or a predicate on types. `parts` has a class or a union for each part; the decoder
    checks them before it calls `join`. `step` stands for the parts in the path of an error.

    `join` reports damage with `require` or `validating`. Any other error means that the installed release of the
    package cannot build the value.

    `match` is for the user's classes, whose first part is their name. It gets the parts before they are decoded, takes
    out the unknown fields, and returns them with the class. `join` then gets that class in place of the name.
    """

    name: str
    accepts: type | Callable[[type], bool]
    split: Callable[[Any], Sequence[Any]]
    join: Callable[..., Any]
    parts: tuple[Any, ...]
    step: str = ".<encoded>"
    match: Callable[..., tuple[RegisteredClass, UnknownFields]] | None = None


class InvalidParts(ValueError):
    """The parts of a value are invalid for every release of its package. The decoder turns this into Corrupt."""


_PACKAGES = {
    "collections": ("containers", ""),
    "numpy": ("numpy_objects", "numpy"),
    "torch": ("torch_tensors", "torch"),
    "jax": ("jax_arrays", "jax"),
    "pandas": ("pandas_frames", "pandas"),
    "polars": ("polars_frames", "polars"),
    "pyarrow": ("arrow_tables", "arrow"),
    "xarray": ("xarray_datasets", "xarray"),
    "scipy": ("scipy_matrices", "scipy"),
    "PIL": ("pillow_images", "pillow"),
    "pydantic": ("pydantic_models", "pydantic"),
}
"""Package -> its module in `adapters/`, and the extra that installs what this module imports."""
LOWEST_RELEASES = {
    "numpy": "2.5",
    "torch": "2.15",
    "jax": "0.11",
    "pandas": "3.0",
    "polars": "2.0",
    "pyarrow": "26",
    "xarray": "2026.4",
    "scipy": "1.18",
    "PIL": "12.3",
    "pydantic": "2.14",
}
"""The bounds of the extras. pip does not enforce them for a package that was installed without its extra."""
_ALSO_IMPORTED = {"polars": ("pyarrow",)}
_SERVED_BY = {"builtins": "collections", "jaxlib": "jax"}

_GATHER = (
    "store {}the result of torch.distributed.checkpoint.state_dict.get_state_dict(model, optimizer, "
    "options=StateDictOptions(full_state_dict=True)); every rank must make that call, and one stores the result"
)
_DROP_ENCODING = (
    "if it is in the encoding of an xarray Dataset or DataArray, store the drop_encoding() of that"
)
_ADVICE = {
    ("torch", "DTensor"): _GATHER.format("its full_tensor(), or "),
    ("torch", "ShardedTensor"): _GATHER.format(""),
    ("torch", "AsyncCollectiveTensor"): "store its wait()",
    ("torch", "Module"): "store its state_dict()",
    ("torch", "Optimizer"): "store its state_dict()",
    ("torch", "LRScheduler"): "store its state_dict()",
    ("torch", "GradScaler"): "store its state_dict()",
    ("torch", "Generator"): "store its get_state()",
    ("random", "Random"): "store its getstate()",
    ("numpy", "Generator"): "store its bit_generator.state",
    ("numpy", "RandomState"): "store its get_state()",
    ("polars", "LazyFrame"): "store its collect()",
    ("xarray", "DataTree"): "store its to_dict()",
    ("pandas", "SparseArray"): "store its to_dense()",
    ("flax", "TrainState"): "store flax.serialization.to_state_dict(state), and resume with from_state_dict",
    ("flax", "State"): "store flax.nnx.to_pure_dict(state), and resume with nnx.replace_by_pure_dict",
    ("flax", "GraphDef"): "leave it out, and get it from nnx.split of a new model; store only the state",
    ("flax", "Module"): "store its parameters; for nnx, flax.nnx.to_pure_dict(flax.nnx.state(model))",
    ("flax", "Optimizer"): "store flax.nnx.to_pure_dict(flax.nnx.state(optimizer))",
    ("flax", "Variable"): "store its array, variable[...]",
    ("flax", "FrozenDict"): "store its unfreeze()",
    ("zarr", "Metadata"): _DROP_ENCODING,
    ("numcodecs", "Codec"): _DROP_ENCODING,
    ("xgboost", "Booster"): "store its save_raw(), and read that with xgboost.Booster(model_file=…)",
    (
        "xgboost",
        "XGBModel",
    ): "store its get_booster().save_raw(), and pass that to load_model() of a new model",
    ("lightgbm", "Booster"): "store its model_to_string(), and read that with lightgbm.Booster(model_str=…)",
    (
        "lightgbm",
        "LGBMModel",
    ): "store its booster_.model_to_string(), and read that with lightgbm.Booster(model_str=…)",
    (
        "sklearn",
        "BaseEstimator",
    ): "store skops.io.dumps(model), and read that with skops.io.loads(…, trusted=[…])",
    ("numpy", "matrix"): "convert it with numpy.asarray()",
    ("numpy", "memmap"): "convert it with numpy.asarray()",
    ("numpy", "recarray"): "convert it with numpy.asarray()",
}
"""Package and name of a base class without an adapter -> how its content can be stored."""


def _package_of(kind: type) -> str:
    package = str(kind.__module__).partition(".")[0]
    return _SERVED_BY.get(package, package)


def _version(package: str) -> str:
    return str(getattr(import_module(package), "__version__", ""))


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", version)]


def _require_release(package: str, extra: str) -> None:
    lowest = LOWEST_RELEASES.get(package)
    version = _version(package)
    if lowest and version and _numbers(version) < _numbers(lowest):
        raise UnsupportedType(
            f"needs {package} {lowest} or newer, but {package} {version} is installed: "
            f"pip install 'laila-kit[{extra}]'",
            path="",
            type_name=package,
        )


def other_release(name: str, why: str) -> UnsupportedType:
    """Return the error for a value of the adapter `name` that the installed release of its package cannot build."""
    package = name.partition(".")[0]
    return UnsupportedType(
        f"holds a {name} that {package} {_version(package)} cannot build ({why}): install the release of "
        f"{package} that wrote it",
        path="",
        type_name=name,
    )


@functools.cache
def _load(package: str) -> dict[str, Adapter]:
    module, extra = _PACKAGES[package]
    try:
        for needed in (package, *_ALSO_IMPORTED.get(package, ())):
            _require_release(needed, extra)
        adapters = import_module(f"laila.codec.adapters.{module}").ADAPTERS
    except ImportError as error:
        raise UnsupportedType(
            f"holds a value of {package}, for which a package is missing ({error}): pip install 'laila-kit[{extra}]'",
            path="",
            type_name=package,
        ) from error
    return {adapter.name: adapter for adapter in adapters}


def import_package(package: str) -> Any:
    """Import a package that has adapters. Raises UnsupportedType if it is missing or too old."""
    _load(package)
    return import_module(package)


@functools.lru_cache(256)
def for_type(kind: type) -> Adapter | None:
    """The adapter of a type, or None. Raises UnsupportedType when a package that it needs is not installed."""
    for package in dict.fromkeys(map(_package_of, kind.__mro__)):
        for adapter in _load(package).values() if package in _PACKAGES and package in sys.modules else ():
            if kind is adapter.accepts if isinstance(adapter.accepts, type) else adapter.accepts(kind):
                return adapter
    return None


def named(name: Any) -> Adapter:
    """The adapter with this name. Raises Corrupt, and UnsupportedType if it is unknown or lacks its package."""
    if type(name) is not str:
        raise Corrupt("a type whose name is not a string")
    package = name.partition(".")[0]
    adapter = _load(package).get(name) if package in _PACKAGES else None
    if adapter is None:
        raise unknown_type(f"the name {name[:200]!r}")
    return adapter


def advice_for(kind: type) -> str:
    """Return what to store in place of a type without a codec; empty for most types."""
    candidates = (_ADVICE.get((_package_of(base), base.__name__)) for base in kind.__mro__)
    return next(filter(None, candidates), "")


def refusal(value: Any, why: str) -> UnsupportedType:
    """Return the error for a value that its adapter cannot split. `why` must end with the advice."""
    name = type(value).__qualname__
    return UnsupportedType(f"is a {name} {why}", path="", type_name=name)


def require(condition: Any, fault: str) -> None:
    """Raise InvalidParts with the message `fault` unless the condition holds."""
    if not condition:
        raise InvalidParts(fault)


@contextlib.contextmanager
def validating() -> Iterator[None]:
    """Mark code in which a package validates the parts, so that its errors mean damage and not another release."""
    try:
        yield
    except LailaError, MemoryError, NotImplementedError, Warning:
        raise
    except Exception as error:
        raise InvalidParts(str(error)) from error
