"""Containers behave behind their relays as they do without them, and can come back at another address."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from laila.lab.drivers.capabilities import AddressChanges
from laila.testing import Lab
from tests.support.compose_projects import need_engine
from tests.support.waiting import wait_until

pytestmark = pytest.mark.container
IMAGE = "laila-base:3.15"
SERVER = """
import signal, socket
with socket.create_server(("", 8000)) as listener:
    link = listener.accept()[0]
link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
for option in socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT:
    link.setsockopt(socket.IPPROTO_TCP, option, 1)
link.sendall(b".")
try:
    link.recv(1)
except OSError as error:
    print(repr(error), flush=True)
signal.pause()
"""
CLIENT = """
import os, socket, time
while (link := socket.socket()).connect_ex(("server", 8000)):
    time.sleep(0.05)
link.recv(1)
print("second connection:", os.strerror(socket.socket().connect_ex(("server", 8000))), flush=True)
time.sleep(3600)
"""
HOLD = """
import socket
listener, links = socket.create_server(("", 8000)), []
while True:
    links.append(listener.accept()[0])
"""
REDIAL = """
import socket, time
while True:
    try:
        with socket.create_connection(("hold", 8000), 0.1) as link:
            link.settimeout(None)
            print("connected", flush=True)
            link.recv(1)
    except OSError:
        time.sleep(0.02)
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    need_engine(IMAGE)
    directory = tmp_path_factory.mktemp("relay")
    services = {
        "server": {"image": IMAGE, "command": ["python3", "-ISc", SERVER]},
        "client": {"image": IMAGE, "command": ["python3", "-ISc", CLIENT], "depends_on": ["server"]},
        "hold": {"image": IMAGE, "command": ["python3", "-ISc", HOLD]},
        "redial": {"image": IMAGE, "command": ["python3", "-ISc", REDIAL], "depends_on": ["hold"]},
    }
    (directory / "compose.yaml").write_text(json.dumps({"services": services}))
    (directory / "app.toml").write_text('compose = "compose.yaml"\n')
    with Lab.start(str(directory / "app.toml"), out=directory, faults="drop-reply@server") as started:
        yield started


def log_of(lab: Lab, node: str) -> str:
    return lab.controller.driver.logs(node).decode()


def test_the_relay_resets_nothing_accepts_nothing_and_answers_no_keepalive(lab: Lab) -> None:
    assert wait_until(lambda: log_of(lab, "client")) == "second connection: Connection refused\n"
    assert lab.controller.interception.in_use
    assert (lab.controller.interception.begin(lab.nodes), log_of(lab, "server")) == (0, "")
    with lab.fault("partition@client/server"):
        assert "TimeoutError" in wait_until(lambda: log_of(lab, "server"))


@pytest.mark.parametrize("fault", ["kill", "new-address"])
def test_a_restart_resets_no_connection_to_the_new_process(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    interception, resets = lab.controller.interception, []
    begin = interception.begin

    def begin_late(nodes: list[str]) -> None:
        wait_until(lambda: ":1F40 " in lab.nodes["hold"].exec("cat", "/proc/net/tcp").stdout.decode())
        time.sleep(0.5)  # the client dials several times
        resets.append(begin(nodes))

    connections = wait_until(lambda: log_of(lab, "redial").count("connected"))
    monkeypatch.setattr(interception, "begin", begin_late)
    with lab.fault(f"{fault}@hold"):
        pass
    wait_until(lambda: log_of(lab, "redial").count("connected") > connections)
    assert resets == [0]


def test_a_node_may_exit_while_the_relays_begin(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    interception = lab.controller.interception
    intercept = interception.intercept_node

    def exit_first(node: str, *arguments: Any) -> int:
        if node == "redial":
            lab.controller.driver.kill(node)
            wait_until(lambda: interception._agents[node].stale)
        return intercept(node, *arguments)

    monkeypatch.setattr(interception, "intercept_node", exit_first)
    assert interception.begin(lab.nodes) == 0


@pytest.mark.thorough
def test_a_node_comes_back_at_another_address(lab: Lab) -> None:
    changes = lab.controller.driver.require(AddressChanges)
    before = changes.addresses("client")
    with lab.fault("new-address@client"):
        pass
    assert changes.addresses("client").keys() == before.keys()
    assert changes.addresses("client") != before
