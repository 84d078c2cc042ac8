"""Faults by name. `laila lab fault list` shows them, with what each driver can do on this machine."""

from __future__ import annotations

from collections.abc import Mapping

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
from laila.lab.faults.base import Fault, FaultContext, FaultSpec

_MODULES = (link_faults, disk_faults, power, process_faults, clock_faults, limit_faults, damage, kill_client)
KINDS: Mapping[str, type[Fault]] = {
    one.kind: one
    for module in _MODULES
    for one in vars(module).values()
    if isinstance(one, type) and issubclass(one, Fault) and "kind" in vars(one)
}
"""Every class of these modules that has a `kind`."""


def make(context: FaultContext, spec: FaultSpec) -> Fault:
    """Create the fault that a spec describes. Raises BadConfig with the known kinds."""
    return known(spec)(context, spec)


def known(spec: FaultSpec) -> type[Fault]:
    """The class of a fault. Raises BadConfig with the known kinds."""
    if spec.kind not in KINDS:
        raise BadConfig(f"unknown fault {spec.kind!r}; there are {', '.join(KINDS)}")
    return KINDS[spec.kind]
