"""Finds the mount of a path, and gives it an identity that is stable over time and across nodes.

The kernel gives the mount of an open file (`mnt_id` in /proc/self/fdinfo), so stacked, nested and bind mounts need no
guessing by prefix; /proc/self/mountinfo describes it. The identity omits everything that may differ for one volume: the
mount point, the read-only flag, and for network volumes the device number, which every machine chooses itself. A FUSE
file system does not show its cache options there; they are read from the command line of its process, if that is
visible. GlusterFS lists its active caches below each mount, because the options of a volume can change while it is
mounted. MooseFS overwrites its command line, and shows its options only to root. On macOS, statfs gives the mount,
without options.

`require_mounted` detects an empty directory whose disk is not mounted, so that no store is created in an unused mount
point. There are two signs: /etc/fstab names a mount point at or above the directory, or a store of this user was on a
disk that was mounted there. The second is recorded in a file for each directory, beside the caches.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from laila.errors import BadConfig, LailaError, StorageError
from laila.system import macos
from laila.system.files.durable_files import (
    cache_home,
    closing,
    private_directory,
    replace_durably,
    reported,
)
from laila.system.files.revalidation import NFS, SMB
from laila.system.runtime.interrupts import ignoring, raise_if_interrupt

ONE_KERNEL = frozenset({
    "ext2", "ext3", "ext4", "xfs", "btrfs", "tmpfs", "overlay", "zfs", "f2fs", "apfs", "hfs",
    "bcachefs", "jfs", "reiserfs", "nilfs2", "ubifs", "ntfs3", "squashfs", "erofs",
    "fuse.fuse-overlayfs",  # the layers of a rootless container
})  # fmt: skip
"""File systems that only one kernel uses at a time: all locks on them go through that kernel."""
NETWORK = NFS | SMB | {
    "smbfs", "afpfs", "ceph", "lustre", "gpfs", "beegfs", "gfs2", "ocfs2",
    "fuse.ceph-fuse", "fuse.glusterfs", "fuse.mfs", "fuse.juicefs", "fuse.seaweedfs",
}  # fmt: skip
"""File systems that are made to be mounted by several machines. Others that are not `ONE_KERNEL` may be."""

MOUNTINFO = Path("/proc/self/mountinfo")
_PROC = Path("/proc")
_MACOS_DATA = "/System/Volumes/Data"
"""macOS shows the directories of this volume below `/`, as /Users and /private."""
_ESCAPE = re.compile(r"\\([0-7]{3})")
_NAMED_BY_SOURCE = re.compile(r"(\w+)#.*|(mountpoint-s3|blobfuse2?)")
"""The sources that identify a mount of the plain type `fuse` (docs/evidence/moosefs-mounts-as-plain-fuse.sh)."""
_9P_LOOSE = 0x8
"""CACHE_LOOSE in fs/9p/v9fs.h. Newer kernels show the cache mode as a hexadecimal mask."""
# As each file system's `show_options` spells them, which is not always as `mount` takes them.
_RELEVANT_OPTIONS = {
    "nfs": {
        "vers", "nolock", "local_lock", "noac", "acregmin", "acregmax", "acdirmin", "acdirmax",
        "lookupcache", "soft", "softerr", "nosharecache", "nocto", "fsc",
    },
    "cifs": {
        "vers", "nobrl", "forcemand", "cache", "actimeo", "acregmax", "acdirmax", "nostrictsync", "nolease", "fsc",
    },
    "9p": {"trans", "version", "cache", "access"},
    "lustre": {"flock", "localflock", "noflock"},
    "gfs2": {"localflocks"},
    "ocfs2": {"localflocks"},
    "ceph": {"noasyncreaddir"},
}  # fmt: skip
_RELEVANT_OPTIONS |= {"nfs4": _RELEVANT_OPTIONS["nfs"], "smb3": _RELEVANT_OPTIONS["cifs"]}
_FUSE_OPTIONS = {
    "direct-io-mode", "attribute-timeout", "entry-timeout", "negative-timeout",
    "attr_timeout", "entry_timeout", "negative_timeout", "ac_attr_timeout", "auto_cache", "kernel_cache",
    "direct_io", "cache", "dir_cache", "dcache_timeout", "cache_timeout", "use_cache", "stat_cache_expire",
    "max_stat_cache_size", "enable_noobj_cache", "vfs-cache-mode", "dir-cache-time",
    "cache.files", "cache.attr", "cache.entry", "cache.negative_entry", "cache.writeback",
    "enable-lock-forwarding", "disable-lock-forwarding",
}  # fmt: skip
_TRANSLATORS = (
    "flush-behind", "io-cache", "md-cache", "open-behind", "quick-read", "read-ahead", "readdir-ahead", "write-behind",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Mount:
    """One mounted file system.

    Attributes:
        fstype: The type, such as "ext4" or "nfs4". It is "fuse.NAME" also where only the source gives that name.
        source: The device or server path that is mounted.
        options: The options that affect locking or caching, sorted.
        device: The device number, as "major:minor".
        root: The mounted part of the file system. It differs from `/` for bind mounts.
        point: The mount point.
    """

    fstype: str
    source: str
    options: tuple[str, ...]
    device: str
    root: str = "/"
    point: str = ""

    @property
    def one_kernel(self) -> bool:
        """Whether only one kernel uses this file system."""
        return self.fstype in ONE_KERNEL

    @property
    def is_in_memory(self) -> bool:
        """Whether its files take memory instead of a disk."""
        return self.fstype in ("tmpfs", "ramfs")

    @property
    def identity(self) -> tuple[str, ...]:
        """A value that is equal for mounts of the same volume with the same options."""
        own = (self.device,) if self.one_kernel else ()
        return (self.fstype, self.source, ",".join(self.options), *own)

    def __str__(self) -> str:
        options = f" ({','.join(self.options)})" if self.options else ""
        return f"{self.fstype} {self.source}{options}"


def mount_of(path: str | os.PathLike[str] | int) -> Mount:
    """The mount of an open file, of `path`, or of its nearest parent that exists. Raises StorageError."""
    if macos.IS_MACOS:
        return _by_statfs(path)
    if isinstance(path, int):
        path = _PROC / "self/fd" / str(path)
    try:
        where = nearest_existing(Path(path))
        number = _mount_number(where)
        table = MOUNTINFO.read_bytes().decode("utf-8", "backslashreplace")
    except OSError as error:
        raise_if_interrupt(error)
        raise StorageError(
            f"the mount of {path} cannot be determined ({error.strerror or error}); /proc is needed for that",
            reason="ENOENT",
        ) from error
    line = re.search(rf"^{number} .*", table, re.MULTILINE)  # a host of containers has hundreds of lines
    mount = (line and parse(line[0]).get(number)) or _by_prefix(parse(table), str(where.resolve()))
    if mount is None:
        raise StorageError(
            f"the mount of {path} is not in {MOUNTINFO}; does /proc belong to another namespace?",
            reason="ENOENT",
        )
    if mount.fstype.startswith("fuse"):
        hidden = _client_options(mount.point) | _translators(mount) | _moosefs_options(mount)
        mount = replace(mount, options=tuple(sorted({*mount.options, *hidden})))
    return mount


def parse(table: str) -> dict[int, Mount]:
    """Parse the content of a `mountinfo` file into mounts by id, skipping any other lines."""
    mounts: dict[int, Mount] = {}
    for line in table.split("\n"):
        before, dash, after = line.partition(" - ")
        left = before.split(" ")
        right = after.split(" ")
        if not dash or len(left) < 6 or len(right) < 2 or not left[0].isdigit():
            continue
        root = _unescape(left[3])
        point = _unescape(left[4])
        fstype = _unescape(right[0])
        source = _unescape(right[1])
        options = {*left[5].split(","), *(right[2] if len(right) > 2 else "").split(",")}
        if fstype == "fuse" and (named := _NAMED_BY_SOURCE.fullmatch(source)):
            fstype = f"fuse.{named[1] or named[2]}"
        if fstype == "9p":
            options = {"cache=loose" if _is_loose_9p_cache(option) else option for option in options}
        kept = {option for option in options if option.partition("=")[0] in _RELEVANT_OPTIONS.get(fstype, ())}
        mounts[int(left[0])] = Mount(
            fstype, source, tuple(sorted(map(_unescape, kept))), left[2], root, point
        )
    return mounts


def _is_loose_9p_cache(option: str) -> bool:
    if mask := re.fullmatch(r"cache=((?:0x)?[0-9a-f]+)", option):
        return bool(int(mask[1], 16) & _9P_LOOSE)
    return option.removeprefix("cache=") in ("loose", "fscache")


def fstab_points(file: Path) -> list[str]:
    """The mount points in a file like /etc/fstab; an empty list when the file is missing."""
    try:
        lines = file.read_text("utf-8", "surrogateescape").splitlines()
    except OSError:
        return []
    fields = [line.split() for line in lines if not line.lstrip().startswith("#")]
    return [_unescape(field[1]) for field in fields if len(field) > 2 and field[1].startswith("/")]


def _unescape(text: str) -> str:
    """Decode a field: the kernel writes space, tab, newline, backslash and `#` as three octal digits."""
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8)), text)


def nearest_existing(path: Path) -> Path:
    """Return the absolute form of `path`, or of its nearest parent that exists."""
    path = path.absolute()
    while not path.exists() and path != path.parent:
        path = path.parent
    return path


def _mount_number(path: Path) -> int:
    # "/." triggers an automount
    with closing(os.open(f"{path}/." if path.is_dir() else path, os.O_PATH | os.O_CLOEXEC)) as descriptor:
        fdinfo = (_PROC / "self/fdinfo" / str(descriptor)).read_bytes().decode()
    return next((int(line[7:]) for line in fdinfo.splitlines() if line.startswith("mnt_id:")), -1)


def _by_statfs(path: str | os.PathLike[str] | int) -> Mount:
    with reported(f"find the mount of {path}"):
        where = path if isinstance(path, int) else nearest_existing(Path(path))
        fstype, point, source = macos.file_system(where)
        device = os.stat(where).st_dev  # noqa: PTH116  # it may be a descriptor
    point = "/" if point == _MACOS_DATA else point
    # The number of a disk, as in /dev/disk3s5, can change with each boot.
    source = point if source.startswith("/dev/disk") else source
    # As major() and minor() of macOS. Python's refuse the negative numbers that a device may have there.
    return Mount(fstype, source, (), f"{device >> 24 & 0xFF}:{device & 0xFFFFFF}", point=point)


def _by_prefix(mounts: Mapping[int, Mount], path: str) -> Mount | None:
    """Return the mount with the longest matching path, the last one on a tie. For kernels without `mnt_id`."""
    around = [mount for mount in mounts.values() if f"{path}/".startswith(mount.point.rstrip("/") + "/")]
    return max(reversed(around), key=lambda mount: len(mount.point), default=None)


def _client_options(point: str) -> set[str]:
    """Cache and lock options of the process that serves the FUSE mount at `point`, if that process is visible."""
    kept: set[str] = set()
    for process in _PROC.iterdir():
        if not process.name.isdigit():
            continue
        with ignoring(OSError):  # the process ended, or belongs to another user
            argv = (process / "cmdline").read_bytes().decode("utf-8", "backslashreplace").split("\0")
            same_namespace = (process / "ns/mnt").stat().st_ino == (_PROC / "self/ns/mnt").stat().st_ino
            if any(_names_mount_point(argument, point, same_namespace) for argument in argv[1:]):
                options = [
                    part
                    for argument in argv[1:]
                    for part in argument.removeprefix("-o").lstrip("-").split(",")
                ]
                kept |= {option for option in options if option.partition("=")[0] in _FUSE_OPTIONS}
    return kept


def _names_mount_point(argument: str, point: str, same_namespace: bool) -> bool:
    """Return whether a command-line argument may name this mount point, possibly with a trailing slash.

    A relative path counts only with `same_namespace`: in a container, `shared` is a different directory.
    """
    if not argument or argument.startswith("-"):
        return False
    plain = os.path.normpath(argument)
    return plain == point if argument.startswith("/") else same_namespace and point.endswith(f"/{plain}")


def _translators(mount: Mount) -> set[str]:
    """The active caches of a GlusterFS client for this mount, each as an option."""
    if mount.fstype != "fuse.glusterfs":
        return set()
    with ignoring(OSError):  # only the root of a volume has this directory
        names = os.listdir(f"{mount.point}/.meta/graphs/active")  # noqa: PTH208  # only the names are needed
        return {
            f"performance.{kind}" for kind in _TRANSLATORS if any(name.endswith(f"-{kind}") for name in names)
        }
    return set()


def _moosefs_options(mount: Mount) -> set[str]:
    """The options with which a MooseFS client keeps locks to itself, if this process may read them."""
    if mount.fstype != "fuse.mfs":
        return set()
    with ignoring(OSError):
        lines = Path(mount.point, ".params").read_text(errors="replace").splitlines()
        return {name for name in ("mfsnobsdlocks", "mfsnoposixlocks") if f"{name}: (defined)" in lines}
    return set()


# ---- disks that are not mounted ----

FSTAB = Path("/etc/fstab")
_RECORDS = "mounts"


def require_mounted(root: Path, home: Path | None = None) -> None:
    """Raise StorageError when the disk that belongs to `root` is not mounted. Call it when `root` is empty.

    `home`: the directory that was given to `remember`; by default the user's cache directory.
    """
    mount = mount_of(root)
    record = None
    with contextlib.suppress(BadConfig):  # a user without a home has no records
        record = _record(root, home)
    remembered, _, what = (_read(record) if record else "").partition("\n")
    if remembered and _below(mount, remembered):
        raise StorageError(
            f"{root} is empty, and {what} was mounted at {remembered} when a store was last used there: mount it, then "
            f"try again. If the store should start over without it, remove {record}",
            reason="ENODEV",
        )
    for point in fstab_points(FSTAB):
        if root.is_relative_to(point) and _below(mount, point):
            raise StorageError(
                f"{root} is empty, and the volume of {point} in {FSTAB} is not mounted: mount it, then try again, or "
                "use another directory",
                reason="ENODEV",
            )


def remember(root: Path, home: Path | None = None) -> None:
    """Record the mount point of the disk that a store in `root` is on. Errors are ignored."""
    with ignoring(LailaError, OSError):
        mount = mount_of(root)
        record = _record(root, home)
        text = "" if mount.point == "/" else f"{mount.point}\n{mount}"
        if _read(record) == text:
            return
        if not text:
            record.unlink(missing_ok=True)
            return
        private_directory(record.parent.parent, _RECORDS)
        replace_durably(record, text.encode("utf-8", "surrogateescape"), 0o600)


class Disk:
    """The disk that holds `path`. Detects when it is remounted or replaced by another disk."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.point = ""
        self.fstype = ""
        self._known: tuple[int, int] | None = None
        with ignoring(StorageError, OSError):  # without /proc no exchange is noticed
            mount = mount_of(path)
            self.point = mount.point
            self.fstype = mount.fstype
            self._known = self._now()

    def exchanged(self) -> bool:
        """Whether another file system is mounted at the mount point; False for the root file system."""
        if self._known is None or self.point == "/":
            return False
        with ignoring(StorageError, OSError):
            return mount_of(self._path).point == self.point and self._now() != self._known
        return False

    def _now(self) -> tuple[int, int]:
        return os.stat(self.point).st_dev, os.statvfs(self.point).f_fsid  # noqa: PTH116


def _below(mount: Mount, point: str) -> bool:
    """Whether `point` is an ordinary directory of this mount, and not a mount point."""
    return mount.point != point and Path(point).is_relative_to(mount.point)


def _record(root: Path, home: Path | None) -> Path:
    digest = hashlib.sha256(os.fsencode(root.absolute())).hexdigest()[:32]
    return (cache_home() if home is None else home) / _RECORDS / digest


def _read(record: Path) -> str:
    with (
        reported(f"read {record}"),
        contextlib.suppress(FileNotFoundError, NotADirectoryError, PermissionError),
    ):
        return record.read_text(encoding="utf-8", errors="surrogateescape")
    return ""
