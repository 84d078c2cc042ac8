"""Tensors, tables and other data: laila's codec compared with pickle and safetensors, and a state dict over a link."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from .bars import Bar
from .facts import Facts
from .group import Group, Plan, Step, Table
from .results import Results

TYPES = {
    "tensor": "a bfloat16 torch tensor",
    "state": "a state dict of 64 tensors",
    "jax": "a JAX array",
    "pandas": "a pandas frame with three numeric columns and a string column",
    "polars": "the same in polars",
    "arrow": "the same in Arrow",
    "xarray": "an xarray DataArray",
    "scipy": "a scipy CSR array",
    "image": "a Pillow RGB image",
    "masked": "a masked array",
    "objects": "an object array of 16,384 strings",
    "pydantic": "16,384 pydantic models",
    "namedtuple": "16,384 named tuples",
    "ordered": "an OrderedDict of 16,384 numbers",
    "deque": "a deque of 16,384 numbers",
}
LARGE = tuple(TYPES)[:10]
"""The types with about VALUE_BYTES of data, whose copies are counted."""
VALUE_BYTES = 64 << 20
LINK_BYTES = 1 << 30

CONTENDERS = {
    "laila": Facts("data_driver", "Laila", "laila", environment="data", checkout=True),
    "pickle": Facts("data_driver", "Pickle", "pickle, protocol 5", environment="data", works=tuple(TYPES)),
    "safetensors": Facts(
        "data_driver", "Safetensors", "safetensors", environment="data", works=("tensor", "state")
    ),
    "raw-tls": Facts("raw_tls", "RawTls", "raw TLS 1.3", encrypted=True, environment="data", works=("link",)),
}
_TIMES = (("bytes", "bytes", ",.0f"), ("write", "write ms", ".1f"), ("read", "read ms", ".1f"))
_RECEIVED = (("received", "received ms", ".1f"),)
_COPIES = tuple((f"{step}.copies", f"{step} x", ".1f") for step in ("write", "read", "received"))


def _table(work: str) -> Table:
    columns = (*_TIMES, *_RECEIVED, *(_COPIES if work in LARGE else ()))
    return Table(TYPES[work], tuple((f"{work}.{name}", *rest) for name, *rest in columns), ratios=False)


TABLES = {work: (_table(work),) for work in TYPES} | {
    "link": (
        Table(
            "a 1 GiB state dict over a link, MB/s",
            (("link.put", "put", ",.0f"), ("link.whole", "with copy", ",.0f"), ("link.get", "get", ",.0f")),
        ),
    )
}


def steps(plan: Plan, results: Results) -> Iterator[Step]:
    """Yield the steps. All types share one process, because the imports take longer than the measurements."""
    for repetition in range(plan.repetitions):
        for batch in (TYPES, ("link",)):
            for name in results.contenders:
                if works := tuple(w for w in results.works if w in batch and CONTENDERS[name].does(w)):
                    yield repetition, works, name


def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, Any]:
    """Measure the data types, or the link with its own server."""
    facts = CONTENDERS[name]
    if works != ("link",):  # Arrow's own allocator keeps freed memory, which would hide copies
        args = name, ",".join(works), VALUE_BYTES
        return plan.measure(facts, "data_driver", *args, ARROW_DEFAULT_MEMORY_POOL="system")
    with plan.start(facts, "server", name) as server:
        return plan.measure(facts, "data_driver", name, "link", LINK_BYTES, json.dumps(server.read(60)))


GROUP = Group(
    name="data",
    contenders=CONTENDERS,
    works=tuple(TABLES),
    tables=TABLES,
    references=(("raw-tls", "of TLS"),),
    note=(
        "write: encode a value to bytes that share no memory with it. read: decode these bytes to an independent "
        "value.\nreceived: decode bytes that the reader owns. x: the step's peak memory, in multiples of the encoded "
        "size.\nput: send an existing entry. with copy: also includes laila.constant, which copies the tensors."
    ),
    bars=tuple(Bar(f"link.{metric}", 0.85, "raw-tls") for metric in ("put", "whole", "get")),
    steps=steps,
    do=do,
)
