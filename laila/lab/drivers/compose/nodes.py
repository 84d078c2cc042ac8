"""Applies a topology's nodes to the services of a compose file.

A node that has a `command`, an `environment` or `files` changes its service accordingly, and also mounts the topology's
volumes. Other services stay as the file has them. An extra node that has no service gets a new one, modelled on that of
the first node. It gets neither the variables nor the mounts of that one, which depend on each other.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from laila.errors import BadConfig
from laila.lab.drivers import launch
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.lab.drivers.compose.services import project_of, service_of
from laila.lab.drivers.docker.run_engine import FILES_DIR, tmpfs_options
from laila.lab.topology import Commands, NodeSpec, Topology

_COPIED = (
    "image",
    "networks",
    "read_only",
    "cap_drop",
    "security_opt",
    "deploy",
    "user",
    "group_add",
    "init",
    "healthcheck",
)
"""The settings that the service of an extra node copies from its model."""


def compose_files(topology: Topology) -> tuple[str, ...]:
    """Return the compose files of a topology. Raises BadConfig if it has none."""
    if files := project_of(topology).files:
        return files
    template = topology.source.compose_template if isinstance(topology.source, Commands) else ""
    if not template:
        raise BadConfig(f'the topology {topology.name!r} names no compose file: add `compose = "FILE"` to it')
    return (template,)


def peer_address(topology: Topology, name: str, port: int = 0) -> str:
    """Return the address at which other services dial a node. `port` replaces its first port."""
    node = topology.node(name)
    return node.advertise or f"{service_of(topology, name)}:{port or node.port}"


class NodeServices:
    """Configures the services of one run. `directory` receives the files that they mount."""

    def __init__(self, topology: Topology, directory: Path) -> None:
        self._topology = topology
        self._directory = directory
        self._files = launch.RunFiles()
        self.secret_variables: dict[str, str] = {}
        """The variables in which compose must find the new contents of secrets."""

    def variables(self) -> dict[str, str]:
        """Return the variables with which the compose files are read."""
        return {
            name: value.replace("{image}", self._topology.image)
            for name, value in self._topology.compose_variables.items()
        }

    def apply(self, table: Table) -> Table:
        """Return the table with a configured service for every node."""
        topology = self._topology
        services = [service_of(topology, name) for name in topology.names]
        if not project_of(topology).files:
            table = compose_file.without(table, set(table["services"]) - set(services))
        for service in table["services"].values():
            # Docker checks a starting container only every 5 s. Files rarely say otherwise, as old engines refuse it.
            if "start_period" in (service.get("healthcheck") or {}):
                service["healthcheck"].setdefault("start_interval", "1s")
        for node in topology.extra_nodes:
            if service_of(topology, node.name) not in table["services"]:
                model = service_of(topology, topology.system_names[0])
                self._add_service(table, node, table["services"][model])
        for node in topology.all_nodes:
            if node.command or node.environment or node.files:
                self._configure(table, node)
        self._replace_secrets(table)
        return table

    def _replace_secrets(self, table: Table) -> None:
        """Give new contents to the secrets, mounted files and variables that the system generates for each run.

        Each keeps the kind of its source, because compose treats files, variables and external secrets differently.
        """
        if (system := self._topology.system) is None:
            return
        secrets = table.get("secrets") or {}
        binds = [
            mount
            for service in table["services"].values()
            for mount in service["volumes"]
            if mount["type"] == "bind"
        ]
        named = [
            (service, mount) for service in table["services"].values() for mount in _named_files(service)
        ]
        binds += (mount for _, mount in named)
        real = {mount["source"]: compose_file.first_line(mount["source"]) for mount in binds}
        real |= {name: self._real_secret(secret) for name, secret in secrets.items()}
        variables = {
            f"{name}: {variable}": (service["environment"], variable)
            for name, service in table["services"].items()
            for variable in service["environment"]
        }
        real |= {key: (values[variable] or "").strip() for key, (values, variable) in variables.items()}
        new = system.compose_secrets(real, lambda name: self._files.token(name).data.decode().strip())
        for key in variables.keys() & new.keys():
            values, variable = variables[key]
            values[variable] = new[key]
        # Secrets that were equal stay equal, also if their source is missing.
        sources = {
            name: secret.get("file") or secret.get("environment") or name for name, secret in secrets.items()
        }
        by_source = {sources[name]: new[name] for name in secrets if name in new}
        for name, secret in secrets.items():
            content = by_source.get(sources[name])
            if content and "environment" in secret:
                variable = f"LAILA_LAB_SECRET_{len(self.secret_variables)}"
                self.secret_variables[variable] = content
                secrets[name] = {"environment": variable}
            elif content and "file" in secret:
                secrets[name] = {"file": self._stand_in(f"secret.{name}", secret["file"], content)}
        for service, mount in named:
            if mount["source"] in new:
                service["volumes"].append(mount)
        for number, mount in enumerate(binds):
            if content := new.get(mount["source"]):
                mount["source"] = self._stand_in(f"mount.{number}", mount["source"], content)

    def _real_secret(self, secret: Table) -> str:
        """Return the first line of a secret; empty if the lab cannot read it."""
        if "environment" in secret:
            value = compose_file.variable(compose_files(self._topology), secret["environment"]) or ""
            return value.strip().partition("\n")[0]
        return compose_file.first_line(secret["file"]) if "file" in secret else ""

    def _stand_in(self, name: str, real: str, content: str) -> str:
        """Write a file with the owner and the mode of the real one, so that the same services can read it."""
        path = self._write(name, launch.NodeFile(f"{content}\n".encode()))
        with suppress(OSError):
            status = Path(real).stat()
            os.chown(path, status.st_uid, status.st_gid)
            Path(path).chmod(status.st_mode & 0o777)
        return path

    def _add_service(self, table: Table, node: NodeSpec, model: Table) -> None:
        service: Table = {key: model[key] for key in _COPIED if key in model}
        service |= {"hostname": node.name, "environment": {}, "volumes": []}
        state = launch.container_state(node)
        service["tmpfs"] = [entry for entry in model.get("tmpfs", ()) if entry.partition(":")[0] != state]
        if service.get("networks"):  # the addresses and aliases there belong to the model
            service["networks"] = dict.fromkeys(service["networks"])
        compose_file.mount(table, service, f"laila-lab-{node.name}", state)
        table["services"][service_of(self._topology, node.name)] = service

    def _configure(self, table: Table, node: NodeSpec) -> None:
        topology = self._topology
        service = table["services"][service_of(self._topology, node.name)]
        layout = launch.Layout(FILES_DIR, lambda peer: peer_address(topology, peer))
        if node.command:
            service["entrypoint"] = launch.command(topology, node.name, layout)
            service["command"] = []
        service["environment"] |= launch.environment(topology, node.name, layout)
        self._mount_files(table, service, node)
        for volume in topology.volumes_of(node.name):
            source = volume.read_only_of or volume.name
            compose_file.mount(table, service, source, volume.at, read_only=bool(volume.read_only_of))
            if volume.size_mib:  # in memory, because no engine can limit the size of a volume on its disk
                compose_file.set_driver_options(table, source, tmpfs_options(volume.size_mib, topology.user))

    def _mount_files(self, table: Table, service: Table, node: NodeSpec) -> None:
        """Mount the node's files as secrets. They replace the service's own secrets of the same names."""
        files = self._files.of(node)
        own = service.get("secrets") or ()
        service["secrets"] = [
            reference
            for reference in own
            if Path(reference.get("target") or reference["source"]).name not in files
        ]
        for name, file in files.items():
            source = f"laila-lab-{node.name}.{name}"
            table.setdefault("secrets", {})[source] = {"file": self._write(source, file)}
            service["secrets"].append({"source": source, "target": f"{FILES_DIR}/{name}"})

    def _write(self, name: str, file: launch.NodeFile) -> str:
        """Write a file that all users can read, because nodes run as another user. Its directory is private."""
        self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = self._directory / name
        if not path.exists():
            path.write_bytes(file.data)
            path.chmod(0o555 if file.executable else 0o444)
        return str(path)


def _named_files(service: Table) -> Iterator[Table]:
    """Yield a mount for each file that a service's variables name inside one of its mounted directories."""
    for path in {PurePosixPath(value) for value in service["environment"].values() if value}:
        above = [mount for mount in service["volumes"] if path.is_relative_to(mount["target"])]
        mount = max(above, key=lambda one: len(one["target"]), default=None)
        if mount and mount["type"] == "bind" and path != PurePosixPath(mount["target"]):
            source = Path(mount["source"], path.relative_to(mount["target"]))
            yield {"type": "bind", "source": str(source), "target": str(path), "read_only": True}
