"""Disks for nodes and shared volumes: file systems of a known size that can fill up and can lose power.

A disk is a sparse file in the run's directory, formatted as ext4 and attached as a loop device. Data that a program
writes without fsync stays in the page cache of that file system. The mount options prevent the usual flushes on rename
and after the journal's five seconds, so only the kernel's own writeback saves data, after about half a minute, as on
any machine. `cut` acts like a power failure: the file system stops immediately and permanently, and unwritten data is
lost. The next mount replays the journal. Nothing is copied, so all data on a disk is from the same instant.

Disks are found by the paths of their files, which the kernel lists for each loop device. Any process can therefore find
them, even if the run's record is lost.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import struct
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from laila.errors import BadConfig, DeadlineExceeded, LabError
from laila.lab.drivers.linux import volume_mounts
from laila.lab.drivers.run_registry import Run
from laila.lab.remote.supervisor import mounted, unmount
from laila.lab.topology import Topology
from laila.system.files.durable_files import closing
from laila.system.runtime.concurrency import wait_until

EXT4 = "ext4"
"""The node's state is on a disk."""
TMPFS = "tmpfs"
"""The node's state is in a size-limited tmpfs, which a power failure erases."""
DIRECTORY = "directory"
"""The node's state is in a plain directory."""
FACT = "disks"
"""The key in the run's record that holds the `kind`, and `why` it is not ext4. For a compose project it also holds
`volumes`, the disk of each engine volume, and `states`, the mount point of each node's own disk.
"""
OPTIONS = "noauto_da_alloc,commit=300"
MIN_SIZE_MIB = 16
"""The size of the smallest disk. Below this the journal of ext4 leaves no space for a node."""
VOLUME_MIB = 1024
"""The minimum size of a shared volume's disk. The file is sparse, so only written data takes space."""
_SHUTDOWN = 0x8004587D  # EXT4_IOC_SHUTDOWN, Linux 4.11
_NO_LOG_FLUSH = 2  # EXT4_GOING_FLAGS_NOLOGFLUSH: neither data nor journal is written from now on
_BLOCKS = Path("/sys/block")
UNMOUNT_TIMEOUT = 30.0


def unavailable_reason() -> str:
    """Say why disks cannot be created on this machine, and what to do; empty if they can."""
    if why := volume_mounts.unavailable_reason():
        return f"the nodes' disks are loop devices, which must be created and mounted: {why}"
    if not Path("/dev/loop-control").exists():
        return "this machine has no loop devices: modprobe loop, or give the container /dev/loop-control"
    for program, package in (("mkfs.ext4", "e2fsprogs"), ("losetup", "mount")):
        if volume_mounts.program(program) is None:
            return f"the program `{program}` was not found; install {package}"
    return ""


def no_disks_reason(run: Run, topology: Topology) -> str:
    """Say why this run's nodes have no disks that can lose power, and what to do; empty if they have."""
    if not topology.state_mib:
        return "the nodes have no disks of their own: give the topology state_mib, such as state_mib = 256"
    recorded = run.facts.get(FACT)
    return unavailable_reason() if recorded is None else str(recorded["why"])


def pending(run: Run, topology: Topology) -> bool:
    """Whether the topology asks for disks but the run has not been prepared, so that their kind is not known yet."""
    return bool(topology.state_mib) and FACT not in run.facts


def in_memory(run: Run) -> bool:
    """Whether each node's state is on a tmpfs, whose files count against the memory limit of their writer."""
    return bool(run.facts.get(FACT, {}).get("kind") == TMPFS)


def limited(run: Run) -> bool:
    """Whether each node's state is on a disk or a tmpfs of limited size, which can fill up."""
    return run.facts.get(FACT, {}).get("kind") in (EXT4, TMPFS)


def is_diskless(run: Run, topology: Topology) -> bool:
    """Whether the nodes of the system can write only to memory, so that a fault of a disk has no target."""
    return set(topology.system_names) <= set(run.facts.get(FACT, {}).get("diskless", ()))


@dataclass(frozen=True, slots=True)
class LoopDisks:
    """The disks of one run, as files in `directory`. The object is stateless: it asks the kernel which disks exist."""

    directory: Path
    size_mib: int

    # -- making and removing

    def create(self, names: Sequence[str], uid: int, gid: int, mode: int) -> str:
        """Create and format a disk for each name, and set the owner and mode of its root directory.

        Returns an empty string, or an error message, in which case no disk is left. Raises BadConfig if the size is
        too small for a node.
        """
        if self.size_mib < MIN_SIZE_MIB:
            raise BadConfig(f"state_mib must be {MIN_SIZE_MIB} or more, not {self.size_mib}")
        try:
            self.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            for name in names:
                self._format(name)
                self._set_owner(name, uid, gid, mode)
        except (LabError, OSError) as error:
            self.remove()
            return str(error)
        return ""

    def provision(self, paths: Mapping[str, Path]) -> dict[str, str]:
        """Create a disk for each node and volume, and mount it at its path, accessible only to this user.

        If that is impossible, nodes get a tmpfs of the same size, or else a plain directory. Returns the kind and
        the reason, for the run's record.
        """
        why = unavailable_reason() or self.create(tuple(paths), os.getuid(), os.getgid(), 0o700)
        if not why:
            for name, path in paths.items():
                self.mount(name, path)
            return {"kind": EXT4, "why": ""}
        paths = {name: path for name, path in paths.items() if "." not in name}
        arguments = ("-t", "tmpfs", "-o", f"size={self.size_mib}m,mode=0700", "laila-lab")
        if not any(volume_mounts.mount(*arguments, str(path)) for path in paths.values()):
            return {"kind": TMPFS, "why": why}
        for path in paths.values():
            unmount(path)
        return {"kind": DIRECTORY, "why": why}

    def remove(self) -> list[str]:
        """Unmount, detach and delete all disks. Returns what could not be removed.

        A device that another process holds in its own mount namespace is not reported: it goes with that namespace.
        """

        def detached() -> bool:
            for device in self._attached().values():
                self._unmount(device)
                # A mounted device is detached with its last mount.
                volume_mounts.run("losetup", "--detach", device)
            return not self._devices()

        left = unmount(self.directory)
        wait_until(detached, UNMOUNT_TIMEOUT, interval=0.1)
        left += self._devices()
        if left:
            return left
        shutil.rmtree(self.directory, ignore_errors=True)
        return self.leftovers()

    def leftovers(self) -> list[str]:
        return self._devices() + ([str(self.directory)] if self.directory.exists() else [])

    # -- one disk

    def device(self, name: str) -> str:
        """The disk's loop device, such as /dev/loop3; empty when the disk is not attached."""
        return self._attached().get(self._file(name).resolve(), "")

    def number(self, name: str) -> str:
        """Return the disk's major and minor device numbers, such as 7:3. Raises LabError if it is not attached."""
        if not (device := self.device(name)):
            raise LabError(f"the disk of {name} is not attached")
        device_number = Path(device).stat().st_rdev
        return f"{os.major(device_number)}:{os.minor(device_number)}"

    def attach(self, name: str) -> str:
        """Attach the disk if it is not attached, and return its loop device. Raises LabError."""
        if device := self.device(name):
            return device
        why = volume_mounts.run("losetup", "--find", "--show", str(self._file(name)))
        if not (device := self.device(name)):
            raise LabError(f"no loop device for the disk of {name}: {why or 'it disappeared immediately'}")
        return device

    def mount(self, name: str, path: Path) -> None:
        """Mount the disk at `path` if necessary. After `cut`, this replays its journal. Raises LabError."""
        if path.resolve() in mounted(path):
            return
        device = self.attach(name)
        if why := volume_mounts.mount("-t", "ext4", "-o", f"nosuid,nodev,{OPTIONS}", device, str(path)):
            raise LabError(f"cannot mount the disk of {name}: {why}")

    def unmount(self, name: str) -> None:
        """Unmount the disk wherever the lab has mounted it, and wait until no container has it mounted either.

        Raises LabError, naming the processes that hold it.
        """
        if not (device := self.device(name)):
            return

        def free() -> bool:
            self._unmount(device)
            return not _in_use(device)

        try:
            wait_until(free, UNMOUNT_TIMEOUT, what=f"the disk of {name} ({device}) to be unmounted")
        except DeadlineExceeded as error:
            raise LabError(f"{error}; it is held by {_holders(self.number(name))}") from None

    @contextmanager
    def opened(self, name: str) -> Iterator[Path]:
        """Mount the disk of a stopped node for the duration of a `with` block. Raises LabError."""
        path = self.directory / f"{name}.opened"
        path.mkdir(exist_ok=True)
        self.mount(name, path)
        try:
            yield path
        finally:
            if why := volume_mounts.unmount(path):
                raise LabError(f"cannot unmount the disk of {name}: {why}")

    def holds(self, name: str, path: Path) -> bool:
        """Whether a path is on this disk. False if this process cannot access the path."""
        try:
            return bool(device := self.device(name)) and path.stat().st_dev == Path(device).stat().st_rdev
        except OSError:
            return False

    def cut(self, name: str, path: Path) -> None:
        """Cut the power of the disk that is mounted at `path`: unwritten data is lost, and nothing more is written.

        Programs that still use the disk get EIO. Raises LabError if that fails, or if `path` is on another file system.
        """
        if not self.holds(name, path):
            raise LabError(f"{path} is not on the disk of {name}, so its power was not cut")
        with closing(os.open(path, os.O_RDONLY | os.O_DIRECTORY)) as directory:
            try:
                fcntl.ioctl(directory, _SHUTDOWN, struct.pack("I", _NO_LOG_FLUSH))
            except OSError as error:
                raise LabError(f"the disk at {path} cannot lose power: {error.strerror}") from error

    # -- inside

    def _file(self, name: str) -> Path:
        return self.directory / f"{name}.ext4"

    def _format(self, name: str) -> None:
        with self._file(name).open("xb") as file:
            file.truncate(max(self.size_mib, VOLUME_MIB if "." in name else 0) << 20)
        # No blocks are reserved for root. The inode tables are written now, so that all later writes are the node's.
        # The journal needs no initialization, because a new file is already zeroed.
        extended = "lazy_itable_init=0,lazy_journal_init=1"
        arguments = ["-q", "-F", "-b", "4096", "-m", "0", "-E", extended, str(self._file(name))]
        if why := volume_mounts.run("mkfs.ext4", *arguments):
            raise LabError(f"cannot format the disk of {name}: {why}")

    def _set_owner(self, name: str, uid: int, gid: int, mode: int) -> None:
        with self.opened(name) as path:
            (path / "lost+found").rmdir()  # only root could read it
            os.chown(path, uid, gid)
            path.chmod(mode)

    def _devices(self) -> list[str]:
        """The devices that stay attached, and those that are mounted here."""
        attached_devices = self._attached().values()
        ours = [
            device
            for device in attached_devices
            if not _autoclears(device) or mounted(self.directory.parent, device)
        ]
        return [f"loop device {device}" for device in ours]

    def _unmount(self, device: str) -> None:
        """Unmount the device, including copies of its mounts that `unshare -m` or a service manager has made.

        Mounts of the device at other paths, such as those of containers, stay.
        """
        for path in reversed(mounted(self.directory.parent, device)):
            volume_mounts.unmount(path)
        if not _in_use(device):
            return
        for process in _one_of_each_namespace():
            for path in reversed(mounted(self.directory.parent, device, process.name)):
                volume_mounts.run("nsenter", f"--mount={process}/ns/mnt", "umount", str(path))

    def _attached(self) -> Mapping[Path, str]:
        """This run's attached files, including deleted ones, and their devices."""
        directory = str(self.directory.resolve())
        devices = {}
        # Unlike a glob, this does not enter each of the devices, of which most are unused.
        for name in sorted(os.listdir(_BLOCKS)) if _BLOCKS.exists() else ():  # noqa: PTH208
            with suppress(OSError), open(f"{_BLOCKS}/{name}/loop/backing_file", "rb") as backing:  # noqa: PTH123
                path = os.fsdecode(backing.read()).removesuffix("\n").removesuffix(" (deleted)")
                if path.rpartition("/")[0] == directory:
                    devices[Path(path)] = f"/dev/{name}"
        return devices


def _autoclears(device: str) -> bool:
    """Whether the kernel detaches the device with its last mount."""
    try:
        return (_BLOCKS / Path(device).name / "loop" / "autoclear").read_text(encoding="ascii").strip() == "1"
    except OSError:
        return True  # it was detached just now


def _one_of_each_namespace() -> Iterator[Path]:
    """Yield the /proc directory of one process in each mount namespace other than ours."""
    known = {Path("/proc/self/ns/mnt").readlink()}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has exited
            if (namespace := (process / "ns" / "mnt").readlink()) not in known:
                known.add(namespace)
                yield process


def _holders(number: str) -> str:
    """Describe the processes that keep a device busy, through a mount in another namespace or through open files."""
    holders = []
    ours = Path("/proc/self/ns/mnt").readlink()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            name = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
            other_namespace = (process / "ns" / "mnt").readlink() != ours
            if other_namespace and f" {number} " in (process / "mountinfo").read_text(
                "utf-8", "surrogateescape"
            ):
                holders.append(f"process {process.name} ({name}) in a mount namespace of its own")
            elif not other_namespace and any(_number(path) == number for path in (process / "fd").iterdir()):
                holders.append(f"process {process.name} ({name}) with files open there")
        except OSError:
            continue  # it has exited
    return ", ".join(holders[:3]) or "no process that is visible from here"


def _number(open_file: Path) -> str:
    try:
        device = open_file.stat().st_dev
    except OSError:
        return ""
    return f"{os.major(device)}:{os.minor(device)}"


def _in_use(device: str) -> bool:
    """Whether the device is mounted in any namespace. Then it cannot be opened with O_EXCL."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError:
        return True
    return False
