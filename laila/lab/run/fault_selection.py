"""Decide which of a plan's faults a trial injects, and why it leaves out the others."""

from __future__ import annotations

import random
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver
from laila.lab.drivers.linux import disks
from laila.lab.faults.base import FaultContext
from laila.lab.faults.damage import Damage
from laila.lab.faults.disk_faults import DiskFull, SlowFsync
from laila.lab.faults.kill_client import KillClient
from laila.lab.faults.link_faults import NetworkFault
from laila.lab.faults.pods.base import PodFault
from laila.lab.faults.power import PowerLoss
from laila.lab.faults.requests.base import RequestFault
from laila.lab.faults.schedule import NONE, FaultSpec, Schedule
from laila.lab.run.plan import ALL, Plan


@dataclass(frozen=True, slots=True)
class FaultSelection:
    """The faults that a trial will inject, and those that it leaves out, each with the reason."""

    turns: Schedule
    skipped: Mapping[str, str]
    """Faults that this machine or driver does not support."""
    inapplicable: Mapping[str, str]
    """Faults that would have no target on any machine, and faults that are injected only when named."""


def validate(driver: Driver, plan: Plan) -> None:
    """Raise BadConfig if a fault names an unknown node, option or value. The driver need not be prepared."""
    requested = plan.schedule()
    if requested == () and plan.faults not in (NONE, ()):
        raise BadConfig("the schedule is empty; use none to run without faults")
    rng = random.Random(0)  # noqa: S311  not used
    context = FaultContext(driver, driver.topology.names, rng, roles=plan.roles, hooks=plan.hooks)
    for spec in (spec for turn in requested or () for spec in turn):
        faults.validate_spec(context, spec)


def select(driver: Driver, plan: Plan, workload_names: Collection[str]) -> FaultSelection:
    """Select the faults for a trial of these workloads, on a prepared driver.

    Raises BadConfig as `validate` does. Raises LabError if a fault that the plan names is not supported, or if the
    plan asks for `all` and none is.
    """
    validate(driver, plan)
    turns = plan.candidates()
    inapplicable: dict[str, str] = {}
    skipped: dict[str, str] = {}
    for spec in (spec for turn in turns for spec in turn):
        if reason := _no_target(spec, driver, workload_names) or (
            plan.faults == ALL and _opt_in(spec, driver)
        ):
            inapplicable[str(spec)] = reason
        elif reason := faults.fault_class(spec).unsupported_reason(driver, spec):
            skipped[str(spec)] = reason
    omitted = inapplicable | skipped
    if plan.schedule() and omitted:
        raise LabError(
            "; ".join(f"{spec} is not supported here: {reason}" for spec, reason in omitted.items())
        )
    turns = tuple(turn for turn in turns if str(turn[0]) not in omitted)
    if not turns and plan.faults == ALL:
        raise LabError("none of the faults is supported here; see `laila lab doctor`")
    return FaultSelection(turns, skipped, inapplicable)


def _no_target(spec: FaultSpec, driver: Driver, workload_names: Collection[str]) -> str:
    """Return why the fault has no target; empty if it has one, or if that is not known."""
    names = set(workload_names)
    if spec.kind == "kill-holder" and "lock" not in names:
        return f"none of the workloads has locks ({', '.join(workload_names)}); add lock"
    # If a workload has locks, an excluded kill-holder is a gap in coverage, which the fault itself reports.
    if spec.kind in driver.topology.excluded_faults and spec.kind != "kill-holder":
        return driver.topology.excluded_faults[spec.kind] or "the topology excludes it"
    kind = faults.fault_class(spec)
    if issubclass(kind, NetworkFault):
        return kind.no_links(driver, spec)
    needs_disk = kind in (DiskFull, PowerLoss, SlowFsync) and kind.unsupported_reason(driver, spec)
    if needs_disk and disks.is_diskless(driver.run, driver.topology):
        return "the nodes have a read-only file system and no writable volume, so they write to no disk"
    return kind.unsupported_reason(driver, spec) if issubclass(kind, Damage) else ""


def _opt_in(spec: FaultSpec, driver: Driver) -> str:
    """Return why `all` excludes the fault on every machine; empty if it includes it."""
    kind = faults.fault_class(spec)
    if issubclass(kind, PodFault):
        return kind.opt_in_reason(driver)
    if issubclass(kind, RequestFault):
        return "it needs a link that carries requests; name one, or run a campaign"
    if kind is KillClient:
        return "it needs client programs that run on the nodes and report their pid; name it to include it"
    return ""
