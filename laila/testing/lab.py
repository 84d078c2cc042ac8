"""A lab in a test: nodes that run, faults as context managers, and trials with a verdict."""

from __future__ import annotations

import random
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from laila import topologies
from laila.errors import BadConfig, LabError, LailaError
from laila.lab import drivers, run_registry, workloads
from laila.lab.drivers import Choice
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults import healing
from laila.lab.history.record import History
from laila.lab.report import run_folder
from laila.lab.report.result import StepResult
from laila.lab.report.run_folder import ENVIRONMENT, HISTORY, environment
from laila.lab.run import trial_steps as trials
from laila.lab.run.client import Client, ObjectClient, describe_error
from laila.lab.run.plan import for_faults
from laila.lab.run.progress import ProgressDisplay
from laila.lab.run.runner import attempt, begin, write_result
from laila.lab.run.steps import CheckContext, CheckFailed, Step
from laila.lab.run.system import open_context, system_of
from laila.lab.run.trial_steps import TrialOptions
from laila.lab.signals import uninterruptible
from laila.lab.topology import Topology
from laila.lab.workloads.base import ClientId, Workload
from laila.testing.manual import ManualActions
from laila.testing.node import Node, TrialResult

ClientFactory = Callable[[Node], Any]
"""Makes a client of a node: an object with `invoke(op)`, and `close()` if it needs that."""
OfNode = Callable[[Node], object]
"""A role: whether the node has it. Or a hook: it does an operator's step on the node."""
OUT = "lab-runs"
EVIDENCE = "evidence: "
"""The beginning of the note of an error that names its report."""
RAN = "ran when the test began"


@dataclass(slots=True, repr=False)
class Lab:
    """Running nodes of one topology, from `Lab.start`, `Lab.adopt` or the fixture `lab`. A context manager."""

    driver: Driver
    seed: int
    out: Path
    order: TrialOptions = field(default_factory=TrialOptions)
    """The options of a trial unless `run` changes them: from the marker `faults`."""
    name: str = ""
    """The name of the test, for the names of folders."""
    command: str = ""
    """The command that repeats the test."""
    runs: list[TrialResult] = field(default_factory=list)
    roles: dict[str, OfNode] = field(default_factory=dict)
    hooks: dict[str, OfNode] = field(default_factory=dict)
    """Roles and hooks in Python, for this test. They replace those of the topology with their names."""
    manual: ManualActions = field(init=False)
    ports: set[tuple[str, int]] = field(default_factory=set, init=False)
    """The nodes and ports whose addresses were asked for in the last trial."""
    _count: int = 0

    def __post_init__(self) -> None:
        self.manual = ManualActions(self.driver, self.seed, self.wait_ready)

    @classmethod
    def start(
        cls,
        what: str | Topology = "replicated",
        *,
        driver: str = "auto",
        nodes: int | None = None,
        seed: int | None = None,
        out: str | Path = OUT,
        faults: str | None = None,
        roles: Mapping[str, OfNode] | None = None,
        hooks: Mapping[str, OfNode] | None = None,
    ) -> Lab:
        """Start a topology: a shipped one, a `.toml` file, or a Topology. Returns when every node is ready and, for
        laila's own nodes, every directed link has completed its handshake.

        `faults` is a schedule for later: if it needs nodes with disks of their own, or with clocks that can be shifted,
        they are started so. `roles` and `hooks` are functions of a node, by their names in schedules. Raises BadConfig
        for unknown names, LabError for what this machine cannot do.
        """
        shape = topologies.load(what, nodes) if isinstance(what, str) else what
        trial = None if faults is None else TrialOptions(faults=faults)
        shape = for_faults(for_faults(shape, TrialOptions(faults=shape.faults)), trial)
        with cls._starting(shape, drivers.choose(driver, shape), seed, out) as lab:
            lab.roles, lab.hooks = dict(roles or {}), dict(hooks or {})
            if trial is not None:
                trials.validate_spec(lab.driver, lab._with_functions(trial))
            lab.driver.prepare()
            with closing(lab._check_context(lab.manual.history)) as context:
                try:
                    for step in system_of(shape).start_steps(shape):
                        step.run(context)
                except CheckFailed as failure:
                    raise LabError("; ".join((str(failure), *failure.evidence[:3]))) from failure
        return lab

    @classmethod
    def adopt(cls, containers: Mapping[str, Any], *, seed: int | None = None, out: str | Path = OUT) -> Lab:
        """Use running containers as nodes, under the names that you give them: objects of testcontainers or of the
        Docker SDK, or names or ids. Closing the lab heals the containers and leaves them running.

        Raises BadConfig for an object that is no container and for an invalid node name, LabError for a container that
        does not run, that has no network of its own, or shares none with the others.
        """
        import laila.lab.drivers.compose.attached as adopted

        shape, found = adopted.shape(containers)
        choice = Choice(adopted.NAME, "containers of a test")
        with cls._starting(shape, choice, seed, out, evidence=False) as lab:
            lab.driver.note(containers=found)
            lab.driver.prepare()
        return lab

    @classmethod
    @contextmanager
    def _starting(
        cls, shape: Topology, choice: Choice, seed: int | None, out: str | Path, evidence: bool = True
    ) -> Iterator[Lab]:
        """A lab whose nodes are started in the block. After an error there it is closed, and leaves evidence."""
        number = random.randrange(1 << 31) if seed is None else seed  # noqa: S311  no secret
        lab = cls(begin(shape, choice, "check"), number, Path(out))
        try:
            yield lab
        except BaseException as error:
            if evidence and isinstance(error, LailaError) and not isinstance(error, BadConfig):
                lab.leave_for(error)
            with suppress(LailaError):  # the first error is raised; the registry still lists what is left
                lab.close()
            raise
        lab.begin(lab.name, lab.command, lab.order)

    @property
    def topology(self) -> Topology:
        return self.driver.topology

    @property
    def nodes(self) -> dict[str, Node]:
        """The nodes by name."""
        return {name: Node(name, self.driver, self) for name in self.topology.names}

    def begin(self, name: str, command: str, order: TrialOptions) -> None:
        """Prepare for another test on this lab: random choices start again from the seed."""
        self.name, self.command, self.order, self.runs = name, command, order, []
        self.manual.close()
        self.manual = ManualActions(self.driver, self.seed, self.wait_ready)
        for node in self.topology.names:
            self.manual.note("up", RAN, node)

    # -- faults

    def fault(self, text: str) -> AbstractContextManager[list[str]]:
        """Break something for the duration of the block: `KIND[:OPTION=VALUE][@NODE]`, several joined by `+`.

        The effect is proven before the block begins (the proofs are the value of the `with` statement), and again when
        it ends; then the fault is healed, and that is proven too. The fault follows nodes that restart in the block.
        With `for` or `until`, the end of the block waits for them. A `run` in the block or around it has the fault in
        its history. Raises FaultHadNoEffect, NotHealed, BadConfig, and LabError for what this machine cannot do.
        """
        self._with_functions(self.order)
        return self.manual.fault(text)

    def _with_functions(self, order: TrialOptions) -> TrialOptions:
        """Give the present roles and hooks to the faults by hand, and return these options with them."""
        roles, hooks = (
            {name: partial(self._call, function) for name, function in functions.items()}
            for functions in (self.roles, self.hooks)
        )
        self.manual.context.roles, self.manual.context.hooks = roles, hooks
        return replace(order, roles=roles, hooks=hooks)

    def _call(self, function: OfNode, name: str) -> object:
        return function(self.nodes[name])

    def wait_ready(self, name: str) -> None:
        """Wait until a node that was started works: by its health check, and one of laila's also by an answer to a
        client beside it. Raises LabError with its last output.
        """
        with (
            tempfile.TemporaryDirectory() as scratch,  # what the session records meanwhile is no action of the test
            History(Path(scratch) / HISTORY) as history,
            closing(self._check_context(history)) as context,
        ):
            context.session.wait_ready(name)

    def mend(self) -> None:
        """Heal all faults, and start the nodes that do not run. Raises LabError when that fails."""
        if left := healing.heal_all(self.driver):
            raise LabError(f"could not undo {'; '.join(left)}")
        for name in self.topology.names:
            state = self.driver.state(name)
            if state is NodeState.PAUSED:
                self.driver.resume(name)
            elif state is not NodeState.RUNNING:
                self.driver.start(name)
            else:
                continue
            self.wait_ready(name)

    # -- trials

    def run(
        self,
        *names: str | Workload,
        client: ClientFactory | None = None,
        faults: str | None = None,
        time: float | None = None,
        clients: int | None = None,
        duration: float | None = None,
        settle: float | None = None,
        during: Callable[[], object] | None = None,
    ) -> TrialResult:
        """Play workloads on all nodes while faults are injected in turns, and judge the operations.

        A name may have options: `transactions:isolation=read-committed:keys=8` (docs/lab/workloads.md).
        `client(node)` creates a client in Python; without it the topology's own client program is used, or laila's.
        `faults` is a schedule (`kill,partition+latency`), `all` (that are possible here) or `none`. `time` is the
        minimum duration of the trial in seconds, `duration` that of each fault without `for`. `clients` is the number
        of clients of each workload beside each node. The defaults are those of the marker; without one, those of the
        topology, else no faults, 0 s and 1 client. `settle` is the time in seconds for which the clients go on working
        after the last fault, by default 5; every node must run after it. `during` is called once while the clients
        work, before the schedule: it may break things by hand, and its error is raised after the trial.

        Never raises for errors of the system: see `TrialResult.check`. Raises BadConfig for unknown names, and LabError
        for a fault that is not possible here.
        """
        errors: list[BaseException] = []
        asked: dict[str, Any] = {
            "faults": faults,
            "seconds": time,
            "clients": clients,
            "duration": duration,
            "settle": settle,
        }
        order = replace(self.order, **{name: value for name, value in asked.items() if value is not None})
        if order.faults is None:
            order = replace(order, faults=self.topology.faults or "none")
        order = replace(self._with_functions(order), during=during and partial(_keeping, errors, during))
        for turn in order.schedule() or ():
            self.manual.validate(turn)
        self._count += 1
        subjects, made = self._workloads(names, client)
        folder = run_folder.make(self.out, f"{self.name or self.driver.run.run_id}-{self._count}")

        def work(context: CheckContext) -> str:
            self._join(context)
            start = partial(self._client, client) if client else partial(trials.client_of, context, subjects)
            return trials.play(context, order, made, start, self.manual.during)

        self.runs.append(self._played(Step("trial", "work while faults strike", work), folder))
        if errors:
            raise errors[0]
        return self.runs[-1]

    def _join(self, context: CheckContext) -> None:
        """Connect to laila's nodes, as far as the faults by hand allow it."""
        self.manual.refresh()
        lasting, idle = self.manual.lasting, self.manual.idle()
        context.away |= {node for node in idle if self.driver.state(node) is NodeState.EXITED}
        if able := [name for name in context.names if name not in idle]:
            context.session.attach(able, healthy=not lasting)

    def _workloads(
        self, names: Sequence[str | Workload], client: ClientFactory | None
    ) -> tuple[dict[str, str], tuple[Workload, ...]]:
        """The subject of each workload, and the workloads. Raises BadConfig before anything is done."""
        own = {one.name: one for one in names if not isinstance(one, str)}
        words = [one if isinstance(one, str) else one.name for one in names]
        if client is None:
            subjects = system_of(self.topology).workloads(self.topology, words)
        elif words:
            subjects = dict.fromkeys(workloads.parse(words), "")
        else:
            raise BadConfig("say which workload the client is for: lab.run('register', client=Client)")

        def make(name: str) -> Workload:
            if client is None:
                return trials.made_for(self.topology, name, words)
            return workloads.make(name, **trials.asked_options(self.topology, name, words))

        made = (own.get(name) or make(name) for name in subjects)
        return subjects, tuple(trials.fresh(one, self.driver, f"{self._count}-") for one in made)

    def _client(self, factory: ClientFactory, workload: Workload, client_id: ClientId) -> Client:
        try:
            return ObjectClient(factory(self.nodes[client_id.node]))
        except Exception as error:  # whatever the user's class raises
            raise LabError(f"no client of {client_id.node}: {describe_error(error)}") from error

    def _played(self, trial: Step, folder: Path) -> TrialResult:
        with History(folder / HISTORY) as history, closing(self._check_context(history)) as context:
            self.ports.clear()
            for name in self.topology.names:
                if self.driver.state(name) in (NodeState.RUNNING, NodeState.PAUSED):
                    history.event("up", RAN, node=name)
            done = attempt(trial, context)
            judged = [
                attempt(
                    Step(
                        f"judge-{name}",
                        f"{name}: judged",
                        partial(trials.verdict_of, name, ""),
                        explanation=workloads.EXPLANATIONS.get(name, ""),
                    ),
                    context,
                )
                for name in dict.fromkeys(one.workload for one in context.judged)
            ]
            self._write(folder, context, [done, *judged])
        said, trouble = done.detail, ""
        if done.state != "ok":
            said, trouble = "", "; ".join((done.detail, *done.evidence[:3]))
            served = any("ok" in one for one in context.facts.get("trial_operations", {}).values())
            if not served and (asked := sorted(self.ports.copy())):
                trouble += (
                    f"; the clients asked for {', '.join(f'port {port} of {node}' for node, port in asked)}"
                )
        records = tuple(context.facts.get("faults", ()))
        return TrialResult(said, tuple(context.judged), records, folder, self._repeat, trouble, context.facts)

    def _write(self, folder: Path, context: CheckContext, steps: Sequence[StepResult]) -> None:
        """Write report, result, junit.xml, environment and logs beside the history, as a check does."""
        facts = environment(self.driver, self.seed, self._repeat)
        run_folder.write_json(folder / ENVIRONMENT, facts)
        run_folder.save_logs(folder, self.driver)
        write_result(folder, context, steps, facts, "a test")

    @property
    def _repeat(self) -> str:
        return self.command or f"the same test with seed={self.seed}"

    def _check_context(self, history: History) -> CheckContext:
        context = open_context(self.driver, history, ProgressDisplay(), self.seed)
        context.step = "trial"
        return context

    # -- the end

    def leave(self, trouble: str) -> Path | None:
        """Write the evidence of the actions by hand since the test began: the nodes' logs, the faults, a result.
        Returns the folder; None if all runs have left their own folders and there were no other actions, and when it
        cannot be written: this must not hide why the test failed.
        """
        history = self.manual.history
        if self.runs and all(event["text"] == RAN for event in history.events):
            return None
        step = StepResult("test", "the test", "failed", trouble, seconds=history.now())
        with suppress(LailaError, OSError):
            name = self.name or f"{self.topology.name}-{self.driver.run.run_id}"
            folder = run_folder.make(self.out, name)
            context = self._check_context(history)
            context.facts["faults"] = [record.to_dict(history.began) for record in self.manual.injected]
            history.close()
            shutil.copyfile(self.driver.run.path / HISTORY, folder / HISTORY)
            self._write(folder, context, [step])
            return folder
        return None

    def leave_for(self, error: Exception) -> Path | None:
        """The same for an error, which gets a note with the path of the report."""
        if (folder := self.leave(f"{type(error).__name__}: {error}")) is not None:
            error.add_note(f"{EVIDENCE}{folder / 'report.html'}")
        return folder

    def keep(self) -> str:
        """Leave the nodes running after this process ends. Returns how to look at them, and how to end them."""
        self.manual.close()
        self.driver.run = run_registry.make_persistent(self.driver.run)
        run_id = self.driver.run.run_id
        self.driver.close()
        return f"look at it with `laila lab status {run_id}`, end it with `laila lab down {run_id}`"

    def close(self) -> None:
        """Heal and remove everything. Raises LabError with what could not be removed."""
        with closing(self.driver):
            self.manual.close()
            with uninterruptible():
                left = healing.end(self.driver)
        if left:
            raise LabError(f"left behind: {', '.join(left)}; try laila lab gc")

    def __repr__(self) -> str:
        return f"<Lab {self.topology.name}, {self.driver.name} driver, run {self.driver.run.run_id}>"

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, Exception):
            self.leave_for(error)
        self.close()


def _keeping(errors: list[BaseException], function: Callable[[], object]) -> None:
    """Call a function of the test, and keep its error: the trial goes on, and is judged."""
    try:
        function()
    except KeyboardInterrupt:
        raise
    except BaseException as error:  # pytest.fail raises no Exception
        errors.append(error)
