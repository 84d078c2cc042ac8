"""Runs the topology's client program in the cluster: in the nodes' containers, or in a pod of its own."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import Driver
from laila.lab.drivers.capabilities import Clients
from laila.lab.drivers.clients import LocalPrograms, ProgramClients, client_command, read_files, with_marks
from laila.lab.drivers.kubernetes import pod_status
from laila.lab.drivers.kubernetes.cluster import write_file
from laila.lab.drivers.kubernetes.helpers import DIRECTORY, HelperPods
from laila.lab.drivers.kubernetes.manifests import Object
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.topology import ClientSpec
from laila.system.host_port import format_address
from laila.system.line_channel import LineChannel

_ON_NODE = "/tmp/laila-lab"  # noqa: S108  inside a container
_NOBODY = 65534
_PURPOSE = "the clients"


class PodClients(ProgramClients):
    """Starts clients with `where = "beside"` or `"here"`."""

    def __init__(self, driver: Driver, local: LocalPrograms, pods: NodePods) -> None:
        super().__init__(driver, local)
        self._pods = pods

    def place_files(self, name: str, files: Mapping[str, bytes]) -> str:
        try:
            for file, data in files.items():
                write_file(self._pods.cluster, self._pods.location(name), f"{_ON_NODE}/{file}", data)
        except LabError as error:
            raise LabError(
                f'{error}; without a shell and a writable /tmp, use where = "pod" or "here"'
            ) from error
        return _ON_NODE


class ClientPod(Clients):
    """Starts clients with `where = "pod"`, all in one pod that the restricted Pod Security level admits."""

    def __init__(self, driver: Driver, spec: ClientSpec, pods: NodePods, helpers: HelperPods) -> None:
        self._topology = driver.topology
        self._spec = spec
        self._pods = pods
        self._helpers = helpers
        self._by_ip: dict[LineChannel, tuple[str, str]] = {}
        """The clients that were given the IP address of a pod, each with its node and that address."""
        pods.listeners.append(self._close_outdated)

    def ensure(self) -> str:
        """Return the name of the pod, starting it if necessary. Raises LabError."""
        files = {f"files/{name}": data for name, data in read_files(self._spec).items()}
        return self._helpers.ensure(_PURPOSE, self._create, files)

    def get(self) -> Any:
        """Return the clients' pod, starting it if necessary. Raises LabError."""
        if (pod := self._pods.named(self.ensure())) is None:
            raise LabError("the pod of the clients has just been deleted")
        return pod

    def open(self, name: str, number: int = 0) -> LineChannel:
        pod = self.ensure()
        dns_name = self._pods.dns_name(name)
        host = dns_name or self._pods.ips(name)[0]
        address = format_address(host, self._spec.port or self._topology.node(name).port)
        argv, environment = client_command(self._spec, name, number, address, f"{DIRECTORY}/files")
        dials_pod = any("{address}" in argument for argument in self._spec.argv)
        if not dns_name and not dials_pod:  # it would go stale in a client that is never restarted
            del environment["LAB_ADDRESS"]
        pid_file = f"{DIRECTORY}/{secrets.token_hex(4)}.pid"
        argv = ["sh", "-c", 'echo $$ > "$0"; exec "$@"', pid_file, *with_marks(environment, argv)]
        kill = ["sh", "-c", 'read -r pid < "$0"; kill -9 "$pid"', pid_file]
        channel = LineChannel(
            self._helpers.spawn(pod, argv, lambda: self._helpers.run(pod, kill, "kill a client"))
        )
        if not dns_name and dials_pod:
            self._by_ip[channel] = name, host
        return channel

    def _close_outdated(self) -> None:
        """End the clients whose address is gone. A trial starts them again, with the new one."""
        for channel, (name, ip) in self._by_ip.copy().items():
            if (pod := self._pods.find(name)) is None or ip not in pod_status.ips(pod):
                del self._by_ip[channel]
                self._pods.cluster.in_background(channel.close, 0.5)

    def _create(self) -> None:
        user = self._topology.user or _NOBODY
        pod = restricted_pod(self._helpers, _PURPOSE, self._spec.image, self._spec.labels, user)
        container = pod["spec"]["containers"][0]
        for number, (secret, directory) in enumerate(self._spec.secrets.items()):
            volume = f"secret-{number}"
            pod["spec"]["volumes"].append(
                {"name": volume, "secret": {"secretName": secret, "defaultMode": 0o440}}
            )
            container["volumeMounts"].append({"name": volume, "mountPath": directory, "readOnly": True})
        self._helpers.create(pod)


def restricted_pod(
    helpers: HelperPods, purpose: str, image: str, labels: Mapping[str, str], user: int
) -> Object:
    """Return the pod of a helper that has these labels, and that the restricted Pod Security level admits."""
    pod = helpers.template(purpose, image)
    pod["metadata"]["labels"] |= labels
    # These may be the labels of an application, whose Service must not send its requests here.
    pod["spec"]["readinessGates"] = [{"conditionType": "laila.lab/never"}]
    pod["spec"]["securityContext"] = {
        "runAsNonRoot": True,
        "runAsUser": user,
        "runAsGroup": user,
        "fsGroup": user,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = pod["spec"]["containers"][0]
    container["securityContext"] = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    return pod
