"""Adapters for pandas: frames, series, indexes, extension arrays and scalars.

Each column stays in the form that it has in memory: a numpy array, or for Arrow's types a stream of Arrow IPC. A whole
frame does not go through Arrow, which refuses repeated labels and mixed objects, and changes lists and frequencies.
Decoded values are writable, as users of pandas expect; so an array on a read-only buffer is copied.
"""

from __future__ import annotations

import contextlib
import itertools
from datetime import time, tzinfo
from importlib import import_module
from typing import Any

import numpy as np
import pandas as pd

from laila.codec.adapter import Adapter, require, validating
from laila.codec.arrays import writable
from laila.codec.scalars import find_zone

_SHORT_RANGE = 1024  # labels; up to this many need not be backed by bytes
_Extension = pd.api.extensions.ExtensionArray
_Values = np.ndarray | _Extension
_Zone = time | str
_NULLABLE = {
    "b": pd.arrays.BooleanArray,
    "i": pd.arrays.IntegerArray,
    "u": pd.arrays.IntegerArray,
    "f": pd.arrays.FloatingArray,
}
_INDEXES = (
    pd.Index,
    pd.DatetimeIndex,
    pd.TimedeltaIndex,
    pd.PeriodIndex,
    pd.CategoricalIndex,
    pd.IntervalIndex,
)

# ---- frames, series and indexes ----


def _values_of(owner: Any) -> Any:
    return owner.to_numpy() if isinstance(owner.dtype, np.dtype) else owner.array


def _own(values: Any, ndim: int = 1) -> Any:
    return values if isinstance(values, _Extension) else writable(values, ndim)


def _split_frame(frame: Any) -> tuple[Any, ...]:
    """Adjacent columns of the same numpy dtype share an array, so that a wide frame has few buffers."""
    runs = []
    start = 0
    for name, dtypes in itertools.groupby(
        frame.dtypes, lambda dtype: isinstance(dtype, np.dtype) and dtype.str
    ):
        end = start + len(list(dtypes))
        if name:
            runs.append(frame.iloc[:, start:end].to_numpy())
        else:
            runs += [frame.iloc[:, number].array for number in range(start, end)]
        start = end
    columns = frame.columns if len(frame) else _listed(frame.columns)
    return runs, columns, frame.index, frame.attrs, frame.flags.allows_duplicate_labels


def _join_frame(runs: list[Any], columns: Any, index: Any, attrs: Any, duplicates: bool) -> Any:
    runs = [_own(run, 2) for run in runs]
    if not len(index):  # otherwise the runs have no bytes to limit the number of columns
        _require_listed(columns)
    require(all(len(run) == len(index) for run in runs), "a column does not fit its index")
    require(
        sum(run.shape[1] if run.ndim == 2 else 1 for run in runs) == len(columns), "a column has no label"
    )
    frames = [pd.DataFrame(run, dtype=run.dtype, copy=False) for run in runs]
    frame = pd.concat(frames, axis=1, ignore_index=True) if runs else pd.DataFrame(index=range(len(index)))
    frame.index = index
    frame.columns = columns
    return _finish(frame, attrs, duplicates)


def _split_series(series: Any) -> tuple[Any, ...]:
    return _values_of(series), series.index, series.name, series.attrs, series.flags.allows_duplicate_labels


def _join_series(values: Any, index: Any, name: Any, attrs: Any, duplicates: bool) -> Any:
    require(len(values) == len(index), "its values do not fit its index")
    return _finish(pd.Series(_own(values), index, values.dtype, name, copy=False), attrs, duplicates)


def _finish(value: Any, attrs: Any, duplicates: bool) -> Any:
    value.attrs = attrs
    value.flags.allows_duplicate_labels = duplicates
    return value


def _split_index(index: Any) -> tuple[Any, ...]:
    frequency = None
    if isinstance(index, pd.DatetimeIndex | pd.TimedeltaIndex) and index.freq is not None:
        with contextlib.suppress(ValueError):  # a frequency with holidays or keywords has no string form
            frequency = (
                index.freqstr if pd.tseries.frequencies.to_offset(index.freqstr) == index.freq else None
            )
    return _values_of(index), index.name, frequency


def _join_index(values: Any, name: Any, frequency: str | None) -> Any:
    index = pd.Index(_own(values), values.dtype, copy=False, name=name, tupleize_cols=False)
    if frequency is not None:
        require(isinstance(index, pd.DatetimeIndex | pd.TimedeltaIndex), "it has a frequency and no times")
        offset = pd.tseries.frequencies.to_offset(frequency)
        with contextlib.suppress(ValueError):  # pandas keeps some frequencies that its own check refuses
            index.freq = offset
    return index


def _listed(index: Any) -> Any:
    """The index with all its values in memory. For levels, categories and bounds, which pandas reads when it joins."""
    long = type(index) is pd.RangeIndex and len(index) > _SHORT_RANGE
    return pd.Index(index.to_numpy(), name=index.name) if long else index


def _require_listed(*indexes: Any) -> None:
    fine = all(
        isinstance(index, pd.Index) and len(index) <= _SHORT_RANGE + 8 * index.nbytes for index in indexes
    )
    require(fine, "it has labels without bytes")


def _split_levels(index: Any) -> tuple[Any, ...]:
    return [_listed(level) for level in index.levels], list(index.codes), list(index.names)


@validating()
def _join_levels(levels: list[Any], codes: list[Any], names: list[Any]) -> Any:
    _require_listed(*levels)
    return pd.MultiIndex(
        levels, [writable(code, 1, "i") for code in codes], names=names, verify_integrity=True
    )


# ---- extension arrays and scalars ----


@validating()
def _join_categorical(codes: Any, categories: Any, ordered: bool) -> Any:
    _require_listed(categories)
    return pd.Categorical.from_codes(writable(codes, 1, "i"), categories, ordered)


def _zone(value: Any) -> _Zone:
    """Return a time that carries the zone of `value`, or the name of a zone of pytz, which pandas 2 uses."""
    name: str | None = getattr(value.tz, "zone", None)
    return time(tzinfo=value.tz) if name is None else name


def _in_zone(utc: Any, zone: _Zone) -> Any:
    found = _pytz_zone(zone) if isinstance(zone, str) else zone.tzinfo
    return utc if found is None else utc.tz_localize("UTC").tz_convert(found)


def _pytz_zone(name: str) -> tzinfo:
    """Return a zone of pytz. If pytz or its zone is missing here, return the ZoneInfo of that name."""
    with contextlib.suppress(ImportError, KeyError):
        zone: tzinfo = import_module("pytz").timezone(name)
        return zone
    return find_zone(name)


def _split_times(times: Any) -> tuple[Any, ...]:
    return times.asi8.view(f"M8[{times.unit}]"), _zone(times)


def _join_times(utc: Any, zone: _Zone) -> Any:
    return _in_zone(pd.DatetimeIndex(writable(utc, 1, "M"), copy=False), zone).array


def _join_periods(ordinals: Any, dtype: str) -> Any:
    return pd.arrays.PeriodArray(writable(ordinals, 1, "i"), dtype=pd.PeriodDtype(dtype))


def _join_intervals(left: Any, right: Any, closed: str) -> Any:
    _require_listed(left, right)
    return pd.arrays.IntervalArray.from_arrays(left, right, closed)


def _split_nullable(array: Any) -> tuple[Any, ...]:
    dtype = array.dtype.numpy_dtype
    return array.to_numpy(dtype, na_value=dtype.type(0)), array.isna()


def _join_nullable(values: Any, missing: Any) -> Any:
    return _NULLABLE[values.dtype.kind](writable(values, 1), writable(missing, 1, "b"))


def _split_strings(array: Any) -> tuple[Any, ...]:
    in_python = array.dtype.storage == "python"
    strings = array.to_numpy(object, na_value=None).tolist() if in_python else array.__arrow_array__()
    return strings, array.dtype.na_value is pd.NA


def _join_strings(strings: Any, with_na: bool) -> Any:
    options = {} if with_na else {"na_value": np.nan}
    if type(strings) is list:
        require({str, type(None)}.issuperset(map(type, strings)), "it holds other values")
        return pd.array(strings, pd.StringDtype("python", **options))
    require(
        str(_join_arrow(strings).dtype.pyarrow_dtype) in ("string", "large_string"), "it holds other values"
    )
    return pd.StringDtype("pyarrow", **options).__from_arrow__(strings)


def _join_arrow(column: Any) -> Any:
    return pd.arrays.ArrowExtensionArray(column)  # it refuses everything but Arrow's arrays


_Bound = int | float | np.number | pd.Timestamp | pd.Timedelta
ADAPTERS = (
    Adapter(
        "pandas.DataFrame", pd.DataFrame, _split_frame, _join_frame, (list, pd.Index, pd.Index, dict, bool)
    ),
    Adapter("pandas.Series", pd.Series, _split_series, _join_series, (_Values, pd.Index, object, dict, bool)),
    Adapter("pandas.Index", _INDEXES.__contains__, _split_index, _join_index, (_Values, object, str | None)),
    Adapter(
        "pandas.RangeIndex",
        pd.RangeIndex,
        lambda index: (range(index.start, index.stop, index.step), index.name),
        pd.RangeIndex.from_range,
        (range, object),
    ),
    Adapter("pandas.MultiIndex", pd.MultiIndex, _split_levels, _join_levels, (list, list, list)),
    Adapter(
        "pandas.Categorical",
        pd.Categorical,
        lambda array: (array.codes, _listed(array.categories), bool(array.ordered)),
        _join_categorical,
        (np.ndarray, pd.Index, bool),
    ),
    Adapter("pandas.DatetimeArray", pd.arrays.DatetimeArray, _split_times, _join_times, (np.ndarray, _Zone)),
    Adapter(
        "pandas.PeriodArray",
        pd.arrays.PeriodArray,
        lambda array: (array.asi8, str(array.dtype)),
        _join_periods,
        (np.ndarray, str),
    ),
    Adapter(
        "pandas.IntervalArray",
        pd.arrays.IntervalArray,
        lambda array: (array.left, array.right, array.closed),
        _join_intervals,
        (pd.Index, pd.Index, str),
    ),
    Adapter(
        "pandas.NullableArray",
        lambda kind: kind in _NULLABLE.values(),
        _split_nullable,
        _join_nullable,
        (np.ndarray, np.ndarray),
    ),
    Adapter(
        "pandas.StringArray",
        lambda kind: issubclass(kind, (pd.arrays.StringArray, pd.arrays.ArrowStringArray)),
        _split_strings,
        _join_strings,
        (object, bool),
    ),
    Adapter(
        "pandas.ArrowExtensionArray",
        pd.arrays.ArrowExtensionArray,
        lambda array: (array.__arrow_array__(),),
        _join_arrow,
        (object,),
    ),
    Adapter(
        "pandas.Timestamp",
        pd.Timestamp,
        lambda moment: (moment.to_datetime64(), _zone(moment)),
        lambda utc, zone: _in_zone(pd.Timestamp(utc), zone),
        (np.datetime64, _Zone),
    ),
    Adapter(
        "pandas.Timedelta", pd.Timedelta, lambda v: (v.to_timedelta64(),), pd.Timedelta, (np.timedelta64,)
    ),
    Adapter(
        "pandas.Period",
        pd.Period,
        lambda period: (period.ordinal, period.freqstr),
        lambda ordinal, frequency: pd.Period(ordinal=ordinal, freq=frequency),
        (int, str),
    ),
    Adapter(
        "pandas.Interval",
        pd.Interval,
        lambda v: (v.left, v.right, v.closed),
        pd.Interval,
        (_Bound, _Bound, str),
    ),
    Adapter("pandas.NaT", type(pd.NaT), lambda _: (), lambda: pd.NaT, ()),
    Adapter("pandas.NA", type(pd.NA), lambda _: (), lambda: pd.NA, ()),
)
