"""The edits of `tools/compare-compose`: one kind for each thing that the lab rewrites in a compose file.

An edit draws its values from so few that they often collide, and does not know whether the result can start. It must
not break one of laila's promises in a project that does start, because the lab would rightly fail that.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

Table = dict[str, Any]
_APPLICATION = """
import pathlib, time, laila
laila.connect(timeout=3600).exists("anything").wait()
pathlib.Path("/tmp/ready").touch()
time.sleep(3600)
"""


@dataclass
class Project:
    name: str
    """It also begins all other names that must be unique on the engine."""
    directory: Path
    table: Table = field(default_factory=dict)
    external: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the name of each volume and network that must exist before the project starts."""

    @property
    def services(self) -> dict[str, Table]:
        return self.table["services"]

    @property
    def nodes(self) -> list[str]:
        return [name for name in self.services if name.startswith("node")]

    @property
    def application(self) -> Table:
        return self.services["tickets"]

    def add_service(self, name: str, script: str = "sleep 3600", **settings: Any) -> Table:
        """Add a service that has nothing to do with laila."""
        self.services[name] = {
            "image": self.services["node1"]["image"],
            "entrypoint": ["sh", "-c", script],
            "init": True,
            "networks": {"default": None},
            "healthcheck": {"test": ["CMD", "true"], "interval": "1s"},
            **settings,
        }
        return self.services[name]


def add_application(project: Project, image: str) -> None:
    """Give a shipped file an application, as the generated project has one."""
    project.table["secrets"]["laila_write_credential"] = {"file": "./laila-cluster/write-credential.txt"}
    project.services["tickets"] = {
        "image": image,
        "entrypoint": ["python3", "-c", _APPLICATION],
        "init": True,
        "networks": {"peers": None, "default": None},
        "secrets": [{"source": "laila_write_credential", "target": "laila_secret"}],
        "environment": {"LAILA_STORE": "laila://node1:7400/scratch"},
        "healthcheck": {"test": ["CMD", "test", "-f", "/tmp/ready"], "interval": "1s", "retries": 40},  # noqa: S108
    }


def _some(project: Project, rng: Random) -> list[str]:
    return rng.sample(sorted(project.services), rng.randint(1, 3))


def _told(changes: object) -> str:
    return json.dumps(changes)


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def host_ports(project: Project, rng: Random) -> str:
    # The engine takes the ports of other containers from the same range as the kernel, so move out of that.
    first = 20_000 + _free_port() % 5000 * 2
    changes = {}
    for name in _some(project, rng):
        address = rng.choice(["", "127.0.0.1:", "127.0.0.1:", "127.0.0.2:", "0.0.0.0:", "192.0.2.1:"])
        published = rng.choice([first, first, first, first + 1, f"{first}-{first + 1}"])
        changes[name] = f"{address}{published}:7480{rng.choice(['', '', '', '/udp'])}"
        project.services[name].setdefault("ports", []).append(changes[name])
        if rng.random() < 0.8:
            project.services[name]["networks"]["default"] = None
        else:
            changes[name] += " without a further network"
    return f"ports {_told(changes)}"


def volume_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in ("a", "a", "b", "c", "d", "e f")] + [f"{project.name}_node1"]
    changes = {key: rng.choice(names) for key in rng.sample(project.nodes, 2)}
    for key, name in changes.items():
        project.table["volumes"][key] = {"name": name}
    return f"names of volumes {_told(changes)}"


def network_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in "aab"] + [f"{project.name}_peers", "host"]
    changes = {key: rng.choice(names) for key in rng.sample(["peers", "default"], rng.randint(1, 2))}
    for key, name in changes.items():
        project.table["networks"][key]["name"] = name
    return f"names of networks {_told(changes)}"


def bridge_names(project: Project, rng: Random) -> str:
    changes = {
        key: project.name[-8:] + rng.choice(["a", "a", "b", "-is-too-long"]) for key in ("peers", "default")
    }
    for key, name in changes.items():
        project.table["networks"][key]["driver_opts"] = {"com.docker.network.bridge.name": name}
    return f"names of bridges {_told(changes)}"


def external_resources(project: Project, rng: Random) -> str:
    kind, key = rng.choice(
        [("volume", "node2"), ("volume", "uploads"), ("network", "peers"), ("network", "default")]
    )
    if key == "uploads":
        project.application.setdefault("volumes", []).append("uploads:/uploads")
    project.table[f"{kind}s"][key] = {"external": True, "name": f"{project.name}-outside"}
    exists = rng.random() < 0.5
    if exists:
        project.external.append((kind, f"{project.name}-outside"))
    return f"the {kind} {key} is external, and {'exists' if exists else 'is missing'}"


def container_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in ("a", "b", "c", "node1-1")] + [f"_{project.name}"]
    changes = {name: rng.choice(names) for name in _some(project, rng)[:2]}
    for name, container in changes.items():
        project.services[name]["container_name"] = container
    return f"container_name {_told(changes)}"


def restart_policies(project: Project, rng: Random) -> str:
    name = rng.choice(sorted(project.services))
    if rng.random() < 0.6:
        policy = rng.choice(
            ["no", "always", "on-failure", "on-failure:3", "always:3", "unless_stopped", "never"]
        )
        project.services[name]["restart"] = policy
        return f"{name} has restart: {policy}"
    settings: Table = {"condition": rng.choice(["any", "none", "on-failure", "on_failure"])}
    if rng.random() < 0.5:
        settings["max_attempts"] = 3
    project.services[name].setdefault("deploy", {})["restart_policy"] = settings
    return f"{name} has restart_policy: {_told(settings)}"


def log_drivers(project: Project, rng: Random) -> str:
    name = rng.choice(sorted(project.services))
    nowhere = f"127.0.0.1:{_free_port()}"
    project.services[name]["logging"] = rng.choice(
        [
            {"driver": "none"},
            {"driver": "local", "options": {"max-size": "1m"}},
            {"driver": "json-file", "options": {"max_size": "1m"}},
            {"driver": "json"},
            {"driver": "gelf"},
            {"driver": "gelf", "options": {"gelf-address": f"udp://{nowhere}"}},
            {"driver": "syslog", "options": {"syslog-address": f"tcp://{nowhere}"}},
            {"driver": "fluentd", "options": {"fluentd-address": nowhere, "fluentd-async": "true"}},
        ]
    )
    return f"{name} has logging: {_told(project.services[name]['logging'])}"


def secret_sources(project: Project, rng: Random) -> str:
    name = rng.choice(["laila_secret", "laila_write_credential"])
    file = project.directory / project.table["secrets"][name]["file"]
    change = rng.choice(
        [
            "missing",
            "a directory",
            "private",
            "external",
            "a variable",
            "a variable",
            "unset",
            "moved",
            "renamed",
        ]
    )
    if change in ("a variable", "unset"):
        project.table["secrets"][name] = {"environment": "THE_SECRET"}
        if change == "a variable":
            (project.directory / ".env").write_text(f"THE_SECRET={file.read_text()}")
        if rng.random() < 0.5:
            change += ", and the nodes are writable"
            for node in project.nodes:
                del project.services[node]["read_only"]
    elif change == "external":
        project.table["secrets"][name] = {"external": True}
    elif change == "private":
        file.chmod(0o600)
    elif change == "renamed":
        project.table["secrets"]["mine"] = project.table["secrets"].pop(name)
        for reference in (one for service in project.services.values() for one in service["secrets"]):
            if reference["source"] == name:
                reference |= {"source": "mine", "target": "laila_secret"}
    elif change == "moved":
        project.table["secrets"][name] = {"file": str(file.rename(file.with_name("moved.txt")))}
    else:
        file.unlink()
        if change == "a directory":
            file.mkdir()
    return f"{name} is {change}"


def bind_mounts(project: Project, rng: Random) -> str:
    name = rng.choice(sorted(project.services))
    source = project.directory / "files"
    if exists := rng.random() < 0.3:
        source.mkdir()
    long = {"type": "bind", "source": str(source), "target": "/files"}
    project.table["volumes"]["files"] = {"driver_opts": {"type": "none", "o": "bind", "device": str(source)}}
    mount = rng.choice(
        [
            "./files:/files",
            "files:/files",
            long,
            {**long, "read_only": True},
            {**long, "bind": {"create_host_path": rng.random() < 0.5}},
        ]
    )
    project.services[name].setdefault("volumes", []).append(mount)
    return f"{name} mounts {_told(mount)}, whose directory {'exists' if exists else 'is missing'}"


def volume_drivers(project: Project, rng: Random) -> str:
    project.application.setdefault("volumes", []).append("uploads:/uploads")
    project.table["volumes"]["uploads"] = rng.choice(
        [
            {"driver": "local"},
            {"driver": "locale"},
            {"driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
            {"driver_opts": {"type": "tmpfs", "device": "tmpfs", "o": "size=lots"}},
            {"driver_opts": {"type": "tmpfs"}},
            {"driver_opts": {"kind": "tmpfs", "device": "tmpfs"}},
        ]
    )
    return f"the application's volume has {_told(project.table['volumes']['uploads'])}"


def health_checks(project: Project, rng: Random) -> str:
    slow = {"test": ["CMD", "test", "-f", "/tmp/ready"], "interval": "1s", "retries": 2}  # noqa: S108
    slow["start_period"] = "1ms"  # otherwise that of the image applies
    check = rng.choice(
        [
            {"disable": True},
            {"test": ["CMD", "false"], "interval": "1s"},
            {"test": ["CMD", "curl", "localhost"], "interval": "1s"},
            slow,
            {**slow, "start_period": "30s"},
            {**slow, "retries": 30},
            {**slow, "retries": 30, "start_interval": "1s"},
        ]
    )
    project.add_service("cache", "sleep 4; touch /tmp/ready; sleep 3600", healthcheck=check)
    condition = rng.choice(["", "service_started", "service_healthy"])
    if condition:
        project.application.setdefault("depends_on", {})["cache"] = {"condition": condition}
    return f"a service that needs 4 s has the health check {_told(check)}, and is awaited as {condition or 'nothing'}"


def exits(project: Project, rng: Random) -> str:
    code = rng.choice([0, 1])
    restart = rng.choice(["no", "no", "on-failure"])
    never = {"test": ["CMD", "false"], "interval": "1s", "retries": 10}
    project.add_service("migrate", f"exit {code}", restart=restart, healthcheck=never)
    # Compose waits for ever for a one-shot service that is restarted.
    is_awaited = rng.random() < 0.6 and not (code and restart != "no")
    if is_awaited:
        project.application.setdefault("depends_on", {})["migrate"] = {
            "condition": "service_completed_successfully"
        }
    return f"a service exits with {code}, has restart: {restart}, and is {'awaited' if is_awaited else 'not awaited'}"


def addresses(project: Project, rng: Random) -> str:
    address = rng.choice(["laila:7400", "node2:7400", "node2:7401", "localhost:7400", "cluster:7400"])
    project.application["environment"]["LAILA_STORE"] = f"laila://{address}/scratch"
    change = rng.choice(["", "", "an alias", "a link", "no common network"])
    if change == "an alias":
        project.services["node3"]["networks"]["peers"] = {"aliases": ["cluster", "laila"]}
    elif change == "a link":
        project.application["links"] = ["node3:cluster"]
    elif change:
        del project.application["networks"]["peers"]
    return f"the application dials {address}, and has {change or 'no other change'}"


def builds(project: Project, rng: Random) -> str:
    image = project.services["node1"]["image"]
    (project.directory / "cache").mkdir()
    line = rng.choice(["", "", "COPY missing /", "RUN false"])
    (project.directory / "cache/Dockerfile").write_text(
        f"FROM {image}\n{line}\nLABEL project={project.name}\n"
    )
    service = project.add_service("cache", build="./cache", image=f"{project.name}-built")
    if is_shared := rng.random() < 0.5:
        project.add_service("worker", image=service["image"], pull_policy="never", depends_on=["cache"])
    return f"a service is built with {line or 'no further step'}{', and another has its image' if is_shared else ''}"


def shared_networks(project: Project, rng: Random) -> str:
    owner = rng.choice(["node1", "cache", "nobody"])
    project.add_service("cache")
    sidecar = project.add_service("sidecar", network_mode=f"service:{owner}")
    del sidecar["networks"]
    if rng.random() < 0.5:
        sidecar["ports"] = ["127.0.0.1::9000"]
    return f"a sidecar uses the network of {owner}, and has the ports {sidecar.get('ports', [])}"


def replicas(project: Project, rng: Random) -> str:
    count = rng.choice([0, 2, 2])
    service = project.add_service("cache", deploy={"replicas": count})
    first = 20_000 + _free_port() % 5000 * 2
    settings = rng.choice(
        [
            {},
            {"ports": [f"127.0.0.1:{first}:80"]},
            {"ports": [f"127.0.0.1:{first}-{first + 1}:80"]},
            {"container_name": f"{project.name}-cache"},
        ]
    )
    service |= settings
    return f"a service has {count} replicas and {_told(settings)}"


EDITS: dict[str, Callable[[Project, Random], str]] = {
    edit.__name__: edit
    for edit in (
        host_ports,
        volume_names,
        network_names,
        bridge_names,
        external_resources,
        container_names,
        restart_policies,
        log_drivers,
        secret_sources,
        bind_mounts,
        volume_drivers,
        health_checks,
        exits,
        addresses,
        builds,
        shared_networks,
        replicas,
    )
}
