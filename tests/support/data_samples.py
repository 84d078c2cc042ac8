"""Values of the data packages, which a writer stores and a reader in another process compares with its own.

`python -m tests.support.data_samples write PACKAGE FILE` stores them. `read` decodes them before it imports anything,
and prints the outcome for each as JSON. Every type is stated, because defaults differ between releases.
"""

from __future__ import annotations

import contextlib
import datetime
import decimal
import gc
import json
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgpack

from laila import codec
from laila.errors import UnsupportedType

Samples = dict[str, Callable[[], Any]]
RECENT = "recent "
"""The prefix of samples that the lowest release of their package may be unable to create or to read."""


def of_numpy() -> Samples:
    import numpy as np

    return {
        "record": lambda: np.ones(2, [("a", ">i2"), ("b", "M8[D]", (2,))]),
        "long double": lambda: np.ones(2, "g"),
        "masked": lambda: np.ma.array([1, 2], "i1", mask=[0, 1], fill_value=7),
        "objects": lambda: np.array([np.True_, np.str_("a"), np.dtype("f2"), None]),
        "recent dimensions": lambda: np.ones((1,) * 40),
        "recent dimensions of objects": lambda: np.full((1,) * 40, None),
    }


def of_torch() -> Samples:
    import torch

    return {
        "parameter": lambda: torch.nn.Parameter(torch.eye(2, 3, dtype=torch.bfloat16).t()),
        "sparse": lambda: torch.eye(2).to_sparse(),
        "small values": lambda: [torch.Size([2]), torch.int8, torch.device("cuda", 1)],
        "recent dtype": lambda: torch.float8_e8m0fnu,
    }


def of_jax() -> Samples:
    import jax

    return {
        "bfloat16": lambda: jax.numpy.arange(3, dtype="bfloat16"),
        "int4": lambda: jax.numpy.array([-3, 2], "int4"),
        "key": lambda: jax.random.key(7),
        "recent dtype": lambda: jax.numpy.array([1], jax.numpy.float4_e2m1fn),
    }


def of_pandas() -> Samples:
    import pandas as pd
    import pyarrow as pa

    def times(**options: Any) -> Any:
        return pd.date_range("2024-10-26 02:30", periods=3, unit="ms", **options)

    def frame(values: Any, dtype: Any = None) -> Any:
        series = pd.Series(values, pd.Index(values, dtype), dtype)
        return series.to_frame(7)

    months = pd.period_range("2024-01", periods=2, freq="M")
    return {
        "periods in Arrow": lambda: frame(pd.arrays.ArrowExtensionArray(pa.array(months.array))),
        "periods": lambda: frame(months),
        "objects": lambda: frame(["a", None], object),
        "times as objects": lambda: frame([datetime.datetime(2024, 1, 1)], object),
        "str": lambda: frame(["a", None], pd.StringDtype("pyarrow", float("nan"))),
        "str in Python": lambda: frame(["a", None], pd.StringDtype("python", float("nan"))),
        "nullable": lambda: frame([1.5, None], "Float32"),
        "categories": lambda: frame(pd.Categorical.from_codes([1, -1], pd.Index(["b", "a"], object))),
        "levels": lambda: pd.MultiIndex([pd.Index(["a"], object), months], [[0], [1]]),
        "intervals": lambda: frame(pd.IntervalIndex.from_breaks(times())),
        "zoned": lambda: times(tz="Europe/Berlin", freq="24h"),
        "month ends": lambda: times(tz="UTC", freq="ME"),
        "days": lambda: pd.timedelta_range(0, periods=2, freq="D", unit="s"),
        "scalars": lambda: [times(tz="+02:00")[0], pd.Period("2024Q1"), pd.Period("2024"), pd.NA, pd.NaT],
        "recent frequency": lambda: times(freq="HYE"),
    }


def of_pyarrow() -> Samples:
    import pandas as pd
    import pyarrow as pa

    months = pa.array(pd.period_range("2024-01", periods=2, freq="M").array)
    return {
        "nested periods": lambda: pa.ListArray.from_arrays([0, 2], months),
        "periods": lambda: pa.chunked_array([months]),
        "intervals": lambda: pa.table([pa.array(pd.interval_range(0, 2).array)], ["x"]),
        "schema": lambda: pa.schema([("x", months.type), ("y", pa.fixed_shape_tensor(pa.int8(), [2]))]),
        "uuid": lambda: pa.array([bytes(16)], pa.uuid()),
        "json": lambda: pa.array(["{}"], pa.json_()),
        "map": lambda: pa.array([[("a", 1)]], pa.map_(pa.string(), pa.decimal32(3))),
    }


def of_polars() -> Samples:
    import polars as pl

    return {
        "enum": lambda: pl.Series([["b"], None], dtype=pl.List(pl.Enum(["z", "b"]))),
        "categories": lambda: pl.Series(["b", "a"], dtype=pl.Categorical),
        "named categories": lambda: pl.Series(["b"], dtype=pl.Categorical(pl.Categories("c", "n", pl.UInt8))),
        "decimal": lambda: pl.Series([decimal.Decimal("1.5")], dtype=pl.Decimal(5, 2)),
        "zoned": lambda: pl.Series([1], dtype=pl.Datetime("ms", "Asia/Tokyo")),
        "struct": lambda: pl.DataFrame({"x": [{"a": b"1", "b": None}, None]}),
        "recent float": lambda: pl.Series([[1.5]], dtype=pl.List(pl.Float16)),
        "recent map": lambda: pl.Series([{"a": 1}], dtype=pl.Map(pl.String, pl.Int8)),
        "recent rows without columns": lambda: pl.DataFrame(height=3),
    }


def of_xarray() -> Samples:
    import pandas as pd
    import xarray as xr

    def along(labels: Any) -> Any:
        return xr.DataArray([1, 2], {"x": labels}, "x", attrs={"unit": "K"})

    return {
        "zoned": lambda: along(pd.date_range("2024", periods=2, tz="Asia/Tokyo", unit="s")),
        "periods": lambda: along(pd.period_range("2024", periods=2)).to_dataset(name="y"),
        "stacked": lambda: along(["a", "b"]).expand_dims(y=[3]).stack(z=("x", "y")),
        "index variable": lambda: xr.IndexVariable("x", [1, 2]),
    }


def of_scipy() -> Samples:
    import numpy as np
    from scipy import sparse

    return {
        "matrix": lambda: sparse.lil_matrix(np.eye(2, dtype="f4")),
        "vector": lambda: sparse.csr_array(np.ones(2)),
        "recent dimensions": lambda: sparse.coo_array(np.ones((1, 2, 2))),
    }


def of_pillow() -> Samples:
    from PIL import Image

    return {
        "palette": lambda: Image.new("P", (2, 1), (1, 2, 3)),
        "16 bits": lambda: Image.new("I;16B", (2, 1), 300),
    }


def of_pydantic() -> Samples:
    import pydantic

    keeps_path = pydantic.TypeAdapter(pydantic.HttpUrl, config={"url_preserve_empty_path": True})

    def without_path() -> Any:
        url = keeps_path.validate_python("https://example.org")
        if url.path:
            raise ValueError("this release adds a slash")
        return url

    return {"url": lambda: pydantic.PostgresDsn("postgres://a:1,b:2/c"), "recent url": without_path}


PACKAGES = {
    "numpy": of_numpy,
    "torch": of_torch,
    "jax": of_jax,
    "pandas": of_pandas,
    "pyarrow": of_pyarrow,
    "polars": of_polars,
    "xarray": of_xarray,
    "scipy": of_scipy,
    "PIL": of_pillow,
    "pydantic": of_pydantic,
}


def create(package: str) -> dict[str, Any]:
    """Return the samples that the installed release of a package can create."""
    values = {}
    for name, sample in PACKAGES[package]().items():
        unavailable = (AttributeError, TypeError, ValueError) if name.startswith(RECENT) else ()
        with contextlib.suppress(*unavailable):
            values[name] = sample()
    return values


def describe(value: Any) -> str:
    """Return the content and the types of a value as text."""
    if hasattr(value, "getpalette"):
        return str((value.mode, value.size, value.tobytes(), value.getpalette()))
    facts = [getattr(value, name, None) for name in ("dtype", "dtypes", "type", "axes", "shape")]
    return str([type(value), str(value), *(fact for fact in facts if not callable(fact))])


def read(package: str, file: Path) -> dict[str, str]:
    """Return "equal", "refused" or the difference for each stored sample."""
    outcomes = {}
    values = {}
    for name, encoded in msgpack.unpackb(file.read_bytes()).items():
        try:
            values[name] = codec.decode(encoded)
        except UnsupportedType as error:
            is_named = f"{package} {sys.modules[package].__version__}" in str(error)
            outcomes[name] = "refused" if is_named else str(error)
    own = create(package)
    for name, value in values.items():
        got = describe(value)
        expected = describe(own.get(name))
        outcomes[name] = "equal" if got == expected else f"{got} is not {expected}"
    return outcomes


def main(verb: str, package: str, file: str) -> None:
    gc.disable()
    if verb == "write":
        encoded = {name: codec.encode(value) for name, value in create(package).items()}
        Path(file).write_bytes(msgpack.packb(encoded))
    else:
        print(json.dumps(read(package, Path(file))))
    gc.freeze()


if __name__ == "__main__":
    main(*sys.argv[1:])
