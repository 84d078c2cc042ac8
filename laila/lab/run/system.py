"""What the lab needs to know about the software under test.

`System` is a base class whose defaults follow the topology file, not a protocol with a second implementation for
compose files. A user overrides one method. It has no state; a `SystemSession` holds that of a run. Both are in
`lab/run/`, because they use steps and clients.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, cast

from laila.errors import BadConfig
from laila.lab import workloads
from laila.lab.drivers.base import Driver
from laila.lab.drivers.deployment import Deployment
from laila.lab.history.record import History
from laila.lab.report.result import Promise
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.session import SystemSession, Thresholds
from laila.lab.run.steps import Step, StepContext
from laila.lab.topology import Topology
from laila.lab.topology.image_recipe import ImageRecipe
from laila.system.display.formatting import quantity

DEFAULT_FAULTS = ("pause", "kill", "isolate", "one-way", "latency", "reset", "power-loss")
"""The faults that a trial injects by default, if the driver supports them."""


@dataclass(frozen=True, slots=True)
class Defaults:
    """The trial of a system's standard check.

    Args:
        workloads: The workloads to run. Empty means all that the system offers.
        faults: The faults to inject, in random order. Those that the driver does not support are skipped.
        settle: Seconds for which the clients keep working after the last fault. By default the lab decides.
    """

    workloads: tuple[str, ...] = ()
    faults: tuple[str, ...] = DEFAULT_FAULTS
    settle: float | None = None


class System:
    """The software under test: how it is configured, which steps check it, and which workloads it offers.

    The default of every method does what the topology file says, so most systems need no subclass. Write one to add
    steps, and name it in the topology file with `system = "FILE.py:CLASS"`. A system keeps no state of a run; that
    belongs to its `SystemSession`.

    Example:
        ```python
        from laila.testing import Step, System

        def reports_its_version(context):
            for node in context.names:
                if b"version" not in context.driver.logs(node):
                    context.fail(f"{node} did not log its version")
            return "every node logged its version"

        class MyServer(System):
            def steps(self, topology):
                return [Step("version", "nodes log their version", reports_its_version)]
        ```
    """

    name: ClassVar[str] = "generic"
    """The name under which the system appears in the record of a run."""
    polls_roles: ClassVar[bool] = True
    """Whether a trial follows the roles for its timeline, which starts a program on each node every second."""

    def complete(self, topology: Topology) -> Topology:
        """Return the topology with the commands, environment, ports, files and extra nodes that the system needs.

        This may be called again on its own result, and must then change nothing.
        """
        return topology

    def for_driver(self, topology: Topology, driver: str) -> Topology:
        """Return the topology as the requested driver needs it. Like `complete`, this may be called again."""
        return topology

    def image_recipes(self) -> Sequence[ImageRecipe]:
        """Return the images that the lab builds when a node needs one that is missing or out of date."""
        return ()

    def compose_secrets(self, secrets: Mapping[str, str], token: Callable[[str], str]) -> Mapping[str, str]:
        """Return new contents for some of a compose project's secrets.

        Args:
            secrets: The first line of each secret by its name, and of each mounted file by its path. It is empty if the
                lab cannot read it.
            token: Returns a random token by its name.
        """
        return {}

    def is_known(self, topology: Topology) -> bool:
        """Return whether the steps and workloads can be chosen yet. If not, they are after `SystemSession.survey`."""
        return True

    def for_check(self, topology: Topology) -> Topology:
        """Return the topology with additions that only `steps` need, such as extra volumes."""
        return topology

    def thresholds(self, topology: Topology) -> Thresholds:
        """Return the timeouts and minimum counts for these nodes."""
        return Thresholds()

    def start_steps(self, topology: Topology) -> Sequence[Step]:
        """Return the steps that start the nodes and wait until they are ready."""
        return (START,)

    def preconditions(self, topology: Topology) -> Sequence[Step]:
        """Return the steps that begin every check, also one that consists of a single trial."""
        return (OTHERS_START,) if topology.preparation.judges_start else ()

    def promises(
        self, topology: Topology, steps: Collection[str], workloads: Mapping[str, str]
    ) -> Sequence[Promise]:
        """Return the guarantees that each get a verdict of their own in a check.

        `steps` are the keys of the check's steps, and `workloads` maps its workloads to their kinds of client.
        """
        return ()

    def steps(self, topology: Topology) -> Sequence[Step]:
        """Return the checks that no history can judge. The standard check runs them before its trial."""
        return ()

    def final_steps(self, topology: Topology) -> Sequence[Step]:
        """Return the steps that run after the trial of every check."""
        return ()

    def defaults(self, topology: Topology) -> Defaults | None:
        """Return the trial of the standard check, or None if it has no trial."""
        faults = (kind for kind in DEFAULT_FAULTS if topology.state_mib or kind != "power-loss")
        return Defaults(faults=tuple(faults))

    def workloads(self, topology: Topology, requested: Sequence[str]) -> dict[str, str]:
        """Return the kind of client for each requested workload, or for all offered ones if none is requested.

        The empty string stands for the topology's `[client]`.

        Raises:
            BadConfig: No client can run these workloads.
        """
        if topology.client is None:
            raise BadConfig(
                f"the topology {topology.name!r} has no client: add a [client] table (docs/test/clients.md), or, in a "
                "test, pass a client in Python: lab.run('register', client=Client). For a workload of your own, add "
                'workloads = ["FILE.py:CLASS"]'
            )
        return dict.fromkeys(workloads.parse(requested or topology.client.workloads), "")

    def workloads_under(self, topology: Topology, faults: Collection[str]) -> Sequence[str]:
        """Return the workloads of a trial that names none, given the faults that it names. Empty means all.

        A fault may destroy what a workload relies on, and what the system has never promised to keep.
        """
        return ()

    def workload_options(self, topology: Topology, name: str) -> dict[str, Any]:
        """Return the default options of a workload on this system."""
        return {}

    def session(self, context: StepContext) -> SystemSession:
        """Return the object that holds the system's state during one run."""
        return SystemSession(context.driver, context.thresholds)


def system_of(topology: Topology) -> System:
    """Return the system that a topology names, or the generic one."""
    # Topologies are below the runner and know only the part of a system that completes them.
    return cast("System", topology.system or System())


def open_context(driver: Driver, history: History, progress: ProgressDisplay, seed: int) -> StepContext:
    """Return a context for steps on these nodes, with a new session of their system."""
    system = system_of(driver.topology)
    thresholds = system.thresholds(driver.topology)
    return StepContext(
        driver, history, progress, seed=seed, thresholds=thresholds, open_session=system.session
    )


def start_nodes(context: StepContext) -> str:
    """Start all nodes before waiting for any, because a node may need the others to become ready."""
    for name in context.names:
        context.driver.start(name)
    context.set_status("waiting for nodes to be ready")
    context.each(context.session.wait_started)
    context.session.survey()
    return f"{quantity(len(context.names), 'node')} ready"


START = Step(
    "start",
    "start nodes",
    start_nodes,
    vital=True,
    needs_network=True,
    explanation="A node did not become ready. Its log, linked below, says why.",
)


def _others_start(context: StepContext) -> str:
    # Such files are often written for a plain `docker compose up`, with a service that sets the system up and ends.
    if problem := context.driver.require(Deployment).start_failure(allows_one_shots=True):
        context.fail(problem)
    return "everything in the files is up"


OTHERS_START = Step(
    "starts",
    "the whole deployment starts",
    _others_start,
    vital=True,
    needs_network=True,
    explanation="Every service or workload must come up, also those that are not nodes.",
)
