"""Resource limits for plain processes: one control group per limited node, in cgroup v1 or v2. Needs root.

A group is created with its first limit and removed with its last, when the node's processes move back to the lab's own
group. In v1 each controller (memory, pids, blkio) has its own hierarchy, so a group has up to three directories.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from laila.errors import LabError, LailaError
from laila.lab.remote.proc import PROC, process_info
from laila.system.runtime.concurrency import wait_until

MEMORY = "memory"
PIDS = "pids"
IO = "io"
_ROOT = Path("/sys/fs/cgroup")
_OWN_CGROUP = Path("/proc/self/cgroup")


@dataclass(frozen=True, slots=True)
class Usage:
    """The resource usage and limits of a running node and the programs on it. A limit of 0 means unlimited."""

    memory: int
    """The memory in use, in bytes."""
    pids: int
    """The number of processes and threads."""
    memory_limit: int = 0
    swap_limit: int = 0
    """The limit on memory and swap together."""
    pids_limit: int = 0


@dataclass(frozen=True, slots=True)
class _Controller:
    """A cgroup controller: its kernel name, its root directory, and the names of its files."""

    name: str
    root: Path
    limit: str
    current: str = ""
    unlimited: str = ""
    """The value that means unlimited; empty if each device has its own limit."""

    def group_of(self, proc_file: Path = _OWN_CGROUP) -> Path:
        """The control group of a process, by default of this one."""
        for line in proc_file.read_text(encoding="ascii").splitlines():
            _, controllers, path = line.split(":", 2)
            if (not controllers and _unified()) or self.name in controllers.split(","):
                return self.root / path.lstrip("/")
        return self.root


def _unified() -> bool:
    return (_ROOT / "cgroup.controllers").exists()


def _controllers() -> dict[str, _Controller]:
    """The controllers of this machine that can limit processes."""
    pids = ("pids.max", "pids.current", "max")
    if _unified():
        available = (_ROOT / "cgroup.controllers").read_text(encoding="ascii").split()
        files = {MEMORY: ("memory.max", "memory.current", "max"), PIDS: pids, IO: ("io.max",)}
        return {
            name: _Controller(name, _ROOT, *fields) for name, fields in files.items() if name in available
        }
    memory = ("memory.limit_in_bytes", "memory.usage_in_bytes", "-1")
    controllers = {
        MEMORY: _Controller("memory", _ROOT / "memory", *memory),
        PIDS: _Controller("pids", _ROOT / "pids", *pids),
        IO: _Controller("blkio", _ROOT / "blkio", "blkio.throttle.write_bps_device"),
    }
    return {
        name: controller
        for name, controller in controllers.items()
        if (controller.root / "cgroup.procs").exists()
    }


def unavailable_reason(*controllers: str) -> str:
    """Say why these controllers, by default memory and pids, cannot be used here, and what to do; empty if they can."""
    if not _OWN_CGROUP.exists():
        return "process limits need Linux control groups"
    if os.geteuid() != 0:
        return (
            "process limits need root, to create control groups: run the lab as root, or use --driver docker"
        )
    for controller in controllers or (MEMORY, PIDS):
        files = _controllers().get(controller)
        if files is None:
            return f"this machine has no {controller} cgroup controller in {_ROOT}; use --driver docker"
        if not os.access(files.root, os.W_OK):
            return f"{files.root} is not writable (is this a container?): run the lab on the machine itself"
    return ""


@dataclass(frozen=True, slots=True)
class Group:
    """The control group of one node. `name` is the same in every hierarchy and contains the run's id."""

    name: str

    def limit(self, controller: str, maximum: int | str, pids: Sequence[int]) -> None:
        """Limit these processes and their children. Raises LabError.

        `maximum` is a number of bytes, a number of processes and threads, or a string from `write_limit`.
        """
        if (files := _controllers().get(controller)) is None:
            raise LabError(unavailable_reason(controller))
        try:
            if _unified():
                (files.root / "cgroup.subtree_control").write_text(f"+{controller}", encoding="ascii")
            directory = files.root / self.name
            directory.mkdir(exist_ok=True)
            for pid in pids:
                _move(pid, directory)
            if controller == MEMORY:
                _allow_swap(directory, False)  # otherwise the limit only makes the processes slow
            (directory / files.limit).write_text(str(maximum), encoding="ascii")
        except OSError as error:
            raise LabError(f"could not set the {controller} limit of {self.name}: {error}") from error

    def unlimit(self, controller: str) -> None:
        """Remove a limit, and move the processes back to the lab's group. In v2 they stay while any limit remains."""
        files = _controllers().get(controller)
        if files is None or not (directory := files.root / self.name).exists():
            return
        try:
            limit = directory / files.limit
            devices = [line.split()[0] for line in limit.read_text("ascii").splitlines()]
            for unlimited in (
                [files.unlimited] if files.unlimited else [write_limit(device, 0) for device in devices]
            ):
                limit.write_text(unlimited, encoding="ascii")
            if controller == MEMORY:
                _allow_swap(directory, True)
            if not _unified() or not _limited(directory):
                _empty_and_remove(directory, files.group_of())
        except OSError as error:
            raise LabError(f"could not remove the {controller} limit of {self.name}: {error}") from error

    def remove(self) -> list[str]:
        """Remove the group and all its limits. Returns a list with the error message, which is empty on success."""
        for controller in (MEMORY, PIDS, IO):
            try:
                self.unlimit(controller)
            except (LailaError, OSError) as error:
                return [str(error)]
        return []

    @property
    def directories(self) -> list[Path]:
        """The directories of the group that exist."""
        roots = dict.fromkeys(controller.root for controller in _controllers().values())
        return [root / self.name for root in roots if (root / self.name).exists()]

    def wrap_command(self, argv: Sequence[str]) -> list[str]:
        """Return a command that runs a program inside this group."""
        files = [str(directory / "cgroup.procs") for directory in self.directories]
        if not files:
            return list(argv)
        enter = "".join(f'echo $$ >"${number}" && ' for number in range(1, len(files) + 1))
        return ["sh", "-c", f'{enter}shift {len(files)} && exec "$@"', "sh", *files, *argv]

    def usage(self, pids: Sequence[int]) -> Usage:
        """The usage and limits of a node that consists of these processes."""
        processes = list(filter(None, map(process_info, pids)))
        return Usage(
            memory=sum(process.resident_pages for process in processes) * os.sysconf("SC_PAGE_SIZE"),
            pids=self._number(PIDS, "current") or sum(process.threads for process in processes),
            memory_limit=self._number(MEMORY, "limit"),
            pids_limit=self._number(PIDS, "limit"),
        )

    def _number(self, controller: str, which: str) -> int:
        files = _controllers().get(controller)
        try:
            return int((files.root / self.name / getattr(files, which)).read_text("ascii")) if files else 0
        except OSError, ValueError:  # there is no such group, or no limit
            return 0

    def oom_kills(self) -> int:
        """Return the number of processes that the kernel has killed because the group ran out of memory."""
        for directory in self.directories:
            for file in ("memory.events", "memory.oom_control"):
                if (directory / file).exists():
                    fields = dict(line.split() for line in (directory / file).read_text("ascii").splitlines())
                    return int(fields.get("oom_kill", 0))
        return 0


def _allow_swap(directory: Path, allowed: bool) -> None:
    """Let a group use swap or not. A kernel that does not account for swap has no such file."""
    name, value = ("memory.swap.max", "max") if _unified() else ("memory.swappiness", "60")
    if (directory / name).exists():
        (directory / name).write_text(value if allowed else "0", encoding="ascii")


def _limited(directory: Path) -> bool:
    """Whether a group of cgroup v2 has a limit."""
    limits = {directory / controller.limit: controller.unlimited for controller in _controllers().values()}
    return any(
        file.exists() and file.read_text("ascii").strip() != unlimited for file, unlimited in limits.items()
    )


def write_limit(device: str, rate: int) -> str:
    """Format an I/O limit of `rate` bytes per second, or none for 0. `device` is `MAJOR:MINOR`, such as 7:0."""
    return f"{device} wbps={rate or 'max'}" if _unified() else f"{device} {rate}"


def throttle(pid: int, device: str, rate: int) -> None:
    """Limit the control group of a process to writing `rate` bytes per second to a device. Raises LabError."""
    if (files := _controllers().get(IO)) is None:
        raise LabError(unavailable_reason(IO))
    if (directory := files.group_of(Path(f"/proc/{pid}/cgroup"))) == files.root:
        raise LabError(f"process {pid} is not in a control group of its own")
    try:
        (directory / files.limit).write_text(write_limit(device, rate), encoding="ascii")
    except OSError as error:
        raise LabError(f"could not limit the writes of process {pid}: {error}") from error


def process_tree(pid: int) -> list[int]:
    """Return a process and all its descendants."""
    processes = (process_info(int(path.name)) for path in PROC.glob("[0-9]*"))
    parents = {process.pid: process.parent for process in processes if process}
    tree = [pid]
    for ancestor in tree:  # the list grows during this loop
        tree += [child for child, parent in parents.items() if parent == ancestor and child not in tree]
    return tree


def with_prefix(prefix: str) -> list[Group]:
    """Return the groups whose names start with `prefix`."""
    roots = {controller.root for controller in _controllers().values()}
    return [Group(name) for name in sorted({path.name for root in roots for path in root.glob(f"{prefix}*")})]


def _move(pid: int, directory: Path) -> None:
    with contextlib.suppress(ProcessLookupError):  # it has exited
        (directory / "cgroup.procs").write_text(str(pid), encoding="ascii")


def _empty_and_remove(directory: Path, target: Path) -> None:
    """Move all processes out of a group and remove it. This takes a loop, because they may fork in the meantime."""

    def empty() -> bool:
        left = (directory / "cgroup.procs").read_text(encoding="ascii").split()
        for pid in left:
            _move(int(pid), target)
        return not left

    wait_until(empty, 5.0, what=f"{directory} to be empty")
    directory.rmdir()
