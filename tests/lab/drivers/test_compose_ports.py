"""Services that dial a fixed port of the host reach the run's own node, or the run is refused."""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers.compose import ports as compose_ports
from laila.lab.drivers.compose.file import adapt, normalized
from laila.lab.drivers.process.proxy import port_of, reserve
from laila.testing import Lab
from tests.support.compose_projects import need_engine, running, write
from tests.support.waiting import wait_until

IMAGE = "laila-base:3.15"
FIXED = {"target": 27017, "published": "27018", "protocol": "tcp"}


def reference(directory: Path, app: dict[str, Any], port: dict[str, Any] = FIXED, **more: Any) -> str:
    db = {"ports": [port], "networks": {"back": {"aliases": ["db.internal"], "ipv4_address": "10.5.0.7"}}}
    table = normalized({"services": {"db": db, "app": app}, **more})
    return compose_ports.host_reference(table, str(directory), "engine.example.org")


@pytest.fixture(autouse=True)
def _machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(compose_ports, "gethostname", lambda: "laptop.lan")


@pytest.mark.parametrize(
    ("app", "found"),
    [
        ({"extra_hosts": ["outer=host-gateway"]}, "host-gateway"),
        ({"environment": {"URL": "mongodb://host.docker.internal/"}}, "host.docker.internal"),
        ({"command": ["join", "172.17.0.1:27018"]}, "172.17.0.1"),
        ({"healthcheck": {"test": ["CMD", "ping", "host.containers.internal"]}}, "host.containers.internal"),
        ({"environment": {"PEER": "laptop"}}, "laptop"),
        ({"environment": {"PEER": "laptop:27018"}}, "laptop:27018"),
        ({"environment": {"PEER": "engine.example.org"}}, "engine.example.org"),
        ({"environment": {"PEER": "dev.example.com:27018"}}, "dev.example.com:27018"),
        ({"environment": {"ADVERTISED_LISTENERS": "IN://db:1,OUT://localhost:27018"}}, "localhost:27018"),
        ({"command": ["--advertise-addr", "127.0.0.1:27018"]}, "127.0.0.1:27018"),
        ({"network_mode": "host"}, "the host's network"),
    ],
)
def test_references_to_the_host_are_found(tmp_path: Path, app: dict[str, Any], found: str) -> None:
    assert reference(tmp_path, app).endswith(f" {found}")
    assert reference(tmp_path, app, {"target": 27017}) == "", "there is no fixed port to keep"


@pytest.mark.parametrize(
    "value",
    ["db:27018", "db.internal:27018", "10.5.0.7:27018", "localhost:27018", "127.0.0.1:27018", "0.0.0.0:27018",
     "example.com:443", "172.17.0.12", "224.0.0.251", "255.255.255.255", "1.2.3.400", "my laptop"],
)  # fmt: skip
def test_other_addresses_let_the_ports_move(tmp_path: Path, value: str) -> None:
    assert reference(tmp_path, {"environment": {"PEER": value}}) == ""


def test_an_address_of_this_machine_is_a_reference(tmp_path: Path) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as probe:
        if probe.connect_ex(("198.51.100.1", 9)):  # it only chooses a route, and sends nothing
            pytest.skip("this machine has no address besides loopback")
        address = probe.getsockname()[0]
    assert reference(tmp_path, {"environment": {"HOST_IP": address}}).endswith(address)


def test_the_files_of_a_service_are_searched(tmp_path: Path) -> None:
    file = tmp_path / "conf" / "deep" / "members.js"
    file.parent.mkdir(parents=True)
    file.write_text('rs.add("host.docker.internal:27018")')
    config = {"configs": [{"source": "members"}]}
    found = f"{file}, a file of app, contains host.docker.internal"
    for source in (file, tmp_path / "conf"):
        assert reference(tmp_path, {"volumes": [{"type": "bind", "source": str(source)}]}) == found
    assert reference(tmp_path, {"build": {"context": str(tmp_path)}}) == found
    assert reference(tmp_path, config, configs={"members": {"file": str(file)}}) == found
    assert reference(tmp_path, config, configs={"members": {"content": "peers:\nhost.docker.internal"}})
    outside = [{"type": "bind", "source": str(one)} for one in (tmp_path / "conf", tmp_path / "missing")]
    assert reference(tmp_path / "project", {"volumes": outside}) == ""
    assert reference(tmp_path / "docker", {"build": {"context": str(tmp_path)}}) == found, "`context: ..`"


def test_only_fixed_ports_are_kept() -> None:
    table = normalized({"services": {"db": {"ports": [FIXED, {"target": 80}]}}})
    kept = adapt(table, "run", {}, {"db": {}}, publish=27017, keep_ports=True)["services"]["db"]["ports"]
    assert kept == [FIXED, {"target": 80, "protocol": "tcp", "host_ip": "127.0.0.1"}]


def topology(folder: Path, port: int) -> Path:
    need_engine(IMAGE)
    service = (
        f'image: "{IMAGE}", init: true, command: [python3, -m, http.server, "8000"], ports: ["{port}:8000"], '
        'extra_hosts: ["host.docker.internal:host-gateway"]'
    )
    return write(folder, f"services:\n  web: {{{service}}}\n")


@pytest.mark.container
def test_a_port_of_the_users_own_program_is_refused_before_a_service_starts(tmp_path: Path) -> None:
    with socket.create_server(("", 0)) as own:
        why = (
            f"another program has the host's port {port_of(own)}, which web publishes.* contain host-gateway"
        )
        with pytest.raises(LabError, match=why), running(topology(tmp_path, port_of(own))):
            pass


@pytest.mark.container
@pytest.mark.thorough
def test_a_node_that_dials_the_host_reaches_this_run_and_a_second_run_is_refused(tmp_path: Path) -> None:
    with reserve() as free:
        port = port_of(free)
    file = topology(tmp_path, port)
    ask = (
        f"import urllib.request; urllib.request.urlopen('http://host.docker.internal:{port}/mark', timeout=5)"
    )
    with Lab.start(str(file), out=tmp_path) as lab:
        web = lab.nodes["web"]
        wait_until(lambda: web.exec("python3", "-c", ask) and "GET /mark" in web.logs(), "its own request")
        web.kill()
        why = f"the container laila-{lab.driver.run.run_id}-web-1 has the host's port {port}"
        with pytest.raises(LabError, match=why), running(file):
            pass


def test_the_labs_own_source_is_no_reference(tmp_path: Path) -> None:
    """Our compose files build from the checkout, which has the list of the host's names, and tests of it."""
    assert reference(tmp_path, {"build": {"context": str(Path(__file__).parents[3])}}) == ""
