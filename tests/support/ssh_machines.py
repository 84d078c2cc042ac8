"""Machines for the ssh driver: containers that run sshd on a network of their own, with keys that are made for each
run, and the checkout's laila.

Their labels are those of a lab run, so `laila lab gc` removes what a killed test run left.
"""

from __future__ import annotations

import io
import os
import socket
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

import laila
from laila import version
from laila.lab.drivers import run_registry
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.engine import CONTROLLER_LABEL, MODE_LABEL, RUN_LABEL, tar_of
from laila.lab.drivers.process_id import ProcessId
from laila.lab.topology import HostSpec, Topology
from laila.lab.topology.image_recipe import TAG
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

IMAGE = f"laila-sshd:{TAG}"
PYTHON = "/opt/laila/bin/python"
CHECKOUT = "/opt/checkout"
MAX_SESSIONS = 3
"""The sessions that sshd allows on one connection. Its default of 10 takes many programs to exceed."""
USERS = ("root", "lab")
_SSHD = ["/usr/sbin/sshd", "-D", "-e", "-o", f"MaxSessions={MAX_SESSIONS}"]
_BOOT = """
mount -t tmpfs tmpfs /run
mkdir /run/sshd
umount --recursive /sys/fs/cgroup
mount -t cgroup2 cgroup2 /sys/fs/cgroup
for unit in sysinit.target basic.target multi-user.target; do
    for wanted in /usr/lib/systemd/system/$unit.wants/* /etc/systemd/system/$unit.wants/*; do
        case $wanted in *journald* | *laila*) ;; *) rm -f "$wanted" ;; esac
    done
done
[ -s /etc/machine-id ] || systemd-id128 new >/etc/machine-id
(until [ -S /run/systemd/private ]; do sleep 0.1; done; exec "$@") &
exec env container=docker /usr/lib/systemd/systemd --unit=multi-user.target
"""
"""Starts systemd in the container's own control group, without the services that would configure the kernel."""


def need_image() -> None:
    """Without an engine that has the image: in CI a failure, elsewhere a skip."""
    why_not = engine.unavailable_reason(IMAGE)
    if why_not:
        if os.environ.get("CI"):
            pytest.fail(f"container tests must run in CI, but {why_not}")
        pytest.skip(why_not)


@dataclass
class Key:
    """A fresh one."""

    private: bytes
    public: bytes

    @classmethod
    def make(cls) -> Key:
        key = Ed25519PrivateKey.generate()
        return cls(
            key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()),
            key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH),
        )


@dataclass
class Machine:
    container: Any
    host_key: Key
    address: str = ""

    def run(self, *argv: str) -> str:
        """As root, past sshd. Raises AssertionError when it fails."""
        code, output = self.container.exec_run(list(argv))
        assert code == 0, f"{argv}: {output.decode()}"
        return str(output.decode())


@dataclass
class Machines:
    folder: Path
    gateway: str
    """This machine's address on their network."""
    key: Key = field(default_factory=Key.make)
    each: list[Machine] = field(default_factory=list)

    @property
    def known_hosts(self) -> Path:
        return self.folder / "known_hosts"

    def host(self, number: int, user: str = "root", **changes: Any) -> HostSpec:
        address = self.each[number].address
        files = {"key": str(self.folder / "key"), "known_hosts": str(self.known_hosts)}
        return replace(HostSpec(address, user=user, python=PYTHON, **files), **changes)

    def topology(self, nodes: int = 3, user: str = "root") -> Topology:
        """Tiny nodes on these machines."""
        return self.place(tiny(nodes), user)

    def place(self, shape: Topology, user: str = "root") -> Topology:
        """The topology with node1 on the first machine, and so on."""
        placed = [replace(node, host=self.host(number, user)) for number, node in enumerate(shape.nodes)]
        return replace(shape, nodes=tuple(placed))


@contextmanager
def machines(
    folder: Path, count: int = 3, mounts: dict[str, Any] | None = None, *, systemd: bool = False
) -> Iterator[Machines]:
    """`mounts` are further volumes of each machine, in the form of the Docker SDK. `systemd` makes it their init."""
    need_image()
    run_id = run_registry.new_run_id()
    labels = {RUN_LABEL: run_id, MODE_LABEL: "check", CONTROLLER_LABEL: str(ProcessId.of(os.getpid()))}
    client = engine.connect()
    network = client.networks.create(f"laila-{run_id}-network", internal=True, labels=labels)
    volume = client.volumes.create(f"laila-{run_id}-checkout", labels=labels)
    volumes = {volume.name: {"bind": CHECKOUT, "mode": "rw"}, **(mounts or {})}
    key: list[Any] = []
    try:
        network.reload()
        found = Machines(folder, network.attrs["IPAM"]["Config"][0]["Gateway"])
        for number in range(count):
            key.append(
                _create(client, f"laila-{run_id}-machine{number + 1}", network.name, volumes, labels, systemd)
            )
            found.each.append(Machine(key[-1], Key.make()))
        key[0].put_archive(CHECKOUT, _package())
        for machine in found.each:
            _start(machine, found.key)
        _write_keys(found)
        yield found
    finally:
        for container in key:
            container.remove(force=True, v=True)
        volume.remove(force=True)
        network.remove()
        client.close()


def _create(
    client: Any, name: str, network: str, volumes: dict[str, Any], labels: dict[str, str], systemd: bool
) -> Any:
    init = {"entrypoint": ["sh", "-ec", _BOOT, "boot"], "cgroupns": "private"} if systemd else {}
    return client.containers.create(
        IMAGE,
        _SSHD,
        name=name,
        hostname=name.rpartition("-")[2],
        network=network,
        labels=labels,
        volumes=volumes,
        cap_add=["NET_ADMIN", "SYS_ADMIN"],  # what root on a machine of its own may do too
        security_opt=["apparmor=unconfined"],
        **init,
    )


def _start(machine: Machine, key: Key) -> None:
    machine.container.put_archive("/etc/ssh/lab", tar_of("host_key", machine.host_key.private, 0o600, 0))
    for user in USERS:
        machine.container.put_archive("/etc/ssh/lab", tar_of(f"{user}.keys", key.public + b"\n", 0o644, 0))
    machine.container.start()
    machine.container.reload()
    (place,) = machine.container.attrs["NetworkSettings"]["Networks"].values()
    machine.address = place["IPAddress"]
    wait_until(lambda: _listens(machine.address), f"sshd of {machine.container.name}")


def _listens(address: str) -> bool:
    try:
        socket.create_connection((address, 22), 1.0).close()
    except OSError:
        return False
    return True


def _package() -> bytes:
    """The checkout's laila, without bytecode, and with its commit."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.add(
            Path(laila.__file__).parent,
            "laila",
            filter=lambda entry: None if "__pycache__" in entry.name else entry,
        )
        stamp = tarfile.TarInfo(f"laila/{version.STAMP.name}")
        stamp.size = len(version.build())
        archive.addfile(stamp, io.BytesIO(version.build().encode()))
    return buffer.getvalue()


def _write_keys(found: Machines) -> None:
    path = found.folder / "key"
    path.touch(mode=0o600)
    path.write_bytes(found.key.private)
    lines = [f"{machine.address} {machine.host_key.public.decode()}\n" for machine in found.each]
    found.known_hosts.write_text("".join(lines))


@contextmanager
def appended(machine: Machine, file: str, line: str) -> Iterator[None]:
    machine.run("sh", "-c", 'touch "$1"; cp -p "$1" "$1.before"; echo "$2" >>"$1"', "sh", file, line)
    try:
        yield
    finally:
        machine.run("mv", f"{file}.before", file)
