"""Operations on one container: running programs, copying files, setting limits, and preparing a network volume.

Each program has one hijacked connection to the engine. The engine multiplexes stdout and stderr, with the frame header
`stream, 0, 0, 0, length (4 bytes, big-endian)`. Input is written to the connection itself, and ends with a half-close.
Output is read through the buffered reader that parsed the engine's response, so that bytes that arrived together with
the response are not lost.
"""

from __future__ import annotations

import contextlib
import io
import ipaddress
import socket
import struct
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from laila.errors import LabError
from laila.lab.drivers.capabilities import Interface, PublishedPort
from laila.lab.drivers.docker.engine import tar_of
from laila.lab.drivers.docker.job_container import first_address
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.topology import Topology
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel, Output, Program, run_to_end
from laila.system.runtime.concurrency import wait_until

_HEADER = struct.Struct(">BxxxL")
_SCRIPT_TIMEOUT = 60.0
_POLL_INTERVAL = 0.05
"""Seconds between two checks for whether a program has exited."""


class ContainerProgram(Program):
    """A program in a container. `user` defaults to the container's user, and `environment` extends the container's."""

    def __init__(
        self,
        api: Any,
        container: str,
        argv: Sequence[str],
        *,
        stdin: bool = True,
        user: str = "",
        environment: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__()
        self._api = api
        self._stdin = stdin
        options = {"stdout": True, "stderr": True, "environment": dict(environment or {})}
        self._id: str = api.exec_create(container, list(argv), stdin=stdin, user=user, **options)["Id"]
        self._raw: Any = api.exec_start(self._id, socket=True)
        self._reader: Any = self._raw._response.raw._fp.fp
        self._socket: socket.socket = getattr(self._raw, "_sock", self._raw)
        self._socket.settimeout(None)

    def send(self, data: bytes) -> None:
        self._socket.sendall(data)

    def end_input(self) -> bool:
        if self._stdin:
            with contextlib.suppress(OSError):  # it has already exited
                self._socket.shutdown(socket.SHUT_WR)
        return True

    def receive(self) -> tuple[int, bytes]:
        header = self._read_exactly(_HEADER.size)
        if len(header) < _HEADER.size:
            return 0, b""
        stream, length = _HEADER.unpack(header)
        return stream, self._read_exactly(length)

    def _read_exactly(self, count: int) -> bytes:
        """The next bytes; fewer than `count` only at the end."""
        try:
            return bytes(self._reader.read(count))
        except OSError, ValueError:
            return b""  # closed by another thread: treated as the end

    def wait(self, timeout: float) -> bool:
        """Poll the engine, which may learn the exit code some time after the output has ended."""
        return wait_until(
            lambda: self._inspect().get("ExitCode", 0) is not None, timeout, interval=_POLL_INTERVAL
        )

    def code(self) -> int:
        if (code := self._inspect().get("ExitCode")) is None:
            raise LabError("the engine does not know its exit code")
        return int(code)

    def _inspect(self) -> dict[str, Any]:
        """The engine's description of the program; empty if its container is gone."""
        try:
            info = dict(self._api.exec_inspect(self._id))
        except Exception:  # errors of the SDK or of its HTTP transport
            return {}
        return {**info, "ExitCode": None} if info.get("Running") else info  # podman says 0 until it ends

    def unblock(self) -> None:
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        self.unblock()
        self._raw._response.close()
        self._raw.close()
        self._socket.close()  # the SDK's own objects leave it open


def run_script(api: Any, container: str, script: str, *arguments: str) -> str:
    """Run shell commands in a container until one fails, and return their output.

    Raises LabError with what they wrote to stderr, or an error of the engine's SDK.
    """
    program = ContainerProgram(api, container, ["sh", "-ec", script, "sh", *arguments], stdin=False)
    output = run_to_end(program, _SCRIPT_TIMEOUT, f"a script in {container}")
    if output.code:
        message = " ".join((output.stderr or output.stdout).decode("utf-8", "replace").split())
        raise LabError(message[-300:] or f"exit code {output.code}")
    return output.stdout.decode("utf-8", "replace")


# -- addresses and processes


def host_of(engine: Any, container: Any) -> str:
    """Return the IP address of a running container on its first network. Raises LabError if it has none.

    Its name cannot be used, because this machine may resolve that name to a different server.
    """
    mode = str(container.attrs["HostConfig"].get("NetworkMode"))
    if mode == "host":
        return "127.0.0.1"
    if mode.startswith("container:"):
        return host_of(engine, engine.containers.get(mode.partition(":")[2]))
    return first_address(container, "IPAddress", "GlobalIPv6Address")


def published(container: Any, port: int, machine: str) -> str:
    """Return the `host:port` at which this machine reaches a published TCP port; empty if there is none.

    `machine` is the engine's host if it is remote, in which case ports on its loopback address are unreachable.
    """
    for binding in (container.attrs["NetworkSettings"].get("Ports") or {}).get(f"{port}/tcp") or ():
        host = ipaddress.ip_address(binding.get("HostIp") or "0.0.0.0")  # noqa: S104  podman leaves it empty
        if not (machine and host.is_loopback):
            address = (machine or "127.0.0.1") if host.is_unspecified else str(host)
            return format_address(address, int(binding["HostPort"]))
    return ""


def published_ports(container: Any, *, loopback: bool) -> tuple[PublishedPort, ...]:
    """Return the TCP and UDP host ports through which other containers can reach this one.

    Set `loopback` if they can reach the host's loopback address too, as with Docker Desktop or a rootless engine.
    """
    ports = []
    for exposed, bindings in (container.attrs["NetworkSettings"].get("Ports") or {}).items():
        protocol = exposed.partition("/")[2]
        for binding in bindings or ():
            host = ipaddress.ip_address(binding.get("HostIp") or "0.0.0.0")  # noqa: S104  podman leaves it empty
            if protocol in ("tcp", "udp") and (loopback or not host.is_loopback):
                address = "" if host.is_unspecified or host.is_loopback else str(host)
                ports.append(PublishedPort(protocol, int(binding["HostPort"]), address))
    return tuple(dict.fromkeys(ports))


def interfaces(container: Any) -> tuple[Interface, ...]:
    """Return the address of a running container in each of its subnets.

    The engine reports no gateway for an internal network, but the host has the first address there too.
    """
    interfaces = []
    for network in container.attrs["NetworkSettings"]["Networks"].values():
        for ip, prefix, gateway in (
            ("IPAddress", "IPPrefixLen", "Gateway"),
            ("GlobalIPv6Address", "GlobalIPv6PrefixLen", "IPv6Gateway"),
        ):
            if network.get(ip):
                address = ipaddress.ip_interface(f"{network[ip]}/{network[prefix]}")
                host = network.get(gateway) or address.network.network_address + 1
                interfaces.append(Interface(address, ipaddress.ip_address(host)))
    return tuple(interfaces)


def local_pid(container: Any) -> int:
    """Return the pid of a container's main process on this machine, or 0 if it has none.

    The pid that the engine reports may be from another machine or pid namespace, and belong to another process here.
    """
    pid = int(container.attrs["State"]["Pid"])
    try:
        texts = [Path(f"/proc/{pid}/{name}").read_text(errors="replace") for name in ("cgroup", "mountinfo")]
    except OSError:
        return 0
    return pid if any(container.id in text for text in texts) else 0


# -- files

_WRITE = 'mkdir -p "$1" && head -c "$3" >"$1/$2"'
"""The shell command that writes its input to a file. It reads an exact number of bytes, so it needs no EOF."""


def copy_files(engine: Any, container: Any, directory: str, files: Mapping[str, bytes]) -> None:
    """Copy world-readable files into a running container, even if its root file system is read-only.

    Raises LabError, or an error of the engine's SDK.
    """
    for name, data in files.items():
        if _needs_shell(container, directory):
            _write_with_shell(engine, container, directory, name, data)
        else:
            container.put_archive("/", tar_of(f"{directory.lstrip('/')}/{name}", data, 0o755, 0))


def fetch(container: Any, path: str) -> tuple[tarfile.TarInfo, bytes | None]:
    """Return the metadata of a path in a container, and its contents if it is a file. Raises the SDK's errors."""
    parts, _ = container.get_archive(path)
    with tarfile.open(fileobj=io.BytesIO(b"".join(parts))) as packed:
        info = packed.getmembers()[0]  # the path itself; the files of a directory follow it
        file = packed.extractfile(info) if info.isfile() else None
        return info, None if file is None else file.read()


def read_file(engine: Any, container: Any, path: str, labels: Mapping[str, str]) -> bytes:
    """Return a file of a container; nothing if the path is not a regular file. Raises the SDK's errors.

    Docker 28.5 copies nothing from a container that has a file mounted inside a read-only directory. So such a file is
    read from a temporary container that has only this mount, and never starts.
    """
    mounts = {PurePosixPath(mount["Destination"]): mount for mount in container.attrs.get("Mounts") or []}
    target = PurePosixPath(path)
    if target not in mounts or all(mounts[above]["RW"] for above in target.parents if above in mounts):
        return fetch(container, path)[1] or b""
    helper = engine.containers.create(
        container.attrs["Image"],
        entrypoint=["never-started"],
        mounts=[{"Type": "bind", "Source": mounts[target]["Source"], "Target": path, "ReadOnly": True}],
        labels=dict(labels),
        network_mode="none",
    )
    try:
        return fetch(helper, path)[1] or b""
    finally:
        helper.remove(force=True, v=True)


def on_volume(container: Any, directory: str) -> bool:
    """Whether a directory of a container is on a volume or a bind mount, which another container can mount too."""
    mounts = [
        mount for mount in container.attrs.get("Mounts") or [] if mount.get("Type") in ("volume", "bind")
    ]
    return any(f"{directory}/".startswith(f"{mount['Destination'].rstrip('/')}/") for mount in mounts)


def run_on_volumes(
    engine: Any,
    container: Any,
    argv: Sequence[str],
    timeout: float,
    user: str,
    labels: Mapping[str, str],
) -> Output:
    """Run a program in a temporary container that has the image and volumes of another one, and no network.

    `user` defaults to the other container's user. Raises the SDK's errors, including after `timeout` seconds.
    """
    helper = engine.containers.create(
        container.attrs["Image"],
        entrypoint=list(argv),
        user=user or container.attrs["Config"].get("User") or "",
        group_add=container.attrs["HostConfig"].get("GroupAdd"),
        volumes_from=[container.id],
        labels=dict(labels),
        network_mode="none",
        healthcheck={"test": ["NONE"]},
        log_config={"type": "json-file"},  # the engine's default may keep no output
    )
    try:
        helper.start()
        code = int(helper.wait(timeout=timeout)["StatusCode"])
        return Output(code, helper.logs(stdout=True, stderr=False), helper.logs(stdout=False, stderr=True))
    finally:
        helper.remove(force=True, v=True)  # the engine keeps the volumes that the other container has


def _needs_shell(container: Any, directory: str) -> bool:
    """Whether the engine cannot put files there, because the root is read-only or the directory is in memory."""
    return bool(container.attrs["HostConfig"].get("ReadonlyRootfs")) or in_memory(container, directory)


def in_memory(container: Any, path: str) -> bool:
    """Whether a path of a container is on a tmpfs, which the engine can neither copy to nor from."""
    mounts = [*(container.attrs["HostConfig"].get("Tmpfs") or {})]
    mounts += [
        mount["Destination"] for mount in container.attrs.get("Mounts") or [] if mount.get("Type") == "tmpfs"
    ]
    return any(f"{path}/".startswith(f"{mount.rstrip('/')}/") for mount in mounts)


def _write_with_shell(engine: Any, container: Any, directory: str, name: str, data: bytes) -> None:
    """Write a file through a shell in the container."""
    argv = ["sh", "-c", _WRITE, "sh", directory, name, str(len(data))]
    channel = LineChannel(ContainerProgram(engine.api, container.id, argv))
    output = b""
    try:
        channel.send(data)
        output = b"\n".join(channel.lines())
    finally:
        code = channel.close()
    if code != 0:
        why = (channel.stderr() or output.decode("utf-8", "replace")).strip() or f"exit code {code}"
        raise LabError(
            f"cannot copy {name} to {directory} of {container.name}, which is read-only or in memory there: {why}; "
            "give it a writable tmpfs at /tmp and a shell, or put the client into its image"
        )


# -- limits


def usage_of(api: Any, container: str) -> Usage:
    """The current usage and the limits of a container. `api` is the SDK's low-level client."""
    stats = api.stats(container, stream=False, one_shot=True)
    limits = api.inspect_container(container)["HostConfig"]
    return Usage(
        memory=int(stats.get("memory_stats", {}).get("usage", 0)),
        pids=int(stats.get("pids_stats", {}).get("current", 0)),
        memory_limit=int(limits.get("Memory") or 0),
        swap_limit=max(0, int(limits.get("MemorySwap") or 0)),
        pids_limit=max(0, int(limits.get("PidsLimit") or 0)),
    )


def set_limits(
    api: Any,
    container: str,
    memory: int | None,
    swap: int | None,
    pids: int | None,
    nano_cpus: int | None = None,
) -> None:
    """Set the limits. An engine cannot remove a memory limit, so 0 sets it to the total memory."""
    limits: dict[str, int] = {}
    if memory is not None:
        limits["Memory"] = memory or int(api.info()["MemTotal"])
        limits["MemorySwap"] = (swap or -1) if memory == 0 or swap is not None else memory
    if pids is not None:
        limits["PidsLimit"] = pids or -1
    if nano_cpus is not None:
        limits["NanoCpus"] = nano_cpus
    updates = [limits]
    if limits.get("MemorySwap") == -1:
        # Docker leaves the swap limit of a running container as it is, and cgroup v1 refuses more memory than that.
        updates.insert(0, {**limits, "MemorySwap": 2 * limits["Memory"]})
    for update in updates:  # the SDK's own `update_container` cannot limit processes
        api._raise_for_status(api._post_json(api._url("/containers/{0}/update", container), data=update))


# -- network volumes; the program in the container is images/volumes/laila-volume-node

STORAGE_DIR = "/srv/volume"
"""The directory that a node serves. It is a volume of its own, so that its data survives a kill of the node."""
KEY_DIR = "/run/volume"
KEY = "key"
"""The file of the key with which the nodes of an sshfs volume authenticate. Server and clients use the same key."""

ROOT = "0"
_USER = "10001"
STOP_PROGRAMS = ("sh", "-c", f"pkill -STOP -u {_USER}; for turn in $(seq 100); do "
        f"ps -L -o stat= -u {_USER} | grep -qv '^[TtZ]' || exit 0; sleep 0.05; done; exit 1")  # fmt: skip
"""Stops every process of the node's user, and waits until all have stopped. A process that is blocked on FUSE cannot
be frozen once its FUSE daemon is, so the processes are stopped first, while the daemons still respond.
"""
CONTINUE_PROGRAMS = ("pkill", "-CONT", "-u", _USER)


def volume_environment(topology: Topology, name: str) -> dict[str, str]:
    """The environment variables of the program that mounts the volume; empty for a node without a network volume."""
    volume = topology.network_volume_of(name)
    if volume is None:
        return {}
    nodes = [node for node in topology.names if volume.mounted_by(node)]
    read_only = [v.at for v in topology.volumes_of(name) if v.read_only_of == volume.name]
    return {
        "VOLUME_KIND": volume.kind,
        "VOLUME_AT": volume.at,
        "VOLUME_NODE": name,
        "VOLUME_NODES": ",".join(nodes),
        "VOLUME_KEY": f"{KEY_DIR}/{KEY}",
        **({"VOLUME_READ_ONLY_AT": read_only[0]} if read_only else {}),
    }


def new_key() -> bytes:
    """Generate an Ed25519 private key in OpenSSH format."""
    key = Ed25519PrivateKey.generate()
    return key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())


def output_of(container: Any, **options: Any) -> bytes:
    """The output of a container, if there is one. The engine refuses the request with the logging driver `none`."""
    if container is None or container.attrs["HostConfig"]["LogConfig"]["Type"] == "none":
        return b""
    return bytes(container.logs(stdout=True, stderr=True, **options))
