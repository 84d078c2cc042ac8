"""The files to which the Antithesis SDK writes in the nodes' pods.

The lab changes no manifest, so it reads only from containers whose `env` has the SDK's variable.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping

from laila.errors import DeadlineExceeded, LabError
from laila.lab.drivers.base import ALIVE, Driver
from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, SDK_VARIABLE, SdkOutput
from laila.lab.drivers.kubernetes.cluster import PodProgram
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.system.line_channel import run_to_end
from laila.system.runtime.concurrency import in_parallel

_TIMEOUT = 15.0
_READ = f"""
file=${SDK_VARIABLE}
[ -e "$file" ] || exit 0
[ -f "$file" ] || {{ echo "$file is not a regular file" >&2; exit 1; }}
head -c {MAX_SDK_OUTPUT + 1} <"$file"
"""


class PodSdkOutput(SdkOutput):
    """Reads the output of the Antithesis SDK from pods.

    A node's container has the name of the node, and a sidecar the name `NODE/CONTAINER`.
    """

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._driver = driver
        self._pods = pods
        self._sources: dict[str, tuple[str, str]] = {}
        """The node and the container of each service. They stay while a node has no pod, which is then an error."""
        self._saved: dict[str, bytes | LabError] = {}
        """The files of the containers that the lab has stopped, by the container's id."""

    def read(self) -> Mapping[str, bytes | LabError]:
        for name in self._driver.topology.names:
            self._find_sources(name)
        return in_parallel(self._read, list(self._sources))

    def save(self, name: str) -> None:
        """Read the file of a node that is about to be stopped, because it is out of reach afterwards."""
        self._find_sources(name)
        if name in self._sources and (container := self._pods.container_id(name)):
            self._saved[container] = self._read(name)

    def _find_sources(self, name: str) -> None:
        with contextlib.suppress(LabError):  # it has no pod at the moment
            for container in self._pods.get(name).spec.containers:
                if any(
                    variable.name == SDK_VARIABLE and (variable.value or variable.value_from)
                    for variable in container.env or ()
                ):
                    is_node = container.name == self._pods.container(name)
                    self._sources[name if is_node else f"{name}/{container.name}"] = name, container.name

    def _read(self, service: str) -> bytes | LabError:
        name, container = self._sources[service]
        try:
            if service == name and self._driver.state(name) not in ALIVE:
                return self._saved.get(self._pods.container_id(name), LabError(f"{name} is not running"))
            namespace, pod, _ = self._pods.location(name)
            program = PodProgram(
                self._pods.cluster, (namespace, pod, container), ["sh", "-c", _READ], stdin=False
            )
            output = run_to_end(program, _TIMEOUT, f"the assertions of {service}")
        except DeadlineExceeded as error:  # a pause has frozen the command too
            return LabError(str(error))
        except LabError as error:
            return error
        if output.code:
            reason = output.stderr.decode("utf-8", "replace").strip()[-300:]
            return LabError(f"cannot read ${SDK_VARIABLE} of {service} with `sh` and `head`: {reason}")
        return output.stdout
