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
from laila.lab.drivers.docker.engine import NO_OWN_NETWORK
from laila.lab.remote import supervisor

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
ONE_OFF_LABEL = "com.docker.compose.oneoff"
NEEDS_LABEL = "com.docker.compose.depends_on"
"""Its value is `SERVICE:CONDITION:RESTART` for each dependency, joined by commas."""
STARTED, HEALTHY, COMPLETED = "service_started", "service_healthy", "service_completed_successfully"
READ_TIMEOUT = 60.0
CREATE_TIMEOUT = 900.0
"""Seconds that compose may take to make a project: it may have to pull and build images."""
INSTALL_HINT = (
    "install Docker's own package docker-compose-plugin, or your distribution's (docker-compose-v2; on Debian "
    "docker-compose, of release 2 or later)"
)

_MAX_LINE_LENGTH = 240
"""The longest line in an error message, in characters."""

RESTART = "x-laila-restart"
"""The key of a node's service that keeps its restart policy."""
BY_COMPOSE = "x-laila-started-by-compose"
"""The key that marks a service with start hooks or inline files. `create` and the engine omit these."""

_DEFAULT_NAMES = [f"{stem}.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml")]
"""The names of files that compose finds by itself, in the order in which it looks for their overrides."""

Table = dict[str, Any]


def unavailable_reason() -> str:
    """Why compose cannot be used here, with what to install; empty when it can."""
    if shutil.which("docker") is None:
        return f"there is no program `docker`: {INSTALL_HINT}, with the command `docker`"
    result = supervisor.run_program(["docker", "compose", "version", "--short"], READ_TIMEOUT)
    version = result.stdout.strip().removeprefix("v")
    if result.returncode or not version:
        return f"`docker` has no compose plugin: {INSTALL_HINT}"
    return f"compose {version} is too old: {INSTALL_HINT}" if version.startswith(("0.", "1.")) else ""


def run(
    arguments: Sequence[str], timeout: float, environment: Mapping[str, str] | None, cwd: str = ""
) -> tuple[bytes, str]:
    """Run `docker compose WORDS` to its end. Returns its stdout, and compose's own message when it has failed. Raises
    LabError when there is no compose here.

    An interrupt or a timeout kills it with all its children.
    """
    argv = ["docker", "compose", "--progress", "quiet", *arguments]
    command = f"`docker compose {' '.join(arguments)}`"
    try:
        program = LocalProgram(argv, {**os.environ, **(environment or {})}, cwd)
    except LabError as error:
        raise LabError(f"the compose driver cannot work here: {unavailable_reason() or error}") from error
    try:
        output = run_to_end(program, timeout, command)
    finally:
        program.end()
    if not output.code:
        return output.stdout, ""
    if reason := unavailable_reason():
        raise LabError(f"the compose driver cannot work here: {reason}")
    return output.stdout, last_lines(output.stderr.decode("utf-8", "replace")) or f"{command} failed"


def last_lines(text: str, count: int = 4) -> str:
    """The last lines of a program's complaints as one line, without compose's warnings."""
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("time=")]
    return "; ".join(
        line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"
        for line in lines[-count:]
    )


def with_override(file: Path) -> list[Path]:
    """A file, and the override file that a plain `docker compose up` would add to it."""
    overrides = (file.parent / name.replace(".", ".override.") for name in _DEFAULT_NAMES)
    return [file, *[one for one in overrides if file.name in _DEFAULT_NAMES and one.is_file()][:1]]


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
    arguments = [argument for profile in profiles for argument in ("--profile", profile)]
    for file in () if cwd else files:
        if not Path(file).is_file():
            raise BadConfig(f"there is no compose file {file}")
        arguments += ["-f", file]
    text, error = run([*arguments, "config", "--format", "json"], READ_TIMEOUT, environment, cwd)
    if error:
        raise BadConfig(f"compose does not take {' with '.join(files)}: {error}")
    table = normalized(json.loads(text))
    if not table["services"]:
        raise BadConfig(f"{files[0]} has no active services; if they have profiles, name some in `profiles`")
    return table


def normalized(table: Table) -> Table:
    """Compose's table with one container for each service, and only with dependencies on active services. Every service
    has an environment and volumes, and no profiles. Raises BadConfig.
    """
    original, project = copy.deepcopy(table.get("services") or {}), table.get("name", "compose")
    containers = {one["container_name"]: name for name, one in original.items() if one.get("container_name")}
    services: dict[str, Table] = {}
    replicas = {name: _replicas(name, service) for name, service in original.items()}
    for name, service in original.items():
        service.pop("profiles", None)
        service["environment"] = service.get("environment") or {}
        service["volumes"] = service.get("volumes") or []
        _refer_to_services(service, containers)
        dependencies = service.get("depends_on") or {}
        service["depends_on"] = {
            one: options for other, options in dependencies.items() for one in replicas.get(other, ())
        }
        if service.get("build") and not service.get("image"):
            service["image"] = f"{project}-{name}"  # compose's own default, so that the image is built once
        for number, replica in enumerate(replicas[name], 1):
            services[replica] = one = copy.deepcopy(service)
            _add_alias(one, one.pop("container_name", None) or f"{project}-{name}-{number}")
            if number > 1:
                if replica in original:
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
    dependencies = [
        need for service in services.values() for need in (service.get("depends_on") or {}).items()
    ]
    one_shot = {name for name, options in dependencies if options.get("condition") == COMPLETED}
    long_running = [name for name in in_order(services) if name not in one_shot]
    own = [
        name for name in long_running if not services[name].get("network_mode", "").startswith(NO_OWN_NETWORK)
    ]
    return own or [name for name in long_running if network_owner(services[name]) not in long_running]


def in_order(services: Mapping[str, Any]) -> list[str]:
    """The names of services, each after its dependencies (compose refuses cycles)."""
    ordered: list[str] = []

    def add(name: str) -> None:
        if name in services and name not in ordered:
            for other in sorted(services[name].get("depends_on") or {}):
                add(other)
            ordered.append(name)

    for name in sorted(services):
        add(name)
    return ordered


def adapt(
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
    adapted = copy.deepcopy(table)
    adapted["name"], services = project, adapted["services"]
    publishing = {network_owner(services[name]) or name for name in nodes if publish}
    for name, service in services.items():
        service["labels"] = {**(service.get("labels") or {}), **labels, **nodes.get(name, {})}
        if name in nodes:
            _adapt_node(name, service, nodes)
        if _has_inline_files(adapted, service) or service.keys() & {"pre_start", "post_start"}:
            service[BY_COMPOSE] = True
        if (service.get("logging") or {}).get("driver", "local") not in ("json-file", "local"):
            service["logging"] = {"driver": "json-file"}  # the lab reads logs, and no collector must get them
        _publish(service, publish if name in publishing else 0, keep_ports)
    for kind in ("networks", "volumes"):
        for name, one in (adapted.get(kind) or {}).items():
            if not (one or {}).get("external"):
                kept = {key: value for key, value in (one or {}).items() if key != "name"}
                kept.get("driver_opts", {}).pop("com.docker.network.bridge.name", None)
                adapted[kind][name] = {**kept, "labels": {**kept.get("labels", {}), **labels}}
    for kind in ("secrets", "configs"):
        for one in (adapted.get(kind) or {}).values():
            if not one.get("external"):
                one.pop("name", None)
    return adapted


def _adapt_node(name: str, service: Table, nodes: Collection[str]) -> None:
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


def _publish(service: Table, extra: int, keep_fixed: bool) -> None:
    """Publish the ports of a service, and the port `more` unless it is 0, at free ports of the loopback address. With
    `keep_fixed`, those at fixed ports stay where they are.
    """
    ports = service.pop("ports", None) or ()
    kept = [port for port in ports if keep_fixed and is_fixed(port)]
    targets = {(port["target"], port.get("protocol", "tcp")) for port in ports}
    targets |= {(extra, "tcp")} if extra else set()
    targets -= {(port["target"], port.get("protocol", "tcp")) for port in kept}
    if (kept or targets) and not service.get("network_mode", "").startswith(NO_OWN_NETWORK):
        service["ports"] = kept + [
            {"target": target, "protocol": protocol, "host_ip": "127.0.0.1"}
            for target, protocol in sorted(targets)
        ]


def restart_policy(service: Mapping[str, Any]) -> str:
    """The restart policy that the engine would get: `no`, `always`, `unless-stopped`, `on-failure` or
    `on-failure:COUNT`.
    """
    configured = (service.get("deploy") or {}).get("restart_policy")
    if configured is None:
        return str(service.get("restart") or "no")
    condition = str(configured.get("condition") or "any")
    policy = {"none": "no", "any": "always"}.get(condition, condition)
    max_attempts = configured.get("max_attempts")
    return f"{policy}:{max_attempts}" if max_attempts and policy == "on-failure" else policy


def restarts(policy: str, code: int | None, count: int) -> bool:
    """Whether a policy restarts a container that exited with this code, after `times` earlier restarts."""
    name, _, max_attempts = policy.partition(":")
    if name == "on-failure":
        return code != 0 and (not max_attempts or count < int(max_attempts))
    return name in ("always", "unless-stopped")


def without(table: Table, unwanted: Iterable[str]) -> Table:
    """The table without some services, and without dependencies on them."""
    removed = set(unwanted)
    services = {name: dict(one) for name, one in table["services"].items() if name not in removed}
    for service in services.values():
        if depends := service.get("depends_on"):
            service["depends_on"] = {
                name: options for name, options in depends.items() if name not in removed
            }
    return {**table, "services": services}


# -- changes to services for the needs of a run, in place


def mount(table: Table, service: Table, volume: str, target: str, **options: Any) -> None:
    """Mount a volume in a service, and add it to the table if it is missing. Does nothing when the service mounts
    something at `target` already.
    """
    if any(one["target"] == target for one in service["volumes"]):
        return
    table["volumes"].setdefault(volume, {})
    service["volumes"].append({"type": "volume", "source": volume, "target": target, **options})


def set_driver_options(table: Table, volume: str, options: Mapping[str, str]) -> None:
    """Set the engine's options for the file system of a volume."""
    table["volumes"][volume] = {**(table["volumes"].get(volume) or {}), "driver_opts": dict(options)}
