"""The fault agent in networks of its own: three namespaces on a bridge, real packets, an end that undoes everything."""

from __future__ import annotations

import itertools
import json
import math
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers import run_registry
from laila.lab.drivers.client_connection import RemoteClient
from laila.lab.drivers.docker import fault_agents
from laila.lab.faults.link_faults import NEW, OPEN, REJECT
from laila.lab.remote import supervisor
from laila.lab.remote.fault_agent.packet_queue import HOLD, QueueProcess
from laila.lab.remote.fault_agent.probes import PROBE_PORTS
from laila.lab.remote.fault_agent.system import AgentError
from tests.support.waiting import wait_until

RUN = run_registry.new_run_id()


def _needs() -> str:
    if why := fault_agents.no_privileges_reason():
        return why
    missing = [
        name for name in ("ip", "iptables", "unshare", "nsenter", "setpriv") if shutil.which(name) is None
    ]
    return f"there is no {', '.join(missing)}" if missing else ""


pytestmark = [
    pytest.mark.real,
    pytest.mark.skipif(bool(_needs()), reason=f"namespaces cannot be made here: {_needs()}"),
]


class Place:
    """A namespace with an address, held open by a process that does nothing."""

    def __init__(self, number: int) -> None:
        self.ip = f"10.77.0.{number}"
        self.ip6 = f"fd77::{number}"
        # Disks of other tests, which were mounted just now, must not be held by this one.
        let_go = "awk '$1 ~ /loop/ {print $2}' /proc/mounts | xargs -r umount -l"
        self.process = subprocess.Popen(
            ["unshare", "-n", "-m", "sh", "-c", f"{let_go}; echo here; exec sleep 600"],
            stdout=subprocess.PIPE,
        )
        assert self.process.stdout is not None
        self.process.stdout.readline()
        self.pid = self.process.pid

    def run(self, *args: str) -> str:
        done = subprocess.run(
            ["nsenter", "-t", str(self.pid), "-n", "-m", *args], capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{args}: {done.stderr}"
        return done.stdout

    def plug(self, switch: Place, number: int) -> None:
        """A cable to the bridge."""
        port = f"port{number}"
        switch.run("ip", "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", str(self.pid))
        switch.run("ip", "link", "set", port, "master", "bridge", "up")
        self.run("ip", "address", "add", f"{self.ip}/24", "dev", "eth0")
        self.run("ip", "address", "add", f"{self.ip6}/64", "dev", "eth0", "nodad")
        for device in ("eth0", "lo"):
            self.run("ip", "link", "set", device, "up")

    def rules(self) -> str:
        """All that faults can leave in this network."""
        lines = self.run("sh", "-ec", "iptables-save; ip6tables-save").splitlines()
        return "\n".join(line for line in lines if re.match(r"-A |:\S+ - ", line))  # rules, and added chains

    def end(self) -> None:
        self.process.kill()
        self.process.wait()
        assert self.process.stdout is not None
        self.process.stdout.close()


class Agent(RemoteClient):
    """An agent in a place, on this host as the drivers start it."""

    def __init__(self, place: Place, *, lease: float = 0.0, run: str = RUN) -> None:
        self.place = place
        self.channel: Any = fault_agents.start_on_host(place.pid, run, lease=lease)
        super().__init__(self.channel, "a place")
        self.pid = int(self.must("hello")["pid"])

    def filter(self, fault: str, *rules: str) -> None:
        self.must("filter", fault=fault, rules=rules)

    def drop(self, fault: str, *ips: str) -> None:
        self.filter(fault, *(f"{side} {ip} -j DROP" for side in ("-s", "-d") for ip in ips))

    def sink(self) -> int:
        return int(self.must("sink")["port"])

    def dials(self, other: Agent, within: float = 0.2, **args: Any) -> str:
        aim = {"host": other.place.ip, "port": other.sink(), "trips": 1, "within": within, **args}
        return str(self.must("probe", **aim)["outcome"])

    def trip(self, other: Agent) -> float:
        """The mean of some round trips, in milliseconds."""
        args = {"host": other.place.ip, "port": other.sink(), "trips": 3, "within": 5}
        return statistics.fmean(self.must("probe", timeout=30, **args)["trips"]) * 1000

    def kbit(self, other: Agent, nbytes: int) -> float:
        args = {"host": other.place.ip, "port": other.sink(), "trips": 1, "bytes": nbytes, "within": 20}
        (took,) = self.must("probe", timeout=50, **args)["trips"]
        return float(nbytes * 8 / 1000 / took)

    def carries(self, other: Agent, nbytes: int, least: float, most: float = math.inf) -> None:
        """A busy machine only lowers the kbit/s, so no probe may exceed `most`, and one must exceed `least`."""

        def reached() -> bool:
            rate = self.kbit(other, nbytes)
            assert rate < most
            return rate > least

        wait_until(reached, f"more than {least} kbit/s")

    def end(self, number: signal.Signals) -> None:
        os.kill(self.pid, number)
        self.close()

    def packets(self, fault: str) -> int:
        return int(self.must("counters", fault=fault)["packets"])


@pytest.fixture(scope="module")
def places() -> Iterator[list[Place]]:
    """Three that reach each other."""
    switch, *found = (Place(number) for number in range(4))
    try:
        switch.run("ip", "link", "add", "bridge", "type", "bridge")
        switch.run("ip", "link", "set", "bridge", "up")
        for number, place in enumerate(found, 1):
            place.plug(switch, number)
        yield found
    finally:
        for place in (switch, *found):
            place.end()


@pytest.fixture
def clean(places: list[Place]) -> Iterator[None]:
    """A test leaves no rules."""
    yield
    supervisor.end_agents(RUN)
    assert [place.rules() for place in places] == [""] * len(places)


@pytest.fixture(scope="module")
def shared_agents(places: list[Place]) -> Iterator[list[Agent]]:
    """They belong to another run than the agents that tests start and end."""
    agents = [Agent(place, run=f"{RUN}-shared") for place in places]
    yield agents
    for agent in agents:
        agent.close()


@pytest.fixture
def crew(shared_agents: list[Agent], clean: None) -> Iterator[list[Agent]]:
    """An agent in each place."""
    yield shared_agents
    for agent in shared_agents:
        for fault in agent.must("hello")["faults"]:
            agent.must("clear", fault=fault)


# -- what it does to packets


def test_a_dropped_peer_is_silent_both_ways_and_the_others_are_not(crew: list[Agent]) -> None:
    a, b, c = crew
    a.drop("cut1", b.place.ip)
    assert [a.dials(b), b.dials(a)] == ["timed out", "timed out"]
    assert [arrived(a, b, "out00000"), arrived(b, a, "in000000")] == [0, 0]
    assert [a.dials(c, 5), c.dials(a, 5), b.dials(c, 5)] == ["connected"] * 3
    assert a.packets("cut1") >= 2
    assert a.must("left")["faults"] == ["cut1"]
    for _ in range(2):  # once more is no error
        a.must("clear", fault="cut1")
        assert a.must("left")["faults"] == []
    assert a.dials(b, 5) == "connected"


def test_a_peer_with_an_ipv6_address_is_dropped_there_too(crew: list[Agent]) -> None:
    a, b, _ = crew
    assert a.dials(b, 5, host=b.place.ip6) == "connected"
    a.drop("six", b.place.ip, b.place.ip6)
    assert [a.dials(b, host=b.place.ip6), a.dials(b)] == ["timed out", "timed out"]


def test_one_direction_is_dropped_and_the_other_is_not(crew: list[Agent]) -> None:
    a, b, _ = crew
    a.filter("way", f"-s {b.place.ip} -j DROP")
    assert arrived(a, b, "waytoooo", least=lambda: 100) == 100
    assert arrived(b, a, "wayfroom") == 0


def test_the_sinks_of_two_agents_in_one_network_have_probe_ports(crew: list[Agent]) -> None:
    second = Agent(crew[0].place)
    try:
        assert [crew[0].sink(), second.sink()] == list(PROBE_PORTS[:2])
        assert crew[1].dials(second, 5) == "connected"
    finally:
        second.close()


def arrived(near: Agent, far: Agent, tag: str, count: int = 100, least: Callable[[], int] = lambda: 0) -> int:
    """`least` are waited for: the thread that counts may get no processor for longer than the pause here."""
    near.must("burst", host=far.place.ip, port=far.sink(), tag=tag, count=count)
    wait_until(lambda: far.must("sink", tag=tag)["arrived"] >= least(), "the datagrams")
    seen = -1
    while (now := int(far.must("sink", tag=tag)["arrived"])) != seen:
        seen = now
        time.sleep(0.1)
    return seen


def test_some_packets_are_dropped_at_random(crew: list[Agent]) -> None:
    a, b, _ = crew
    b.filter("loss", f"-s {a.place.ip} -m statistic --mode random --probability 0.3 -j DROP")
    lost = 2000 - arrived(a, b, "lossloss", 2000, least=lambda: 2000 - b.packets("loss"))
    assert 480 < lost < 720, "30 % of 2000, six deviations more or less"
    assert b.packets("loss") == lost


def test_new_connections_are_refused_and_open_ones_keep_working(crew: list[Agent]) -> None:
    a, b, _ = crew
    assert a.dials(b, 5, connection=1) == "connected"
    b.filter("no", f"-s {a.place.ip} -p tcp {NEW} {REJECT}")
    assert a.dials(b, 5) == "refused"
    assert b.dials(a, 5) == "connected"
    assert a.dials(b, 5, connection=1) == "connected"
    a.must("hang_up", connection=1)


def test_one_connection_is_reset_at_both_ends_by_its_ports(crew: list[Agent]) -> None:
    a, b, _ = crew
    wait_until(lambda: not b.must("connections")["connections"], "earlier connections to close")
    assert [a.dials(b, 5, connection=number) for number in (1, 2)] == ["connected"] * 2
    standing = b.must("connections")["connections"]
    assert [(own, port, peer) for own, port, peer, _ in standing] == [(b.place.ip, b.sink(), a.place.ip)] * 2
    near, far, rule = b.sink(), standing[0][3], f"{OPEN} {REJECT}"
    b.filter(
        "rst",
        f"-s {a.place.ip} -p tcp --sport {far} --dport {near} {rule}",
        f"-d {a.place.ip} -p tcp --sport {near} --dport {far} {rule}",
    )
    message = [a.dials(b, 5, connection=number) for number in (1, 2)]
    for number in (1, 2):
        a.call("hang_up", connection=number)
    assert sorted(message) == ["connected", "connected, then reset"]
    assert a.dials(b, 5) == "connected"


def test_packets_from_one_peer_are_late_and_those_from_another_are_not(crew: list[Agent]) -> None:
    a, b, c = crew
    a.must("hold", fault="late", rules=[f"-s {b.place.ip} {HOLD}"], ms=80)
    assert a.trip(b) > 75
    assert b.trip(a) > 75, "what asks is late too"
    wait_until(lambda: max(a.trip(b), b.trip(a)) < 400, "round trips without a further delay")
    wait_until(lambda: max(a.trip(c), c.trip(a), b.trip(c)) < 40, "the others to be quick")
    assert a.packets("late") > 12
    a.must("clear", fault="late")
    wait_until(lambda: a.trip(b) < 40, "it to be over")


def test_a_late_link_is_not_a_narrow_one(crew: list[Agent]) -> None:
    a, b, _ = crew
    b.must("hold", fault="late", rules=[f"-s {a.place.ip} {HOLD}"], ms=40)
    a.carries(b, 4_000_000, 4000)


RECEIVER = """
import json, socket, sys
taker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); taker.bind(("", 7007)); taker.settimeout(10)
print("ready", flush=True)
print(json.dumps([int(taker.recv(100)) for _ in range(300)]))
"""
SENDER = """
import socket, sys, time
out = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
for n in range(300): out.sendto(b"%d" % n, (sys.argv[1], 7007)); time.sleep(0.001)
"""


def test_a_flow_with_jitter_keeps_its_order(crew: list[Agent], places: list[Place]) -> None:
    a, b, _ = places
    crew[1].must("hold", fault="shaky", rules=[f"-s {a.ip} {HOLD}"], ms=30, jitter_ms=30)
    args = ["nsenter", "-t", str(b.pid), "-n", sys.executable, "-c", RECEIVER]
    with subprocess.Popen(args, stdout=subprocess.PIPE, text=True) as receiver:
        assert receiver.stdout is not None
        assert receiver.stdout.readline() == "ready\n"
        a.run(sys.executable, "-c", SENDER, b.ip)
        assert json.loads(receiver.communicate(timeout=90)[0]) == list(range(300))


def test_traffic_flows_again_when_the_holder_of_packets_dies(crew: list[Agent]) -> None:
    a, b, _ = crew
    did = a.must("hold", fault="late", rules=[f"-s {b.place.ip} {HOLD}"], ms=150)
    assert a.trip(b) > 145
    os.kill(did["holder"], signal.SIGKILL)
    wait_until(lambda: a.trip(b) < 100, "packets to pass")


def test_a_warning_of_the_system_is_not_a_failure_of_the_holder(monkeypatch: pytest.MonkeyPatch) -> None:
    warns = "echo 'ERROR: ld.so: object gone.so cannot be preloaded: ignored.' >&2; echo ready; exec cat"
    monkeypatch.setattr(
        "laila.lab.remote.fault_agent.packet_queue.child", lambda *args: ["timeout", "20", "sh", "-c", warns]
    )
    QueueProcess(1, 0.1).end()
    monkeypatch.setattr(
        "laila.lab.remote.fault_agent.packet_queue.child",
        lambda *args: ["sh", "-c", "echo one; echo 'no such queue'"],
    )
    with pytest.raises(AgentError, match="here: no such queue$"):
        QueueProcess(1, 0.1)


def test_one_peer_gets_little_and_another_all(crew: list[Agent]) -> None:
    a, b, c = crew
    a.must("hold", fault="thin", rules=[f"-d {b.place.ip} {HOLD}"], kbit=800)
    a.carries(b, 100_000, 300, 1100)
    a.carries(c, 1_000_000, 5000)
    b.carries(a, 1_000_000, 5000)
    assert a.packets("thin") > 10


def test_faults_on_one_network_do_not_disturb_each_other(crew: list[Agent]) -> None:
    a, b, c = crew
    a.must("hold", fault="thin1", rules=[f"-d {b.place.ip} {HOLD}"], kbit=800)
    a.must("hold", fault="thin2", rules=[f"-d {c.place.ip} {HOLD}"], kbit=4000)
    a.must("hold", fault="late1", rules=[f"-s {b.place.ip} {HOLD}"], ms=60)
    assert a.trip(b) > 55
    a.carries(b, 100_000, 300, 1100)
    a.carries(c, 500_000, 1500, 5500)
    a.must("clear", fault="thin1")
    a.carries(b, 500_000, 1500)
    a.carries(c, 500_000, 1500, 5500)
    assert a.must("left")["faults"] == ["late1", "thin2"]


# -- what it does to mounts


@pytest.fixture
def directory(places: list[Place], tmp_path: Path) -> str:
    """One that is a mount of the place alone, with a file."""
    path = tmp_path / "a state"
    path.mkdir()
    (path / "file").write_text("kept", encoding="utf-8")
    places[0].run("mount", "--bind", str(path), str(path))
    return str(path)


def test_a_directory_is_covered_for_one_node_alone(
    crew: list[Agent], places: list[Place], directory: str
) -> None:
    a = crew[0]
    a.must("cover", fault="gone", path=directory)
    assert a.must("mounts", path=directory)["depth"] == 2
    assert places[0].run("ls", directory) == ""
    with pytest.raises(AssertionError, match="Read-only file system"):
        places[0].run("touch", f"{directory}/new")
    assert Path(directory, "file").read_text(encoding="utf-8") == "kept", "nobody else sees it"
    a.must("uncover", path=directory, depth=1)
    assert a.must("mounts", path=directory)["depth"] == 1
    assert places[0].run("cat", f"{directory}/file") == "kept"
    a.must("uncover", path=directory, depth=1)
    assert a.must("mounts", path=directory)["depth"] == 1, "once more is no error"


def test_a_directory_is_read_only_until_it_is_cleared(
    crew: list[Agent], places: list[Place], directory: str
) -> None:
    a = crew[0]
    a.must("remount", fault="ro", path=directory)
    assert a.must("mounts", path=directory)["depth"] == 2
    assert places[0].run("cat", f"{directory}/file") == "kept"
    with pytest.raises(AssertionError, match="Read-only file system"):
        places[0].run("touch", f"{directory}/new")
    a.must("clear", fault="ro")
    assert a.must("mounts", path=directory)["depth"] == 1
    places[0].run("touch", f"{directory}/new")


@pytest.mark.parametrize("act", ["cover", "remount"])
def test_what_is_mounted_goes_with_the_agent(
    clean: None, places: list[Place], directory: str, act: str
) -> None:
    agent = Agent(places[0])
    agent.must(act, fault="m1", path=directory)
    agent.close()
    places[0].run("touch", f"{directory}/new")


def test_another_agent_uncovers_what_a_killed_one_left(
    clean: None, places: list[Place], directory: str
) -> None:
    first = Agent(places[0])
    first.must("cover", fault="m2", path=directory)
    first.end(signal.SIGKILL)
    assert places[0].run("ls", directory) == ""
    second = Agent(places[0])
    second.must("uncover", path=directory, depth=1)
    assert second.must("mounts", path=directory)["depth"] == 1
    second.close()
    assert places[0].run("cat", f"{directory}/file") == "kept"


# -- how it ends


def break_all(agent: Agent, peer: str) -> None:
    """Every kind of thing that it does to packets."""
    agent.drop("e1", peer)
    agent.must("hold", fault="e2", rules=[f"-d {peer} {HOLD}"], kbit=500)
    agent.must("hold", fault="e3", rules=[f"-s {peer} {HOLD}"], ms=50)
    assert agent.must("hello")["faults"] == ["e1", "e2", "e3"]


@pytest.mark.parametrize("how", ["end of input", "SIGTERM", "SIGHUP", "SIGINT", "lease"])
@pytest.mark.thorough(but=["end of input", "SIGTERM", "lease"])
def test_everything_is_undone_at_its_end(places: list[Place], clean: None, how: str) -> None:
    agent = Agent(places[0], lease=60.0 if how == "lease" else 0.0)
    break_all(agent, places[1].ip)
    assert places[0].rules() != ""
    if how == "lease":
        agent.must("lease", seconds=0.1)
    if how.startswith("SIG"):
        os.kill(agent.pid, signal.Signals[how])
    if how == "end of input":
        agent.close()
    wait_until(lambda: places[0].rules() == "", "it to undo everything")
    agent.close()


def test_a_lease_that_is_renewed_does_not_run_out(places: list[Place], clean: None) -> None:
    agent = Agent(places[0], lease=2.0)
    agent.must("lease", seconds=60.0)
    assert agent.must("hello")["lease"] == 60.0
    agent.drop("kept", places[1].ip)
    time.sleep(2.5)
    assert "LAILA-kept" in places[0].rules()
    agent.must("lease", seconds=0.1)
    wait_until(lambda: agent.gone, "it to end")
    agent.close()


def test_a_detached_agent_goes_on_until_its_time(places: list[Place], clean: None) -> None:
    for seconds in (1, 6, 48):  # a busy machine may not look before the first of them are over
        agent = Agent(places[0])
        break_all(agent, places[1].ip)
        agent.must("detach", seconds=seconds)
        began = time.monotonic()
        agent.close()  # does not wait for it
        goes_on = "LAILA-e3" in places[0].rules() and len(supervisor.agents_of(RUN)) >= 1
        looked = time.monotonic() - began
        wait_until(lambda: places[0].rules() == "", "its time to be over", 60)
        wait_until(lambda: not supervisor.agents_of(RUN), "it to end")
        if looked < seconds:
            break
    assert goes_on


def test_another_agent_clears_what_a_killed_one_left(places: list[Place], clean: None) -> None:
    agent = Agent(places[0])
    break_all(agent, places[1].ip)
    agent.end(signal.SIGKILL)
    assert places[0].rules() != "", "nobody has undone it"
    second = Agent(places[0])
    assert second.must("left")["faults"] == ["e1", "e2", "e3"]
    for fault in ("e1", "e2", "e3"):
        second.must("clear", fault=fault)
    assert places[0].rules() == ""
    second.close()


def test_it_says_when_what_it_was_started_for_is_gone() -> None:
    place = Place(9)
    agent = Agent(place)
    place.end()
    assert agent.must("hello")["alive"] is False
    with pytest.raises(LabError, match="has exited"):
        agent.must("cover", fault="x", path="/tmp")  # noqa: S108  of a namespace that is gone
    agent.close()


def test_no_agent_where_there_is_no_such_process() -> None:
    place = Place(9)
    place.end()
    channel = fault_agents.start_on_host(place.pid, RUN)
    assert list(channel.lines()) == []
    assert f"cannot enter the net namespace of process {place.pid}: No such file" in channel.stderr()
    assert channel.close() == 2


# -- bad input

BAD: tuple[Any, ...] = (
    {"op": "nope"},
    {"op": None},
    [],
    "text",
    7,
    {"op": "filter"},
    {"op": "filter", "fault": "UPPER", "rules": ["-s 10.0.0.1 -j DROP"]},
    {"op": "filter", "fault": "a b; reboot", "rules": ["-s 10.0.0.1 -j DROP"]},
    {"op": "filter", "fault": "ok", "rules": []},
    {"op": "filter", "fault": "ok", "rules": [7]},
    {"op": "filter", "fault": "ok", "rules": ["-j DROP"]},
    {"op": "filter", "fault": "ok", "rules": ["-s 10.0.0.1 -j DROP\n-A INPUT -j DROP"]},
    {"op": "filter", "fault": "ok", "rules": ["-s 10.0.0.1 -j EXPLODE"]},
    {"op": "filter", "fault": "ok", "rules": "-s 10.0.0.1 -j DROP"},
    {"op": "hold", "fault": "ok", "rules": [f"-s 10.0.0.1 {HOLD}"], "kbit": True},
    {"op": "hold", "fault": "ok"},
    {"op": "hold", "fault": "ok", "rules": [f"-s 10.0.0.1 {HOLD}"], "ms": -1},
    {"op": "hold", "fault": "ok", "rules": [f"-s 10.0.0.1 {HOLD}"], "ms": float("nan")},
    {"op": "hold", "fault": "ok", "rules": ["-s 10.0.0.1 -j DROP\n-A INPUT -j DROP"], "ms": 5},
    {"op": "hold", "fault": "ok", "rules": f"-s 10.0.0.1 {HOLD}", "ms": 5},
    {"op": "cover", "fault": "ok", "path": "relative"},
    {"op": "cover", "fault": "ok", "path": "/no/such/place"},
    {"op": "remount", "fault": "ok", "path": "/no\0such"},
    {"op": "uncover", "path": "/", "depth": -1},
    {"op": "probe", "host": "10.77.0.2", "port": 0},
    {"op": "hang_up", "connection": 99},
    {"op": "hang_up", "connection": [1]},
    {"op": "burst", "host": "10.77.0.2", "port": 9, "tag": "short"},
    {"op": "lease", "seconds": "soon"},
    {"op": "detach"},
)


def test_bad_requests_are_answered_and_change_nothing(places: list[Place], clean: None) -> None:
    channel = fault_agents.start_on_host(places[0].pid, RUN)
    lines = channel.lines()
    for request in BAD:
        channel.send(json.dumps(request).encode())
        answer = json.loads(next(lines))
        assert answer["ok"] is False, request
        assert answer["error"]["message"], request
        assert answer["error"]["code"] != "AgentError", (request, answer)
    for garbage in (b"\xff\xfe garbage", b"{", b"[" * 100_000, b"x" * 3_000_000, b""):
        channel.send(garbage)
        assert json.loads(next(lines))["ok"] is False
    assert places[0].rules() == ""
    channel.send(b'{"id": 5, "op": "hello"}')
    assert json.loads(next(lines))["id"] == 5
    assert channel.close() == 0


def test_answers_are_told_apart_when_many_are_asked_at_once(crew: list[Agent]) -> None:
    a, b, _ = crew
    tags = ["".join(some) for some in itertools.islice(itertools.permutations("abcdefgh"), 40)]
    for tag in tags:
        b.must("sink", tag=tag)
    counted = [arrived(a, b, tag, count, lambda count=count: count) for count, tag in enumerate(tags[:5], 1)]
    assert counted == [1, 2, 3, 4, 5]


def test_the_probe_reports_whether_each_feature_is_available() -> None:
    found = fault_agents.missing_host_features()
    assert set(found) == {"drop", "reject", "chance", "delay", "shape"}
    assert found["drop"] == ""


def test_the_trial_names_the_right_that_is_missing() -> None:
    without = subprocess.run(
        ["setpriv", "--bounding-set=-all", "--", *fault_agents.AGENT, "--try"],
        capture_output=True,
        text=True,
        check=True,
    )
    message = json.loads(without.stdout)
    assert all("no permission" in why for why in message.values()), message


def test_the_trial_names_the_program_that_is_missing() -> None:
    place = Place(9)
    try:
        place.run("mount", "-t", "tmpfs", "none", "/usr/sbin")
        message = json.loads(place.run(*fault_agents.AGENT, "--try"))
        assert message["drop"] == message["shape"] == "iptables is not installed; install iptables"
    finally:
        place.end()
