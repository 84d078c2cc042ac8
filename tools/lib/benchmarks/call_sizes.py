"""The rows of the group `calls`. Their sizes are drawn from a seed, so that no code is tuned to one size.

A row is named `CALL.INPUT`. Each call has a `small` and a `large` input, and a `tenfold` one of ten times the large
one's size, which shows how its cost grows.
"""

from __future__ import annotations

import random
from typing import NamedTuple


class Inputs(NamedTuple):
    """The ranges from which the sizes of a call's inputs are drawn."""

    unit: str
    small: tuple[int, int]
    large: tuple[int, int]


_VALUE = Inputs("bytes", (16, 200), (20_000, 90_000))
_LIST = Inputs("entries", (5, 20), (200, 600))
_PREFIX = Inputs("entries", (20, 60), (2000, 4000))
_NAME = Inputs("characters", (8, 12), (14, 18))
_VERSIONS = Inputs("versions", (2, 4), (8, 11))
_FEW = Inputs("names", (3, 9), (30, 60))
_MEGABYTE = (800_000, 1_200_000)

CALLS = {
    "put": _VALUE,
    "get": _VALUE,
    "update": _VALUE,
    "put_list": _LIST,
    "get_list": _LIST,
    "list_prefix": _PREFIX,
    "read_prefix": _PREFIX,
    "remove_prefix": _PREFIX,
    "lock": _NAME,
    "watch": _VALUE,
    "artifact": _VALUE,
    "task": _VALUE,
    "async_put": _LIST,
    "async_get": _LIST,
    "async_update": _VALUE,
    "async_prefix": _PREFIX,
    "async_lock": _NAME,
    "async_watch": _VALUE,
    "async_artifact": _VALUE,
    "async_result": _VALUE,
    "program": _VALUE,
    "command_put": _VALUE,
    "command_get": _VALUE,
    "command_list": _PREFIX,
    "command_lock": _NAME,
    "command_results": _LIST,
    "command_backup": _PREFIX,
    "earlier_version": _VALUE,
    "history": _VERSIONS,
    "revert": _VALUE,
    "artifact_names": _FEW,
    "rerun_task": _VALUE,
    "remove_task": _VALUE,
    "async_earlier_version": _VALUE,
    "embedded_put": _VALUE,
    "embedded_get": _VALUE,
    "command_applications": _PREFIX,
    "command_largest": _PREFIX,
    "command_locks": _FEW,
    "command_artifacts": _FEW,
    "command_credential": _NAME,
}
EVERYDAY = (
    "put.small",
    "get.small",
    "put.large",
    "get.large",
    "put.megabyte",
    "get.megabyte",
    "put_list.large",
    "get_list.large",
    "list_prefix.large",
    "read_prefix.large",
    "remove_prefix.large",
    "lock.small",
    "watch.small",
    "async_get.large",
    "program.small",
)
"""The fifteen rows whose geometric mean is the headline."""
WITH_GRANTS = (
    *(row for row in EVERYDAY if row != "program.small"),
    "update.small",
    "artifact.small",
    "task.small",
)
"""The rows in which a client with grants is compared with one that has the secret."""


def draw(seed: int) -> dict[str, int]:
    """Return the size for each row."""
    generator = random.Random(seed)  # noqa: S311
    sizes = {}
    for call, inputs in CALLS.items():
        sizes[f"{call}.small"] = generator.randint(*inputs.small)
        sizes[f"{call}.large"] = generator.randint(*inputs.large)
        sizes[f"{call}.tenfold"] = 10 * sizes[f"{call}.large"]
        if call in ("put", "get"):
            sizes[f"{call}.megabyte"] = generator.randint(*_MEGABYTE)
    return sizes
