"""Compose files: read by compose itself, and adapted to one run.

`docker compose config` resolves variables, includes and extensions into one table. `fit` removes fixed names and host
ports from it, which could collide with other runs or programs, and adds the run's labels. The lab carries out the
restart policy of a node instead of the engine, because a node killed on purpose must stay down. The rest stays as its
author wrote it. The table is written as JSON, which compose accepts too.
"""

from __future__ import annotations

import copy
import json
import os
import shutil
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from laila.common.line_channel import LocalProgram, run_to_end
from laila.errors import BadConfig, LabError
from laila.lab import supervisor

PROJECT_LABEL = "com.docker.compose.project"
SERVICE_LABEL = "com.docker.compose.service"
ONE_OFF_LABEL = "com.docker.compose.oneoff"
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
MARK = "LAILA_NAME"
"""The environment variable that marks a service as a laila node."""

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


def run(words: Sequence[str], timeout: float, environment: Mapping[str, str] | None) -> tuple[bytes, str]:
    """Run `docker compose WORDS` to its end. Returns its stdout, and compose's own message when it has failed. Raises
    LabError when there is no compose here.

    An interrupt or a timeout kills it with all its children.
    """
    argv = ["docker", "compose", "--progress", "quiet", *words]
    what = f"`docker compose {' '.join(words)}`"
    try:
        program = LocalProgram(argv, {**os.environ, **(environment or {})})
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


def read(file: str, environment: Mapping[str, str] | None = None) -> Table:
    """Read a compose file as one resolved table, in which every service has an environment and volumes. Raises
    BadConfig with compose's own message, LabError without compose.
    """
    if not Path(file).is_file():
        raise BadConfig(f"there is no compose file {file}")
    text, why = run(["-f", file, "config", "--format", "json"], READING, environment)
    if why:
        raise BadConfig(f"compose does not take {file}: {why}")
    table: Table = json.loads(text)
    if not table.get("services"):
        raise BadConfig(f"{file} has no services")
    table["volumes"] = table.get("volumes") or {}
    for service in table["services"].values():
        service["environment"] = service.get("environment") or {}
        service["volumes"] = service.get("volumes") or []
    return table


def needs(service: Mapping[str, Any]) -> dict[str, str]:
    """The dependencies of a service, and the condition that each of them must reach."""
    found = service.get("depends_on") or {}
    return {name: how.get("condition", STARTED) for name, how in found.items() if how.get("required", True)}


def in_order(services: Mapping[str, Any]) -> list[str]:
    """The names of services, each after its dependencies (compose refuses cycles)."""
    found: list[str] = []

    def add(name: str) -> None:
        if name in services and name not in found:
            for other in sorted(needs(services[name])):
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
) -> Table:
    """Adapt a table to a run, as a compose project of its own with these labels. `nodes` are the services that are
    nodes, with more labels for each. Each node publishes the port `publish` at a free port of this machine's loopback
    address; with 0 only the file's own ports are published. Raises BadConfig for a service that cannot be a node.
    """
    changed = copy.deepcopy(table)
    original, changed["name"] = table.get("name", "compose"), project
    for name, service in changed["services"].items():
        service.pop("container_name", None)
        service["labels"] = {**(service.get("labels") or {}), **labels}
        if service.get("build") and not service.get("image"):
            service["image"] = (
                f"{original}-{name}"  # compose's own default name, so that the image is built once
            )
        if name in nodes:
            _fit_node(name, service)
            service["labels"] |= nodes[name]
        ports = service.get("ports") or []
        known = {(port["target"], port.get("protocol", "tcp")) for port in ports}
        if publish and name in nodes:
            known.add((publish, "tcp"))
        if known:
            service["ports"] = [
                {"target": target, "protocol": protocol, "host_ip": "127.0.0.1"}
                for target, protocol in sorted(known)
            ]
    for kind in ("networks", "volumes"):
        for name, one in (changed.get(kind) or {}).items():
            if not (one or {}).get("external"):
                kept = {key: value for key, value in (one or {}).items() if key != "name"}
                changed[kind][name] = {**kept, "labels": {**kept.get("labels", {}), **labels}}
    for kind in ("secrets", "configs"):
        for one in (changed.get(kind) or {}).values():
            if not one.get("external"):
                one.pop("name", None)
    return changed


def _fit_node(name: str, service: Table) -> None:
    deploy = service.get("deploy") or {}
    if (count := service.get("scale", deploy.get("replicas", 1))) != 1:
        raise BadConfig(
            f"the service {name} has {count} containers, and a node is one: write that many services, or scale: 1"
        )
    service[RESTART] = restart_policy(service)
    service["restart"] = "no"
    deploy.pop("restart_policy", None)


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
