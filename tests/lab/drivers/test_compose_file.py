"""Compose files: what a run changes in them so that it meets nobody, and what it says about those that are none."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers
from laila.lab.drivers.compose import health
from laila.lab.drivers.compose.file import (
    BY_COMPOSE,
    COMPLETED,
    HEALTHY,
    RESTART,
    STARTED,
    adapt,
    bridge_prefix,
    default_nodes,
    in_order,
    normalized,
    restart_policy,
    restarts,
    without,
)
from laila.lab.drivers.compose.health import condition_met
from laila.lab.run.topology_file import from_dict, node_name
from laila.promises.builtin_topologies import replicated
from laila.promises.topologies import from_toml, load

LABELS = {"laila.lab.run": "R"}
BRIDGE = {"com.docker.network.bridge.name": "br-of-all"}


def table(**services: dict[str, Any]) -> dict[str, Any]:
    """As compose tells it."""
    return {"name": "shop", "services": services}


def fitted(service: dict[str, Any], **more: Any) -> dict[str, Any]:
    return adapt(
        normalized({**table(web=service), **more}), "laila-R", LABELS, {"web": {"laila.lab.node": "web"}}
    )


def web(service: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = fitted(service)["services"]["web"]
    return found


def test_the_project_is_the_runs() -> None:
    assert fitted({"image": "x"})["name"] == "laila-R"


def test_what_one_run_fixes_for_all_goes() -> None:
    """A container's name, host ports, names of networks and volumes: a second run would meet them."""
    changed = fitted(
        {
            "image": "x",
            "container_name": "web",
            "ports": [{"target": 80, "published": "8080", "protocol": "tcp", "mode": "ingress"}],
        },
        networks={"front": {"name": "front-of-all", "internal": True}, "back": {"driver_opts": BRIDGE}},
        volumes={"data": {"name": "data-of-all"}, "plain": None},
    )
    service = changed["services"]["web"]
    assert "container_name" not in service
    assert service["ports"] == [{"target": 80, "protocol": "tcp", "host_ip": "127.0.0.1"}]
    (bridge,) = changed["networks"]["front"].pop("driver_opts").values()
    assert bridge.startswith(bridge_prefix("laila-R"))
    assert changed["networks"]["front"] == {"name": "laila-R_front", "internal": True, "labels": LABELS}
    assert changed["networks"]["back"]["driver_opts"] != BRIDGE
    assert changed["volumes"] == {
        key: {"name": f"laila-R_{key}", "labels": LABELS} for key in ("data", "plain")
    }


def test_what_is_of_others_stays_theirs() -> None:
    outside = {"all": {"name": "of-others", "external": True}}
    changed = fitted({"image": "x"}, networks=dict(outside), volumes=dict(outside))
    assert (changed["networks"], changed["volumes"]) == (outside, outside)


def test_the_lab_carries_out_the_restart_policy_of_a_node() -> None:
    changed = web({"image": "x", "restart": "no", "deploy": {"restart_policy": {"condition": "any"}}})
    assert (changed["restart"], changed[RESTART]) == ("no", "always")
    assert "restart_policy" not in changed["deploy"]


def test_a_service_that_is_no_node_keeps_its_restart_policy() -> None:
    store = {"image": "x", "restart": "always"}
    assert adapt(table(store=store), "p", LABELS, {})["services"]["store"]["restart"] == "always"


@pytest.mark.parametrize(
    ("service", "policy", "restarted"),
    [
        ({}, "no", ""),
        ({"restart": "always"}, "always", "0 0 0 1 1 1"),
        ({"restart": "unless-stopped"}, "unless-stopped", "0 0 0 1 1 1"),
        ({"restart": "on-failure"}, "on-failure", "1 1 1"),
        ({"restart": "on-failure:2"}, "on-failure:2", "1 1"),
        ({"restart": "always", "deploy": {"restart_policy": {"condition": "none"}}}, "no", ""),
        ({"deploy": {"restart_policy": {}}}, "always", "0 0 0 1 1 1"),
        (
            {"deploy": {"restart_policy": {"condition": "on-failure", "max_attempts": 1}}},
            "on-failure:1",
            "1",
        ),
    ],
)
def test_restart_policies(service: dict[str, Any], policy: str, restarted: str) -> None:
    """`restarted`: the exit codes after which it is restarted, each for the first, second and third time."""
    assert restart_policy(service) == policy
    found = [str(code) for code in (0, 1) for times in (0, 1, 2) if restarts(policy, code, times)]
    assert " ".join(found) == restarted


def test_labels_are_added_to_those_that_are_there() -> None:
    changed = web({"image": "x", "labels": {"team": "blue"}})
    assert changed["labels"] == {"team": "blue", **LABELS, "laila.lab.node": "web"}


def test_an_image_that_compose_builds_keeps_the_name_that_it_has_without_a_lab() -> None:
    """`builds` then decides whether the lab uses that image, or builds its own."""
    assert web({"build": {"context": "/src"}})["image"] == "shop-web"
    assert web({"build": {"context": "/src"}, "image": "mine:1"})["image"] == "mine:1"


def test_what_a_client_here_needs_is_published_once() -> None:
    service = {"image": "x", "ports": [{"target": 6379, "published": "6379", "protocol": "tcp"}]}
    changed = adapt(table(web=service, other={"image": "y"}), "laila-R", LABELS, {"web": {}}, publish=6379)
    assert [port["target"] for port in changed["services"]["web"]["ports"]] == [6379]
    assert "ports" not in changed["services"]["other"]


@pytest.mark.parametrize("many", [{"scale": 2}, {"deploy": {"replicas": 2}}])
def test_each_replica_is_a_service(many: dict[str, Any]) -> None:
    needs = {name: {"condition": HEALTHY} for name in ("web", "off", "inactive")}
    built = {"build": {"context": "."}, "networks": {"n": None}, **many}
    services = normalized(table(web=built, off={"scale": 0}, proxy={"depends_on": needs}))["services"]
    assert list(services) == ["web", "web-2", "proxy"]
    assert list(services["proxy"]["depends_on"]) == ["web", "web-2"]
    second = services["web-2"]
    assert (second["image"], second["networks"]) == ("shop-web", {"n": {"aliases": ["shop-web-2", "web"]}})
    assert not {"build", "scale", "replicas"} & {*second, *second.get("deploy", ())}
    with pytest.raises(BadConfig, match="replica 2 of web would have the same name as the service web-2"):
        normalized(table(web=many, **{"web-2": {}}))


def test_references_to_a_container_name_stay_inside_the_run() -> None:
    refers = {"pid": "container:my_db", "ipc": "container:other", "volumes_from": ["container:my_db:ro", "x"]}
    found = normalized(table(db={"container_name": "my_db"}, web=refers))["services"]["web"]
    assert [found[key] for key in refers] == ["service:db", "container:other", ["db:ro", "x"]]
    assert list(found["depends_on"]) == ["db"]


def test_services_without_a_network_of_their_own_are_nodes_only_when_there_are_no_others() -> None:
    services = {"host": {"network_mode": "host"}, "side": {"network_mode": "service:host"}}
    assert default_nodes(services) == ["host"]
    assert default_nodes({**services, "db": {"network_mode": "bridge"}}) == ["db"]


def test_two_nodes_cannot_share_a_network() -> None:
    shared = table(vpn={}, web={"network_mode": "service:vpn"})
    with pytest.raises(BadConfig, match="web uses the network of vpn, .* list only one of the two"):
        adapt(shared, "p", LABELS, {"vpn": {}, "web": {}})
    services = adapt(shared, "p", LABELS, {"web": {}}, publish=81)["services"]
    assert (services["vpn"]["ports"][0]["target"], "ports" in services["web"]) == (81, False)


def test_no_log_goes_to_a_collector() -> None:
    rotated = {"driver": "local", "options": {"max-size": "1m"}}
    assert web({"logging": rotated})["logging"] == rotated
    assert web({"logging": {"driver": "gelf", "options": {"gelf-address": "x"}}})["logging"] == {
        "driver": "json-file"
    }


@pytest.mark.parametrize(
    ("source", "by_compose"), [("file", False), ("content", True), ("environment", True)]
)
def test_compose_starts_a_service_with_inline_files(source: str, by_compose: bool) -> None:
    changed = fitted({"configs": [{"source": "c"}]}, configs={"c": {source: "x"}})
    assert (BY_COMPOSE in changed["services"]["web"]) is by_compose


def container(status: str, health: str = "", failures: int = 0, code: int = 0) -> Any:
    """Its health check allows 120 s + (2 + 1) * (7 s + 3 s)."""
    check = {"StartPeriod": 120e9, "Interval": 7e9, "Timeout": 3e9, "Retries": 2}
    state = {"Status": status, "ExitCode": code, "Health": {"Status": health, "FailingStreak": failures}}
    silent = {"LogConfig": {"Type": "none"}}
    return SimpleNamespace(attrs={"State": state, "Config": {"Healthcheck": check}, "HostConfig": silent})


@pytest.mark.parametrize(
    ("one", "limit"),
    [
        (container("running", "starting"), 150),
        (container("running", "unhealthy"), 150),  # after a pause, until the next check
        (container("running", "unhealthy", failures=2), 60),
        (container("restarting", "starting"), 60),
    ],
)
def test_a_health_check_without_a_verdict_extends_the_timeout(one: Any, limit: int) -> None:
    assert not condition_met(one, HEALTHY, "db", limit, 60)
    with pytest.raises(LabError, match=f"waited {limit + 1} s for db to be ready"):
        condition_met(one, HEALTHY, "db", limit + 1, 60)


def test_a_resumed_service_does_not_wait_for_a_health_check_that_is_far_off() -> None:
    resumed = container("running", "unhealthy")
    resumed.attrs["State"]["Health"]["Log"] = [{"ExitCode": 0}]
    assert not condition_met(resumed, HEALTHY, "db", 0, 60)
    resumed.attrs["Config"]["Healthcheck"]["Interval"] = 30e9
    assert condition_met(resumed, HEALTHY, "db", 0, 60)


def test_a_service_that_has_ended() -> None:
    assert condition_met(container("exited", code=1), STARTED, "job", 0, 60)
    assert condition_met(container("exited"), COMPLETED, "job", 0, 60)
    with pytest.raises(
        LabError, match=r"job exited with code 0 .* if it is a one-shot service, let another one"
    ):
        condition_met(container("exited"), HEALTHY, "job", 0, 60)


def test_the_table_that_was_read_stays_as_it_was() -> None:
    service = {"image": "x", "container_name": "web", "deploy": {"restart_policy": {"condition": "any"}}}
    before = table(web=service)
    adapt(normalized(before), "p", LABELS, {"web": {}})
    assert before == table(
        web={"image": "x", "container_name": "web", "deploy": {"restart_policy": {"condition": "any"}}}
    )


def test_services_come_after_their_dependencies() -> None:
    needs = {"condition": "service_started", "required": True}
    services = {
        "a": {"depends_on": {"c": needs}},
        "b": {},
        "c": {"depends_on": {"d": needs, "x": needs}},
        "d": {},
    }
    assert in_order(services) == ["d", "c", "a", "b"]


def test_nobody_depends_on_a_service_that_is_left_out() -> None:
    left = without(table(a={"depends_on": {"b": {"condition": "service_started"}}}, b={}), ["b"])
    assert left["services"] == {"a": {"depends_on": {}}}


def test_names_of_services_become_names_of_nodes() -> None:
    assert node_name("My_app.1") == "my-app-1"
    assert node_name("2fa") == "n2fa"
    assert node_name("subscription-consumer-of-generic-counters") == "subscription-co-eneric-counters"


def test_paths_are_relative_to_the_topology_file(tmp_path: Path) -> None:
    text = 'compose = "up/compose.yaml"\n[client]\nargv = ["x"]\n[[nodes]]\nname = "redis"\n'
    shape = from_toml(text, source=str(tmp_path / "mine.toml"))
    assert shape.source.files == (str(tmp_path / "up" / "compose.yaml"),)
    assert shape.client is not None
    assert shape.client.directory == str(tmp_path)
    assert (shape.name, shape.names) == ("mine", ("redis",))


def test_it_is_the_same_after_a_trip_through_a_record(tmp_path: Path) -> None:
    text = 'compose = "c.yaml"\n[client]\nargv = ["x"]\nfiles = ["y"]\n[[nodes]]\nname = "redis"\nservice = "Redis"\n'
    shape = from_toml(text, source=str(tmp_path / "mine.toml"))
    assert from_dict(shape.to_dict()) == shape


def test_a_topology_of_services_takes_the_compose_driver(tmp_path: Path) -> None:
    text = 'compose = "c.yaml"\n[client]\nargv = ["x"]\n[[nodes]]\nname = "redis"\n'
    shape = from_toml(text, source=str(tmp_path / "mine.toml"))
    with pytest.raises(BadConfig, match="use --driver compose, not docker"):
        drivers.choose("docker", shape)


def test_a_client_without_nodes_of_its_own_is_refused() -> None:
    shape = from_toml('name = "x"\n[client]\nargv = ["x"]\n[[nodes]]\nname = "a"\n')
    with pytest.raises(BadConfig, match='say where they come from with `compose = "FILE"`'):
        drivers.choose("auto", shape)


@pytest.mark.parametrize(("key", "value"), [("compose", 3), ("compose", ["x", 3]), ("attach", ["x"])])
def test_keys_are_texts(key: str, value: object) -> None:
    with pytest.raises(BadConfig, match=f"`{key}` must be a string"):
        from_toml(f"{key} = {json.dumps(value)}")


def test_profiles_need_a_compose_file() -> None:
    with pytest.raises(BadConfig, match="`profiles` belongs to a compose file"):
        from_toml('profiles = ["x"]\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"\n')


def test_a_topology_that_names_no_file_is_not_for_compose() -> None:
    shape = from_toml('name = "pair"\n[[nodes]]\nname = "a"\n[[nodes]]\nname = "b"\n')
    with pytest.raises(BadConfig, match='names no compose file: add `compose = "FILE"` to it'):
        drivers.choose("compose", shape)


class TestPrograms:
    """What is said where compose is not what it must be."""

    @pytest.fixture
    def bin(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
        """The only directory of programs."""
        path = tmp_path / "bin"
        path.mkdir()
        monkeypatch.setenv("PATH", str(path))
        return path

    def docker(self, folder: Path, script: str) -> None:
        program = folder / "docker"
        program.write_text(f"#!/bin/sh\n{script}\n")
        program.chmod(0o755)

    @pytest.mark.real
    def test_without_docker(self, bin: Path) -> None:
        with pytest.raises(
            LabError, match="the program `docker` was not found: install .*docker-compose-plugin"
        ):
            drivers.choose("compose", replicated())

    @pytest.mark.real
    def test_without_the_plugin(self, bin: Path) -> None:
        self.docker(bin, 'echo "docker: unknown command: docker compose" >&2; exit 1')
        with pytest.raises(LabError, match="`docker` has no compose plugin: install"):
            drivers.choose("compose", replicated())

    @pytest.mark.real
    def test_with_the_old_one(self, bin: Path) -> None:
        self.docker(bin, 'test "$2" = version && echo 1.29.2')
        with pytest.raises(LabError, match="compose 1.29.2 is too old: install"):
            drivers.choose("compose", replicated())

    @pytest.mark.real
    def test_a_file_cannot_be_read_without_it(self, bin: Path, tmp_path: Path) -> None:
        (tmp_path / "compose.yaml").write_text("services: {a: {image: x}}")
        (tmp_path / "mine.toml").write_text('compose = "compose.yaml"')
        with pytest.raises(LabError, match="the program `docker` was not found: install"):
            load(str(tmp_path / "mine.toml"))


@pytest.mark.parametrize(
    ("command", "volumes", "expected"),
    [
        ("pg_isready", [], ("30s", 3, "130.000s")),
        ("pg_isready || kill 1", [], ("2s", 20, "90.000s")),
        ("pg_isready", [{"source": "/var/run/docker.sock"}], ("2s", 20, "90.000s")),
    ],
)
def test_a_campaign_spaces_health_checks_unless_the_system_acts_on_them(
    command: str, volumes: list[dict[str, str]], expected: tuple[str, int, str]
) -> None:
    check = {"test": ["CMD-SHELL", command], "interval": "2s", "retries": 20, "start_period": "1m30s"}
    health.concentrate_at_start([{"healthcheck": check}, {"volumes": volumes}])
    assert (check["interval"], check["retries"], check["start_period"]) == expected
