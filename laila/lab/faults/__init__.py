"""Faults by name. `laila lab fault list` shows them, and which of them each driver supports on this machine."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import replace

from laila.errors import BadConfig
from laila.lab.faults import (
    clock_faults,
    damage,
    disk_faults,
    kill_client,
    limit_faults,
    link_faults,
    power,
    process_faults,
)
from laila.lab.faults.base import Fault, FaultContext
from laila.lab.faults.pods import disruptions, workload_changes
from laila.lab.faults.requests import kinds as request_faults
from laila.lab.faults.roles import Hook, Roles
from laila.lab.faults.schedule import FaultSpec

_MODULES = (
    link_faults,
    disk_faults,
    power,
    process_faults,
    disruptions,
    workload_changes,
    clock_faults,
    limit_faults,
    damage,
    kill_client,
    request_faults,
)
KINDS: Mapping[str, type[Fault]] = {
    value.kind: value
    for module in _MODULES
    for value in vars(module).values()
    if isinstance(value, type) and issubclass(value, Fault) and "kind" in vars(value)
}
"""Every class of these modules that has a `kind`."""


def make(context: FaultContext, spec: FaultSpec) -> Fault:
    """Create the fault that a spec describes. Raises BadConfig if the spec is invalid."""
    return fault_class(spec)(context, spec)


def validate_spec(context: FaultContext, spec: FaultSpec) -> None:
    """Raise BadConfig if the spec names an unknown node, role, event, hook or option, or has an invalid value.

    The driver need not be prepared.
    """
    dry = replace(context, rng=random.Random(0))  # noqa: S311  the run's own seed chooses later
    make(dry, Roles(dry).assumed(spec))


def fault_class(spec: FaultSpec) -> type[Fault]:
    """Return the class of a fault or a hook. Raises BadConfig for an unknown kind."""
    if spec.kind == Hook.kind:
        return Hook
    if spec.kind not in KINDS:
        raise BadConfig(f"unknown fault {spec.kind!r}; choose from {', '.join(KINDS)}")
    return KINDS[spec.kind]
