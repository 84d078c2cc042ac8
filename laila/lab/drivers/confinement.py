"""The copy of a compose project or of Kubernetes objects reaches nothing outside itself.

It runs the user's own services with their own settings, so its backup service would otherwise replace the real backup.
A topology names the exceptions: destinations in `reachable`, and in `unconfined` the services that may start although
they have a way out that the lab cannot block.
"""

from __future__ import annotations

import abc
import json
from collections.abc import Mapping, Sequence

from laila.errors import BadConfig
from laila.lab.drivers.base import Driver, record, unsupported_reason
from laila.lab.drivers.capabilities import Capability
from laila.lab.topology import Topology

WAIVER = 'to let the copy reach everything, write `reachable = ["*"]` in a topology file'
_BLOCKED = "blocked"
_MAX_NAMED = 5


class Confinement(Capability):
    """Keeps a copy from reaching anything outside itself."""

    missing = "the nodes of the {driver} driver are not the copy of a deployment"

    @abc.abstractmethod
    def blocked(self) -> Sequence[str]:
        """Describe what the copy has been kept from reaching, one destination each. Raises LabError."""


def blocked(driver: Driver) -> list[str]:
    """Return what a run has been kept from reaching so far, and save that in its record. Raises LabError."""
    if not unsupported_reason(driver, Confinement):
        note_blocked(driver, driver.require(Confinement).blocked())
    return noted(driver)


def note_blocked(driver: Driver, destinations: Sequence[str]) -> None:
    if not set(destinations) <= set(noted(driver)):
        record(driver, **{_BLOCKED: sorted({*noted(driver), *destinations})})


def noted(driver: Driver) -> list[str]:
    """Return what the run's record lists as blocked. This works also after the copy has been removed."""
    return list(driver.run.facts.get(_BLOCKED, ()))


def explanation(destinations: Sequence[str]) -> str:
    """Say that a failure may be the lab's doing, and what to do."""
    named = ", ".join(destinations[:_MAX_NAMED])
    if len(destinations) > _MAX_NAMED:
        named += f" and {len(destinations) - _MAX_NAMED} more"
    return (
        f"the cause may be that the lab has kept the copy from reaching {named}: add a stand-in to the deployment, "
        "or in a topology file name the servers that the copy may use in `reachable`, and the services on an external "
        "network in `unconfined` (docs/test/drivers.md)"
    )


def require_confinable(topology: Topology, ways_out: Mapping[str, str]) -> None:
    """Raise BadConfig unless the topology accepts each of these services or objects, with its way out."""
    refused = {name: way for name, way in ways_out.items() if name not in topology.unconfined}
    if refused and not topology.reaches_everything:
        raise BadConfig(
            "the lab cannot keep the copy from reaching your real systems, so it has started nothing: "
            f"{refusal(topology, refused)}"
        )


def refusal(topology: Topology, ways_out: Mapping[str, str]) -> str:
    """Name these services or objects with their ways out, and say what to do."""
    reasons = "; ".join(f"{name} {way}" for name, way in ways_out.items())
    accepted = json.dumps([*topology.unconfined, *ways_out])
    return (
        f"{reasons}. Change that, or if it can do no harm, write `unconfined = {accepted}` in a topology file"
    )
