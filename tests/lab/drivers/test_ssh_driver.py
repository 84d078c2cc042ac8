"""Nodes on machines behind sshd keep every promise of a driver; and what is theirs alone: host keys, connections that
go away, faults that never cut the lab's own way, and that end with it.
"""

from __future__ import annotations

import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, ClassVar

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from laila.errors import BadConfig, DeadlineExceeded, LabError
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import (
    Agents,
    Clocks,
    Disks,
    Links,
    Mounts,
    Packets,
    Pausing,
    ResourceLimits,
)
from laila.lab.drivers.linux import clock_shift
from laila.lab.drivers.process_id import ProcessId
from laila.lab.drivers.ssh import connection
from laila.lab.drivers.ssh.host import SshHost
from laila.lab.faults import fault_journal, healing
from laila.lab.remote.supervisor import LEASE
from laila.lab.run import persistent_labs
from laila.lab.topology import HostSpec, Topology, VolumeSpec
from laila.promises import topologies
from laila.promises.builtin_topologies import replicated
from laila.promises.steps import READY
from laila.promises.system import PACKAGE
from laila.system.line_channel import MAX_LINE, Output, run_to_end
from tests.support import fault_holder, forked
from tests.support.driver_conformance import DriverConformance
from tests.support.effort import amount, left_out
from tests.support.fault_conformance import FaultConformance, holding
from tests.support.killed_controller import DIAL, breaking, collected, kill_when, run_of
from tests.support.labs import collects, open_client, run_check, secret_file, states
from tests.support.ssh_machines import CHECKOUT, MAX_SESSIONS, Key, Machine, Machines, appended, machines
from tests.support.waiting import wait_until

CONTROLLER = """
import json, os, sys
from laila.lab import drivers, topology
from laila.lab.drivers import run_registry
from laila.lab.run import topology_file
from laila.lab.drivers.process_id import ProcessId
shape = topology_file.from_dict(json.loads(sys.argv[1]))
run = run_registry.Run(run_registry.new_run_id(), "ssh", shape.to_dict(), "check", ProcessId.of(os.getpid()))
run.save()
driver = drivers.make(run, shape)
driver.prepare()
for name in shape.names:
    driver.start(name)
print(run.run_id, flush=True)
sys.stdin.read()
"""


def registered(shape: Topology) -> run_registry.Run:
    """A new run, on record."""
    controller = ProcessId.of(os.getpid())
    run = run_registry.Run(run_registry.new_run_id(), "ssh", shape.to_dict(), "check", controller)
    run.save()
    return run


def on(shape: Topology) -> Driver:
    return drivers.make(registered(shape), shape)


def with_host(shape: Topology, name: str, host: HostSpec) -> Topology:
    nodes = tuple(replace(node, host=host) if node.name == name else node for node in shape.nodes)
    return replace(shape, nodes=nodes)


def refused(shape: Topology) -> str:
    """Why a run cannot be prepared; nothing must be left of it."""
    with on(shape) as driver:
        with pytest.raises(LabError) as caught:
            driver.prepare()
        assert driver.remove() == []
        assert driver.leftovers() == []
    return str(caught.value)


@contextmanager
def rule(machine: Machine, *words: str) -> Iterator[None]:
    """A rule of the machine's own packet filter, before all others."""
    machine.run("iptables", "-w", "-I", *words)
    try:
        yield
    finally:
        machine.run("iptables", "-w", "-D", *words)


def chains(machine: Machine) -> list[str]:
    """Of faults, as the machine itself lists them."""
    return re.findall(r"^-N (LAILA-\S+)", machine.run("iptables", "-w", "-S"), re.MULTILINE)


@pytest.fixture(scope="module")
def hosts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with machines(tmp_path_factory.mktemp("keys")) as found:
        yield found


@pytest.mark.container
class TestSshDriver(DriverConformance):
    driver_name = "ssh"
    hosts: ClassVar[Machines]
    test_nodes_reach_each_other_at_their_peer_addresses = left_out("test_machines_peer shows more")

    @pytest.fixture(scope="class")
    @classmethod
    def home(cls, hosts: Machines, tmp_path_factory: pytest.TempPathFactory) -> Path:
        cls.hosts = hosts
        return tmp_path_factory.mktemp("class-home")

    @classmethod
    def make(cls) -> Driver:
        return on(cls.hosts.place(replicated(2)))

    @pytest.mark.smoke
    def test_a_killed_node_keeps_its_state_and_takes_programs_with_it(
        self, driver: Driver, node: str
    ) -> None:
        super().test_a_killed_node_keeps_its_state_and_takes_programs_with_it(driver, node)

    @pytest.mark.thorough
    def test_runs_at_once_have_their_own_ports_also_while_a_node_is_down(
        self, driver: Driver, node: str
    ) -> None:
        machine, mine = self.hosts.each[0], driver.address(node)
        driver.kill(node)
        assert driver.exit_status(node).code == -9
        with self.make() as other:
            other.prepare()
            assert {mine.port, mine.ports["status"]}.isdisjoint(
                {other.address(node).port, other.address(node).ports["status"]}
            )
        take = f"import socket; socket.socket().bind(('', {mine.port}))"
        code, output = machine.container.exec_run(["python3", "-c", take])
        assert code != 0
        assert b"Address already in use" in output
        self.healthy(driver, node)
        assert driver.address(node) == mine

    def test_secrets_and_state_are_for_their_owner_only(self, driver: Driver, node: str) -> None:
        secret, state = secret_file(driver, node), driver.files.state_path(node)
        root = state.partition("/nodes/")[0]
        modes = self.hosts.each[0].run("stat", "-c", "%a", secret, state, root).split()
        assert modes == ["600", "700", "700"]

    def test_more_programs_than_sshd_allows_sessions_for_one_connection(
        self, driver: Driver, node: str
    ) -> None:
        channels = [driver.open(node, ["cat"]) for _ in range(MAX_SESSIONS + 1)]
        for channel in channels:
            channel.send(b"hello")
            assert next(channel.lines()) == b"hello"
        assert [channel.close() for channel in channels] == [0] * len(channels)

    def test_who_is_given_up_takes_all_that_it_started_along(self, driver: Driver, node: str) -> None:
        with pytest.raises(DeadlineExceeded, match="waited 0.5 s for"):
            driver.exec(node, ["sh", "-c", "setsid sleep 4711 & sleep 4711"], timeout=0.5)
        assert "sleep 4711" not in self.hosts.each[0].run("ps", "-ef")

    def test_a_line_that_is_too_long_ends_the_conversation(self, driver: Driver, node: str) -> None:
        channel = driver.open(node, ["head", "-c", str(MAX_LINE + 70_000), "/dev/zero"])
        with pytest.raises(LabError, match=f"a line of over {MAX_LINE} bytes"):
            list(channel.lines())
        channel.close(0.1)

    def test_who_dies_of_a_signal_says_so(self, driver: Driver, node: str) -> None:
        assert driver.exec(node, ["sh", "-c", "kill -9 $$"]).code == 137

    def test_large_files_and_those_in_new_directories_are_whole(self, driver: Driver, node: str) -> None:
        data = random.Random(3).randbytes(3_000_000)  # noqa: S311  no secret
        driver.files.write(node, "some/where/large", data)
        assert driver.files.read(node, "some/where/large") == data
        driver.files.write(node, "some/where/large", b"")
        assert driver.files.read(node, "some/where/large") == b""

    def test_versions_are_told(self, driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
        told = driver.describe()
        assert "laila 0." in told["node1 and stranger"]
        assert "versions differ" not in told
        monkeypatch.setattr(
            driver, "topology", replace(driver.topology, package=replace(PACKAGE, version="99.1"))
        )
        assert driver.describe()["versions differ"].endswith("this machine has 99.1")

    def test_what_the_driver_cannot_do_has_a_reason(self, driver: Driver) -> None:
        for capability in (Disks, ResourceLimits, Links):
            assert "ssh driver" in unsupported_reason(driver, capability)
        assert "clocks = true" in unsupported_reason(driver, Clocks)


@pytest.mark.container
@pytest.mark.thorough(
    but=[
        "then[partition",
        "then[kill",
        "then[flip",
        "ends_with_its_controller",
        "node_faults[killed",
        "own_address",
        "controller_on_a_node",
        "removal_undoes",
    ]
)
class TestSshFaults(FaultConformance):
    """Packets and mounts of whole machines. Faults end with whoever does them, whatever becomes of the connection."""

    driver_name = "ssh"
    specs = (
        "partition@node1/node2.node3",
        "latency:ms=80@node2",
        "reset@node2",
        "read-only@node1",
        "kill@node3",
        "pause@node2",
        "clock:seconds=-7200@node1",
        "flip:files=probe/*@node2",
    )
    turns = ("partition@node1/node2+latency:ms=80@node2/node3",)
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "as with processes: it undoes its faults itself"
    )
    test_it_heals_when_its_controller_is_killed = left_out(
        "test_a_partition_ends_with_its_controller shows more"
    )
    hosts: ClassVar[Machines]

    @pytest.fixture(scope="class")
    @classmethod
    def home(cls, hosts: Machines, tmp_path_factory: pytest.TempPathFactory) -> Path:
        cls.hosts = hosts
        return tmp_path_factory.mktemp("class-home")

    @classmethod
    def shape(cls) -> Topology:
        """The third is dialed by a name that only the machines know."""
        named = cls.hosts.host(2, inner=cls.hosts.each[2].container.name)
        return replace(with_host(cls.hosts.topology(3), "node3", named), clocks=True)

    @pytest.fixture(autouse=True)
    def _probe(self, driver: Driver, _healthy: None) -> None:
        """A file that can be damaged."""
        driver.files.write("node2", "probe/file", bytes(range(256)) * 20)

    def test_a_node_is_dialed_where_its_peers_know_it(self, driver: Driver) -> None:
        third = self.hosts.each[2]
        assert driver.peer_address("node3") == f"{third.container.name}:{driver.address('node3').port}"
        assert driver.address("node3").host == third.address
        assert driver.require(Packets).ips("node3") == (third.address,)

    def test_clocks_are_bent_where_the_library_can_be_made(self, driver: Driver) -> None:
        assert unsupported_reason(driver, Clocks) == clock_shift.unavailable_reason()
        if not clock_shift.unavailable_reason():
            driver.require(Clocks).shift("node1", clock_shift.pack(seconds=86400))
            wait_until(lambda: self.ahead(driver, "node1") > 86000, "the clock of node1 to jump")
            assert abs(self.ahead(driver, "node2")) < 600
            driver.require(Clocks).shift("node1", clock_shift.pack())
            wait_until(lambda: abs(self.ahead(driver, "node1")) < 600, "the clock of node1 to be back")

    def ahead(self, driver: Driver, name: str) -> float:
        told = driver.exec(name, ["python", "-c", "import time; print(time.time())"]).stdout
        return float(told) - time.time()

    def test_a_partition_ends_with_its_controller(self, driver: Driver) -> None:
        """Nobody heals it but the machines themselves, whose own words count."""
        with holding(driver, "partition@node1/node2") as holder:
            assert len(chains(self.hosts.each[0])) == 1
            holder.send_signal(signal.SIGKILL)
            holder.wait()
            wait_until(lambda: not any(map(chains, self.hosts.each)), "no rule to be left", LEASE + 60)
        assert healing.heal_all(driver) == []

    @pytest.mark.parametrize(
        ("faults", "number"),
        [
            pytest.param("flip:files=probe/*@node2+pause@node2+kill@node3", signal.SIGKILL, id="killed"),
            pytest.param("clock@node1+nofile@node2+pause@node3", signal.SIGSTOP, id="silent"),
        ],
    )
    def test_the_hosts_end_node_faults(self, driver: Driver, faults: str, number: int) -> None:
        """A stopped controller closes no connection, like one whose machine has lost power."""

        def healed() -> bool:
            with suppress(LabError):
                self.healed(driver, faults)
                return True
            return False

        with holding(driver, faults) as holder:
            holder.send_signal(number)
            wait_until(healed, "the hosts to end the faults", LEASE + 120)
        assert healing.heal_all(driver) == []

    @pytest.mark.thorough
    def test_a_node_stays_paused_while_its_controller_lives_and_after_it_has_left(
        self, driver: Driver
    ) -> None:
        with persistent_labs.attached(driver.run) as other:
            other.require(Pausing).pause("node1")
            time.sleep(LEASE * 1.5)
        time.sleep(2)
        assert driver.state("node1") is NodeState.PAUSED
        driver.require(Pausing).resume("node1")

    @pytest.mark.thorough
    def test_a_partition_ends_when_the_connection_is_lost_without_a_word(self, driver: Driver) -> None:
        """Only the lease can tell the agent; the controller is told too, and works with the machine again later."""
        machine, context = self.hosts.each[0], fault_holder.context_of(driver, 1)
        client = open_client(driver, "node1", ["cat"])
        assert not client.gone
        rules = [f"-s {ip} -j DROP" for ip in driver.require(Packets).ips("node2")]
        context.agent("node1").must("filter", fault="silent", rules=rules)
        assert chains(machine) == ["LAILA-silent"]
        lost = time.monotonic()
        with (
            rule(machine, "INPUT", "-s", self.hosts.gateway, "-j", "DROP"),
            rule(machine, "OUTPUT", "-d", self.hosts.gateway, "-j", "DROP"),
        ):
            wait_until(lambda: chains(machine) == [], "the lease to run out", LEASE + 60)
            assert time.monotonic() - lost > LEASE / 4, "nobody renewed it"
            with pytest.raises(LabError, match=re.escape(self.hosts.each[0].address)):
                driver.state("node1")
            wait_until(lambda: client.gone, "its client to be gone")
            assert time.monotonic() - lost < 120
            assert driver.state("node2") is NodeState.RUNNING
        context.close_agents()
        client.close()
        wait_until(lambda: self.works(driver, "node1"), "node1 to be reached again")
        assert driver.state("node1") is NodeState.RUNNING

    def works(self, driver: Driver, name: str) -> bool:
        with suppress(LabError):
            return driver.exec(name, ["true"]).code == 0
        return False

    def test_a_fault_against_the_controllers_own_address_leaves_it_its_way(self, driver: Driver) -> None:
        """A peer may be on this very machine: everything of it is dropped, and the lab still works over there."""
        address, context = driver.address("node1"), fault_holder.context_of(driver, 1)
        agent = context.agent("node1")
        agent.must("filter", fault="own", rules=[f"-s {self.hosts.gateway} -j DROP"])
        with pytest.raises(TimeoutError):
            socket.create_connection((address.host, address.port), 0.3)
        assert driver.exec("node1", ["echo", "still here"]).stdout == b"still here\n"
        assert agent.must("counters", fault="own")["packets"] < 20, "ssh is not counted as dropped"
        with on(self.hosts.topology(1)) as newcomer:
            newcomer.prepare()
        agent.must("clear", fault="own")
        socket.create_connection((address.host, address.port), 3.0).close()
        context.close_agents()

    def test_a_controller_on_a_node_reaches_the_other_hosts(self, driver: Driver) -> None:
        """The first machine stands for the controller's: its connections to the second are on record."""
        first, second = self.hosts.each[:2]
        assert driver.run.facts["connections"] == [
            f"{self.hosts.gateway},{machine.address},22" for machine in self.hosts.each
        ]
        facts = {**driver.run.facts, "connections": [f"{first.address},{second.address},22"]}
        with persistent_labs.attached(replace(driver.run, facts=facts)) as on_first:
            context = fault_holder.context_of(on_first, 1)
            rules = [f"{end} {second.address} -j DROP" for end in ("-s", "-d")]
            context.agent("node1").must("filter", fault="near", rules=rules)
            first.run("timeout", "30", "bash", "-c", f"exec 3<>/dev/tcp/{second.address}/22")
            assert first.run("python3", "-c", DIAL, second.address, "23") == "silence\n"
            context.close_agents()

    @pytest.mark.thorough
    def test_removal_undoes_what_killed_agents_left(self, hosts: Machines) -> None:
        with on(hosts.topology(1)) as driver:
            driver.prepare()
            context = fault_holder.context_of(driver, 1)
            context.agent("node1").must("filter", fault="forgotten", rules=["-s 192.0.2.1 -j DROP"])
            self.kill_agents(driver)
            context.close_agents()
            assert chains(hosts.each[0]) == ["LAILA-forgotten"]
            assert driver.remove() == []
            assert chains(hosts.each[0]) == []


@collects
@pytest.mark.container
@pytest.mark.thorough
def test_machines_are_as_they_were_before_a_check_that_was_killed(hosts: Machines, tmp_path: Path) -> None:
    """It dies with -9, and its agents too, while one machine is cut off and a node cannot write: gc undoes it all."""
    file, first = tmp_path / "hosts.toml", hosts.each[0]
    file.write_text(as_toml(hosts.topology(2)))
    faults = ("--faults", "partition@node1/node2+read-only@node2", "--time", "60")
    with breaking(
        "check", str(file), *faults, "--workloads", "peering", "--out", str(tmp_path)
    ) as controller:
        run = run_of(controller)
        kill_when(controller, run, 2, lambda: bool(chains(first)) and covered(hosts.each[1]) and mute(hosts))
    (done,) = collected()
    assert (done["run_id"], done["driver"], done["left"]) == (run.run_id, "ssh", [])
    assert not mute(hosts)
    assert [chains(machine) for machine in hosts.each[:2]] == [[], []]
    assert not covered(hosts.each[1])
    assert run_registry.runs() == []
    for machine in hosts.each[:2]:
        wait_until(lambda: run.run_id not in machine.run("ps", "-ef"), "its last program there to end")  # noqa: B023  asked at once
        assert "laila-lab" not in machine.run("ls", "/root")


@pytest.mark.container
@pytest.mark.thorough
def test_a_check_that_loses_a_host_names_it_without_a_traceback(hosts: Machines, tmp_path: Path) -> None:
    file = tmp_path / "hosts.toml"
    file.write_text(as_toml(hosts.topology(2)))
    options = ("--faults", "pause@node2", "--workloads", "peering", "--time", "20", "--out", str(tmp_path))
    with breaking("check", str(file), *options) as controller:
        run = run_of(controller)
        wait_until(lambda: fault_journal.open_entries(run), "the fault", 300)
        reset = ("-p", "tcp", "--dport", "22", "-j", "REJECT", "--reject-with", "tcp-reset")
        with rule(hosts.each[1], "INPUT", *reset):
            output, _ = controller.communicate(timeout=300)
    persistent_labs.down(run_registry.load(run.run_id))
    assert hosts.each[1].address in output.partition("UNKNOWN")[2]
    assert "Traceback" not in output


def as_toml(shape: Topology) -> str:
    """A topology file with these hosts."""
    tables = ['name = "machines"']
    for node in shape.nodes:
        assert node.host is not None
        known = ("address", "user", "key", "known_hosts", "python")
        words = ", ".join(f"{key} = {json.dumps(getattr(node.host, key))}" for key in known)
        tables.append(f'[[nodes]]\nname = "{node.name}"\nhost = {{{words}}}')
    return "\n".join(tables)


def mute(hosts: Machines) -> bool:
    """Whether nothing comes back from the second machine when the first one dials its sshd."""
    first, second = hosts.each[:2]
    return first.run("python3", "-c", DIAL, second.address, "22") == "silence\n"


def covered(machine: Machine) -> bool:
    return "laila-lab" in machine.run("cat", "/proc/mounts")


@pytest.mark.container
class TestConnection:
    ECHO = ("-c", "print(input())")

    @pytest.mark.parametrize("message", ["eof", "data"])
    def test_no_message_follows_the_close_of_its_channel(
        self, hosts: Machines, monkeypatch: pytest.MonkeyPatch, message: str
    ) -> None:
        with closing(SshHost(hosts.host(0), "late")) as host:
            other = host.python({}, *self.ECHO)
            ending: Any = host.python({}, "-c", "import signal; signal.pause()", "ends-first")
            ending.raw.get_transport().set_keepalive(0)
            gate = ending.raw.get_transport().clear_to_send

            def overtaken(timeout: float) -> None:
                """paramiko waits here between building a message and sending it."""
                patch.undo()
                hosts.each[0].run("pkill", "-f", "ends-first")
                wait_until(lambda: ending.raw.closed, "the host to close the channel")
                with ThreadPoolExecutor() as thread:  # after a round trip, the host has forgotten the channel
                    thread.submit(ending.raw.get_transport().global_request, "ping").result()

            with monkeypatch.context() as patch:
                patch.setattr(gate, "wait", overtaken)
                ending.end_input() if message == "eof" else ending.send(b"late\n")
            other.send(b"alive\n")
            assert run_to_end(other, 60, "the other program") == Output(0, b"alive\n", b"")

    def test_a_connection_that_breaks_during_a_write_is_named(
        self, hosts: Machines, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def broken(*_: object) -> None:
            raise EOFError  # as paramiko does for every error of the socket

        with closing(SshHost(hosts.host(0), "lost")) as host:
            program: Any = host.python({}, *self.ECHO)
            program.raw.get_transport().set_keepalive(0)
            monkeypatch.setattr(program.raw.get_transport().packetizer, "write_all", broken)
            with pytest.raises(LabError, match="the connection to root@.* was lost"):
                program.send(b"line\n")
            program.end_input()
            program.close()


@pytest.mark.container
class TestUnreachableHosts:
    """An unusable host is named, with what to do, and nothing is left anywhere."""

    def test_a_host_whose_key_is_not_known(self, hosts: Machines, tmp_path: Path) -> None:
        known = tmp_path / "known_hosts"
        known.write_text(hosts.known_hosts.read_text().replace(hosts.each[1].address, "192.0.2.7"))
        before = known.read_bytes()
        stranger = hosts.host(1, known_hosts=str(known))
        message = refused(with_host(hosts.topology(2), "node2", stranger))
        assert f"the host key of {stranger.address} is not in {known}" in message
        assert f"ssh-keyscan {stranger.address} >> {known}" in message
        assert known.read_bytes() == before, "no key is added"

    @pytest.mark.parametrize("mark", ["", "@revoked"])
    def test_a_host_with_another_key(self, hosts: Machines, tmp_path: Path, mark: str) -> None:
        """Changed, or revoked though it is known."""
        known, address = tmp_path / "known_hosts", hosts.each[0].address
        key = hosts.each[0].host_key.public.decode() if mark else Key.make().public.decode()
        known.write_text(f"{mark} {address} {key}\n{address} {key}\n".lstrip())
        message = refused(with_host(hosts.topology(1), "node1", hosts.host(0, known_hosts=str(known))))
        assert ("is revoked in" if mark else "has CHANGED") in message

    def test_nobody_is_let_in_with_another_key(self, hosts: Machines, tmp_path: Path) -> None:
        key = tmp_path / "key"
        key.write_bytes(Key.make().private)
        message = refused(with_host(hosts.topology(1), "node1", hosts.host(0, key=str(key))))
        assert f"root@{hosts.each[0].address} refuses the key {key}" in message

    @pytest.mark.parametrize(
        ("changes", "expected_text"),
        [
            ({"port": 2022}, "cannot reach root@.*refused"),
            ({"python": "/no/python"}, "/no/python on root@.* cannot be used: .*No such file"),
            ({"python": "/usr/bin/python3"}, "python3 has no laila that works: .*pip install laila-kit=="),
            ({"key": "/no/key"}, "cannot read the key /no/key"),
            ({"known_hosts": "/no/hosts"}, "cannot read the known_hosts file.*/no/hosts"),
            ({"home": "/proc"}, "/proc/laila-lab"),
        ],
    )
    def test_a_host_that_cannot_be_used(
        self, hosts: Machines, changes: dict[str, Any], expected_text: str
    ) -> None:
        host = hosts.host(1, **changes)
        if "port" in changes:
            known = hosts.folder / "with-ports"
            known.write_text(f"[{host.address}]:2022 {hosts.each[1].host_key.public.decode()}\n")
            host = replace(host, known_hosts=str(known))
        shape = replace(hosts.topology(2), package=PACKAGE if "no laila" in expected_text else None)
        assert re.search(expected_text, refused(with_host(shape, "node2", host)))

    def test_gc_cleans_up_after_a_killed_controller_and_says_whom_it_cannot_reach(
        self, hosts: Machines, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        # Without an engine: there it would find and take the killed runs of other tests.
        monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/no-engine.sock")
        words = [sys.executable, "-c", CONTROLLER, json.dumps(hosts.topology(2).to_dict())]
        with forked.Forked(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as controller:
            assert controller.stdout is not None
            run_id = controller.stdout.readline().strip()
            controller.kill()
        run = run_registry.load(run_id)
        with persistent_labs.attached(run) as driver:
            assert driver.state("node1") is driver.state("node2") is NodeState.RUNNING
        closed = (
            "INPUT",
            "-s",
            hosts.gateway,
            "-p",
            "tcp",
            "--dport",
            "22",
            "-j",
            "REJECT",
            "--reject-with",
            "tcp-reset",
        )
        with rule(hosts.each[1], *closed):
            (found,) = persistent_labs.collect()
            assert found.run_id == run_id
            (left,) = found.left
            assert f"leftovers on root@{hosts.each[1].address}: cannot reach" in left
        (again,) = persistent_labs.collect()
        assert (again.run_id, again.left) == (run_id, ())
        assert run_registry.runs() == []
        for machine in hosts.each[:2]:
            wait_until(lambda: run_id not in machine.run("ps", "-ef"), "its last program there to end")  # noqa: B023  asked at once
            assert "laila-lab" not in machine.run("ls", "/root")


@pytest.mark.container
class TestOtherUsers:
    def test_a_user_with_sudo_can_do_all_of_it(self, hosts: Machines) -> None:
        machine = hosts.each[0]
        with on(hosts.topology(1, user="lab")) as driver:
            driver.prepare()
            driver.start("node1")
            assert unsupported_reason(driver, Packets) == unsupported_reason(driver, Mounts) == ""
            context = fault_holder.context_of(driver, 1)
            agent = context.agent("node1")
            agent.must("filter", fault="sudo", rules=["-s 192.0.2.1 -j DROP"])
            agent.must("cover", fault="sudo", path=driver.files.state_path("node1"))
            assert chains(machine) == ["LAILA-sudo"]
            assert "laila-lab-gone" in machine.run("cat", "/proc/mounts")
            self.kill_agent(machine)
            context.close_agents()
            assert driver.exec("node1", ["id", "-un"]).stdout == b"lab\n"
            assert driver.remove() == []
            assert chains(machine) == []
        assert "laila" not in machine.run("cat", "/proc/mounts").replace(CHECKOUT, "")
        assert "laila-lab" not in machine.run("ls", "/home/lab")
        assert driver.run.run_id not in machine.run("ps", "-ef")

    def kill_agent(self, machine: Machine) -> None:
        machine.run("pkill", "-KILL", "-f", "fault-agent --book")

    def test_a_user_without_sudo_runs_nodes_and_no_faults(self, hosts: Machines) -> None:
        machine = hosts.each[0]
        machine.run("mv", "/etc/sudoers", "/etc/sudoers.away")
        try:
            with on(hosts.topology(1, user="lab")) as driver:
                driver.prepare()
                driver.start("node1")
                message = unsupported_reason(driver, Packets)
                assert message.startswith(f"lab@{machine.address} is not root, and cannot use sudo (")
                assert "`lab ALL=(ALL) NOPASSWD: ALL`" in message
                assert unsupported_reason(driver, Mounts) == message
                with pytest.raises(LabError, match="no fault agent for node1: lab@"):
                    driver.require(Agents).open("node1")
        finally:
            machine.run("mv", "/etc/sudoers.away", "/etc/sudoers")

    def test_sudo_that_requires_a_terminal_is_named(self, hosts: Machines) -> None:
        with (
            appended(hosts.each[0], "/etc/sudoers", "Defaults requiretty"),
            on(hosts.topology(1, user="lab")) as driver,
        ):
            assert "`Defaults:lab !requiretty`" in unsupported_reason(driver, Packets)

    @pytest.mark.thorough
    def test_a_tilde_in_python_is_the_users_home_also_under_sudo(self, hosts: Machines) -> None:
        machine = hosts.each[0]
        machine.run("ln", "-s", "/opt/laila", "/home/lab/my venv")
        host = hosts.host(0, user="lab", python="~/my venv/bin/python")
        with on(with_host(hosts.topology(1), "node1", host)) as driver:
            driver.prepare()
            context = fault_holder.context_of(driver, 1)
            context.agent("node1").must("filter", fault="tilde", rules=["-s 192.0.2.1 -j DROP"])
            assert chains(machine) == ["LAILA-tilde"]
            context.close_agents()


def log_in(host: HostSpec) -> None:
    """Raises LabError unless the lab can."""
    connection.Connector(host).connect().close()


@pytest.fixture
def ssh_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[bytes], None]]:
    """A real agent, and an empty home directory. Yields a function that loads a private key into the agent."""

    def add(private: bytes) -> None:
        subprocess.run(["ssh-add", "-q", "-"], input=private, check=True, timeout=60)

    monkeypatch.setenv("HOME", str(tmp_path))
    with tempfile.TemporaryDirectory() as directory:  # the path of a socket must be short
        path = Path(directory, "agent")
        monkeypatch.setenv("SSH_AUTH_SOCK", str(path))
        with subprocess.Popen(["ssh-agent", "-D", "-a", path], stdout=subprocess.PIPE) as agent:
            assert agent.stdout is not None
            agent.stdout.readline()  # it listens
            yield add
            agent.terminate()


@pytest.mark.container
class TestWhatOpenSshAccepts:
    def test_output_of_the_login_shell_is_skipped(self, hosts: Machines) -> None:
        noise = "echo Welcome; echo 'no tty' >&2; printf 'no newline'"
        with appended(hosts.each[0], "/root/.bashrc", noise), on(hosts.topology(1)) as driver:
            driver.prepare()
            driver.start("node1")
            assert driver.exec("node1", ["sh", "-c", "echo out; echo err >&2"]) == Output(
                0, b"out\n", b"err\n"
            )

    def test_a_login_shell_that_runs_no_command_is_named(self, hosts: Machines) -> None:
        with appended(hosts.each[0], "/root/.bashrc", "echo This account is closed; exit 1"):
            message = refused(hosts.topology(1))
        assert "did not run the command (This account is closed)" in message

    def test_the_last_of_eight_keys_in_the_agent(
        self, hosts: Machines, ssh_agent: Callable[[bytes], None]
    ) -> None:
        for _ in range(7):
            ssh_agent(Key.make().private)
        with pytest.raises(LabError, match="refuses the keys of your SSH agent"):
            log_in(hosts.host(0, key=""))
        ssh_agent(hosts.key.private)
        log_in(hosts.host(0, key=""))

    @pytest.mark.parametrize("name", ["key.pub", "encrypted"])
    def test_a_file_selects_a_key_of_the_agent(
        self, hosts: Machines, ssh_agent: Callable[[bytes], None], tmp_path: Path, name: str
    ) -> None:
        (tmp_path / "key.pub").write_bytes(hosts.key.public + b" me@laptop\n")
        (tmp_path / "encrypted").touch(mode=0o600)
        (tmp_path / "encrypted").write_bytes(hosts.key.private)
        encrypt = ["ssh-keygen", "-q", "-p", "-a", "1", "-N", "passphrase", "-f", str(tmp_path / "encrypted")]
        subprocess.run(encrypt, check=True, capture_output=True, timeout=60)
        ssh_agent(Key.make().private)
        with pytest.raises(LabError, match="your SSH agent does not have that key: load it with ssh-add"):
            log_in(hosts.host(0, key=str(tmp_path / name)))
        ssh_agent(hosts.key.private)
        log_in(hosts.host(0, key=str(tmp_path / name)))

    @pytest.mark.parametrize("kind", ["rsa", "ecdsa", "ed25519"])
    def test_a_key_in_pkcs8(self, hosts: Machines, tmp_path: Path, kind: str) -> None:
        key = {
            "rsa": lambda: rsa.generate_private_key(65537, 2048),
            "ecdsa": lambda: ec.generate_private_key(ec.SECP256R1()),
            "ed25519": ed25519.Ed25519PrivateKey.generate,
        }[kind]()
        (tmp_path / "key").write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
        public = key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
        with appended(hosts.each[0], "/etc/ssh/lab/root.keys", public):
            log_in(hosts.host(0, key=str(tmp_path / "key")))

    @pytest.mark.parametrize(
        ("lines", "expected_text"),
        [
            ("{host} {key}\n{host} {other}", ""),
            ("{host} {other}\n{host} {key}", ""),
            ("  {host}  {spaced}\t a comment", ""),
            ("{hashed} {key}", ""),
            ("damaged\n|1|x {key}\n{host} ssh-ed25519 ???\nelsewhere,*.*.?*.* {key}", ""),
            ("*,!{host} {key}", "is not in"),
            ("# {host} {key}\n[{host}]:2222 {key}\n@unknown {host} {key}", "is not in"),
            ("{host} {key}\n@revoked  *  {spaced}", "is revoked in"),
            ("@cert-authority * {key}", "only through @cert-authority.*ssh-keyscan"),
        ],
    )
    def test_known_hosts(self, hosts: Machines, tmp_path: Path, lines: str, expected_text: str) -> None:
        machine, file = hosts.each[0], tmp_path / "known_hosts"
        key = machine.host_key.public.decode()
        file.write_text(f"{machine.address} {key}\n")
        subprocess.run(["ssh-keygen", "-H", "-f", file], check=True, capture_output=True, timeout=60)
        fields = {"host": machine.address, "hashed": file.read_text().split()[0], "key": key}
        file.write_text(
            lines.format(**fields, spaced=key.replace(" ", "  "), other=Key.make().public.decode())
        )
        with pytest.raises(LabError, match=expected_text) if expected_text else nullcontext():
            log_in(hosts.host(0, known_hosts=str(file)))


@pytest.mark.container
class TestVolumes:
    def shape(self, hosts: Machines, at: str) -> Topology:
        shared = VolumeSpec("shared", at)
        again = VolumeSpec("again", "/mnt/again", read_only_of="shared")
        return replace(
            hosts.topology(2), volumes=(shared, again, VolumeSpec("small", "/mnt/small", size_mib=8))
        )

    def test_what_is_mounted_on_all_is_a_volume(self, hosts: Machines) -> None:
        first, second = hosts.each[:2]
        with on(self.shape(hosts, CHECKOUT)) as driver:
            driver.prepare()
            places = {name: driver.files.volume_path("node1", name) for name in ("shared", "again")}
            first.run("touch", f"{places['shared']}/file")
            for name, place in places.items():
                assert "file" in second.run("ls", place), name
            code, output = second.container.exec_run(["touch", f"{places['again']}/other"])
            assert (code, b"Read-only file system" in output) == (1, True)
            assert driver.files.volume_caveat("shared") == driver.files.volume_caveat("again") == ""
            assert "does not limit their size" in driver.files.volume_caveat("small")
        assert first.run("ls", CHECKOUT).split() == ["laila"]

    @pytest.mark.parametrize(
        ("at", "expected_text"),
        [
            (
                "/opt",
                "the volume 'shared' is not shared: in /opt root@.* does not see the files that root@.* wrote there",
            ),
            ("/mnt/none", "there is no directory /mnt/none: mount the volume 'shared' there first"),
        ],
    )
    def test_what_is_not_is_told(
        self, hosts: Machines, at: str, expected_text: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("laila.lab.drivers.ssh.host.SHARED_VOLUME_TIMEOUT", 0.5)
        assert re.search(expected_text, refused(self.shape(hosts, at)))
        assert hosts.each[0].run("ls", "/opt").split() == ["checkout", "laila"]


@pytest.mark.container
@pytest.mark.thorough
def test_machines_peer(hosts: Machines, tmp_path: Path) -> None:
    result, _ = run_check(hosts.place(replicated(amount(2, 3))), "ssh", tmp_path, steps=READY)
    assert set(states(result).values()) == {"ok"}, result
    assert result.left_behind == ()
    assert [machine.run("ls", "/root") for machine in hosts.each] == [""] * 3


def test_a_server_that_drops_the_connection_is_explained(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(Key.make().private)
    (tmp_path / "known_hosts").touch()
    files = {"key": str(tmp_path / "key"), "known_hosts": str(tmp_path / "known_hosts")}
    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as pool:
        server.settimeout(60)
        pool.submit(lambda: server.accept()[0].close())
        with pytest.raises(LabError, match=r"sent no SSH greeting.*after failed logins"):
            log_in(replace(HostSpec("127.0.0.1", server.getsockname()[1]), **files))


def test_nodes_without_hosts_are_refused() -> None:
    with pytest.raises(BadConfig, match="where node1, node2 can run: give each node a host"):
        drivers.choose("ssh", replicated(2))
    half = with_host(replicated(2), "node1", HostSpec("192.0.2.1"))
    with pytest.raises(BadConfig, match="where node2 can run"):
        drivers.choose("auto", half)


def test_a_topology_file_names_hosts() -> None:
    text = """
    [[nodes]]
    name = "left"
    host = {address = "10.0.0.5", user = "admin", inner = "192.168.0.5"}
    [[nodes]]
    name = "right"
    [nodes.host]
    address = "vm.example"
    port = 2222
    """
    left, right = topologies.from_toml(text).nodes
    assert left.host == HostSpec("10.0.0.5", user="admin", inner="192.168.0.5")
    assert right.host == HostSpec("vm.example", 2222)
    assert drivers.choose("auto", topologies.from_toml(text)).name == "ssh"


def test_sockets_take_the_address_of_a_host_with_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    """Faults of processes probe a node's port there. Only the text of an address has brackets."""
    shape = replicated(3)
    for name in shape.names:
        shape = with_host(shape, name, HostSpec("fd00::5", user="root"))
    run = run_registry.Run("unsaved", "ssh", shape.to_dict(), "check", ProcessId.of(os.getpid()))
    driver = drivers.make(run, shape)
    driver.run = replace(run, facts={"roots": {"node1": "/run"}, "ports": {"node1": [7400, 7480]}})
    monkeypatch.setattr(driver, "state", lambda name: NodeState.RUNNING)
    address = driver.address("node1")
    assert socket.getaddrinfo(address.host, address.ports["status"], flags=socket.AI_NUMERICHOST)
    assert str(address) == driver.peer_address("node1") == driver.reach("node1", 7400) == "[fd00::5]:7400"
