"""Starts fault agents for containers, either on this host in the container's namespaces, or in a side container.

A local engine reports the pid of a container, and root can enter the namespaces of that process. Where this is
impossible (without root, with Docker Desktop, or with a remote engine), a side container with NET_ADMIN shares the
node's network. It sees none of the node's files, so it cannot mount anything for the node.
Setting LAILA_LAB_AGENTS to `host` or `side` allows only that method.
"""

from __future__ import annotations

import functools
import json
import os
import platform
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.docker.containers import ContainerProgram, local_pid
from laila.lab.drivers.docker.engine import error_summary, tar_of
from laila.lab.drivers.docker.fault_image import FAULTS
from laila.lab.drivers.docker.run_engine import RunEngine
from laila.lab.drivers.remote_program import remote_program
from laila.lab.remote import supervisor
from laila.lab.remote.fault_agent.system import SYSTEM_PATHS
from laila.lab.remote.program import ARCHIVE, FAULT_AGENT, OPTIONS, command
from laila.system.line_channel import LineChannel, LocalProgram

AGENT = tuple(command(FAULT_AGENT))
"""The command of an agent on this host."""
IMAGE = FAULTS.name
MODE_VARIABLE = "LAILA_LAB_AGENTS"
AGENT_LABEL = "laila.lab.agent"


def start_on_host(pid: int, run_id: str, *, lease: float = 0.0) -> LineChannel:
    """Start an agent on this host, in the namespaces of a process. Raises LabError.

    The agent has its own session, so that Ctrl-C does not kill it before its controller has healed the fault.
    """
    return _start_here(run_id, "--pid", str(pid), "--lease", f"{lease:g}")


def start_for_test(run_id: str) -> LineChannel:
    """Start the agent that measures links from the test's end, in the network of this process. Raises LabError."""
    return _start_here(run_id, "--measure-only")


def _start_here(run_id: str, *args: str) -> LineChannel:
    path = f"{os.environ.get('PATH', '')}:{SYSTEM_PATHS}"
    marks = {supervisor.RUN: run_id, supervisor.HELPER: "agent"}
    imports = {name: value for name, value in os.environ.items() if name in ("HOME", "PYTHONPATH")}
    return LineChannel(LocalProgram([*AGENT, *args], {"PATH": path, **imports, **marks}))


@functools.cache
def missing_host_features() -> Mapping[str, str]:
    """For each packet feature, say why this machine's kernel and programs do not support it; empty if they do."""
    try:
        result = supervisor.run_program([*AGENT, "--try"], 60)
        result.check_returncode()
        missing: dict[str, str] = json.loads(result.stdout)
        return missing
    except (subprocess.SubprocessError, ValueError) as error:
        return {"drop": f"the fault agent failed its self-test here: {error_summary(error)}"}


def no_privileges_reason() -> str:
    """Say why this process cannot enter a container on this machine; empty if it can."""
    if platform.system() != "Linux":
        return f"containers are not processes of this machine ({platform.system()})"
    if os.geteuid() != 0:
        return "you are not root here"
    status = Path("/proc/self/status").read_text(encoding="ascii", errors="replace")
    missing = supervisor.missing_capabilities(status)
    return f"this process lacks {' and '.join(missing)}" if missing else ""


class AgentLauncher:
    """Starts the fault agents of one run."""

    def __init__(self, engine: RunEngine) -> None:
        self._engine = engine
        self._client = engine.client
        self._mode = os.environ.get(MODE_VARIABLE, "auto")
        if self._mode not in ("auto", "host", "side"):
            raise BadConfig(f"{MODE_VARIABLE} must be auto, host or side, not {self._mode!r}")

    # -- what can be done

    def missing_feature(self, feature: str) -> str:
        """Say why agents lack a packet feature (a key of `fault_agent.main.FEATURES`); empty if they have it."""
        reason = self.no_host_agents_reason()
        if not reason:
            why = missing_host_features().get(feature, "")
            if not why or self._mode == "host":
                return why and f"{why} (agents use this host's iptables)"
            reason = why
        if self._mode == "host":
            return f"{reason}, and {MODE_VARIABLE}=host allows no alternative"
        if self.no_image_reason:
            return f"{reason}; a side container would work, but the lab {self.no_image_reason}"
        return ""

    @functools.cached_property
    def no_image_reason(self) -> str:
        """Build the image when faults are selected, so that no trial waits for it. A failed build is not repeated."""
        try:
            self._engine.ensure_image(FAULTS)
        except LabError as error:
            return str(error)
        return ""

    def no_host_agents_reason(self) -> str:
        """Say why agents cannot run as processes on this host; empty if they can."""
        if self._mode == "side":
            return f"{MODE_VARIABLE}=side forbids agents on this host"
        return no_privileges_reason() or self._remote_reason

    @functools.cached_property
    def _remote_reason(self) -> str:
        name = str(self._client.info().get("Name", ""))
        other = (
            "" if name == socket.gethostname() else f"the lab is not running on the engine's machine ({name})"
        )
        return self._engine.remote_reason or other

    # -- starting and ending agents

    def open(self, node: str, container: Any) -> LineChannel:
        """Start an agent for a running container. Raises LabError."""
        container.reload()
        pid = local_pid(container)
        reason = self.no_host_agents_reason() or ("" if pid else f"{node} is not a process on this machine")
        if not reason and (self._mode == "host" or not missing_host_features().get("drop")):
            return start_on_host(pid, self._engine.run_id)
        if self._mode == "host":
            raise LabError(f"no fault agent for {node}: {reason}")
        side = self._side_container(node, container)
        return LineChannel(
            ContainerProgram(self._client.api, side.id, ["python3", OPTIONS, f"/{ARCHIVE}", FAULT_AGENT])
        )

    def _side_container(self, node: str, container: Any) -> Any:
        """Return the running side container of a node. It is replaced after a restart gives the node a new network."""
        side_name = self._engine.name(f"agent-{node}")
        started = str(container.attrs["State"]["StartedAt"])
        matches = self._client.containers.list(all=True, filters={"name": f"^/?{side_name}$"})
        for old in matches:
            if old.labels.get(AGENT_LABEL) == started and old.status == "running":
                return old
            old.remove(force=True)
        if self.no_image_reason:
            raise LabError(f"no fault agent for {node}: {self.no_image_reason}")
        side = self._client.containers.create(
            IMAGE,
            name=side_name,
            labels=self._engine.labels(**{AGENT_LABEL: started}),
            network_mode=f"container:{container.id}",
            cap_drop=["ALL"],
            cap_add=["NET_ADMIN", "NET_RAW"],  # older versions of iptables need NET_RAW
            security_opt=["no-new-privileges"],
            mem_limit="256m",
            pids_limit=256,
        )
        side.put_archive("/", tar_of(ARCHIVE, remote_program(relay=True), 0o444, 0))
        side.start()
        return side
