"""Workloads by name. docs/reference/workloads.md describes what each of them checks."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping
from typing import Any

from laila.errors import BadConfig
from laila.lab.workloads.base import Workload
from laila.lab.workloads.builtin import (
    Convergence,
    GrowSet,
    LockWorkload,
    Peering,
    Register,
    Registrations,
    Sessions,
    Swap,
)
from laila.lab.workloads.queues import MessageQueue
from laila.lab.workloads.transactions import Bank, Transactions

WORKLOADS: Mapping[str, type[Workload]] = {
    kind.name: kind
    for kind in (
        Register, Swap, LockWorkload, GrowSet, Registrations, Sessions, Peering, Convergence, Transactions,
        MessageQueue, Bank,
    )
}  # fmt: skip
EXPLANATIONS: Mapping[str, str] = {
    "register": "Reads and writes through all nodes must behave as on a single store: no read may return an older "
    "version than an earlier read. A writer that dies at any point leaves either the old or the new version, intact.",
    "lock": "Two holders of one lock at the same time overwrite each other's work. The next holder must have a "
    "greater fencing token, so that storage can refuse a late write from a dead one.",
    "registrations": "Every node must list every acknowledged registration.",
    "convergence": "After all faults are healed, replicas must become equal without help.",
    "set": "An acknowledged element must stay on every list. A removed one must not come back, for example from a "
    "node that missed the removal.",
    "transactions": "Transactions must keep the isolation level that the store promises. In a cycle each transaction "
    "must come before the next one, so no order of them explains what they read.",
    "queue": "A consumer must get every acknowledged message, and get it once unless redelivery is allowed.",
    "bank": "A transfer changes two accounts at once. A different total means that a read saw half of a transfer, or "
    "that one transfer overwrote another.",
}
"""What a workload demands, for the report of a run in which its verdict is not ok."""


def make(name: str, /, **options: Any) -> Workload:
    """Create a workload by name.

    Example:
        >>> make("register", keys=2).keys
        2

    Args:
        name: The name of the workload, a key of `WORKLOADS`.
        **options: Its options. A string is converted to the type of the option's default.

    Raises:
        BadConfig: The workload or an option is unknown, or a value is invalid.
    """
    if name not in WORKLOADS:
        raise BadConfig(f"unknown workload {name!r}; choose from {', '.join(WORKLOADS)}")
    kind = WORKLOADS[name]
    known = defaults(name)
    if unknown := sorted(set(options) - set(known)):
        raise BadConfig(f"{name} has no option {', '.join(unknown)}; its options are {', '.join(known)}")
    return kind(**{option: _convert(name, option, value, known[option]) for option, value in options.items()})


def parse(arguments: Iterable[str]) -> dict[str, tuple[str, dict[str, str]]]:
    """Parse arguments of the form `NAME[=CLIENT][:OPTION=VALUE]…` into the client kind and options of each workload.

    Raises BadConfig for an option without a value, and for a workload that is given twice with different settings.
    """
    parsed: dict[str, tuple[str, dict[str, str]]] = {}
    for argument in arguments:
        head, *parts = argument.split(":")
        name, _, client_kind = head.partition("=")
        if wrong := [part for part in parts if "=" not in part]:
            raise BadConfig(f"write a workload option as {name}:OPTION=VALUE, not {wrong[0]!r}")
        settings = client_kind, dict(part.split("=", 1) for part in parts)
        if parsed.setdefault(name, settings) != settings:
            raise BadConfig(
                f"the workload {name} is named twice; a trial runs it once, with one set of options"
            )
    return parsed


def defaults(name: str) -> dict[str, Any]:
    """Return the options of a workload with their default values."""
    fields = dataclasses.fields(WORKLOADS[name])  # type: ignore[arg-type]  # every workload is a dataclass
    return {field.name: field.default for field in fields if field.init}


def _convert(name: str, option: str, value: Any, default: Any) -> Any:
    wanted = type(default)
    wrong = BadConfig(f"{name}: {option}={value!r} is not a valid {wanted.__name__}")
    if isinstance(value, str) and wanted is bool:
        value = {"true": True, "false": False}.get(value, value)
    elif isinstance(value, str) or (wanted is float and type(value) is int):
        try:
            value = wanted(value)
        except ValueError, OverflowError:
            raise wrong from None
    if type(value) is not wanted or (wanted is float and not math.isfinite(value)):
        raise wrong
    return value
