"""Adapters for xarray: variables, data arrays and datasets. Their arrays are encoded as any other numpy array.

An index is stored as its underlying pandas index. Rebuilding it from its coordinates would lose the time zone, the
categories, the frequency and the order of its levels.
"""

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
    if isinstance(data, pd.arrays.DatetimeArray):
        data = pd.Index(data)  # xarray keeps a zone only in this form, and turns any other into objects
    plain = isinstance(data, np.ndarray)
    return xr.Variable(dims, data, attrs, encoding, fastpath=plain)  # else xarray converts some objects


def _base_variable(variable: Any) -> Any:
    return variable.to_base_variable() if type(variable) is xr.IndexVariable else variable


def _base_variables(owner: Any) -> dict[Any, Any]:
    return {name: _base_variable(variable) for name, variable in owner.variables.items()}


def _split_coordinates(owner: Any) -> tuple[Any, ...]:
    """The coordinates and the indexes. A coordinate of an index has only its dtype, attrs and encoding."""
    variables = _base_variables(owner.coords)
    indexes = []
    for index, members in owner.xindexes.group_by_index():
        if type(index) not in (PandasIndex, PandasMultiIndex):
            advice = f"store its drop_indexes({list(members)}), and set that index again after reading"
            raise refusal(owner, f"with a {type(index).__qualname__}: {advice}")
        labels = index.index if type(index) is PandasMultiIndex else index.index.rename(*members)
        indexes.append((index.dim, labels))
        for name, member in members.items():
            variables[name] = (
                (member.dtype if isinstance(member.dtype, np.dtype) else None),
                member.attrs,
                member.encoding,
            )
    return variables, indexes


def _join_coordinates(coordinates: dict[Any, Any], indexes: list[Any]) -> Any:
    require(
        all(type(pair) is tuple and isinstance(pair[1], pd.Index) for pair in indexes),
        "an index has no labels",
    )
    dtypes = {name: coordinate[0] for name, coordinate in coordinates.items() if type(coordinate) is tuple}
    require(all(isinstance(dtype, np.dtype | None) for dtype in dtypes.values()), "a coordinate has no dtype")
    owners = {}
    for dim, labels in indexes:
        index: Any
        if type(labels) is pd.MultiIndex:
            index = PandasMultiIndex(labels, dim, {name: dtypes[name] for name in labels.names})
        else:
            index = PandasIndex(labels, dim, dtypes[labels.name])
        for name, variable in index.create_variables().items():
            require(name in dtypes and name not in owners, "its indexes do not fit its coordinates")
            _, variable.attrs, variable.encoding = coordinates[name]
            coordinates[name] = variable
            owners[name] = index
    _require_variables({name: coordinate for name, coordinate in coordinates.items() if name not in owners})
    return xr.Coordinates(coordinates, owners)


def _require_variables(variables: dict[Any, Any]) -> dict[Any, Any]:
    require(
        all(type(variable) is xr.Variable for variable in variables.values()),
        "it has a part that is not a variable",
    )
    return variables


def _split_array(array: Any) -> tuple[Any, ...]:
    return _base_variable(array.variable), array.name, *_split_coordinates(array)


def _join_array(variable: Any, name: Any, coordinates: Any, indexes: list[Any]) -> Any:
    key = object()  # no coordinate has this name
    array = _join_dataset({key: variable}, {}, {}, coordinates, indexes)[key]
    array.name = name
    return array


def _split_dataset(dataset: Any) -> tuple[Any, ...]:
    return _base_variables(dataset.data_vars), dataset.attrs, dataset.encoding, *_split_coordinates(dataset)


def _join_dataset(variables: Any, attrs: Any, encoding: Any, coordinates: Any, indexes: list[Any]) -> Any:
    dataset = xr.Dataset(_require_variables(variables), _join_coordinates(coordinates, indexes), attrs)
    dataset.encoding = encoding
    return dataset


ADAPTERS = (
    Adapter("xarray.Variable", xr.Variable, _split_variable, _join_variable, (list, _Values, dict, dict)),
    Adapter(
        "xarray.IndexVariable",
        xr.IndexVariable,
        _split_variable,
        lambda *parts: _join_variable(*parts).to_index_variable(),
        (list, _Values, dict, dict),
    ),
    Adapter("xarray.DataArray", xr.DataArray, _split_array, _join_array, (xr.Variable, object, dict, list)),
    Adapter("xarray.Dataset", xr.Dataset, _split_dataset, _join_dataset, (dict, dict, dict, dict, list)),
)
