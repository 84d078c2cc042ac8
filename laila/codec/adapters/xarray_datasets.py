"""Adapters for xarray: variables, data arrays and datasets. Their arrays are encoded as any other numpy array."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
import xarray as xr
from xarray.indexes import PandasIndex, PandasMultiIndex

from laila.codec.adapter import Adapter, refusal, require

_Values = np.ndarray | pd.api.extensions.ExtensionArray


def _split_variable(variable: Any) -> tuple[Any, ...]:
    data = variable.data
    if not isinstance(data, _Values):
        raise refusal(variable, f"on a {type(data).__qualname__}: store the as_numpy() of its owner")
    return list(variable.dims), data, variable.attrs, variable.encoding


def _join_variable(dims: list[Any], data: Any, attrs: Any, encoding: Any) -> Any:
    require(data.size <= 1 + 8 * data.nbytes, "its items have no bytes")
    plain = isinstance(data, np.ndarray)
    return xr.Variable(dims, data, attrs, encoding, fastpath=plain)  # else xarray converts some objects


def _split_coordinates(owner: Any) -> tuple[Any, ...]:
    """The coordinates, and for each index the names of those that it is built from."""
    variables, indexes = dict(owner.coords.variables), []
    for index, members in owner.xindexes.group_by_index():
        names = list(members)
        if type(index) is PandasMultiIndex:
            names.remove(index.dim)
            del variables[index.dim]  # the tuples of the levels
        elif type(index) is not PandasIndex:
            advice = f"store its drop_indexes({names}), and set that index again after reading"
            raise refusal(owner, f"with a {type(index).__qualname__}: {advice}")
        indexes.append(names)
    return variables, indexes


def _require_variables(variables: dict[Any, Any]) -> dict[Any, Any]:
    require(all(type(one) is xr.Variable for one in variables.values()), "it has a part that is no variable")
    return variables


def _with_indexes(value: Any, indexes: list[Any]) -> Any:
    for names in indexes:
        require(type(names) is list, "an index has no names")
        value = value.set_xindex(names)
    return value


def _split_array(array: Any) -> tuple[Any, ...]:
    return array.variable, array.name, *_split_coordinates(array)


def _join_array(variable: Any, name: Any, coordinates: Any, indexes: list[Any]) -> Any:
    key = object()  # no coordinate has this name
    array = _join_dataset({key: variable}, {}, {}, coordinates, indexes)[key]
    array.name = name
    return array


def _split_dataset(dataset: Any) -> tuple[Any, ...]:
    return dict(dataset.data_vars.variables), dataset.attrs, dataset.encoding, *_split_coordinates(dataset)


def _join_dataset(variables: Any, attrs: Any, encoding: Any, coordinates: Any, indexes: list[Any]) -> Any:
    plain = xr.Coordinates(_require_variables(coordinates), indexes={})
    dataset = _with_indexes(xr.Dataset(_require_variables(variables), plain, attrs), indexes)
    dataset.encoding = encoding
    return dataset


ADAPTERS = (
    Adapter(
        "xarray.Variable",
        lambda kind: kind is xr.Variable or kind is xr.IndexVariable,
        _split_variable,
        _join_variable,
        (list, _Values, dict, dict),
    ),
    Adapter("xarray.DataArray", xr.DataArray, _split_array, _join_array, (xr.Variable, object, dict, list)),
    Adapter("xarray.Dataset", xr.Dataset, _split_dataset, _join_dataset, (dict, dict, dict, dict, list)),
)
