"""Faults of disks and volumes: full, slow, read-only or gone for a node.

Only file systems that the run made are filled: the nodes' own disks (`state_mib`) and volumes of limited size. Any
other disk is filled only with the option `really=1`.

A directory is read-only or gone because something is mounted over it; other nodes do not see that. With containers, the
node's fault agent mounts it, in the node's mount namespace. Nodes that are processes share this machine's files, so
there the directory must be one that only this node uses. Files that were open before stay open, and writes to them
succeed: a node notices the fault when it opens a file.
"""

from __future__ import annotations

import abc
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Any, ClassVar

from laila.errors import BadConfig, LabError
from laila.lab.client_connection import AgentClient
from laila.lab.drivers.base import NO_RESOURCE_LIMITS, Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Agents, DiskThrottling, Mounts, StateDisks
from laila.lab.drivers.linux import disks, volume_mounts
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, NodeFault, NotHealed, Option, undo_by_agents
from laila.lab.faults.probes import ask, free_kib, fsync_seconds, reason, shell, written
from laila.lab.faults.schedule import FaultSpec

_SLACK = 1.05
"""How much larger than its configured size a file system may be and still count as made by the run."""
_TOO_LARGE = (
    "the nodes' disks are in memory, and larger than half of a node's memory limit: make state_mib smaller"
)
_FILL = """
exec 3>>"$1"
fallocate -l "$2"K "$1" 2>/dev/null || true
for size in 65536 4096 512; do dd if=/dev/zero bs=$size >&3 || true; done
sync "$1" 2>/dev/null || true
"""
"""Writes through one open file. So the program does not create the file again if its controller was killed and the file
was removed.
"""
_KIB = 64
"""How much a proof writes."""
_WORTH = 2.0
"""Seconds that the write of a proof takes on the slow disk."""
_SLOW, _QUICK = 0.6 * _WORTH, 0.5 * _WORTH
_REFUSE_WRITES = ("pids", "disk-full", "read-only", "volume-gone")
"""The kinds of faults during which the write of a proof fails."""


class _WriteFault(NodeFault):
    """A fault that refuses writes to the nodes' own disks, or to a volume."""

    volume = Option("", "this volume instead of the nodes' own disks")
    masked_by = _REFUSE_WRITES

    def _place(self, name: str) -> str:
        """The directory, as programs beside the node see it."""
        return (
            self.driver.files.volume_path(name, self.volume)
            if self.volume
            else self.driver.files.state_path(name)
        )

    def _write(self, name: str) -> str:
        """Write beside the node. Returns the error, such as ENOSPC; empty on success."""
        return written(self.driver, name, self._place(name), _KIB)

    def _proof_of_healing(self, name: str) -> str:
        place = self._place(name)
        what = f"a write beside {name} in {place} to go through"
        self.until(lambda: not self._write(name), NotHealed, what)
        return f"beside {name} {_KIB} KiB were written in {place}, {self._measure_before(name)}"

    @abc.abstractmethod
    def _measure_before(self, name: str) -> str:
        """Facts about the directory, for proofs."""


class DiskFull(_WriteFault, kind="disk-full"):
    """Nothing more fits on the disk of a node, or on a volume.

    A volume that several nodes mount is filled by one of them, and is full for all. A ballast file beside the node
    takes all free space, until a real write gets ENOSPC.
    """

    really = Option(0, "1 also fills disks that the lab did not make, such as a machine's", most=1)

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        driver = context.driver
        self.volume = self.volume or ("" if _of_disks(driver) else _some_volume(driver))
        self._fillers = self.nodes
        if self.volume:
            mounting = tuple(name for name in context.names if _mounts(driver, name, self.volume))
            named = [name for name in self.nodes if name in mounting]
            if not mounting or (spec.groups and not named):
                driver.files.volume(self.nodes[0], self.volume)  # raises, and lists the volumes of the node
            self._fillers, self.nodes = (*named, *mounting)[:1], mounting
        self._size = _of_volume(driver, self._fillers[0], self.volume) if self.volume else _of_disks(driver)
        if not disks.pending(driver.run, driver.topology):  # unknown until the run has made its disks
            self._need_own()
        self._ballast: dict[str, str] = {}

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        """See Fault.hindrance. With `really=1` the fault is possible everywhere."""
        if (spec and spec.options.get("really") == "1") or _of_disks(driver) or _some_volume(driver):
            return ""
        return _TOO_LARGE if disks.limited(driver.run) else unsupported_reason(driver, StateDisks)

    def inject(self) -> None:
        self._need_own()
        for name in self._fillers:
            place = self._place(name)
            _, total = free_kib(self.driver, name, place)
            if self._size and total > self._size * 1024 * _SLACK:
                raise LabError(
                    f"{self.spec}: {place} of {name} has {total >> 10} MiB, and not the {self._size} that the lab "
                    "gave it; it is left alone"
                )
            self._ballast[name] = f"{place}/.lab-ballast-{secrets.token_hex(4)}"
        self.remember(ballast=self._ballast, volume=self.volume, nodes=list(self.nodes))
        for name in self._fillers:
            self._fill(name)

    def _proof(self, name: str) -> str:
        def full() -> bool:
            said = self._write(name)
            if not said and name in self._ballast:
                self._fill(name)  # the node freed space meanwhile
            return said == "ENOSPC"

        self.until(full, FaultHadNoEffect, f"a write beside {name} to get ENOSPC")
        return f"beside {name} a write of {_KIB} KiB in {self._place(name)} gets ENOSPC, {self._measure_before(name)}"

    def _reinject(self, name: str) -> bool:
        """Fill the disk again if it has room: a tmpfs is new after a restart, and a node may clean up at its start."""
        if name not in self._ballast or self._write(name):
            return False
        self._fill(name)
        return True

    def _proof_again(self, name: str) -> str:
        freed = "" if self._write(name) else f"{name} had freed space, which was filled again; "
        return freed + self._proof(name)

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Remove the ballast beside the node. If the node does not run, remove it on the node's disk, or beside another
        node that mounts the volume.
        """
        for name, path in facts.get("ballast", {}).items():
            volume, state = facts["volume"], driver.state
            near = [
                one for one in (name, *(facts["nodes"] if volume else ())) if state(one) is NodeState.RUNNING
            ]
            if near:
                ask(driver, near[0], f"remove the ballast {path}", 'rm -f "$1"', path)
            elif (
                not volume and state(name) is NodeState.EXITED and not unsupported_reason(driver, StateDisks)
            ):
                with driver.require(StateDisks).devices.opened(name) as place:
                    (place / path.rpartition("/")[2]).unlink(missing_ok=True)
            else:
                raise LabError(
                    f"the ballast {path} can be removed only while {name} runs; start it, and heal again"
                )

    def _need_own(self) -> None:
        """Raises BadConfig for a file system that the lab did not make, unless `really=1` is set."""
        if self._size or self.really:
            return
        if self.volume:
            why = self.driver.files.volume_caveat(self.volume) or "give it size_mib"
            problem = f"the volume {self.volume!r} has no limited size ({why})"
        else:
            why = unsupported_reason(self.driver, StateDisks)
            problem = f"the state of {self._fillers[0]} is on no disk of its own ({why})"
        raise BadConfig(
            f"{self.spec}: {problem}; the lab fills only disks that it made, unless you set really=1"
        )

    def _fill(self, name: str) -> None:
        path = self._ballast[name]
        free, _ = free_kib(self.driver, name, self._place(name))
        output = shell(self.driver, name, _FILL, path, str(max(1, free - 256)), timeout=600.0)
        if b"No space left" not in output.stderr:
            raise LabError(
                f"{self.spec}: filling {path} beside {name} was stopped by {reason(output)}, not by ENOSPC"
            )

    def _measure_before(self, name: str) -> str:
        free, total = free_kib(self.driver, name, self._place(name))
        return f"{free} of {total} KiB free"


def _of_disks(driver: Driver) -> int:
    """MiB of each node's own disk; 0 without one, or when it is in memory and over half of the node's limit."""
    size, limit = driver.topology.state_mib, driver.topology.resources.memory_mib
    if not disks.limited(driver.run):
        return 0
    in_memory = bool(unsupported_reason(driver, StateDisks)) and NO_RESOURCE_LIMITS not in driver.limitations
    return 0 if in_memory and size > limit // 2 else size


def _of_volume(driver: Driver, node: str, name: str) -> int:
    """MiB of a writable volume with a size limit of the lab; else 0."""
    volume = driver.files.volume(node, name)
    return 0 if volume.read_only_of or driver.files.volume_caveat(name) else volume.size_mib


def _some_volume(driver: Driver) -> str:
    """The first volume that can be filled; empty if there is none."""
    found = [
        (node, volume.name) for node in driver.topology.names for volume in driver.topology.volumes_of(node)
    ]
    return next((name for node, name in found if _of_volume(driver, node, name)), "")


def _mounts(driver: Driver, node: str, volume: str) -> bool:
    return any(one.name == volume for one in driver.topology.volumes_of(node))


class _MountFault(_WriteFault):
    """Mount something over a directory."""

    capability = Mounts
    act: ClassVar[str]
    """The operation that the agent gets: `cover` or `remount`."""

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._mounted_by: dict[str, AgentClient] = {}
        volume = self.volume
        for name in self.nodes if volume else ():
            others = [one for one in self.driver.topology.names if one != name]
            shared = [one for one in others if _mounts(self.driver, one, volume)]
            if self.driver.files.volume(name, volume).read_only_of:
                raise BadConfig(f"{spec}: {name} mounts {volume} read-only as it is")
            if shared and self.driver.require(Mounts).shared:
                raise BadConfig(
                    f"{spec}: processes share this machine's files, so {volume} would be affected for "
                    f"{', '.join(shared)} too; use --driver docker"
                )

    def _facts(self) -> dict[str, Any]:
        return {"fault": self.id, "places": {name: self._uncovered(name) for name in self.nodes}}

    def _uncovered(self, name: str) -> dict[str, Any]:
        """The directory, and the number of mounts that lie there now."""
        path = self._place(name)
        if self.driver.require(Mounts).shared:
            return {"path": path, "depth": volume_mounts.depth(Path(path))}
        return {"path": path, "depth": self.context.agent(name).must("mounts", path=path)["depth"]}

    def _inject_into(self, name: str) -> None:
        path = self._place(name)
        if not self.driver.require(Mounts).shared:
            agent = self.context.agent(name)
            agent.must(self.act, fault=self.id, path=path)
            self._mounted_by[name] = agent
        elif why := volume_mounts.cover(Path(path), empty=self.act == "cover"):
            raise LabError(f"{self.spec}: nothing can be mounted over {path}: {why}")

    def _reinject(self, name: str) -> bool:
        """Mount again in a restarted container, which has another agent. The mounts of a machine outlast its node."""
        if self.driver.require(Mounts).shared or self.context.agent(name) is self._mounted_by.get(name):
            return False
        self._inject_into(name)
        return True

    def _proof(self, name: str) -> str:
        """Check that a write gets EROFS, and that a covered directory is empty and another one."""
        was = self._before.get(name, "it was not touched")

        def struck() -> str:
            refused, now = self._write(name), self._measure_before(name)
            empty = now.startswith("0 names") and now != was
            return now if refused == "EROFS" and (empty or self.act != "cover") else ""

        now = self.until(struck, FaultHadNoEffect, f"a write beside {name} to get EROFS")
        return (
            f"beside {name} a write of {_KIB} KiB in {self._place(name)} gets EROFS; {was} before, now {now}"
        )

    def heal(self) -> None:
        """Remove the mounts."""
        for name in self.facts.get("places", ()):
            if not self.driver.require(Mounts).shared and self.driver.require(Agents).can_reach(name):
                self.context.agent(name).must("clear", fault=self.id)
        super().heal()

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restore the former mounts. The mounts of a container that does not run are gone with it."""
        places = facts.get("places", {})
        if not driver.require(Mounts).shared:
            undo_by_agents(driver, "uncover", places)
            return
        for place in places.values():
            volume_mounts.uncover(Path(place["path"]), place["depth"])

    def _measure_before(self, name: str) -> str:
        """The files that programs beside the node see there: number of names, and device of the file system."""
        place, script = self._place(name), 'stat -c %d "$1" && ls -A "$1" | wc -l'
        device, names = ask(self.driver, name, f"look at {place}", script, place)
        return f"{int(names)} names on device {int(device)}"


class VolumeGone(_MountFault, kind="volume-gone"):
    """The disk of a node, or a volume, is gone for it: an empty directory is in its place."""

    act = "cover"


class ReadOnly(_MountFault, kind="read-only"):
    """A node can only read its disk, or a volume: to open a file for writing gives EROFS."""

    act = "remount"


class SlowFsync(NodeFault, kind="slow-fsync"):
    """The disk of a node is slow: an fsync waits for all earlier writes.

    The writes are limited through the control group of the node's processes. This works only on a node's own disk. On a
    disk that the node shares with this machine, every fsync would wait for the delayed writes, because a file system
    commits all writes together.
    """

    kib = Option(128, "how much the disk writes in a second", " KiB", least=4, most=1 << 20)
    masked_by = _REFUSE_WRITES
    capability = DiskThrottling

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._amount = round(self.kib * _WORTH)

    def _inject_into(self, name: str) -> None:
        self.driver.require(DiskThrottling).limit_writes(name, self.kib << 10)

    def _reinject(self, name: str) -> bool:
        self._inject_into(name)
        return True

    def _proof(self, name: str) -> str:
        """Check that a real fsync beside the node takes as long as expected."""
        now = self._measure_before(name)
        if now < _SLOW:
            raise FaultHadNoEffect(
                f"{self.spec}: beside {name} {self._amount} KiB are written and fsynced in {now:.2f} s"
            )
        was = f" ({self._before[name]:.2f} s before)" if name in self._before else ""
        return f"beside {name} {self._amount} KiB with fsync take {now:.2f} s{was}"

    def _proof_of_healing(self, name: str) -> str:
        what = f"an fsync of {self._amount} KiB beside {name} to take less than {_QUICK:g} s"
        now = self.until(lambda: (now := self._measure_before(name)) < _QUICK and now, NotHealed, what)
        return f"beside {name} {self._amount} KiB with fsync take {now:.2f} s"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        for name in facts.get("nodes", ()):
            driver.require(DiskThrottling).limit_writes(name, 0)

    def _measure_before(self, name: str) -> float:
        return fsync_seconds(self.driver, name, self.driver.files.state_path(name), self._amount)
