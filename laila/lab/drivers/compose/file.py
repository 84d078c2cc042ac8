"""Reads compose files through compose itself, and adapts them to one run.

`docker compose config` resolves multiple files, variables, profiles, `include` and `extends` into one table. `adapt`
replaces fixed names and host ports, which could collide with other runs or programs, and adds the run's labels. Names
that are equal stay equal, and `rejections` judges what no new name can preserve. The lab applies a node's restart
policy instead of the engine, because a node that was killed on purpose must stay down.
The module `ports` decides when host ports must stay. The table is written as JSON, which compose also accepts.
Its strings are literal: only in the text that compose prints and reads is a dollar sign doubled.
"""

from __future__ import annotations

import copy
import hashlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.docker.engine import NO_OWN_NETWORK
from laila.lab.drivers.docker.engine import ONE_OFF_LABEL as ONE_OFF_LABEL
from laila.lab.remote import supervisor
from laila.system.files.text_files import decode
from laila.system.line_channel import LocalProgram, run_to_end

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
NEEDS_LABEL = "com.docker.compose.depends_on"
"""The label that lists a service's dependencies, each as `SERVICE:CONDITION:RESTART`, joined by commas."""
STARTED = "service_started"
HEALTHY = "service_healthy"
COMPLETED = "service_completed_successfully"
READ_TIMEOUT = 60.0
CREATE_TIMEOUT = 900.0
"""Seconds that compose may take to create a project: it may have to pull and build images."""
INSTALL_HINT = (
    "install Docker's own package docker-compose-plugin, or your distribution's (docker-compose-v2; on Debian "
    "docker-compose, version 2 or later)"
)

_MAX_LINE_LENGTH = 240
"""The longest line in an error message, in characters."""

RESTART = "x-laila-restart"
"""The key of a node's service that keeps its restart policy."""
BY_COMPOSE = "x-laila-started-by-compose"
"""The key that marks a service with start hooks or inline files. `create` and the engine omit these."""
REPLICA_OF = "x-laila-replica-of"
"""The key under which a further replica names its service."""
PROFILES = "x-laila-profiles"
"""The key that keeps the profiles of a service which is not active."""
ON_DEMAND = "laila-on-demand"
"""The profile of the services that only a command starts."""

ENGINE_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
"""The names that the engine accepts for a container or a local volume."""

_MAX_SECRET_BYTES = 1 << 16
_BRIDGE_NAME = "com.docker.network.bridge.name"
_MAX_INTERFACE_NAME = 15
_KERNEL = ("/proc", "/sys", "/dev")
_SHARED_MEMORY = Path("/dev/shm")  # noqa: S108  it holds ordinary files

Table = dict[str, Any]


def unavailable_reason() -> str:
    """Say why compose cannot be used here, and what to install; empty if it can."""
    if shutil.which("docker") is None:
        return f"the program `docker` was not found: {INSTALL_HINT}, and the `docker` command"
    if not (version := _version()):
        return f"`docker` has no compose plugin: {INSTALL_HINT}"
    return f"compose {version} is too old: {INSTALL_HINT}" if version.startswith(("0.", "1.")) else ""


def _version() -> str:
    result = supervisor.run_program(["docker", "compose", "version", "--short"], READ_TIMEOUT)
    return "" if result.returncode else result.stdout.strip().removeprefix("v")


def run(
    arguments: Sequence[str], timeout: float, environment: Mapping[str, str | None] | None, cwd: str = ""
) -> tuple[bytes, str]:
    """Run `docker compose` with these arguments. An interrupt or a timeout kills it with all its children.

    A variable whose value in `environment` is None is unset. Returns its stdout, and its error message if it failed.
    Raises LabError if compose is not installed.
    """
    argv = ["docker", "compose", "--progress", "quiet", *arguments]
    command = f"`docker compose {' '.join(arguments)}`"
    merged = {**os.environ, **(environment or {})}
    try:
        program = LocalProgram(
            argv, {name: value for name, value in merged.items() if value is not None}, cwd
        )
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
    """Join the last lines of a program's output into one line, without compose's warnings."""
    lines = [line.strip() for line in text.splitlines() if line.strip() and not line.startswith("time=")]
    return "; ".join(
        line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"
        for line in lines[-count:]
    )


def directory(files: Sequence[str]) -> str:
    """Return the project directory, which relative paths refer to and which holds `.env`."""
    first = Path(files[0])
    return str(first if first.is_dir() else first.parent)


def read(
    files: Sequence[str], profiles: Sequence[str] = (), environment: Mapping[str, str] | None = None
) -> Table:
    """Read compose files into one `normalized` table. Given a single directory, compose finds the files itself.

    Raises BadConfig with compose's error message, and LabError if compose is not installed.
    """
    cwd = files[0] if len(files) == 1 and Path(files[0]).is_dir() else ""
    arguments = [argument for profile in profiles for argument in ("--profile", profile)]
    for file in () if cwd else files:
        if not Path(file).is_file():
            raise BadConfig(f"there is no compose file {file}")
        arguments += ["-f", file]
    text, error = run([*arguments, "config", "--format", "json"], READ_TIMEOUT, environment, cwd)
    if error and (manifest := next(filter(_is_manifest, () if cwd else files), "")):
        raise BadConfig(
            f"{manifest} is a Kubernetes manifest, not a compose file. Name it in the [kubernetes] table of a "
            "topology (docs/test/kubernetes.md); a command after -- needs a compose file"
        )
    if error:
        raise BadConfig(f"compose rejects {' with '.join(files)}: {error}")
    table = normalized(json.loads(text.replace(b"$$", b"$")), keep_profiles="*" in profiles)
    if not table["services"]:
        raise BadConfig(f"{files[0]} has no active services; if they have profiles, name some in `profiles`")
    return table


def env_files(project_directory: str) -> list[Path]:
    """Return the files from which compose takes a project's variables. Only compose parses them."""
    if listed := os.environ.get("COMPOSE_ENV_FILES"):
        return [Path(name).absolute() for name in listed.split(",")]
    return list(filter(Path.is_file, [Path(project_directory, ".env")]))


def variable(files: Sequence[str], name: str) -> str | None:
    """Return the value that a variable has for these files, also from `.env`; None if it is not set."""
    return variables(directory(files), [name]).get(name)


def variables(project_directory: str, names: Sequence[str]) -> dict[str, str | None]:
    """Ask compose for the values that variables have in a project. Raises BadConfig or LabError."""
    with tempfile.NamedTemporaryFile("w", suffix=".json") as probe:
        json.dump({"name": "probe", "services": {"probe": {"image": "probe", "environment": names}}}, probe)
        probe.flush()
        arguments = ["--project-directory", project_directory, "-f", probe.name, "config", "--format", "json"]
        text, error = run(arguments, READ_TIMEOUT, None)
    if error:
        raise BadConfig(f"compose cannot read the variable {names[0]}: {error}")
    return dict(json.loads(text.replace(b"$$", b"$"))["services"]["probe"].get("environment", {}))


def write(path: Path, table: Table) -> None:
    """Save a table as a compose file, in which compose finds no variables to substitute."""
    supervisor.write_whole(path, json.dumps(_replace_in_values(table, "$", "$$"), indent=1))


def written_services(path: Path) -> Table:
    """Return the services that `write` has saved, or none if the file is missing."""
    return dict(_replace_in_values(supervisor.read_json(path).get("services", {}), "$$", "$"))


def _replace_in_values(value: Any, old: str, new: str) -> Any:
    """Return a copy with a replacement in all strings but the keys, where compose substitutes nothing."""
    if isinstance(value, str):
        return value.replace(old, new)
    if isinstance(value, list | tuple):
        return [_replace_in_values(item, old, new) for item in value]
    if isinstance(value, dict):
        return {key: _replace_in_values(item, old, new) for key, item in value.items()}
    return value


def _is_manifest(file: str) -> bool:
    return bool(re.search(rb"(?m)^apiVersion:", Path(file).read_bytes()))


def add_on_demand(table: Table, everything: Table, test_service: str) -> None:
    """Add the services of inactive profiles, so that a command can run them. They and `test_service` do not start."""
    for name, service in everything["services"].items():
        if name == test_service or name not in table["services"]:
            profiles = [] if name in table["services"] else service[PROFILES]
            table["services"][name] = {**service, "profiles": [ON_DEMAND], PROFILES: profiles, "ports": []}
    for kind in ("volumes", "networks", "secrets", "configs"):
        if everything.get(kind):
            table[kind] = everything[kind] | (table.get(kind) or {})


def normalized(table: Table, *, keep_profiles: bool = False) -> Table:
    """Return a copy of compose's table with one container per service, and with dependencies on active services only.

    Every service has `environment` and `volumes`, and no `profiles`. Each volume has one key. Raises BadConfig.
    """
    original = copy.deepcopy(table.get("services") or {})
    project = table.get("name", "compose")
    containers = {
        definition["container_name"]: name
        for name, definition in original.items()
        if definition.get("container_name")
    }
    services: dict[str, Table] = {}
    replicas = {name: _replicas(name, service) for name, service in original.items()}
    container_names: dict[str, str] = {}
    for name, service in original.items():
        if (profiles := service.pop("profiles", None)) and keep_profiles:
            service[PROFILES] = profiles
        service["environment"] = service.get("environment") or {}
        service["volumes"] = service.get("volumes") or []
        _refer_to_services(service, containers)
        dependencies = service.get("depends_on") or {}
        service["depends_on"] = {
            instance: options
            for other, options in dependencies.items()
            for instance in replicas.get(other, ())
        }
        if service.get("build") and not service.get("image"):
            service["image"] = f"{project}-{name}"  # compose's own default, so that the image is built once
        for number, replica in enumerate(replicas[name], 1):
            instance = copy.deepcopy(service)
            services[replica] = instance
            container_name = instance.pop("container_name", None) or f"{project}-{name}-{number}"
            if not ENGINE_NAME.fullmatch(container_name):
                raise BadConfig(
                    f"the engine refuses {container_name!r} as the name of the container of {name}"
                )
            if container_names.setdefault(container_name, name) != name:
                raise BadConfig(
                    f"{container_names[container_name]} and {name} would both have the container {container_name}"
                )
            _add_alias(instance, container_name)
            if number > 1:
                if replica in original:
                    raise BadConfig(
                        f"replica {number} of {name} would have the same name as the service {replica}"
                    )
                _add_alias(instance, name)
                instance.pop("build", None)
                instance[REPLICA_OF] = name
    volumes = table.get("volumes") or {}
    keys = _keys_by_name(volumes)
    for mount in (mount for service in services.values() for mount in service["volumes"]):
        if mount["type"] == "volume" and mount.get("source") in keys:
            mount["source"] = keys[mount["source"]]
    return {**table, "services": services, "volumes": {key: volumes[key] for key in keys.values()}}


def _keys_by_name(resources: Mapping[str, Table | None]) -> dict[str, str]:
    """Map each key of these volumes or networks to the one that stands for all with its `name`: the most detailed."""
    by_detail = sorted(resources, key=lambda key: -len(resources[key] or ()))
    names = {key: (resources[key] or {}).get("name") for key in by_detail}
    return {
        key: next(other for other in names if names[other] == names[key]) if names[key] else key
        for key in resources
    }


def _replicas(name: str, service: Table) -> list[str]:
    """Remove the number of containers from a service, and return a service name for each of them."""
    count = service.pop("scale", (service.get("deploy") or {}).pop("replicas", 1))
    return [name if number == 1 else f"{name}-{number}" for number in range(1, int(count) + 1)]


def _add_alias(service: Table, alias: str) -> None:
    for name, network in (networks := service.get("networks") or {}).items():
        networks[name] = {**(network or {}), "aliases": [*(network or {}).get("aliases", ()), alias]}


def _refer_to_services(service: Table, containers: Mapping[str, str]) -> None:
    """Replace `container:NAME` by the service with that `container_name`.

    In a run, the name would refer either to nothing or to a container that the user has started.
    """

    def replaced(text: str, prefix: str) -> str:
        kind, _, rest = text.partition(":")
        name, *options = rest.split(":")
        if kind != "container" or name not in containers:
            return text
        service.setdefault("depends_on", {}).setdefault(containers[name], {"condition": STARTED})
        return ":".join([prefix + containers[name], *options])

    for key in service.keys() & {"network_mode", "pid", "ipc"}:
        service[key] = replaced(service[key], "service:")
    if service.get("volumes_from"):
        service["volumes_from"] = [replaced(text, "") for text in service["volumes_from"]]


def network_owner(service: Mapping[str, Any]) -> str:
    """The service whose network this one uses; empty when there is none."""
    kind, _, owner = str(service.get("network_mode")).partition(":")
    return owner if kind == "service" else ""


def owners(service: Table) -> Iterator[str]:
    """Yield the services in whose namespaces this one runs."""
    for key in ("network_mode", "pid", "ipc"):
        kind, _, owner = str(service.get(key) or "").partition(":")
        if kind == "service":
            yield owner


def with_dependencies(services: Table, name: str) -> set[str]:
    """Return a service and all that it depends on, directly or not."""
    found = set()
    waiting = [name]
    while waiting:
        service = waiting.pop()
        if service in services and service not in found:
            found.add(service)
            waiting += services[service].get("depends_on") or ()
    return found


def own_names(table: Table) -> set[str]:
    """The names and fixed addresses of the project's own containers."""
    names = set(table["services"])
    for service in table["services"].values():
        names.add(service.get("hostname", ""))
        for network in (service.get("networks") or {}).values():
            names.update((network or {}).get("aliases", ()), [(network or {}).get("ipv4_address", "")])
    return names


def default_nodes(services: Mapping[str, Any]) -> list[str]:
    """Return the services that are nodes if a topology lists none: all but the one-shot services that others wait for.

    Services without their own network rule out network faults, so they count only if there are no others.
    """
    dependencies = [
        need for service in services.values() for need in (service.get("depends_on") or {}).items()
    ]
    one_shot = {name for name, options in dependencies if options.get("condition") == COMPLETED}
    long_running = [
        name for name in in_order(services) if name not in one_shot and "provider" not in services[name]
    ]
    own = [
        name for name in long_running if not services[name].get("network_mode", "").startswith(NO_OWN_NETWORK)
    ]
    return own or [name for name in long_running if network_owner(services[name]) not in long_running]


def one_shot_dependencies(services: Mapping[str, Any], name: str) -> list[str]:
    """Return the services that must run to completion before this one starts, as at every `docker compose up`."""
    found = []
    for other, options in (services[name].get("depends_on") or {}).items():
        if options.get("condition") == COMPLETED and other in services:
            found += [*one_shot_dependencies(services, other), other]
    return list(dict.fromkeys(found))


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
    """Return a copy of a table that is adapted to a run. Raises BadConfig for a service that cannot be a node.

    Args:
        table: A normalized table.
        project: The name of the run's own project.
        labels: Labels for all containers, networks and volumes.
        nodes: The services that are nodes, each with additional labels.
        publish: A port that each node publishes on a free loopback port, besides the file's own ports; 0 for none.
        keep_ports: Leave fixed host ports unchanged.
    """
    adapted = copy.deepcopy(table)
    adapted["name"] = project
    services = adapted["services"]
    publishing = {network_owner(services[name]) or name for name in nodes if publish}
    for name, service in services.items():
        service["labels"] = {**(service.get("labels") or {}), **labels, **nodes.get(name, {})}
        if name in nodes:
            _adapt_node(name, service, nodes)
        if _has_inline_files(adapted, service) or service.keys() & {"pre_start", "post_start"}:
            service[BY_COMPOSE] = True
        if not keeps_logs(service):
            service["logging"] = {"driver": "json-file"}  # the lab reads logs, and no collector must get them
        _publish(service, publish if name in publishing else 0, keep_ports)
    for kind in ("networks", "volumes"):
        own = {
            key: one or {}
            for key, one in (adapted.get(kind) or {}).items()
            if not (one or {}).get("external")
        }
        for key, first in _keys_by_name(own).items():
            # Compose refuses two networks with one name, and so it must here.
            definition = {**own[key], "name": f"{project}_{first}"}
            if kind == "networks" and is_own_bridge(definition):
                options = definition.get("driver_opts") or {}
                bridge = _bridge_name(project, options.get(_BRIDGE_NAME, ""), first)
                definition["driver_opts"] = {**options, _BRIDGE_NAME: bridge}
            adapted[kind][key] = {**definition, "labels": {**definition.get("labels", {}), **labels}}
    for kind in ("secrets", "configs"):
        for definition in (adapted.get(kind) or {}).values():
            if not definition.get("external"):
                definition.pop("name", None)
    return adapted


def keeps_logs(service: Table) -> bool:
    """Whether the engine keeps the output of a service, and passes it to no collector."""
    return (service.get("logging") or {}).get("driver", "local") in ("json-file", "local")


def is_own_bridge(network: Table | None) -> bool:
    """Whether compose creates a network, as a bridge."""
    network = network or {}
    return not network.get("external") and network.get("driver", "bridge") == "bridge"


def bridge_prefix(project: str) -> str:
    """Return how the names of a run's interfaces begin. Tools that ignore Docker's bridges know them by `br-`."""
    return f"br-l{hashlib.sha256(project.encode()).hexdigest()[:6]}"


def _bridge_name(project: str, name: str, key: str) -> str:
    """Return the name of a network's interface in a run. A `name` that is too long for the kernel stays so."""
    digest = hashlib.sha256((name or f"/{key}").encode()).hexdigest()
    return f"{bridge_prefix(project)}{digest}"[: max(len(name), _MAX_INTERFACE_NAME)]


def detach_volumes(table: Table) -> None:
    """Replace the volumes that another project may use too with new ones.

    A volume that binds a directory becomes the bind mount that it stands for, which `bind_mounts` then protects.
    """
    for mount in (mount for service in table["services"].values() for mount in service.get("volumes", ())):
        options = (table.get("volumes", {}).get(mount.get("source")) or {}).get("driver_opts") or {}
        if mount["type"] == "volume" and is_bind(options):
            as_bind_mount(mount, Path(options["device"]))
    for name, volume in (table.get("volumes") or {}).items():
        if volume and (volume.get("driver_opts") or {}).get("type") != "tmpfs":
            table["volumes"][name] = {}


def as_bind_mount(mount: Table, directory: Path) -> None:
    """Change the mount of a volume into a bind mount of the directory that holds its files."""
    source = directory / mount.pop("volume", {}).get("subpath", "")
    mount |= {"type": "bind", "source": str(source)}


def outside_containers(service: Table) -> list[str]:
    """Return the settings by which a service could change a container that is not part of its project."""
    references = [(key, service.get(key) or "") for key in ("network_mode", "pid", "ipc")]
    references += [
        ("volumes_from", text) for text in service.get("volumes_from") or () if not text.endswith(":ro")
    ]
    return [f"{key}: {text}" for key, text in references if text.startswith("container:")]


def replace_external_networks(table: Table, unconfined: Collection[str] = ()) -> list[str]:
    """Replace external networks with new ones, and return their names. One stays if only these services are on it."""
    confined = [service for name, service in table["services"].items() if name not in unconfined]
    external = {
        key: network
        for key, network in (table.get("networks") or {}).items()
        if network and network.get("external") and any(key in (one.get("networks") or ()) for one in confined)
    }
    for key, first in _keys_by_name(external).items():
        del table["networks"][key]
        table["networks"][first] = {}
        for service in table["services"].values():
            if key in (networks := service.get("networks") or {}):
                networks[first] = networks.pop(key)
    return sorted({network.get("name", key) for key, network in external.items()})


def hide_from_traefik(table: Table) -> None:
    """Keep a Traefik outside the project from sending real traffic to the copy, which has the same routing labels."""
    services = table["services"].values()
    if any("traefik" in (service.get("image") or "") for service in services):
        return
    for labels in (service.get("labels") or {} for service in services):
        if any(key.startswith("traefik.") for key in labels):
            labels["traefik.enable"] = "false"


def creates_source(mount: Table) -> bool:
    """Whether compose creates the source of a bind mount if it is missing."""
    if (options := mount.get("bind")) is None:
        return False
    if "create_host_path" in options:
        return bool(options["create_host_path"])
    # Compose 2 omits the option when it is false, and Compose 5 when it is true.
    return not _version().startswith("2.")


def is_kernel_path(path: Path) -> bool:
    """Whether the source of a bind mount shows the machine itself, rather than ordinary files."""
    is_below = path == path.parent or any(path.is_relative_to(root) for root in _KERNEL)
    return is_below and _SHARED_MEMORY not in path.parents


def first_line(path: str) -> str:
    """Return the first line of a mounted file; empty unless that is a readable regular file. A pipe would block."""
    with suppress(OSError):
        if Path(path).is_file() and not is_kernel_path(Path(path)):
            with Path(path).open("rb") as file:
                text = decode(file.read(_MAX_SECRET_BYTES), "replace")
            return text.strip().partition("\n")[0].strip()
    return ""


def is_bind(options: Mapping[str, str]) -> bool:
    """Whether these options of a volume's driver make it a bind mount."""
    return bool({"bind", "rbind"} & set(options.get("o", "").split(","))) and "device" in options


def _adapt_node(name: str, service: Table, nodes: Collection[str]) -> None:
    if (owner := network_owner(service)) in nodes:
        raise BadConfig(
            f"{name} uses the network of {owner}, and would lose it when {owner} is killed: list only one of the two "
            "in [[nodes]]"
        )
    service[RESTART] = restart_policy(service)
    service["restart"] = "no"
    (service.get("deploy") or {}).pop("restart_policy", None)


def _has_inline_files(table: Table, service: Table) -> bool:
    """Whether a service has configs or secrets from `content` or `environment`, which compose copies into it."""
    kinds = ("configs", "secrets")
    return any(
        "file" not in table[kind][reference["source"]]
        for kind in kinds
        for reference in service.get(kind) or ()
    )


def is_fixed(port: Table) -> bool:
    """Whether an entry of `ports` specifies its host port."""
    return str(port.get("published") or 0) != "0"


def _publish(service: Table, extra: int, keep_fixed: bool) -> None:
    """Publish a service's ports, and `extra` unless it is 0, on free loopback ports. `keep_fixed` spares fixed ones."""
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
    """Return a service's restart policy: `no`, `always`, `unless-stopped`, `on-failure` or `on-failure:COUNT`."""
    configured = (service.get("deploy") or {}).get("restart_policy")
    if configured is None:
        return str(service.get("restart") or "no")
    condition = str(configured.get("condition") or "any")
    policy = {"none": "no", "any": "always"}.get(condition, condition)
    max_attempts = configured.get("max_attempts")
    return f"{policy}:{max_attempts}" if max_attempts and policy == "on-failure" else policy


def restarts(policy: str, code: int | None, count: int) -> bool:
    """Whether a policy restarts a container that exited with this code, after `count` earlier restarts."""
    name, _, max_attempts = policy.partition(":")
    if name == "on-failure":
        return code != 0 and (not max_attempts or count < int(max_attempts))
    return name in ("always", "unless-stopped")


def without(table: Table, unwanted: Iterable[str]) -> Table:
    """The table without some services, and without dependencies on them."""
    removed = set(unwanted)
    services = {
        name: dict(definition) for name, definition in table["services"].items() if name not in removed
    }
    for service in services.values():
        if depends := service.get("depends_on"):
            service["depends_on"] = {
                name: options for name, options in depends.items() if name not in removed
            }
    return {**table, "services": services}


# -- changes to services for the needs of a run, in place


def mount(table: Table, service: Table, volume: str, target: str, /, **options: Any) -> None:
    """Mount a volume in a service, declaring it if necessary. Does nothing if `target` is already a mount point."""
    if any(mount["target"] == target for mount in service["volumes"]):
        return
    table["volumes"].setdefault(volume, {})
    service["volumes"].append({"type": "volume", "source": volume, "target": target, **options})


def set_driver_options(table: Table, volume: str, options: Mapping[str, str]) -> None:
    """Set the engine's options for the file system of a volume."""
    table["volumes"][volume] = {**(table["volumes"].get(volume) or {}), "driver_opts": dict(options)}
