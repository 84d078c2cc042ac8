"""The edits of `tools/compare-compose` that concern the first start: one kind for each thing that the lab rewrites.

An edit draws its values from so few that they often collide, and does not know whether the result is sound. It must
not break one of laila's promises in a project that is otherwise sound, because the lab would rightly fail that.
"""

from __future__ import annotations

import json
from random import Random

from compose_project import REPLICATED, SHARED, STATELESS, Kinds, Project, Table

KINDS = Kinds()


def _some(project: Project, rng: Random) -> list[str]:
    return rng.sample(sorted(project.services), rng.randint(1, 3))


def _told(changes: object) -> str:
    return json.dumps(changes)


@KINDS.on()
def host_ports(project: Project, rng: Random) -> str:
    first = project.port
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


@KINDS.on(REPLICATED, SHARED)
def volume_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in ("a", "a", "b", "c", "d", "e f")] + [f"{project.name}_node1"]
    changes = {key: rng.choice(names) for key in rng.sample(project.nodes, 2)}
    for key, name in changes.items():
        project.table["volumes"][key] = {"name": name}
    return f"names of volumes {_told(changes)}"


@KINDS.on()
def network_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in "aab"] + [f"{project.name}_peers", "host"]
    changes = {key: rng.choice(names) for key in rng.sample(["peers", "default"], rng.randint(1, 2))}
    for key, name in changes.items():
        project.table["networks"][key]["name"] = name
    return f"names of networks {_told(changes)}"


@KINDS.on()
def bridge_names(project: Project, rng: Random) -> str:
    changes = {
        key: project.name[-8:] + rng.choice(["a", "a", "b", "-is-too-long"]) for key in ("peers", "default")
    }
    for key, name in changes.items():
        project.table["networks"][key]["driver_opts"] = {"com.docker.network.bridge.name": name}
    return f"names of bridges {_told(changes)}"


@KINDS.on(REPLICATED, SHARED)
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


@KINDS.on()
def container_names(project: Project, rng: Random) -> str:
    names = [f"{project.name}-{end}" for end in ("a", "b", "c", "node1-1")] + [f"_{project.name}"]
    changes = {name: rng.choice(names) for name in _some(project, rng)[:2]}
    for name, container in changes.items():
        project.services[name]["container_name"] = container
    return f"container_name {_told(changes)}"


@KINDS.on()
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


@KINDS.on()
def log_drivers(project: Project, rng: Random) -> str:
    name = rng.choice(sorted(project.services))
    nowhere = f"127.0.0.1:{project.port}"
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


@KINDS.on()
def secret_sources(project: Project, rng: Random) -> str:
    name = rng.choice(["laila_secret", project.application["secrets"][0]["source"]])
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
        for reference in (one for service in project.services.values() for one in service.get("secrets", [])):
            if reference["source"] == name:
                reference |= {"source": "mine", "target": "laila_secret"}
    elif change == "moved":
        project.table["secrets"][name] = {"file": str(file.rename(file.with_name("moved.txt")))}
    else:
        file.unlink()
        if change == "a directory":
            file.mkdir()
    return f"{name} is {change}"


@KINDS.on()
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


@KINDS.on()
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


@KINDS.on()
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
    project.add_daemon("cache", "sleep 4; touch /tmp/ready; sleep 3600", healthcheck=check)
    condition = rng.choice(["", "service_started", "service_healthy"])
    if condition:
        project.application.setdefault("depends_on", {})["cache"] = {"condition": condition}
    return f"a service that needs 4 s has the health check {_told(check)}, and is awaited as {condition or 'nothing'}"


@KINDS.on()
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


@KINDS.on(REPLICATED, STATELESS)
def addresses(project: Project, rng: Random) -> str:
    address = rng.choice(["laila:7400", "node2:7400", "node2:7401", "localhost:7400", "cluster:7400"])
    project.application["environment"]["LAILA_STORE"] = f"laila://{address}/cluster/tickets"
    change = rng.choice(["", "", "an alias", "a link", "no common network"])
    if change == "an alias":
        project.services["node3"]["networks"]["peers"] = {"aliases": ["cluster", "laila"]}
    elif change == "a link":
        project.application["links"] = ["node3:cluster"]
    elif change:
        del project.application["networks"]["peers"]
    return f"the application dials {address}, and has {change or 'no other change'}"


@KINDS.on()
def builds(project: Project, rng: Random) -> str:
    image = project.services["node1"]["image"]
    (project.directory / "cache").mkdir()
    line = rng.choice(["", "", "COPY missing /", "RUN false"])
    (project.directory / "cache/Dockerfile").write_text(
        f"FROM {image}\n{line}\nLABEL project={project.name}\n"
    )
    service = project.add_service("cache", build="./cache", image=f"{project.name}-built")
    started = {"cache": {"condition": "service_started"}}
    if is_shared := rng.random() < 0.5:
        project.add_service("worker", image=service["image"], pull_policy="never", depends_on=started)
    return f"a service is built with {line or 'no further step'}{', and another has its image' if is_shared else ''}"


@KINDS.on()
def shared_networks(project: Project, rng: Random) -> str:
    owner = rng.choice(["node1", "cache", "nobody"])
    project.add_service("cache")
    sidecar = project.add_service("sidecar", network_mode=f"service:{owner}")
    del sidecar["networks"]
    if rng.random() < 0.5:
        sidecar["ports"] = ["127.0.0.1::9000"]
    return f"a sidecar uses the network of {owner}, and has the ports {sidecar.get('ports', [])}"


@KINDS.on()
def replicas(project: Project, rng: Random) -> str:
    count = rng.choice([0, 2, 2])
    service = project.add_service("cache", deploy={"replicas": count})
    first = project.port
    settings: Table = rng.choice(
        [
            {},
            {"ports": [f"127.0.0.1:{first}:80"]},
            {"ports": [f"127.0.0.1:{first}-{first + 1}:80"]},
            {"container_name": f"{project.name}-cache"},
        ]
    )
    service |= settings
    return f"a service has {count} replicas and {_told(settings)}"
