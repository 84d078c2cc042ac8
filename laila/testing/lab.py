"""The `Lab` that tests use: a convenient interface to `laila.lab.run.lab.LabController`, which does the work."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig, LabError, LailaError
from laila.lab.checkers.verdict import Verdict
from laila.lab.drivers import Choice
from laila.lab.drivers.base import Driver, record
from laila.lab.faults.schedule import NONE, Schedule
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.report.run_folder import REPORT
from laila.lab.run.client import Client, ObjectClient, describe_error
from laila.lab.run.lab import ALREADY_RUNNING, LabController
from laila.lab.run.manual import ManualActions
from laila.lab.run.node import Node, Nodes
from laila.lab.run.plan import Plan, RunOptions, prepare_for_faults
from laila.lab.run.rules.runner import WorkloadFactory, source_of
from laila.lab.run.steps import Step
from laila.lab.run.system import system_of
from laila.lab.topology import Topology
from laila.lab.workloads.base import Workload
from laila.promises import topologies
from laila.testing.cluster import Cluster
from laila.testing.result import TrialResult

if TYPE_CHECKING:  # only a campaign needs the finder
    from laila.finder.campaign.options import CampaignOptions

ClientFactory = Callable[[Node], Any]
"""Creates a client for a node: an object with `invoke(op)` and, optionally, `close()`."""
NodeFunction = Callable[[Node], object]
"""A role, which tells whether the node has it, or a hook, which performs an operator's action on the node."""
EVIDENCE = "evidence: "
"""The prefix of the exception note that names a report."""


class Lab:
    """Running nodes for a test. Get one from the `lab` fixture, `Lab.start` or `Lab.adopt`.

    As a context manager, it removes the nodes on exit, and writes a report if the block raises an exception.

    Example:
        with Lab.start("app.toml") as lab:
            lab.run("register", client=Client, faults="kill,partition", time=20).check()
            with lab.fault("pause@east"):
                assert lab.nodes["east"].state == "paused"

    Attributes:
        runs: The results of this test's calls of `run`.
        roles: Functions that tell whether a node has a role, by the role's name in schedules.
        hooks: Functions that perform an operator's action on a node, by the hook's name in schedules.
        controller: The object that does the work. It runs `Plan` objects.
    """

    _unlisted = "begin_test report_error report_failure"

    def __init__(self, controller: LabController) -> None:
        self.controller = controller
        self.runs: list[TrialResult] = []
        self.roles: dict[str, NodeFunction] = {}
        self.hooks: dict[str, NodeFunction] = {}
        self._defaults = Plan()
        self._campaign_options: CampaignOptions | None = None

    @classmethod
    def start(
        cls,
        topology: str | Topology = "replicated",
        *,
        driver: str = "auto",
        nodes: int | None = None,
        seed: int | None = None,
        out: str | Path = "lab-runs",
        faults: str | Schedule | None = None,
        roles: Mapping[str, NodeFunction] | None = None,
        hooks: Mapping[str, NodeFunction] | None = None,
        for_campaign: bool = False,
    ) -> Lab:
        """Start the nodes of a topology, and return once all of them are ready.

        Args:
            topology: The path of a compose or `.toml` file, the name of a built-in topology, or a `Topology`.
            driver: How to run the nodes: `auto`, `docker`, `process`, `compose`, `ssh` or `kubernetes`.
            nodes: The number of nodes of a built-in topology.
            seed: Reproduces the operations and faults of an earlier run. Random by default.
            out: The directory for reports.
            faults: The faults that will be injected later. Disk and clock faults must be named here, because they
                need specially prepared nodes. Name request faults too, so that their proxy is in place before your
                application connects.
            roles: Functions that tell whether a node has a role. They override the topology's roles.
            hooks: Functions that perform an operator's action on a node. They override the topology's hooks.
            for_campaign: Give the nodes relays and disks that can lose power, and let them restart faster.

        Raises:
            BadConfig: The topology or the faults are invalid.
            LabError: The nodes cannot run on this machine, or did not become ready.
        """
        topology = topologies.load(topology, nodes) if isinstance(topology, str) else topology
        plan = Plan(faults=faults, trial=faults is not None)
        topology = prepare_for_faults(prepare_for_faults(topology, Plan(faults=topology.faults)), plan)
        if for_campaign:
            from laila.finder.campaign.search import prepare_for_campaign

            topology = prepare_for_campaign(topology)
        with cls._starting(topology, RunOptions(seed, out, driver=driver)) as lab:
            lab.roles = dict(roles or {})
            lab.hooks = dict(hooks or {})
            lab.controller.validate(
                replace(plan, roles=lab._by_name(lab.roles), hooks=lab._by_name(lab.hooks))
            )
            lab.controller.start()
            lab.manual.prepare(plan.schedule() or ())
        return lab

    @classmethod
    def adopt(
        cls,
        containers: Mapping[str, Any],
        *,
        seed: int | None = None,
        out: str | Path = "lab-runs",
        faults: str | None = None,
        keep_alive: Sequence[str] = (),
        excluded_faults: Mapping[str, str] | None = None,
    ) -> Lab:
        """Use running containers as nodes. Closing the lab heals the containers and leaves them running.

        If they are the nodes of a laila cluster, `run` offers laila's own workloads, and needs no client.

        Args:
            containers: The containers by node name: testcontainers or Docker SDK objects, names, or ids.
            seed: Reproduces the operations and faults of an earlier run. Random by default.
            out: The directory for reports.
            faults: The request faults that will be injected later, as for `start`.
            keep_alive: The nodes that a campaign must not kill.
            excluded_faults: The kinds of faults that the lab must not choose, each with the reason.

        Raises:
            BadConfig: A value is not a container, or a node name is invalid.
            LabError: A container is not running, or has no network of its own.
        """
        import laila.lab.drivers.compose.attached as adopted

        topology, by_node = adopted.topology_of(containers)
        topology = replace(topology, keep_alive=tuple(keep_alive), excluded_faults=excluded_faults or {})
        topology = topologies.with_system(topology, adopted.services_of(by_node.values()))
        options = RunOptions(seed, out, driver=Choice(adopted.ADOPTED, "containers of a test"))
        with cls._starting(topology, options, report=False) as lab:
            record(lab.driver, containers=by_node)
            lab.controller.adopt()
            lab.manual.prepare(Plan(faults=faults).schedule() or ())
        return lab

    @classmethod
    @contextmanager
    def _starting(cls, topology: Topology, options: RunOptions, report: bool = True) -> Iterator[Lab]:
        """Yield a lab whose nodes the block starts. If that fails, write a report and close the lab."""
        lab = cls(LabController(topology, options))
        try:
            yield lab
        except BaseException as error:
            if report and isinstance(error, LailaError) and not isinstance(error, BadConfig):
                lab.report_error(error)
            with suppress(LailaError):  # raise the first error; the registry still lists what is left
                lab.close()
            raise
        lab.begin_test()

    @property
    def nodes(self) -> dict[str, Node]:
        """The nodes by name. Beside laila's nodes, these are the other services or pods of the topology."""
        return Nodes(self)

    @cached_property
    def cluster(self) -> Cluster:
        """The addresses of laila's nodes, and a credential for them. Raises BadConfig if the lab has none."""
        return Cluster(self)

    @property
    def ports(self) -> set[tuple[str, int]]:
        return self.controller.ports

    @property
    def topology(self) -> Topology:
        return self.controller.topology

    @property
    def driver(self) -> Driver:
        return self.controller.driver

    @property
    def manual(self) -> ManualActions:
        return self.controller.manual

    @property
    def seed(self) -> int:
        return self.controller.seed

    def fault(self, spec: str) -> AbstractContextManager[list[str]]:
        """Inject a fault for the duration of a `with` block, whose value is the list of proofs.

        The effect is proven before the block and again after it; then the fault is healed, and that is proven too. The
        fault is reapplied to nodes that restart inside the block, and appears in the report of any overlapping `run`.

        Example:
            with lab.fault("partition@leader/east"):
                assert lab.nodes["east"].exec("myctl", "is-leader").code != 0

        Args:
            spec: `KIND[:OPTION=VALUE][@NODE]`, or several joined by `+`. With `for` or `until`, the end of the block
                waits for that time or event.

        Raises:
            BadConfig: The fault is invalid.
            LabError: The fault is not supported here, had no effect (FaultHadNoEffect) or did not heal.
        """
        context = self.manual.context
        context.roles = self._by_name(self.roles)
        context.hooks = self._by_name(self.hooks)
        return self.manual.fault(spec)

    def run(
        self,
        *workloads: str | Workload | WorkloadFactory,
        client: ClientFactory | None = None,
        faults: str | None = None,
        time: float | None = None,
        clients: int | None = None,
        clients_on: str | Sequence[str] = (),
        duration: float | None = None,
        settle: float | None = None,
        during: Callable[[], object] | None = None,
    ) -> TrialResult:
        """Run workloads while injecting faults, and judge the history.

        The test's `faults` marker, if it has one, supplies the defaults of `faults` to `settle`. With
        `pytest --lab-campaign`, this runs a campaign instead, unless the test injects faults itself.

        Example:
            lab.run("register", "set", client=Client, faults="kill,partition+latency", time=30).check()

        Args:
            *workloads: Subclasses of `RuleBasedWorkload`, or the names of built-in workloads with their options, such
                as `transactions:isolation=read-committed`. Defaults to the topology's.
            client: Called with a `Node` to create each client of a built-in workload. Defaults to the topology's
                client program.
            faults: A schedule, `all` for every supported fault, or `none`. Defaults to the topology's schedule, or
                else to `none`.
            time: The minimum duration of the trial in seconds. Defaults to 0, which injects each fault once.
            clients: The number of clients per workload and node. Defaults to 1, or to `RuleBasedWorkload.clients`.
            clients_on: The nodes that get clients; faults may still hit every node. Defaults to the topology's
                `clients_on`. Without either, a built-in workload runs on all nodes but your applications beside
                laila's, and your own workload on none of them.
            duration: The duration in seconds of each fault without `for`. By default the topology decides.
            settle: Seconds for which the clients keep working after the last fault, after which every node must be
                running. Defaults to 5.
            during: Called once while the clients work, before the schedule. It may inject faults itself. Its exception
                is raised after the trial.

        Returns:
            The result. A misbehaving system does not raise an error here; call `TrialResult.check`.

        Raises:
            BadConfig: A workload, fault or node is unknown.
            LabError: A fault is not supported here.
        """
        errors: list[BaseException] = []
        plan = self._plan(
            workloads,
            client,
            clients_on,
            faults=faults,
            seconds=time,
            clients=clients,
            duration=duration,
            settle=settle,
        )
        if self._campaign_options is not None and during is None and not self.manual.active_faults:
            return self._campaign(plan, self._campaign_options, client)
        plan = replace(plan, during=during and partial(_catch, errors, during))
        self.runs.append(self._trial_result(self.controller.run(plan)))
        if errors:
            raise errors[0]
        return self.runs[-1]

    def campaign(
        self,
        *workloads: str | Workload | WorkloadFactory,
        time: float = math.inf,
        allow_incomplete: bool = False,
        shard: str = "1/1",
        copies: int = 1,
        shrink: float | None = None,
        settle: float | None = None,
        client: ClientFactory | None = None,
        clients: int | None = None,
        clients_on: str | Sequence[str] = (),
    ) -> TrialResult:
        """Search for the faults that make the workloads fail, and shrink them. See docs/test/campaigns.md.

        Example:
            lab.campaign(Shop).check()

        Args:
            *workloads: As for `run`.
            time: How long to search, in seconds; by default until every systematic fault has been tried.
                `pytest --lab-campaign` overrides this and the next two.
            allow_incomplete: Whether the verdict can be ok if the time ends before that.
            shard: `K/N`, to try only the Kth of N parts of the systematic faults.
            copies: How many copies of the system run trials at once. The workloads must reach the nodes only
                through `self.nodes`, and prepare them in their `setup`.
            shrink: How long to shrink and replay the failing schedules, in seconds; by default 120. Each replay
                replaces the nodes.
            settle: Seconds for which the clients keep working after each fault. Defaults to 0; allow for anything
                that happens late, such as a redelivery.
            client: As for `run`.
            clients: As for `run`.
            clients_on: As for `run`.

        Returns:
            The result. After a failure, its `command` is the line that replays the smallest schedule in a test.

        Raises:
            BadConfig: A workload or a time is invalid, or a fault is active.
        """
        from laila.finder.campaign.options import CampaignOptions

        if self.manual.active_faults:
            raise BadConfig(
                f"a campaign chooses its own faults; end {self.manual.active_faults[0].spec} first"
            )
        plan = self._plan(workloads, client, clients_on, clients=clients, settle=settle)
        options = self._campaign_options or CampaignOptions(
            time, allow_incomplete=allow_incomplete, shard=shard
        )
        shrink = options.shrink if shrink is None else shrink
        return self._campaign(plan, replace(options, shrink=shrink, copies=copies), client)

    def _campaign(self, plan: Plan, options: CampaignOptions, client: ClientFactory | None) -> TrialResult:
        from laila.finder.campaign.report import findings
        from laila.finder.campaign.rules import RuleHarness
        from laila.finder.campaign.search import Campaign

        campaign = Campaign(
            self.controller,
            plan,
            options,
            RuleHarness(self.controller, plan, source_of(client) if client else ""),
        )
        result = campaign.run()
        verdict = _verdict_of(result)
        text = "\n".join(findings(result) if result.causes else [result.sentence, *findings(result)])
        summary, error = (text, "") if verdict is Verdict.OK else ("", text)
        judgements = [
            judgement
            for failure in campaign.failures.unexpected[:1]
            for judgement in failure.attempt.judgements
        ]
        violations = tuple(judgement for judgement in judgements if judgement.verdict is Verdict.ILLEGAL)
        self.runs.append(TrialResult(result, violations, summary, error, verdict))
        return self.runs[-1]

    def _plan(
        self,
        workloads: tuple[str | Workload | WorkloadFactory, ...],
        client: ClientFactory | None,
        clients_on: str | Sequence[str],
        **given: Any,
    ) -> Plan:
        """Return the test's default plan with these workloads, and with the given fields that are not None."""
        plan = replace(
            self._defaults,
            workloads=workloads,
            clients_on=(clients_on,) if isinstance(clients_on, str) else tuple(clients_on),
            roles=self._by_name(self.roles),
            hooks=self._by_name(self.hooks),
            client=client and partial(self._make_client, client),
            **{name: value for name, value in given.items() if value is not None},
        )
        return replace(plan, faults=NONE) if plan.faults is None and not self.topology.faults else plan

    def run_steps(self, *steps: Step) -> TrialResult:
        """Run steps instead of workloads: the given ones, or by default those of the topology's `System`.

        Example:
            lab.run_steps().check()

        Returns:
            The result, whose verdict is `illegal` if a step failed. Call `TrialResult.check`.

        Raises:
            BadConfig: No steps are given, and the system has none.
        """
        system = system_of(self.topology)
        if not (selected := steps or (*system.preconditions(self.topology), *system.steps(self.topology))):
            raise BadConfig(f"the system of the topology {self.topology.name!r} has no steps; pass some")
        result = self.controller.run(Plan(steps=selected, trial=False))
        bad = [step for step in result.steps if step.state != "ok" and not step.excused]
        error = "; ".join((f"{bad[0].title}: {bad[0].detail}", *bad[0].evidence[:3])) if bad else ""
        verdict = _verdict_of(result)
        self.runs.append(
            TrialResult(result, summary="" if bad else result.sentence, error=error, step_verdict=verdict)
        )
        return self.runs[-1]

    def keep(self) -> str:
        """Leave the nodes running after this process exits. Returns how to inspect and remove them."""
        self.controller.keep()
        run_id = self.controller.run_id
        return f"inspect them with `laila lab status {run_id}`, remove them with `laila lab down {run_id}`"

    def close(self) -> None:
        """Heal all faults and remove the nodes. Raises LabError, listing what could not be removed."""
        self.controller.close()

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception):
            self.report_error(error)
        self.close()

    def __repr__(self) -> str:
        return f"<Lab {self.topology.name}, {self.driver.name} driver, run {self.controller.run_id}>"

    # -- for the plugin

    def begin_test(
        self,
        name: str = "",
        command: str = "",
        defaults: Plan | None = None,
        campaign: CampaignOptions | None = None,
    ) -> None:
        """Prepare for another test, with this name, command to reproduce it, defaults of `run`, and campaign."""
        self._campaign_options = campaign
        self.controller.reset(name, command)
        self.runs = []
        self.driver.take_client_hint()  # it belongs to the previous test
        self._defaults = defaults or Plan()
        self.manual.prepare(self._defaults.schedule() or ())

    def report_failure(self, message: str) -> Path | None:
        """Write a report of what the test did outside of `run`, and return its directory.

        Returns None if the reports of the runs cover everything, or if the report cannot be written: that must not
        hide why the test failed.
        """
        if self.runs and all(event["text"] == ALREADY_RUNNING for event in self.manual.history.events):
            return None
        with suppress(LailaError, OSError):
            return self.controller.report_failure(message)
        return None

    def report_error(self, error: Exception) -> Path | None:
        """Call `report_failure` for an exception, and add the report's path to it as a note."""
        if (directory := self.report_failure(f"{type(error).__name__}: {error}")) is not None:
            error.add_note(f"{EVIDENCE}{directory / REPORT}")
        return directory

    def _by_name(self, functions: Mapping[str, NodeFunction]) -> dict[str, Callable[[str], object]]:
        """Turn functions of a `Node` into functions of a node's name."""

        def call(function: NodeFunction, node: str) -> object:
            return function(self.nodes[node])

        return {name: partial(call, function) for name, function in functions.items()}

    def _make_client(self, factory: ClientFactory, node: str) -> Client:
        try:
            return ObjectClient(factory(self.nodes[node]))
        except Exception as error:  # whatever the user's class raises
            raise LabError(f"cannot create a client for {node}: {describe_error(error)}") from error

    def _trial_result(self, result: RunResult) -> TrialResult:
        steps = {step.key: step for step in result.steps}
        failed = next((steps[key] for key in ("attach", "trial", "detach") if steps[key].state != "ok"), None)
        if failed is None:
            return TrialResult(result, self.controller.judgements, summary=steps["trial"].detail)
        error = "; ".join((failed.detail, *failed.evidence[:3]))
        served = any("ok" in outcomes for outcomes in result.trial_operations.values())
        if not served and (ports := sorted(self.ports.copy())):
            error += f"; the clients asked for {', '.join(f'port {port} of {node}' for node, port in ports)}"
        unrecovered = Verdict.ILLEGAL if failed.state == "failed" else None
        return TrialResult(result, self.controller.judgements, error=error, step_verdict=unrecovered)


def _verdict_of(result: RunResult) -> Verdict:
    return Verdict.ILLEGAL if result.verdict is RunVerdict.FAILED else Verdict(result.verdict.value)


def _catch(errors: list[BaseException], function: Callable[[], object]) -> None:
    """Call a function of the test and save its exception, so that the trial continues and is judged."""
    try:
        function()
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # what pytest.fail raises is not an Exception
        errors.append(error)
