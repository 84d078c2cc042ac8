"""Schedules: durations, overlaps, repetitions, events, roles and hooks. The nodes and the clock are simulated."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Restarts
from laila.lab.faults import roles
from laila.lab.faults import turn_runner as turns
from laila.lab.faults.base import FaultContext, NodeFault, Unrecovered
from laila.lab.faults.schedule import FaultSpec, Timing, schedule
from laila.lab.run import topology_file
from laila.lab.run.plan import Plan, plan_check
from laila.lab.topology import Topology
from laila.promises import topologies
from laila.promises.builtin_topologies import replicated
from laila.system.line_channel import Output
from laila.system.runtime import concurrency
from tests.support.clock import ManualClock

DURATION = 2.0


@dataclass
class Cluster:
    """Three nodes. node1 leads; 7 s after it is cut off, node2 leads too, as a successor does in a partition."""

    path: Path
    clock: ManualClock = field(default_factory=lambda: ManualClock(1000.0))
    topology: Topology = field(default_factory=replicated)
    log: list[str] = field(default_factory=list)
    since: dict[tuple[str, str], float] = field(default_factory=dict)
    """The faults in effect, by kind and node."""
    hooks: dict[str, Callable[[str], object]] = field(default_factory=dict)
    readied: list[tuple[str, int]] = field(default_factory=list)
    """The nodes that were awaited, with the number of faults in effect then."""
    output: Output = field(default_factory=lambda: Output(0, b"", b""))
    start_hooks: list[object] = field(default_factory=list)

    @property
    def run(self) -> Any:
        return SimpleNamespace(path=self.path)

    def state(self, name: str) -> NodeState:
        return NodeState.EXITED if ("stop", name) in self.since else NodeState.RUNNING

    def require(self, capability: type) -> object:
        assert capability is Restarts
        return self

    def started_at(self, name: str) -> str:
        return "at the beginning"

    def exec(self, name: str, argv: list[str], timeout: float) -> Output:
        self.log.append(f"{name} runs {argv}")
        return self.output

    def leads(self, name: str) -> bool:
        failed = self.since.get(("cut", "node1")) or self.since.get(("stop", "node1"))
        return name == "node1" or (name == "node2" and failed is not None and self.clock.now() >= failed + 7)

    def idle(self) -> list[str]:
        return [name for kind, name in self.since if kind == "stop"]

    def ready(self, name: str) -> None:
        self.readied.append((name, len(self.since)))

    def note(self, text: str) -> None:
        self.log.append(f"{self.clock.now() - 1000:g} {text}")

    def context(self, seed: int = 1) -> FaultContext:
        known = {"leader": self.leads, "follower": lambda name: not self.leads(name), "never": lambda name: 0}
        hooks = {"promote": lambda name: self.note(f"promote {name}"), **self.hooks}
        driver: Any = self
        rng = random.Random(seed)  # noqa: S311  repeatable on purpose
        return FaultContext(
            driver, self.topology.names, rng, self.ready, roles=known, hooks=hooks, idle=self.idle
        )

    def play(self, text: str, seed: int = 1) -> list[turns.ScheduledFault]:
        (specs,), context = schedule(text), self.context(seed)
        for spec in specs:
            faults.validate_spec(context, spec)
        with turns.run_turn(context, specs, duration=DURATION) as records:
            pass
        assert (self.since, list(self.path.glob("faults/*"))) == ({}, [])
        return records


class Cut(NodeFault, kind="cut"):
    """A fault of the simulated nodes."""

    driver: Any

    def _inject_into(self, name: str) -> None:
        self.driver.since[self.kind, name] = self.driver.clock.now()
        self.driver.note(f"{self.kind} {name}")

    def _prove_node(self, name: str) -> str:
        return "it has an effect"

    def heal(self) -> None:
        for name in self.nodes:
            del self.driver.since[self.kind, name]
            self.driver.note(f"{self.kind} {name} ends")

    def _prove_node_healed(self, name: str) -> str:
        assert not self.driver.since, "another fault may hide that this one is over"
        return "it is over"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None: ...


class Stop(Cut, kind="stop"):
    """The same, and the node does not run."""

    kills_clients = True

    def heal(self) -> None:
        super().heal()
        for name in self.nodes:
            self.context.wait_ready(name)


class Spoil(Cut, kind="spoil"):
    """The same, in the node's files."""

    damages_files = True


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster(tmp_path)
    for module in (turns, concurrency):
        monkeypatch.setattr(
            module, "time", SimpleNamespace(monotonic=cluster.clock.now, sleep=cluster.clock.advance)
        )
    monkeypatch.setattr(faults, "KINDS", {"cut": Cut, "stop": Stop, "spoil": Spoil})
    return cluster


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("cut@node1", "0 cut node1, 2 cut node1 ends"),
        ("cut@node1:for=30", "0 cut node1, 30 cut node1 ends"),
        ("cut@node1:delay=4:for=0.5", "4 cut node1, 4.5 cut node1 ends"),
        ("cut@node1+stop@node2", "0 cut node1, 0 stop node2, 2 stop node2 ends, 2 cut node1 ends"),
        (
            "cut@node1:for=10+stop@node2:delay=5:for=10",
            "0 cut node1, 5 stop node2, 10 cut node1 ends, 15 stop node2 ends",
        ),
        (
            "cut@node1+stop@node2:repeat=2:delay=3:for=1",
            "0 cut node1, 3 stop node2, 4 stop node2 ends, 7 stop node2, 8 stop node2 ends, 9 cut node1 ends",
        ),
        ("cut@node3:repeat=2", "0 cut node3, 2 cut node3 ends, 2 cut node3, 4 cut node3 ends"),
        ("cut@leader:until=new-leader", "0 cut node1, 9 cut node1 ends"),
        ("cut@leader:until=new-leader:for=20", "0 cut node1, 27 cut node1 ends"),
        ("cut@node3:until=leader", "0 cut node3, 2 cut node3 ends"),
        (
            "cut@leader+stop@leader:when=new-leader:delay=1:for=5",
            "0 cut node1, 8 stop node2, 13 stop node2 ends, 13 cut node1 ends",
        ),
        (
            "stop@leader+cut@leader:until=new-leader",
            "0 stop node1, 0 cut node1, 9 cut node1 ends, 9 stop node1 ends",
        ),
        ("cut@every-follower:for=1", "0 cut node2, 0 cut node3, 1 cut node2 ends, 1 cut node3 ends"),
        ("hook:promote@node2:delay=5+stop@node1:delay=5", "5 stop node1, 5 promote node2, 7 stop node1 ends"),
        (
            "stop@leader+cut@node3:delay=1:until=new-leader",
            "0 stop node1, 1 cut node3, 9 cut node3 ends, 9 stop node1 ends",
        ),
        (
            "stop@node1:for=3+cut@leader:delay=1",
            "0 stop node1, 3 stop node1 ends, 3 cut node1, 5 cut node1 ends",
        ),
        ("stop@node1+spoil@node1", "0 stop node1, 0 spoil node1, 2 stop node1 ends, 4 spoil node1 ends"),
        ("stop@node1+spoil@node2", "0 stop node1, 0 spoil node2, 2 spoil node2 ends, 2 stop node1 ends"),
        ("hook:promote@node2", "0 promote node2"),
        ("hook:promote@node2+stop@node1", "0 stop node1, 0 promote node2, 2 stop node1 ends"),
        ("stop@node1+hook:promote@node2:delay=6", "0 stop node1, 6 promote node2, 8 stop node1 ends"),
        ("hook:promote@node1:when=healed+stop@node1", "0 stop node1, 2 stop node1 ends, 2 promote node1"),
    ],
)
def test_faults_begin_and_end_as_the_schedule_says(cluster: Cluster, text: str, expected: str) -> None:
    records = cluster.play(text)
    assert ", ".join(cluster.log) == expected
    assert all(one.proof and one.proof_of_healing and one.healed >= one.injected for one in records)


def test_the_record_has_the_role_the_node_and_the_time_of_the_failover(cluster: Cluster) -> None:
    (record,) = cluster.play("cut@leader:until=new-leader")
    assert (record.spec, record.nodes) == ("cut@leader:until=new-leader", ("node1",))
    assert record.proof == "it has an effect; node2 had the role leader within 7.0 s"


def test_the_seed_chooses_among_the_nodes_of_a_role(cluster: Cluster) -> None:
    assert {cluster.play("cut@follower", seed)[0].nodes for seed in range(8)} == {("node2",), ("node3",)}
    for seed in range(8):
        assert sorted(cluster.play("cut@follower.follower", seed)[0].nodes) == ["node2", "node3"]
        assert cluster.play("cut@follower.node2", seed)[0].nodes == ("node3", "node2")


def test_a_new_leader_is_the_target_whatever_the_seed(cluster: Cluster) -> None:
    for seed in range(8):
        assert cluster.play("cut@leader+stop@leader:when=new-leader", seed)[1].nodes == ("node2",)
        assert cluster.play("cut@*+stop@leader:when=new-leader", seed)[1].nodes == ("node2",)


def test_two_faults_take_two_nodes_of_a_role(cluster: Cluster) -> None:
    for seed in range(8):
        assert {one.nodes for one in cluster.play("stop@follower+cut@follower", seed)} == {
            ("node2",),
            ("node3",),
        }


@pytest.mark.parametrize("seed", range(4))
def test_a_deposed_leader_that_still_claims_the_role_is_spared_and_can_be_elected_again(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """node1 steps down at 12 s, 3 s after its healing, and replaces node2 at 16 s."""

    def leads(name: str) -> bool:
        now = cluster.clock.now() - 1000
        return {"node1": not 12 <= now < 16, "node2": now >= 7}.get(name, False)

    monkeypatch.setattr(cluster, "leads", leads)
    cluster.play("cut@leader:until=new-leader:repeat=2", seed)
    assert cluster.log == ["0 cut node1", "9 cut node1 ends", "9 cut node2", "18 cut node2 ends"]


@pytest.mark.parametrize(
    ("text", "needs_peers", "faults_then"),
    [
        ("cut@node1+stop@node1", False, 0),
        ("cut@node1+stop@node1:for=1", True, 0),
        ("cut@node1+stop@node1:for=1", False, 1),
    ],
)
def test_a_node_that_may_need_a_quorum_is_awaited_when_all_is_healed(
    cluster: Cluster, text: str, needs_peers: bool, faults_then: int
) -> None:
    nodes = tuple(replace(node, needs_peers=needs_peers) for node in cluster.topology.nodes)
    cluster.topology = replace(cluster.topology, nodes=nodes)
    cluster.play(text)
    assert cluster.readied == [("node1", faults_then)]


def test_a_hook_runs_before_the_block(cluster: Cluster) -> None:
    with turns.run_turn(cluster.context(), schedule("stop@node1+hook:promote@node2")[0]):
        assert cluster.log == ["0 stop node1", "0 promote node2"]


def test_a_role_may_return_the_result_of_a_command(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "leads", lambda name: Output(int(name != "node3"), b"", b""))
    assert cluster.play("cut@every-leader")[0].nodes == ("node3",)


def test_the_seed_chooses_no_node_that_is_down(cluster: Cluster) -> None:
    for seed in range(8):
        assert cluster.play("stop@node1.node2+stop:delay=1", seed)[1].nodes == ("node3",)


@pytest.mark.parametrize(
    ("text", "message", "seconds"),
    [
        (
            "cut@node3:until=new-leader:timeout=9",
            r"no other node took the role leader within 9 s \(node1: has it; node2: no; node3: no\)",
            9,
        ),
        ("stop@node3+cut:when=never", r"no node took the role never within 120 s .*node3: exited", 120),
        ("stop@node3+cut@never:delay=1:timeout=5", "no node took the role never within 5 s", 6),
        ("cut@never:timeout=5", "no node had the role never for 5 s", 5),
    ],
)
def test_an_event_that_does_not_come_fails_the_turn_and_heals_it(
    cluster: Cluster, text: str, message: str, seconds: float
) -> None:
    with pytest.raises(Unrecovered, match=message):
        cluster.play(text)
    assert cluster.since == {}
    assert cluster.clock.now() - 1000 == pytest.approx(seconds, abs=0.6)


def test_the_error_of_a_role_is_in_the_message(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "leads", lambda name: name.role)
    with pytest.raises(Unrecovered, match="node1: AttributeError: 'str' object has no attribute 'role'"):
        cluster.play("cut@leader:timeout=1")


def test_a_hook_that_fails_or_hangs_ends_the_turn_and_heals_it(cluster: Cluster) -> None:
    released = threading.Event()
    cluster.hooks = {
        "raises": lambda name: 1 / 0,
        "fails": lambda name: Output(3, b"", b"first\nno such standby\n"),
        "hangs": lambda name: released.wait(),
    }
    message = {
        "raises": "ZeroDivisionError",
        "fails": "exit code 3, no such standby",
        "hangs:timeout=0.1": "did not return within 0.1 s",
    }
    for hook, text in message.items():
        with pytest.raises(LabError, match=f"failed on node2: .*{text}"):
            cluster.play(f"stop@node1+hook:{hook}@node2")
        assert cluster.since == {}
    released.set()


def test_commands_of_the_topology_run_beside_the_nodes(cluster: Cluster) -> None:
    cluster.topology = replace(cluster.topology, roles={"primary": "a | b"}, hooks={"restore": ["c", "d"]})
    cluster.output = Output(0, b"one\nrestored\n", b"")
    (record,) = cluster.play("hook:restore@node3.primary.primary")
    assert sorted(cluster.log[:3]) == [f"node{number} runs ['sh', '-c', 'a | b']" for number in (1, 2, 3)]
    assert cluster.log[3] == "node3 runs ['c', 'd']"
    assert record.proof.startswith("restore ran on node3 (restored); ")
    cluster.output, began = Output(1, b"", b"sh: 1: a: not found"), cluster.clock.now()
    with pytest.raises(LabError, match="role primary cannot run on node1: exit code 1, sh: 1: a: not found"):
        cluster.play("cut@primary")
    assert cluster.clock.now() == began, "a command that does not exist is not asked again"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("cut:for=0", "for must be above 0"),
        ("cut:for=nan", "for: 'nan' is not a duration"),
        ("cut:for=1KB", "is a size, not a duration"),
        ("cut@node1:delay=soon", "delay: 'soon' is not a duration"),
        ("cut:repeat=0", "repeat must be an integer"),
        ("cut:repeat=1.5", "repeat must be an integer"),
        ("cut:for=1@node1:for=2", "has a duplicate option"),
        ("cut@node1:", "is not a valid fault"),
        (
            "cut@node1:during=3",
            "has no option during; its options are when, delay, until, for",
        ),
        ("cut:until=new-king", "unknown event 'new-king'.* The roles are: follower, leader, never"),
        ("cut:until=healed", "unknown event 'healed'"),
        ("cut@king", "there is no node king.* the roles are follower, leader, never"),
        ("cut@leader.leader.leader.leader", "names more nodes than there are"),
        ("hook:demote@node1", "unknown hook 'demote'.* The hooks are: promote"),
        ("hook", "write hook:NAME@NODE"),
    ],
)
def test_a_wrong_schedule_is_refused_before_anything_happens(
    cluster: Cluster, text: str, message: str
) -> None:
    with pytest.raises(BadConfig, match=message):
        cluster.play(text)
    assert cluster.log == []


def test_options_come_before_or_after_the_nodes() -> None:
    expected = FaultSpec("latency", {"ms": "200"}, (("a",), ("b",)), Timing(lasts=30.0, repeat=2))
    for text in ("latency:ms=200@a/b:for=30:repeat=2", "latency:repeat=2:for=30@a/b:ms=200"):
        assert FaultSpec.parse(text) == expected
    for text in ("latency:ms=200@a/b:for=30:repeat=2", "hook:promote@b:when=healed:delay=0.5:timeout=9"):
        assert str(FaultSpec.parse(text)) == text


def test_the_default_duration_fits_the_topology() -> None:
    own = replicated()
    other = replace(own, failover=True, dead_after=30.0)
    assert (own.durations, other.durations) == ((1, 3), (31, 33))
    assert replace(other, duration=4).durations == (4, 4)
    context: Any = SimpleNamespace(driver=SimpleNamespace(topology=replace(other, dead_after=100.0)))
    assert roles.timeout_of(context, FaultSpec("kill")) == 400


PAIR = '[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"\n'


def test_a_topology_has_a_schedule_roles_and_hooks() -> None:
    text = (
        f'faults = "kill@leader:for=9"\nduration = 4\n{PAIR}[roles]\nleader = "x"\n[hooks]\nfix = ["y", "z"]'
    )
    shape = topologies.from_toml(text)
    assert topology_file.from_dict(shape.to_dict()) == shape

    def trial_of(*arguments: Any) -> Plan:
        return replace(plan_check(*arguments)[1], steps=(), final_steps=(), promises=())

    assert trial_of(shape) == Plan(faults=shape.faults)
    assert trial_of(shape, Plan(seconds=5)) == Plan(faults=shape.faults, seconds=5)
    assert trial_of(shape, Plan(faults="pause")) == Plan(faults="pause")


@pytest.mark.parametrize(
    ("before", "after", "message"),
    [
        ("duration = -1\n", "", "duration must be between 0 and"),
        ("roles = 1\n", "", "roles of Topology is Mapping"),
        ("", '[roles]\na = "x"', "give the role 'a' another name"),
        ("", '[roles]\nnew-boss = "x"', "give the role 'new-boss' another name"),
        ("", "[roles]\nboss = 1", "a string or a list of strings"),
        ("", "[hooks]\nfix = []", "a string or a list of strings"),
        ("", '[hooks]\n"Fix it" = "x"', "must be lower-case"),
    ],
)
def test_wrong_roles_and_hooks_of_a_topology_are_refused(before: str, after: str, message: str) -> None:
    with pytest.raises(BadConfig, match=message):
        topologies.from_toml(before + PAIR + after)
