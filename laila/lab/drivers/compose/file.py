"""Compose files: read by compose itself, and adapted to one run.

`docker compose config` resolves several files, variables, profiles, `include` and `extends` into one table. `fit`
removes fixed names and host ports from it, which could collide with other runs or programs, and adds the run's labels.
The lab carries out the restart policy of a node instead of the engine, because a node killed on purpose must stay down.
docs/lab/drivers.md lists all changes, and `compose_ports` says when host ports must stay. The table is written as JSON,
which compose accepts too.
"""

from __future__ import annotations

import copy
import json
import os
import shutil
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from laila.common.line_channel import LocalProgram, run_to_end
from laila.errors import BadConfig, LabError
from laila.lab.remote import supervisor

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
ONE_OFF_LABEL = "com.docker.compose.oneoff"
NEEDS_LABEL = "com.docker.compose.depends_on"
"""Its value is `SERVICE:CONDITION:RESTART` for each dependency, joined by commas."""
NO_OWN_NETWORK = ("host", "none", "container:", "service:")
"""Network modes in which a container has no network of its own."""
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"
READING = 60.0
MAKING = 900.0
"""Seconds that compose may take to make a project: it may have to pull and build images."""
INSTALL = (
    "install Docker's own package docker-compose-plugin, or your distribution's (docker-compose-v2; on Debian "
    "docker-compose, of release 2 or later)"
)

_LONG = 240
"""The longest line in an error message, in characters."""

RESTART = "x-laila-restart"
"""The key of a node's service that keeps its restart policy."""
BY_COMPOSE = "x-laila-started-by-compose"
"""The key that marks a service with start hooks or inline files. `create` and the engine omit these."""
MARK = "LAILA_NAME"
"""The environment variable that marks a service as a laila node."""

_USUAL_NAMES = [f"{stem}.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml")]
"""The names of files that compose finds by itself, in the order in which it looks for their overrides."""

Table = dict[str, Any]


def hindrance() -> str:
    """Why compose cannot be used here, with what to install; empty when it can."""
    if shutil.which("docker") is None:
        return f"there is no program `docker`: {INSTALL}, with the command `docker`"
    done = supervisor.run_program(["docker", "compose", "version", "--short"], READING)
    version = done.stdout.strip().removeprefix("v")
    if done.returncode or not version:
        return f"`docker` has no compose plugin: {INSTALL}"
    return f"compose {version} is too old: {INSTALL}" if version.startswith(("0.", "1.")) else ""


def run(
    words: Sequence[str], timeout: float, environment: Mapping[str, str] | None, cwd: str = ""
) -> tuple[bytes, str]:
    """Run `docker compose WORDS` to its end. Returns its stdout, and compose's own message when it has failed. Raises
    LabError when there is no compose here.

    An interrupt or a timeout kills it with all its children.
    """
    argv = ["docker", "compose", "--progress", "quiet", *words]
    what = f"`docker compose {' '.join(words)}`"
    try:
        program = LocalProgram(argv, {**os.environ, **(environment or {})}, cwd)
    except LabError as error:
        raise LabError(f"the compose driver cannot work here: {hindrance() or error}") from error
    try:
        output = run_to_end(program, timeout, what)
    finally:
        program.end()
    if not output.code:
        return output.stdout, ""
    if why := hindrance():
        raise LabError(f"the compose driver cannot work here: {why}")
    return output.stdout, last_words(output.stderr.decode("utf-8", "replace")) or f"{what} failed"


def last_words(text: str, count: int = 4) -> str:
    """The last lines of a program's complaints as one line, without compose's warnings."""
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("time=")]
    return "; ".join(line if len(line) <= _LONG else f"{line[: _LONG - 1]}…" for line in lines[-count:])


def with_override(file: Path) -> list[Path]:
    """A file, and the override file that a plain `docker compose up` would add to it."""
    overrides = (file.parent / name.replace(".", ".override.") for name in _USUAL_NAMES)
    return [file, *[one for one in overrides if file.name in _USUAL_NAMES and one.is_file()][:1]]


def directory(files: Sequence[str]) -> str:
    """The project directory: the base of relative paths, and the place of `.env`."""
    first = Path(files[0])
    return str(first if first.is_dir() else first.parent)


def read(
    files: Sequence[str], profiles: Sequence[str] = (), environment: Mapping[str, str] | None = None
) -> Table:
    """Read compose files as one resolved table; see `normalized`. In a single directory compose finds the files itself.
    Raises BadConfig with compose's own message, LabError without compose.
    """
    cwd = files[0] if len(files) == 1 and Path(files[0]).is_dir() else ""
    words = [word for profile in profiles for word in ("--profile", profile)]
    for file in () if cwd else files:
        if not Path(file).is_file():
            raise BadConfig(f"there is no compose file {file}")
        words += ["-f", file]
    text, why = run([*words, "config", "--format", "json"], READING, environment, cwd)
    if why:
        raise BadConfig(f"compose does not take {' with '.join(files)}: {why}")
    table = normalized(json.loads(text))
    if not table["services"]:
        raise BadConfig(f"{files[0]} has no active services; if they have profiles, name some in `profiles`")
    return table


def normalized(table: Table) -> Table:
    """Compose's table with one container for each service, and only with dependencies on active services. Every service
    has an environment and volumes, and no profiles. Raises BadConfig.
    """
    given, project = copy.deepcopy(table.get("services") or {}), table.get("name", "compose")
    containers = {one["container_name"]: name for name, one in given.items() if one.get("container_name")}
    services: dict[str, Table] = {}
    replicas = {name: _replicas(name, service) for name, service in given.items()}
    for name, service in given.items():
        service.pop("profiles", None)
        service["environment"] = service.get("environment") or {}
        service["volumes"] = service.get("volumes") or []
        _refer_to_services(service, containers)
        needs = service.get("depends_on") or {}
        service["depends_on"] = {one: how for other, how in needs.items() for one in replicas.get(other, ())}
        if service.get("build") and not service.get("image"):
            service["image"] = f"{project}-{name}"  # compose's own default, so that the image is built once
        for number, replica in enumerate(replicas[name], 1):
            services[replica] = one = copy.deepcopy(service)
            _add_alias(one, one.pop("container_name", None) or f"{project}-{name}-{number}")
            if number > 1:
                if replica in given:
                    raise BadConfig(f"the replica {number} of {name} needs the name of the service {replica}")
                _add_alias(one, name)
                one.pop("build", None)
    return {**table, "services": services, "volumes": table.get("volumes") or {}}


def _replicas(name: str, service: Table) -> list[str]:
    """Remove the number of containers from a service, and return a service name for each of them."""
    count = service.pop("scale", (service.get("deploy") or {}).pop("replicas", 1))
    return [name if number == 1 else f"{name}-{number}" for number in range(1, int(count) + 1)]


def _add_alias(service: Table, alias: str) -> None:
    for name, network in (networks := service.get("networks") or {}).items():
        networks[name] = {**(network or {}), "aliases": [*(network or {}).get("aliases", ()), alias]}


def _refer_to_services(service: Table, containers: Mapping[str, str]) -> None:
    """Replace `container:NAME` by the service with that `container_name`. In a run the name is that of no container, or
    of one that the user has started.
    """

    def replaced(text: str, prefix: str) -> str:
        kind, name, *rest = *text.split(":"), ""
        if kind != "container" or name not in containers:
            return text
        service.setdefault("depends_on", {}).setdefault(containers[name], {"condition": STARTED})
        return ":".join([prefix + containers[name], *rest[:-1]])

    for key in service.keys() & {"network_mode", "pid", "ipc"}:
        service[key] = replaced(service[key], "service:")
    if service.get("volumes_from"):
        service["volumes_from"] = [replaced(text, "") for text in service["volumes_from"]]


def network_owner(service: Mapping[str, Any]) -> str:
    """The service whose network this one uses; empty when there is none."""
    kind, _, owner = str(service.get("network_mode")).partition(":")
    return owner if kind == "service" else ""


def default_nodes(services: Mapping[str, Any]) -> list[str]:
    """The services that are nodes when a topology lists none: all except the one-shot services that another one waits
    for. Those without a network of their own count only when there are no others, as they rule out network faults.
    """
    needs = [need for service in services.values() for need in (service.get("depends_on") or {}).items()]
    one_shot = {name for name, how in needs if how.get("condition") == COMPLETED}
    lasting = [name for name in in_order(services) if name not in one_shot]
    own = [name for name in lasting if not services[name].get("network_mode", "").startswith(NO_OWN_NETWORK)]
    return own or [name for name in lasting if network_owner(services[name]) not in lasting]


def in_order(services: Mapping[str, Any]) -> list[str]:
    """The names of services, each after its dependencies (compose refuses cycles)."""
    found: list[str] = []

    def add(name: str) -> None:
        if name in services and name not in found:
            for other in sorted(services[name].get("depends_on") or {}):
                add(other)
            found.append(name)

    for name in sorted(services):
        add(name)
    return found


def fit(
    table: Table,
    project: str,
    labels: Mapping[str, str],
    nodes: Mapping[str, Mapping[str, str]],
    publish: int = 0,
    *,
    keep_ports: bool = False,
) -> Table:
    """Adapt a table to a run, as a compose project of its own with these labels. `nodes` are the services that are
    nodes, with more labels for each. Each node publishes the port `publish` at a free port of this machine's loopback
    address; with 0 only the file's own ports are published. `keep_ports`: fixed ports of the host are not moved.
    Raises BadConfig for a service that cannot be a node.
    """
    changed = copy.deepcopy(table)
    changed["name"], services = project, changed["services"]
    publishing = {network_owner(services[name]) or name for name in nodes if publish}
    for name, service in services.items():
        service["labels"] = {**(service.get("labels") or {}), **labels, **nodes.get(name, {})}
        if name in nodes:
            _fit_node(name, service, nodes)
        if _has_inline_files(changed, service) or service.keys() & {"pre_start", "post_start"}:
            service[BY_COMPOSE] = True
        if (service.get("logging") or {}).get("driver", "local") not in ("json-file", "local"):
            service["logging"] = {"driver": "json-file"}  # the lab reads logs, and no collector must get them
        _publish(service, publish if name in publishing else 0, keep_ports)
    for kind in ("networks", "volumes"):
        for name, one in (changed.get(kind) or {}).items():
            if not (one or {}).get("external"):
                kept = {key: value for key, value in (one or {}).items() if key != "name"}
                kept.get("driver_opts", {}).pop("com.docker.network.bridge.name", None)
                changed[kind][name] = {**kept, "labels": {**kept.get("labels", {}), **labels}}
    for kind in ("secrets", "configs"):
        for one in (changed.get(kind) or {}).values():
            if not one.get("external"):
                one.pop("name", None)
    return changed


def _fit_node(name: str, service: Table, nodes: Collection[str]) -> None:
    if (owner := network_owner(service)) in nodes:
        raise BadConfig(
            f"{name} uses the network of {owner}, and would lose it when {owner} is killed: name only one of the two "
            "in [[nodes]]"
        )
    service[RESTART] = restart_policy(service)
    service["restart"] = "no"
    (service.get("deploy") or {}).pop("restart_policy", None)


def _has_inline_files(table: Table, service: Table) -> bool:
    """Whether a service has configs or secrets from `content` or `environment`, which compose copies into it."""
    kinds = ("configs", "secrets")
    return any("file" not in table[kind][one["source"]] for kind in kinds for one in service.get(kind) or ())


def is_fixed(port: Table) -> bool:
    """Whether an entry of `ports` names its port of the host."""
    return str(port.get("published") or 0) != "0"


def _publish(service: Table, more: int, keep_fixed: bool) -> None:
    """Publish the ports of a service, and the port `more` unless it is 0, at free ports of the loopback address. With
    `keep_fixed`, those at fixed ports stay where they are.
    """
    ports = service.pop("ports", None) or ()
    kept = [port for port in ports if keep_fixed and is_fixed(port)]
    known = {(port["target"], port.get("protocol", "tcp")) for port in ports}
    known |= {(more, "tcp")} if more else set()
    known -= {(port["target"], port.get("protocol", "tcp")) for port in kept}
    if (kept or known) and not service.get("network_mode", "").startswith(NO_OWN_NETWORK):
        service["ports"] = kept + [
            {"target": target, "protocol": protocol, "host_ip": "127.0.0.1"}
            for target, protocol in sorted(known)
        ]


def restart_policy(service: Mapping[str, Any]) -> str:
    """The restart policy that the engine would get: `no`, `always`, `unless-stopped`, `on-failure` or
    `on-failure:COUNT`.
    """
    asked = (service.get("deploy") or {}).get("restart_policy")
    if asked is None:
        return str(service.get("restart") or "no")
    condition = str(asked.get("condition") or "any")
    policy = {"none": "no", "any": "always"}.get(condition, condition)
    most = asked.get("max_attempts")
    return f"{policy}:{most}" if most and policy == "on-failure" else policy


def restarts(policy: str, code: int | None, times: int) -> bool:
    """Whether a policy restarts a container that exited with this code, after `times` earlier restarts."""
    name, _, most = policy.partition(":")
    if name == "on-failure":
        return code != 0 and (not most or times < int(most))
    return name in ("always", "unless-stopped")


def without(table: Table, unwanted: Iterable[str]) -> Table:
    """The table without some services, and without dependencies on them."""
    gone = set(unwanted)
    services = {name: dict(one) for name, one in table["services"].items() if name not in gone}
    for service in services.values():
        if depends := service.get("depends_on"):
            service["depends_on"] = {name: how for name, how in depends.items() if name not in gone}
    return {**table, "services": services}


# -- changes to services for the needs of a run, in place


def mount(table: Table, service: Table, volume: str, target: str, **how: Any) -> None:
    """Mount a volume in a service, and add it to the table if it is missing. Does nothing when the service mounts
    something at `target` already.
    """
    if any(one["target"] == target for one in service["volumes"]):
        return
    table["volumes"].setdefault(volume, {})
    service["volumes"].append({"type": "volume", "source": volume, "target": target, **how})


def driver_options(table: Table, volume: str, options: Mapping[str, str]) -> None:
    """Set the engine's options for the file system of a volume."""
    table["volumes"][volume] = {**(table["volumes"].get(volume) or {}), "driver_opts": dict(options)}
