"""The mistakes that a copy of a compose file would hide. `tools/compare-compose` compares them with compose itself."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.lab.drivers.compose import exposure, rejections, subnets
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import COMPLETED, Table, adapt, normalized, replace_external_networks

SECRET = b"the secret of the cluster"


def project(services: Table, **more: Any) -> Table:
    return normalized({"name": "shop", "services": services, **more})


def port(published: str, host_ip: str = "", protocol: str = "tcp") -> Table:
    return {"ports": [{"target": 80, "published": published, "host_ip": host_ip, "protocol": protocol}]}


@pytest.mark.parametrize(
    ("services", "claimants"),
    [
        ({"a": port("80"), "b": port("80", "127.0.0.1"), "c": port("81")}, "a, b"),
        ({"a": port("80", "0.0.0.0"), "b": port("80", "127.0.0.1")}, "a, b"),  # noqa: S104
        ({"a": {**port("80"), "scale": 2}}, "a, a-2"),
        ({"a": {**port("80-81"), "scale": 2}, "b": port("81")}, "a, a-2, b"),
        ({"a": port("80-81"), "b": port("80")}, ""),
        ({"a": port("80", "127.0.0.1"), "b": port("80", "127.0.0.2")}, ""),
        ({"a": port("80", "::"), "b": port("80", "127.0.0.1")}, ""),
        ({"a": port("80"), "b": port("80", protocol="udp")}, ""),
        ({"a": port("80"), "b": {**port("80"), "networks": {"inside": None}}}, ""),
        ({"a": port("80"), "b": {**port("80"), "depends_on": {"a": {"condition": COMPLETED}}}}, ""),
    ],
)
def test_a_host_port_serves_one_service(services: Table, claimants: str) -> None:
    reasons = list(rejections.in_files(project(services, networks={"inside": {"internal": True}})))
    assert [reason.partition(", by ")[2].partition(";")[0] for reason in reasons] == (
        [claimants] if claimants else []
    )


@pytest.mark.parametrize(
    ("service", "more", "reason"),
    [
        ({"restart": "unless_stopped"}, {}, "the restart policy 'unless_stopped'"),
        ({"restart": "always:3"}, {}, "the restart policy 'always:3'"),
        ({"deploy": {"restart_policy": {"max_attempts": 3}}}, {}, "needs `condition: on-failure`"),
        ({**port("0"), "network_mode": "service:db"}, {}, "only that one can have `ports`"),
        ({"build": {"context": "."}, "image": "/shop:"}, {}, "builds the image '/shop:'"),
        ({}, {"volumes": {"data": {"name": "my data"}}}, "the volume data has the name 'my data'"),
        ({}, {"networks": {"outside": {"name": "host"}}}, "belongs to the engine"),
    ],
)
def test_a_setting_that_the_lab_replaces_must_be_valid(service: Table, more: Table, reason: str) -> None:
    (found,) = rejections.in_files(project({"web": service}, **more))
    assert reason in found


def test_two_containers_cannot_have_one_name() -> None:
    with pytest.raises(BadConfig, match="web and db would both have the container shop-db-1"):
        project({"web": {"container_name": "shop-db-1"}, "db": {}})


def test_the_name_of_a_container_must_be_valid() -> None:
    with pytest.raises(BadConfig, match="the engine refuses '_web'"):
        project({"web": {"container_name": "_web"}})


def test_volumes_with_one_name_are_one_volume() -> None:
    mounts = [{"type": "volume", "source": key, "target": f"/{key}"} for key in "abc"]
    volumes = {"a": {"name": "data"}, "b": {"name": "data", "external": True}, "c": {"name": "other"}}
    table = project({"web": {"volumes": mounts}}, volumes=volumes)
    assert [mount["source"] for mount in table["services"]["web"]["volumes"]] == ["b", "b", "c"]
    assert list(table["volumes"]) == ["b", "c"]


def test_the_names_of_networks_and_bridges_stay_equal_or_different() -> None:
    option = "com.docker.network.bridge.name"
    names = {"a": "one", "b": "one", "c": "longer-than-15-characters"}
    networks = {key: {"name": name, "driver_opts": {option: name}} for key, name in names.items()}
    a, b, c = adapt(project({}, networks=networks), "run", {}, {})["networks"].values()
    assert a == b
    assert (a["name"], c["name"]) == ("run_a", "run_c")
    assert [len(network["driver_opts"][option]) for network in (a, c)] == [15, len(names["c"])]
    assert (
        a["driver_opts"]
        != adapt(project({}, networks=networks), "next", {}, {})["networks"]["a"]["driver_opts"]
    )


def test_two_keys_of_an_external_network_stay_one_network() -> None:
    networks = {key: {"name": "proxy", "external": True} for key in "ab"}
    table = project({key: {"networks": {key: None}} for key in "ab"}, networks=networks)
    assert replace_external_networks(table) == ["proxy"]
    assert [list(service["networks"]) for service in table["services"].values()] == [["a"], ["a"]]
    assert table["networks"] == {"a": {}}


# -- who can read a secret

HERE = {"type": "bind", "source": "DIRECTORY", "target": "/app"}


@pytest.mark.parametrize(
    ("shop", "ignored", "way"),
    [
        ({"secrets": [{"source": "key"}]}, "", "has it at /run/secrets/key"),
        ({"secrets": [{"source": "copy", "target": "/key"}]}, "", "has it at /key"),
        ({"volumes_from": ["node:ro"]}, "", "has it at /run/secrets/key"),
        ({"volumes": [HERE]}, "", "mounts it at /app/cluster/key.txt; hide it with `tmpfs: [/app/cluster]`"),
        ({"volumes": [HERE], "tmpfs": ["/app/cluster:size=1m"]}, "", ""),
        ({"volumes": [HERE, {"type": "volume", "target": "/app/cluster"}]}, "", ""),
        ({"volumes": [{**HERE, "source": "DIRECTORY/src"}]}, "", ""),
        ({"environment": {"KEY": SECRET.decode()}}, "", "has it in the variable KEY"),
        (
            {"build": {"context": "DIRECTORY"}},
            "*.txt",
            "has it in its image",
        ),
        ({"build": {"context": "DIRECTORY"}}, "cluster/*.txt", ""),
        ({"build": {"context": "DIRECTORY/src"}}, "", ""),
        (
            {"build": {"context": "DIRECTORY/src", "additional_contexts": {"all": "DIRECTORY"}}},
            "",
            "has it in its image",
        ),
        ({"image": "built-earlier"}, "cluster/*.txt", "has it in its image"),
    ],
)
def test_the_ways_in_which_a_service_gets_a_secret(
    shop: Table, ignored: str, way: str, tmp_path: Path
) -> None:
    (tmp_path / "cluster").mkdir()
    files = {"key": tmp_path / "cluster/key.txt", "copy": tmp_path / "cluster/copy.txt"}
    for file in files.values():
        file.write_bytes(SECRET + b"\n")
    (tmp_path / ".dockerignore").write_text(ignored)
    shop = json.loads(json.dumps(shop).replace("DIRECTORY", str(tmp_path)))
    secrets = {name: {"file": str(file)} for name, file in files.items()}
    table = project({"node": {"secrets": [{"source": "key"}]}, "shop": shop}, secrets=secrets)
    secret = exposure.source_of(table, "node", "/run/secrets/key")
    assert secret is not None
    archive = [b"an image with " + SECRET[:9], SECRET[9:]] if shop.keys() & {"build", "image"} else []
    found = exposure.access(table, "shop", secret, secret.content(), lambda: archive)
    assert found.startswith(way)
    assert bool(found) == bool(way)
    if "build" in shop:  # a later stage of a build may leave it behind
        assert exposure.access(table, "shop", secret, SECRET, lambda: [b"an image without it"]) == ""


def test_a_service_that_shares_the_processes_of_a_node_has_its_secret() -> None:
    secrets = {"key": {"environment": "KEY"}}
    table = project({"node": {"secrets": [{"source": "key"}]}, "profiler": {"pid": "service:node"}}) | {
        "secrets": secrets
    }
    assert "shares the processes of node" in exposure.access(
        table, "profiler", exposure.Source(variable="KEY"), b"", list
    )


def test_a_real_traefik_ignores_the_copy() -> None:
    table = project({"shop": {"labels": {"traefik.http.routers.shop.rule": "Host(`shop.example`)"}}})
    compose_file.hide_from_traefik(table)
    assert table["services"]["shop"]["labels"]["traefik.enable"] == "false"


def test_a_mounted_pipe_is_not_read(tmp_path: Path) -> None:
    os.mkfifo(pipe := tmp_path / "pipe")
    table = project({"shop": {"volumes": [{"type": "bind", "source": str(pipe), "target": "/pipe"}]}})
    assert exposure.access(table, "shop", exposure.Source(variable="KEY"), SECRET, list) == ""


def test_a_secret_from_a_variable_is_found_in_a_mounted_dotenv(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exposure, "variable", lambda files, name: SECRET.decode())
    (tmp_path / ".env").write_bytes(b"KEY=" + SECRET)
    table = project({"shop": {"volumes": [{**HERE, "source": str(tmp_path)}]}})
    places = exposure.with_content(exposure.Source(variable="KEY"), [str(tmp_path)])
    ways = [exposure.access(table, "shop", source, content, list) for source, content in places]
    assert ways == ["mounts it at /app/.env; move it out of that directory", ""]


@pytest.mark.parametrize(
    ("address", "pool", "is_contested"),
    [
        ("10.9.0.2", {}, True),
        ("10.9.0.3", {}, True),
        ("10.9.0.4", {}, False),
        ("10.9.0.2", {"ip_range": "10.9.0.128/25"}, False),
        ("10.9.0.1", {"gateway": "10.9.0.254"}, True),
        ("10.9.0.4", {"aux_addresses": {"router": "10.9.0.2"}}, True),
    ],
)
def test_a_fixed_address_that_two_other_containers_may_take(address, pool, is_contested):
    table = project(
        {
            "node": {"networks": {"peers": {"ipv4_address": address}}},
            "shop": {"networks": {"peers": None}, "scale": 2},
        },
        networks={"peers": {"ipam": {"config": [{"subnet": "10.9.0.0/24", **pool}]}}},
    )
    assert bool(list(subnets.contested_addresses(table))) == is_contested
    assert not subnets.is_movable(table, "peers")
    del table["services"]["node"]
    assert subnets.is_movable(table, "peers")
