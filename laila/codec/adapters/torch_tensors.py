"""Adapters for torch: dense and sparse tensors, parameters, and the small values of a checkpoint.

The bytes of a contiguous tensor are those that safetensors writes for it. They are a view of the tensor, so a state
dict is not joined to one file first. torch has no read-only tensors, so a tensor is never backed by a read-only buffer.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import torch

from laila.codec import arrays
from laila.codec.adapter import Adapter, RawBytes, SharedBytes, refusal, require, validating


def _name(constant: Any) -> str:
    return str(constant).removeprefix("torch.")


_DTYPES = {_name(value): value for value in vars(torch).values() if type(value) is torch.dtype}
_QUANTIZED = ("qint", "quint")
_BY_ROWS = {"sparse_csr": torch.sparse_csr, "sparse_bsr": torch.sparse_bsr}
_COMPRESSED = {**_BY_ROWS, "sparse_csc": torch.sparse_csc, "sparse_bsc": torch.sparse_bsc}


def _split_dense(tensor: Any) -> tuple[Any, ...]:
    # Dimensions in the order of memory: so a transposed or channels-last tensor needs no copy, and keeps its strides.
    order = list(range(tensor.ndim))
    if not tensor.is_contiguous():
        order.sort(key=tensor.stride, reverse=True)
        tensor = tensor.permute(order)
    nbytes = tensor.numel() * tensor.element_size()
    whole = tensor.is_contiguous() and not tensor.is_conj() and not tensor.is_neg()
    address = tensor.data_ptr() if whole and nbytes and tensor.device.type not in ("lazy", "xla") else 0
    place = (tensor.device, address, nbytes) if address else None
    block = RawBytes(nbytes, lambda: _bytes_of(tensor), place, "" if tensor.is_cpu else str(tensor.device))
    return block, _name(tensor.dtype), list(tensor.shape), order


def _bytes_of(tensor: Any) -> bytes | memoryview:
    if not tensor.numel():
        return b""
    whole = tensor.cpu().resolve_conj().resolve_neg().contiguous()
    # Not tensor.numpy(), after which the caller's tensor can never be resized.
    return np.from_dlpack(whole.as_strided((whole.numel(),), (1,)).view(torch.uint8)).data


def _join_dense(data: memoryview, name: str, shape: list[Any], order: list[Any]) -> Any:
    dtype = _join_dtype(name)
    require(not name.startswith(_QUANTIZED), "it is quantized")
    needed = math.prod(arrays.check_shape(shape)) * dtype.itemsize
    require(needed == data.nbytes, f"its shape and dtype need {needed} bytes, not {data.nbytes}")
    require(sorted(arrays.check_shape(order)) == list(range(len(shape))), "its order does not fit its shape")
    flat = torch.frombuffer(data, dtype=dtype) if needed else torch.empty(0, dtype=dtype, device="cpu")
    return flat.view(shape).permute(sorted(order, key=order.__getitem__))


def _join_dtype(name: str) -> Any:
    if name not in _DTYPES:
        raise ValueError(f"it has no dtype {name[:50]!r}")
    return _DTYPES[name]


def _split(tensor: Any) -> tuple[Any, ...]:
    if tensor.is_meta:
        raise refusal(tensor, "on the device meta, which has no data: store its shape and dtype")
    if tensor.is_nested:
        raise refusal(tensor, "that is nested: store its unbind()")
    if tensor.is_quantized:
        raise refusal(tensor, "that is quantized: store the bytes that torch.save writes to an io.BytesIO")
    if tensor.is_mkldnn:
        raise refusal(tensor, "in the layout of MKL-DNN: store its to_dense()")
    flags = type(tensor) is torch.nn.Parameter, tensor.requires_grad
    tensor = tensor.detach()
    if tensor._is_zerotensor():  # some gradients are such zeros without memory
        tensor = tensor.clone()
    if tensor.layout is torch.strided:
        return *_split_dense(tensor), None, *flags
    layout = _name(tensor.layout)
    if tensor.is_sparse:
        values = tensor._values()  # values() refuses one that is not coalesced
        indices = [tensor._indices()]
    elif layout in _BY_ROWS:
        values = tensor.values()
        indices = [tensor.crow_indices(), tensor.col_indices()]
    else:
        values = tensor.values()
        indices = [tensor.ccol_indices(), tensor.row_indices()]
    sparse = [layout, list(tensor.shape), tensor.is_sparse and tensor.is_coalesced()]
    sparse += [np.from_dlpack(index.cpu()) for index in indices]
    try:  # torch creates sparse tensors without this check, and the reader would refuse them
        _join_sparse(torch.empty((), dtype=values.dtype, device="cpu").expand(values.shape), *sparse)
    except (RuntimeError, ValueError) as error:
        raise refusal(
            tensor, f"with invalid indices ({error}): store its indices and values separately"
        ) from error
    return *_split_dense(values), sparse, *flags


@validating()
def _join_sparse(values: Any, layout: Any, shape: Any, coalesced: Any, *indices: Any) -> Any:
    require(type(layout) is str and type(coalesced) is bool, "it has no layout")
    own = [torch.from_numpy(arrays.writable(index, None, "i")).contiguous() for index in indices]
    options = {"size": arrays.check_shape(shape), "check_invariants": True, "device": "cpu"}
    if layout == "sparse_coo":
        require(own[0].numel() or own[0].shape[1] <= max(1, values.numel()), "its items have no bytes")
        return torch.sparse_coo_tensor(*own, values, is_coalesced=coalesced, **options)
    # torch's check follows the row starts one by one, before it has seen that the later ones are in order.
    starts = own[0]
    require(torch.all(starts[..., :-1] <= starts[..., 1:]), "its rows or columns are not in order")
    return torch.sparse_compressed_tensor(*own, values, layout=_COMPRESSED[layout], **options)


def _join(
    data: memoryview, dtype: str, shape: Any, order: Any, sparse: Any, parameter: bool, grad: bool
) -> Any:
    tensor = _join_dense(data, dtype, shape, order)
    if sparse is not None:
        tensor = _join_sparse(tensor, *sparse)
    return torch.nn.Parameter(tensor, grad) if parameter else tensor.detach().requires_grad_(grad)


def _join_size(lengths: list[Any]) -> Any:
    require(all(type(length) is int for length in lengths), "it is not made of ints")
    return torch.Size(lengths)


ADAPTERS = (
    Adapter(
        "torch.Tensor",
        lambda kind: kind is torch.Tensor or kind is torch.nn.Parameter,
        _split,
        _join,
        (SharedBytes, str, list, list, list | None, bool, bool),
    ),
    Adapter("torch.Size", torch.Size, lambda size: (list(size),), _join_size, (list,)),
    Adapter("torch.dtype", torch.dtype, lambda dtype: (_name(dtype),), _join_dtype, (str,)),
    Adapter("torch.device", torch.device, lambda device: (str(device),), torch.device, (str,)),
)
