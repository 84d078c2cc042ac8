"""Disk and volume faults: full, slow, read-only, or missing.

Only file systems that the run created are filled: the nodes' own disks (`state_mib`) and volumes with a size limit. Any
other disk is filled only with the option `really=1`.

A directory becomes read-only or disappears because something is mounted over it, which other nodes do not see. With
containers, the node's fault agent mounts it in the node's mount namespace. Nodes that are plain processes share this
machine's files, so the directory must be one that only this node uses. Files that are already open stay open and
writable; a node notices the fault when it opens a file.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Agents, DiskThrottling, Mounts, StateDisks
from laila.lab.drivers.client_connection import AgentClient
from laila.lab.drivers.linux import disks, volume_mounts
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, Option, undo_by_agents
from laila.lab.faults.probes import free_kib, fsync_seconds, reason, run_script, shell, written
from laila.lab.faults.schedule import FaultSpec

_SLACK = 1.05
"""How much larger than its configured size a file system may be and still count as created by the run."""
_FILL = """
exec 3>>"$1"
fallocate -l "$2"K "$1" 2>/dev/null || true
for size in 65536 4096 512; do dd if=/dev/zero bs=$size >&3 || true; done
sync "$1" 2>/dev/null || true
"""
"""Writes through one open file. So the program does not create the file again if its controller was killed and the file
was removed.
"""
_PROBE_KIB = 64
"""How much a proof writes."""
_PROBE_SECONDS = 2.0
"""Seconds that the write of a proof takes on the slow disk."""
_SLOW = 0.6 * _PROBE_SECONDS
_QUICK = 0.5 * _PROBE_SECONDS
_REFUSE_WRITES = ("pids", "disk-full", "read-only", "volume-gone")
"""The kinds of faults during which the write of a proof fails."""
_VOLUME_HELP = "the volume to affect instead of the nodes' own disks"


@dataclass(frozen=True, slots=True)
class _Directory:
    """The directory in which a fault makes writes fail: a volume, or each node's state directory."""

    fault: NodeFault
    volume: str

    def path(self, name: str) -> str:
        """The directory's path, as programs on the node see it."""
        files = self.fault.driver.files
        return files.volume_path(name, self.volume) if self.volume else files.state_path(name)

    def write(self, name: str) -> str:
        """Write a file on the node. Returns the error, such as ENOSPC, or an empty string on success."""
        return written(self.fault.driver, name, self.path(name), _PROBE_KIB)

    def prove_writable(self, name: str) -> str:
        """Wait until a write succeeds. Raises LabError."""
        path = self.path(name)
        self.fault.wait_for(lambda: not self.write(name), LabError, f"a write to {path} on {name} to succeed")
        return f"{name} wrote {_PROBE_KIB} KiB to {path}"


class DiskFull(NodeFault, kind="disk-full"):
    """A node's disk, or a volume, is full.

    A ballast file takes all free space, until a real write fails with ENOSPC. A volume that several nodes mount is
    filled by one of them, and is full for all.
    """

    volume = Option("", _VOLUME_HELP)
    really = Option(0, "set to 1 to also fill disks that the lab did not create", maximum=1)
    masked_by = _REFUSE_WRITES

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        driver = context.driver
        self.volume = self.volume or ("" if _disk_mib(driver) else _fillable_volume(driver))
        self._directory = _Directory(self, self.volume)
        self._fillers = self.nodes
        if self.volume:
            mounting = tuple(name for name in context.names if _mounts(driver, name, self.volume))
            named = [name for name in self.nodes if name in mounting]
            if not mounting or (spec.groups and not named):
                driver.files.volume(self.nodes[0], self.volume)  # raises, and lists the volumes of the node
            self._fillers = (*named, *mounting)[:1]
            self.nodes = mounting
        self._size = _volume_mib(driver, self._fillers[0], self.volume) if self.volume else _disk_mib(driver)
        if not disks.pending(driver.run, driver.topology):  # unknown until the run has created its disks
            self._require_lab_disk()
        self._ballast: dict[str, str] = {}

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """Say why no disk can be filled; empty if one can. With `really=1` the fault is possible everywhere."""
        if (spec and spec.options.get("really") == "1") or _disk_mib(driver) or _fillable_volume(driver):
            return ""
        return unsupported_reason(driver, StateDisks)

    def inject(self) -> None:
        self._require_lab_disk()
        for name in self._fillers:
            directory = self._directory.path(name)
            _, total = free_kib(self.driver, name, directory)
            if self._size and total > self._size * 1024 * _SLACK:
                raise LabError(
                    f"{self.spec}: {directory} of {name} has {total >> 10} MiB instead of the "
                    f"{self._size} that the lab "
                    "gave it; refusing to fill it"
                )
            self._ballast[name] = f"{directory}/.lab-ballast-{secrets.token_hex(4)}"
        self.save_facts(ballast=self._ballast, volume=self.volume, nodes=list(self.nodes))
        for name in self._fillers:
            self.driver.on_loss(name, self._ballast[name], ["rm", "-f", self._ballast[name]])
            self._fill(name)

    def _prove_node(self, name: str) -> str:
        def full() -> bool:
            message = self._directory.write(name)
            if not message and name in self._ballast:
                self._fill(name)  # the node freed space meanwhile
            return message == "ENOSPC"

        self.wait_for(full, FaultHadNoEffect, f"a write on {name} to fail with ENOSPC")
        return (
            f"on {name}, writing {_PROBE_KIB} KiB to {self._directory.path(name)} fails with ENOSPC, "
            f"{self._snapshot(name)}"
        )

    def _reinject(self, name: str) -> bool:
        """Fill the disk again if it has space: a tmpfs is new after a restart, and a node may clean up on startup."""
        if name not in self._ballast or self._directory.write(name):
            return False
        self._fill(name)
        return True

    def _prove_node_again(self, name: str) -> str:
        freed = "" if self._directory.write(name) else f"{name} had freed space, which was filled again; "
        return freed + self._prove_node(name)

    def _prove_node_healed(self, name: str) -> str:
        return f"{self._directory.prove_writable(name)}, {self._snapshot(name)}"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Remove the ballast on the node. If it is down, use its disk, or another node that mounts the volume."""
        for name, path in facts.get("ballast", {}).items():
            volume = facts["volume"]
            state = driver.state
            running = [
                user
                for user in (name, *(facts["nodes"] if volume else ()))
                if state(user) is NodeState.RUNNING
            ]
            if running:
                run_script(driver, running[0], f"remove the ballast {path}", 'rm -f "$1"', path)
                driver.on_loss(name, path, ())
            elif (
                not volume and state(name) is NodeState.EXITED and not unsupported_reason(driver, StateDisks)
            ):
                with driver.require(StateDisks).devices.opened(name) as directory:
                    (directory / path.rpartition("/")[2]).unlink(missing_ok=True)
            else:
                raise LabError(
                    f"the ballast {path} can be removed only while {name} runs; start it, and heal again"
                )

    def _require_lab_disk(self) -> None:
        """Raise BadConfig for a file system that the lab did not create, unless `really=1` is set."""
        if self._size or self.really:
            return
        if self.volume:
            why = self.driver.files.volume_caveat(self.volume) or "give it size_mib"
            problem = f"the volume {self.volume!r} has no size limit ({why})"
        else:
            why = unsupported_reason(self.driver, StateDisks)
            problem = f"the state of {self._fillers[0]} is not on a dedicated disk ({why})"
        raise BadConfig(
            f"{self.spec}: {problem}; the lab fills only disks that it created, unless you set really=1"
        )

    def _fill(self, name: str) -> None:
        path = self._ballast[name]
        free, _ = free_kib(self.driver, name, self._directory.path(name))
        output = shell(self.driver, name, _FILL, path, str(max(1, free - 256)), timeout=600.0)
        if b"No space left" not in output.stderr:
            raise LabError(
                f"{self.spec}: filling {path} on {name} failed with {reason(output)} instead of ENOSPC"
            )

    def _snapshot(self, name: str) -> str:
        free, total = free_kib(self.driver, name, self._directory.path(name))
        return f"{free} of {total} KiB free"


def _disk_mib(driver: Driver) -> int:
    """MiB of each node's own disk; 0 without one."""
    return driver.topology.state_mib if disks.limited(driver.run) else 0


def _volume_mib(driver: Driver, node: str, name: str) -> int:
    """MiB of a writable volume whose size the lab limits, otherwise 0."""
    volume = driver.files.volume(node, name)
    return 0 if volume.read_only_of or driver.files.volume_caveat(name) else volume.size_mib


def _fillable_volume(driver: Driver) -> str:
    """The first volume that can be filled; empty if there is none."""
    fillable = [
        (node, volume.name) for node in driver.topology.names for volume in driver.topology.volumes_of(node)
    ]
    return next((name for node, name in fillable if _volume_mib(driver, node, name)), "")


def _mounts(driver: Driver, node: str, volume: str) -> bool:
    return any(mounted.name == volume for mounted in driver.topology.volumes_of(node))


class _MountFault(NodeFault):
    """Mount something over a directory."""

    volume = Option("", _VOLUME_HELP)
    masked_by = _REFUSE_WRITES
    capability = Mounts
    agent_op: ClassVar[str]
    """The operation that the agent gets: `cover` or `remount`."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._directory = _Directory(self, self.volume)
        self._mounted_by: dict[str, AgentClient] = {}
        volume = self.volume
        for name in self.nodes if volume else ():
            others = [other for other in self.driver.topology.names if other != name]
            shared = [other for other in others if _mounts(self.driver, other, volume)]
            if self.driver.files.volume(name, volume).read_only_of:
                raise BadConfig(f"{spec}: {name} already mounts {volume} read-only")
            if shared and self.driver.require(Mounts).shared:
                raise BadConfig(
                    f"{spec}: processes share this machine's files, so {volume} would be affected for "
                    f"{', '.join(shared)} too; use --driver docker"
                )

    def _facts(self) -> dict[str, Any]:
        return {"fault": self.id, "places": {name: self._uncovered(name) for name in self.nodes}}

    def _uncovered(self, name: str) -> dict[str, Any]:
        """The directory, and the current number of mounts on it."""
        path = self._directory.path(name)
        if self.driver.require(Mounts).shared:
            return {"path": path, "depth": volume_mounts.depth(Path(path))}
        return {"path": path, "depth": self.context.agent(name).must("mounts", path=path)["depth"]}

    def _inject_into(self, name: str) -> None:
        path = self._directory.path(name)
        if not self.driver.require(Mounts).shared:
            agent = self.context.agent(name)
            agent.must(self.agent_op, fault=self.id, path=path)
            self._mounted_by[name] = agent
        elif why := volume_mounts.cover(Path(path), empty=self.agent_op == "cover"):
            raise LabError(f"{self.spec}: cannot mount over {path}: {why}")

    def _reinject(self, name: str) -> bool:
        """Mount again in a restarted container, which has another agent. The mounts of a machine outlast its node."""
        if self.driver.require(Mounts).shared or self.context.agent(name) is self._mounted_by.get(name):
            return False
        self._inject_into(name)
        return True

    def _prove_node(self, name: str) -> str:
        """Check that a write gets EROFS, and that a covered directory is empty and has changed."""
        was = self._baseline.get(name, "not measured")

        def covered() -> str:
            refused = self._directory.write(name)
            now = self._snapshot(name)
            empty = now.startswith("0 entries") and now != was
            return now if refused == "EROFS" and (empty or self.agent_op != "cover") else ""

        now = self.wait_for(covered, FaultHadNoEffect, f"a write on {name} to fail with EROFS")
        return (
            f"on {name}, writing {_PROBE_KIB} KiB to {self._directory.path(name)} fails with EROFS; "
            f"{was} before, now {now}"
        )

    def heal(self) -> None:
        """Remove the mounts."""
        for name in self.facts.get("places", ()):
            if not self.driver.require(Mounts).shared and self.driver.require(Agents).can_reach(name):
                self.context.agent(name).must("clear", fault=self.id)
        super().heal()

    def _prove_node_healed(self, name: str) -> str:
        return f"{self._directory.prove_writable(name)}, {self._snapshot(name)}"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restore the original mounts. A container that is not running has lost its mounts anyway."""
        places = facts.get("places", {})
        if not driver.require(Mounts).shared:
            undo_by_agents(driver, "uncover", places)
            return
        for directory in places.values():
            volume_mounts.uncover(Path(directory["path"]), directory["depth"])

    def _snapshot(self, name: str) -> str:
        """Return what programs on the node see of the directory: its number of entries, and its device."""
        directory = self._directory.path(name)
        script = 'stat -c %d "$1" && ls -A "$1" | wc -l'
        device, names = run_script(self.driver, name, f"inspect {directory}", script, directory)
        return f"{int(names)} entries on device {int(device)}"


class VolumeGone(_MountFault, kind="volume-gone"):
    """A node's disk, or a volume, disappears: the node sees an empty directory instead."""

    agent_op = "cover"


class ReadOnly(_MountFault, kind="read-only"):
    """A node's disk, or a volume, becomes read-only: opening a file for writing fails with EROFS."""

    agent_op = "remount"


class SlowFsync(NodeFault, kind="slow-fsync"):
    """A node's disk is slow, so an fsync waits for all earlier writes.

    The writes are limited through the control group of the node's processes. This works only on a node's own disk. On a
    disk that the node shares with this machine, every fsync would wait for the delayed writes, because a file system
    commits all writes together.
    """

    kib = Option(128, "the write rate per second", " KiB", minimum=4, maximum=1 << 20)
    masked_by = _REFUSE_WRITES
    capability = DiskThrottling

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._amount = round(self.kib * _PROBE_SECONDS)

    def _inject_into(self, name: str) -> None:
        self.driver.require(DiskThrottling).limit_writes(name, self.kib << 10)

    def _reinject(self, name: str) -> bool:
        self._inject_into(name)
        return True

    def _prove_node(self, name: str) -> str:
        """Check that a real fsync on the node takes as long as expected."""
        now = self._snapshot(name)
        if now < _SLOW:
            raise FaultHadNoEffect(
                f"{self.spec}: on {name}, writing and syncing {self._amount} KiB takes only {now:.2f} s"
            )
        was = f" ({self._baseline[name]:.2f} s before)" if name in self._baseline else ""
        return f"on {name}, writing and syncing {self._amount} KiB takes {now:.2f} s{was}"

    def _prove_node_healed(self, name: str) -> str:
        what = f"an fsync of {self._amount} KiB on {name} to take less than {_QUICK:g} s"
        now = self.wait_for(lambda: (now := self._snapshot(name)) < _QUICK and now, LabError, what)
        return f"on {name}, writing and syncing {self._amount} KiB takes {now:.2f} s"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        for name in facts.get("nodes", ()):
            driver.require(DiskThrottling).limit_writes(name, 0)

    def _snapshot(self, name: str) -> float:
        return fsync_seconds(self.driver, name, self.driver.files.state_path(name), self._amount)
