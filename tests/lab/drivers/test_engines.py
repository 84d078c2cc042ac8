"""The choice of the engine, the differences of podman, and the addresses of containers, on fake engines."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab import drivers, faults
from laila.lab.drivers import node_cache, run_registry
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.compose import health
from laila.lab.drivers.compose import project as compose_project
from laila.lab.drivers.docker import containers, endpoint, engine, podman
from laila.lab.drivers.docker.endpoint import EngineEndpoint
from laila.lab.run import persistent_labs
from laila.lab.run.lab import register
from laila.promises.builtin_topologies import replicated
from tests.support.compose_projects import ROOT, need_engine
from tests.support.fake_engine import FakeEngine

Start = Callable[..., FakeEngine]


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty configuration of docker, and no variable that names an engine."""
    for name in ("HOST", "CONTEXT", "TLS", "TLS_VERIFY", "CERT_PATH"):
        monkeypatch.delenv(f"DOCKER_{name}", raising=False)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    return tmp_path


@pytest.fixture
def start(config: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Starts fake engines. The last one is the default engine of this machine, which has no firewall."""
    monkeypatch.setattr(podman, "firewall_rules", list)
    with ExitStack() as stack:

        def started(kind: str = "docker", **info: Any) -> FakeEngine:
            folder = stack.enter_context(tempfile.TemporaryDirectory())  # the path of a socket must be short
            fake = stack.enter_context(closing(FakeEngine(Path(folder) / "socket", kind, **info)))
            monkeypatch.setattr(endpoint, "DEFAULT_HOST", fake.host)
            return fake

        yield started


def add_context(config: Path, name: str, host: str, *, current: bool = False, skip: bool = False) -> Path:
    """Write a context as `docker context create` does. Returns the directory for its TLS files."""
    key = hashlib.sha256(name.encode()).hexdigest()
    (config / "contexts" / "meta" / key).mkdir(parents=True)
    meta = {"Name": name, "Metadata": {}, "Endpoints": {"docker": {"Host": host, "SkipTLSVerify": skip}}}
    (config / "contexts" / "meta" / key / "meta.json").write_text(json.dumps(meta))
    if current:
        (config / "config.json").write_text(json.dumps({"currentContext": name}))
    return config / "contexts" / "tls" / key / "docker"


def new_driver() -> closing[Driver]:
    return closing(register(replicated(), "docker", "up"))


# -- contexts


@pytest.fixture
def docker_command() -> None:
    need_engine()


@pytest.mark.container
def test_the_lab_takes_the_engine_of_the_docker_command(
    docker_command: None, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def docker(*words: str) -> str:
        return subprocess.run(
            ["docker", "context", *words], capture_output=True, text=True, check=True
        ).stdout

    def both_take(host: str) -> None:
        theirs = docker("inspect", "--format", "{{.Endpoints.docker.Host}}").strip()
        assert (EngineEndpoint.current().host, theirs) == (host, host)

    for name in ("one", "two"):
        docker("create", name, "--docker", f"host=unix:///{name}.sock")
    both_take("unix:///var/run/docker.sock")
    docker("use", "one")
    both_take("unix:///one.sock")
    for name, host in (("default", "unix:///var/run/docker.sock"), ("two", "unix:///two.sock")):
        monkeypatch.setenv("DOCKER_CONTEXT", name)
        both_take(host)
    monkeypatch.setenv("DOCKER_HOST", "unix:///three.sock")
    both_take("unix:///three.sock")


def test_a_context_works_without_a_config_file(
    start: Start, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted, local = start(), start()
    add_context(config, "mine", wanted.host)
    monkeypatch.setenv("DOCKER_CONTEXT", "mine")
    assert engine.unavailable_reason("image") == ""
    assert ("/images/json" in wanted.asked, local.asked) == (True, [])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('{"currentContext": "gone"}', "the docker context 'gone' is not in .*docker context use NAME"),
        ('{"currentContext": "gon', "config.json cannot be read .*repair it"),
        ('["gone"]', "config.json cannot be read"),
        ('{"currentContext": "off"}', "answers .unix:///off.sock of the docker context 'off': No such file"),
    ],
)
def test_the_local_engine_never_replaces_that_of_a_context(
    start: Start, config: Path, text: str, message: str
) -> None:
    local = start()
    add_context(config, "off", "unix:///off.sock")
    (config / "config.json").write_text(text)
    with pytest.raises(LabError, match=message):
        drivers.choose("docker", replicated())
    assert local.asked == []


def test_a_lab_stays_with_its_engine_when_the_context_changes(start: Start, config: Path) -> None:
    later, first = start(), start()
    with new_driver() as driver:
        run_id = driver.run.run_id
    add_context(config, "later", later.host, current=True)
    with persistent_labs.attached(run_registry.load(run_id)) as again:
        assert again.state("node1") is NodeState.ABSENT
    assert (first.asked[-1], later.asked) == (f"/containers/laila-{run_id}-node1/json", [])


def test_a_context_has_its_own_tls_files(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tls = add_context(config, "far", "tcp://far.example:2376", current=True)
    assert (EngineEndpoint.current().machine, EngineEndpoint.current().tls_options()) == ("far.example", {})
    tls.mkdir(parents=True)
    ca, cert, key = (tls / f"{name}.pem" for name in ("ca", "cert", "key"))
    ca.touch()
    assert EngineEndpoint.current().tls_options() == {"ca_cert": str(ca), "client_cert": None, "verify": True}
    cert.touch()
    monkeypatch.setenv("DOCKER_HOST", "tcp://localhost:2376")
    monkeypatch.setenv("DOCKER_CERT_PATH", str(tls))
    assert (EngineEndpoint.current().machine, EngineEndpoint.current().tls_options()) == ("", {})
    monkeypatch.setenv("DOCKER_TLS_VERIFY", "1")
    assert EngineEndpoint.current().tls_options()["client_cert"] == (str(cert), str(key))


def test_the_authority_of_a_context_counts_more_than_that_of_the_environment(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = add_context(config, "far", "tcp://far.example:2376", current=True) / "ca.pem"
    authority.parent.mkdir(parents=True)
    authority.touch()
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", "/other.pem")
    used = []

    def send(*request: Any, **options: Any) -> None:
        used.append(options["verify"])
        raise OSError("no network")

    monkeypatch.setattr("requests.Session.send", send)
    assert ("no network" in str(engine.unavailable_reason()), used) == (True, [str(authority)])


def test_an_error_has_the_engines_own_words(start: Start) -> None:
    add_container(start())
    with new_driver() as driver, pytest.raises(LabError, match=r"could not read x of node1: no such object$"):
        driver.files.read("node1", "x")


# -- podman

ROOTLESS_DOCKER = {"SecurityOptions": ["name=rootless"]}


@pytest.mark.parametrize(
    ("kind", "info", "oom", "pause"),
    [
        ("docker", {"CgroupVersion": "1"}, "", ""),
        ("podman5", {"Rootless": True}, "", ""),
        ("podman4", {}, "podman 4.3.1 cannot change limits", ""),
        ("podman5", {"Rootless": True, "CgroupVersion": "1"}, "a rootless engine", "a rootless engine"),
        ("podman5", {"Rootless": True, "CgroupDriver": "cgroupfs"}, "a rootless engine", "a rootless engine"),
        ("docker", {**ROOTLESS_DOCKER, "CgroupVersion": "1"}, "a rootless engine", "a rootless engine"),
    ],
)
def test_an_engine_says_which_faults_it_lacks(
    start: Start, kind: str, info: dict[str, Any], oom: str, pause: str
) -> None:
    start(kind, **info)
    with new_driver() as driver:
        for fault, wanted in (("oom", oom), ("pids", oom), ("pause", pause)):
            assert faults.KINDS[fault].unsupported_reason(driver)[: len(wanted) or None] == wanted


@pytest.mark.parametrize(("kind", "info"), [("podman4", {"Rootless": True}), ("docker", ROOTLESS_DOCKER)])
def test_a_rootless_engine_is_recognised(start: Start, kind: str, info: dict[str, Any]) -> None:
    start(kind, **info)
    with closing(engine.connect()) as client:
        assert "rootless" in engine.remote_reason(client)


@pytest.mark.parametrize(("kind", "kept"), [("podman4", False), ("docker", True)])
def test_start_interval_is_removed_where_compose_refuses_it(start: Start, kind: str, kept: bool) -> None:
    start(kind)
    check = {"interval": "5s", "start_interval": "1s"}
    with closing(engine.connect()) as client:
        compose_project.adapt_to_engine({"services": {"db": {"healthcheck": check}, "web": {}}}, client)
    assert list(check) == ["interval", "start_interval"][: 1 + kept]


def test_our_compose_files_have_no_start_interval() -> None:
    lines = [line for file in (ROOT / "compose").glob("*.yaml") for line in file.read_text().splitlines()]
    assert lines
    assert [line for line in lines if "start_interval" in line.partition("#")[0]] == []


DROPS = ["-P FORWARD DROP", "-A FORWARD -j DOCKER-USER"]


@pytest.mark.parametrize(
    ("kind", "rootless", "rules", "blocked"),
    [
        ("podman4", False, DROPS, True),
        ("podman4", False, [*DROPS, f"-A {podman.ACCEPT_RULE}"], False),
        ("podman4", False, ["-P FORWARD ACCEPT"], False),
        ("podman4", True, DROPS, False),
        ("docker", False, DROPS, False),
    ],
)
def test_internal_networks_behind_dockers_firewall_are_refused(
    start: Start, monkeypatch: pytest.MonkeyPatch, kind: str, rootless: bool, rules: list[str], blocked: bool
) -> None:
    start(kind, Rootless=rootless)
    monkeypatch.setattr(podman, "firewall_rules", lambda: rules)
    assert ("iptables -I FORWARD" in drivers.choose("auto", replicated()).reason) is blocked
    with closing(engine.connect()) as client:
        compose_project.adapt_to_engine({"services": {}, "networks": {"open": None}}, client)
        if blocked:
            with pytest.raises(LabError, match="internal networks pass no packets"):
                compose_project.adapt_to_engine(
                    {"services": {}, "networks": {"own": {"internal": True}}}, client
                )


def add_container(fake: FakeEngine, **ports: list[dict[str, str]]) -> dict[str, Any]:
    """Let the engine have one running container under every name. Returns its facts."""
    network = {"Networks": {"own": {"IPAddress": "10.89.0.2"}}, "Ports": ports}
    facts = {
        "Id": "c0ffee" * 10,
        "Name": "/db",
        "Config": {},
        "HostConfig": {"NetworkMode": "bridge"},
        "NetworkSettings": network,
    }
    fake.answers["/containers/.*/json"] = found = {**facts, "State": {"Status": "running", "Pid": 0}}
    return found


@pytest.mark.parametrize("status", ["starting", "reset"])
@pytest.mark.parametrize(("kind", "healthy"), [("podman4", True), ("docker", False)])
def test_podman_is_asked_to_run_health_checks(start: Start, kind: str, healthy: bool, status: str) -> None:
    fake = start(kind)
    state = add_container(fake)["State"]["Health"] = {"Status": status}
    fake.answers["/libpod/containers/.*/healthcheck"] = lambda: state.update(Status="healthy")
    with closing(engine.connect()) as client:
        health.run_health_check(container := client.containers.get("db"))
        assert health.condition_met(container, "service_healthy", "db", 0, 60) is healthy


@pytest.mark.parametrize(
    ("kind", "given", "wanted"),
    [
        ("podman4", "size=8m,uid=1", "nr_blocks=2048,uid=1"),
        ("podman4", "uid=1,size=5000", "uid=1,nr_blocks=2"),
        ("podman5", "size=8m", "size=8m"),
        ("docker", "size=8m", "size=8m"),
    ],
)
def test_a_tmpfs_has_a_limit_that_the_engine_takes(start: Start, kind: str, given: str, wanted: str) -> None:
    start(kind)
    volume = {"driver_opts": {"type": "tmpfs", "device": "tmpfs", "o": given}}
    with closing(engine.connect()) as client:
        compose_project.adapt_to_engine({"services": {}, "volumes": {"small": volume, "plain": None}}, client)
    assert volume["driver_opts"]["o"] == wanted


def test_a_running_program_has_no_exit_code_although_podman_says_0() -> None:
    program = object.__new__(containers.ContainerProgram)
    facts = {"Running": True, "ExitCode": 0}
    program._api, program._id = SimpleNamespace(exec_inspect=lambda _: facts), ""
    assert not program.wait(0)
    facts.update(Running=False, ExitCode=3)
    assert (program.wait(0), program.code()) == (True, 3)


def test_a_container_is_removed_after_those_that_share_its_network(start: Start) -> None:
    fake = start("podman4")
    fake.answers |= {"/containers/json": [{"Id": "node"}, {"Id": "side"}], "/networks": [{"Id": "own"}]}
    fake.answers["/volumes"] = {"Volumes": []}
    for second, name in enumerate(("node", "side")):
        fake.answers[f"/containers/{name}/json"] = {"Id": name, "Created": f"2026-12-26T11:09:0{second}.83Z"}
    with closing(engine.connect()) as client:
        assert [one.id for _, one in engine.labelled(client, engine.RUN_LABEL)] == ["side", "node", "own"]


@pytest.mark.parametrize(
    ("kind", "test", "wanted"),
    [
        ("podman4", ["CMD", "psql", "-c", "SELECT 1"], ["CMD-SHELL", "psql -c 'SELECT 1'"]),
        ("podman4", ["CMD", "/health", "-q"], None),
        ("podman4", ["CMD-SHELL", "test -e /ready"], None),
        ("podman5", ["CMD", "psql", "-c", "SELECT 1"], None),
        ("docker", ["CMD", "psql", "-c", "SELECT 1"], None),
    ],
)
def test_arguments_of_a_health_check_stay_whole(
    start: Start, kind: str, test: list[str], wanted: list[str] | None
) -> None:
    start(kind)
    check = {"test": list(test)}
    with closing(engine.connect()) as client:
        compose_project.adapt_to_engine({"services": {"db": {"healthcheck": check}}}, client)
    assert check["test"] == (wanted or test)


# -- addresses


def test_an_address_is_cached_while_the_process_lives(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    fake = start()
    facts = add_container(fake)
    processes = {os.getpid(): "1234"}
    monkeypatch.setattr(node_cache, "REMOTE_AGE", 0)
    monkeypatch.setattr(node_cache, "start_time", processes.get)
    monkeypatch.setattr(containers, "local_pid", lambda _: os.getpid())
    with new_driver() as driver:
        assert driver.reach("node1", 5432) == "10.89.0.2:5432"
        fake.asked.clear()
        assert (driver.reach("node1", 5432), fake.asked) == ("10.89.0.2:5432", [])
        processes[os.getpid()] = "5678"  # another process has got the pid
        facts["State"]["Status"] = "exited"
        with pytest.raises(LabError, match="cannot reach node1: it is exited"):
            driver.reach("node1", 5432)


def test_an_address_expires_where_the_process_is_not_visible(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts = add_container(start())
    monkeypatch.setattr(node_cache, "REMOTE_AGE", 3600)
    with new_driver() as driver:
        before = driver.reach("node1", 5432)
        facts["NetworkSettings"]["Networks"]["own"]["IPAddress"] = ""
        assert driver.reach("node1", 5432) == before
        monkeypatch.setattr(node_cache, "REMOTE_AGE", 0)
        with pytest.raises(LabError, match="db has no address"):
            driver.reach("node1", 5432)


def test_an_address_from_before_a_kill_is_not_cached() -> None:
    cache = node_cache.NodeCache[str]()

    def overtaken() -> tuple[int, str]:
        cache.drop("db")
        return 0, "old"

    assert cache.get("db", 1, overtaken) == "old"
    assert cache.get("db", 1, lambda: (0, "new")) == "new"


@pytest.mark.parametrize(
    ("host", "bound", "wanted"),
    [
        ("", "", "127.0.0.1:40000"),
        ("", "127.0.0.2", "127.0.0.2:40000"),
        ("tcp://far.example:2376", "0.0.0.0", "far.example:40000"),  # noqa: S104  a published port
        ("ssh://me@far.example", "127.0.0.1", ""),
    ],
)
def test_a_published_port_is_on_the_engines_machine(start: Start, host: str, bound: str, wanted: str) -> None:
    add_container(start("podman4", Rootless=True), **{"80/tcp": [{"HostIp": bound, "HostPort": "40000"}]})
    with new_driver() as driver:
        client = vars(driver)["engine"].client
        client.endpoint = replace(client.endpoint, host=host or client.endpoint.host)
        if wanted:
            assert driver.reach("node1", 80) == wanted
        with pytest.raises(LabError, match=r"of node1 is not reachable from this machine.*publish it"):
            driver.reach("node1", 81 if wanted else 80)
