"""Finds what `docker compose up` would reject in the settings that the lab replaces.

A copy must be as broken as its original. Where the lab only renames something, compose and the engine see the mistake
themselves. But it publishes on free ports, applies restart policies itself, keeps the logs, and may create its own
volumes and networks. So this module judges the originals of those. It follows Compose 2.40 and Docker 28, with which
`tools/compare-compose` compares it.
"""

from __future__ import annotations

import errno
import re
import socket
from collections.abc import Iterator
from contextlib import suppress

from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.lab.drivers.compose.ports import FixedPort, fixed_ports
from laila.lab.drivers.docker.engine import NO_OWN_NETWORK, error_summary
from laila.lab.drivers.docker.run_engine import RunEngine

_RESTART_POLICY = re.compile(r"no|none|any|always|unless-stopped|on-failure(:[^-]*)?")
_IMAGE = re.compile(r"([\w.:\[\]-]+/)?[a-z0-9][a-z0-9._-]*(/[a-z0-9][a-z0-9._-]*)*(:\w[\w.-]*)?(@\w+:\w+)?")
_PREDEFINED_NETWORKS = ("bridge", "default", "host", "none")
_FLUENTD_PORT = "24224"
_WITHOUT_PORTS = ("macvlan", "ipvlan")
"""The network drivers that publish no ports."""


def in_files(table: Table) -> Iterator[str]:
    """Yield the reasons for which a normalized table starts on no machine."""
    yield from _shared_ports(table)
    for name, service in table["services"].items():
        if service.get("ports") and service.get("network_mode", "").startswith(("service:", "container:")):
            yield f"{name} uses the network of another container, so only that one can have `ports`"
        if service.get("build") and not _IMAGE.fullmatch(service["image"]):
            yield f"{name} builds the image {service['image']!r}, which is not of the form [registry/]name[:tag]"
        if problem := _restart_problem(service):
            yield f"{name} {problem}"
    for key, volume in table["volumes"].items():
        name = (volume or {}).get("name")
        if (
            name
            and (volume.get("driver") or "local") == "local"
            and not compose_file.ENGINE_NAME.fullmatch(name)
        ):
            yield f"the volume {key} has the name {name!r}; use two or more letters, digits, '_', '.' and '-'"
    for key, network in (table.get("networks") or {}).items():
        if network and not network.get("external") and network.get("name") in _PREDEFINED_NETWORKS:
            yield f"the network {key} has the name {network['name']}, which belongs to the engine; choose another"


def on_engine(table: Table, engine: RunEngine, image: str) -> Iterator[str]:
    """Yield the reasons for which a normalized table would not start on this engine. `image` is any that it has."""
    yield from _missing_resources(table, engine)
    yield from _failing_log_drivers(table, engine, image)
    if engine.remote_reason:
        return
    for name in filter(lambda name: _publishes(table, name), table["services"]):
        for address in {port.get("host_ip") for port in table["services"][name].get("ports") or ()}:
            if address and not _has_address(address):
                yield f"{name} publishes a port at {address}, which is not an address of this machine"


def _restart_problem(service: Table) -> str:
    configured = (service.get("deploy") or {}).get("restart_policy") or {}
    policy = compose_file.restart_policy(service)
    if not _RESTART_POLICY.fullmatch(policy):
        return f"has the restart policy {policy!r}; use no, always, unless-stopped or on-failure[:COUNT]"
    if configured.get("max_attempts") and not policy.startswith("on-failure"):
        return "has `max_attempts` in its restart policy, which needs `condition: on-failure`"
    return ""


# -- host ports


def _publishes(table: Table, name: str) -> bool:
    """Whether the engine binds the host ports of a service. It ignores them without a network that leads outside."""
    service = table["services"][name]
    if mode := service.get("network_mode"):
        return not mode.startswith(NO_OWN_NETWORK)
    networks = [
        (table.get("networks") or {}).get(key) or {} for key in service.get("networks") or ["default"]
    ]
    return any(
        not network.get("internal") and network.get("driver") not in _WITHOUT_PORTS for network in networks
    )


def _shared_ports(table: Table) -> Iterator[str]:
    """Assign host ports as the engine does, and describe the first that is claimed twice. A range needs one port."""
    claims = [port for port in fixed_ports(table) if _publishes(table, port.service)]
    assigned: list[tuple[FixedPort, int]] = []
    for claim in sorted(claims, key=lambda port: len(port.numbers)):
        taken = {number for other, number in assigned if _compete(table, claim, other)}
        if (free := next((number for number in claim.numbers if number not in taken), None)) is not None:
            assigned.append((claim, free))
            continue
        rivals = [
            other.service
            for other in claims
            if _compete(table, claim, other) and not set(other.numbers).isdisjoint(claim.numbers)
        ]
        yield (
            f"the host port {claim.published} is published more than once, by {', '.join(dict.fromkeys(rivals))}; "
            "give each its own, or omit the number to get a free one"
        )
        return


def _compete(table: Table, one: FixedPort, other: FixedPort) -> bool:
    """Whether two entries of `ports` cannot have the same number."""
    services = table["services"]
    for first, second in ((one, other), (other, one)):
        if first.service in compose_file.one_shot_dependencies(services, second.service):
            return False  # it has exited by then
    addresses = {one.host_ip, other.host_ip}
    if one.protocol != other.protocol:
        return False
    if len(addresses) == 1 or "" in addresses:
        return True
    is_one_family = (":" in one.host_ip) == (":" in other.host_ip)
    return is_one_family and not addresses.isdisjoint(("0.0.0.0", "::"))  # noqa: S104


def _has_address(address: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
            probe.bind((address, 0))
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True


# -- what the engine must have


def _missing_resources(table: Table, engine: RunEngine) -> Iterator[str]:
    api = engine.client.api
    for kind, inspect in (("volume", api.inspect_volume), ("network", api.inspect_network)):
        for key, definition in (table.get(f"{kind}s") or {}).items():
            if definition and definition.get("external"):
                name = definition.get("name", key)
                try:
                    inspect(name)
                except engine.errors.NotFound:
                    yield f"the external {kind} {name} does not exist; create it with `docker {kind} create {name}`"
    for key, volume in table["volumes"].items():
        driver = (volume or {}).get("driver") or "local"
        if driver == "local" and (error := _option_error(engine, (volume or {}).get("driver_opts"))):
            yield f"the volume {key} cannot be created: {error}"
        elif driver != "local" and not volume.get("external"):
            installed = api.info()["Plugins"]["Volume"]
            if driver not in installed and f"{driver}:latest" not in installed:
                yield f"the volume {key} needs the driver {driver}, and the engine has only {', '.join(installed)}"


def _option_error(engine: RunEngine, options: dict[str, str] | None) -> str:
    """Have the engine validate the options of a local volume. It mounts nothing until a container starts."""
    if not options:
        return ""
    try:
        engine.client.volumes.get(engine.create_volume("options", options)).remove()
    except engine.errors.APIError as error:
        return error_summary(error)
    return ""


def _failing_log_drivers(table: Table, engine: RunEngine, image: str) -> Iterator[str]:
    """Try each log driver that the lab has replaced, with a container that prints nothing."""
    tried = []
    for name, service in table["services"].items():
        settings = service.get("logging") or {}
        if compose_file.keeps_logs(service) or settings in tried:
            continue
        tried.append(settings)
        error = _log_error(engine, image, settings, connects=not _has_own_collector(table, settings))
        # An image without `true` fails with any driver, but only after that has connected.
        if error and error != _log_error(engine, image, {"driver": "none"}, connects=True):
            yield f"the log driver of {name} does not work: {error}"


def _has_own_collector(table: Table, settings: Table) -> bool:
    """Whether a log driver sends to a host port of the project itself, which the copy does not have."""
    ports = {value.rpartition(":")[2] for value in (settings.get("options") or {}).values()}
    if settings["driver"] == "fluentd":
        ports.add(_FLUENTD_PORT)
    return any(port.published in ports for port in fixed_ports(table))


def _log_error(engine: RunEngine, image: str, settings: Table, *, connects: bool) -> str:
    """The engine validates a log driver when it creates a container, and connects when it starts that."""
    log_config = {"type": settings["driver"], "config": settings.get("options")}
    container = None
    try:
        container = engine.client.containers.create(
            image, entrypoint=["true"], log_config=log_config, network_mode="none", labels=engine.labels()
        )
        if connects:
            container.start()
    except engine.errors.APIError as error:
        return error_summary(error)
    finally:
        if container is not None:
            with suppress(engine.errors.APIError):  # it goes with the run
                container.remove(force=True, v=True)
    return ""
