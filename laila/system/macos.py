"""macOS equivalents of what Linux provides in /proc, and a fix for its low limit on open files.

The layouts and names are those of `sys/mount.h`, fcntl(2) and sysctl(3) of macOS 11 and later.
"""

from __future__ import annotations

import fcntl
import os
import struct

from laila.system import libc

IS_MACOS = os.uname().sysname == "Darwin"
_STATFS = struct.Struct("72x 16s 1024s 1024s 32x")
"""`struct statfs` with 64-bit inodes: only f_fstypename, f_mntonname and f_mntfromname."""
_PATH = 1024
_DEFAULT_FILES = 256
_MAX_FILES = 10240


def file_system(place: str | os.PathLike[str] | int) -> tuple[str, str, str]:
    """Return the type, the mount point and the source of the file system of a path or a descriptor. Raises OSError."""
    import ctypes

    name, argument = ("fstatfs", place) if isinstance(place, int) else ("statfs", os.fsencode(place))
    # On Intel processors the plain name is the function for the layout with 32-bit inodes.
    function = getattr(libc.library(), f"{name}$INODE64", None) or getattr(libc.library(), name)
    buffer = ctypes.create_string_buffer(_STATFS.size)
    libc.checked(function(argument, buffer))
    fstype, point, source = map(_text, _STATFS.unpack(buffer.raw))
    return fstype, point, source


def boot_id() -> str:
    """Return the id of this boot. Raises OSError."""
    import ctypes

    buffer = ctypes.create_string_buffer(64)
    size = ctypes.pointer(ctypes.c_size_t(len(buffer)))
    libc.checked(libc.library().sysctlbyname(b"kern.bootsessionuuid", buffer, size, None, ctypes.c_size_t(0)))
    return _text(buffer.raw)


def path_of(descriptor: int) -> str:
    """Return the path of an open file, without symbolic links. Raises OSError."""
    return _text(fcntl.fcntl(descriptor, vars(fcntl)["F_GETPATH"], bytes(_PATH)))


def raise_file_limit() -> None:
    """Raise the default limit of macOS, 256 open files, to 10,240 (OPEN_MAX). A non-default limit is left alone.

    A node takes up to 4,096 links.
    """
    import resource

    from laila.system import open_files

    if resource.getrlimit(resource.RLIMIT_NOFILE)[0] == _DEFAULT_FILES:
        open_files.raise_file_limit(_MAX_FILES)


def _text(field: bytes) -> str:
    return os.fsdecode(field.partition(b"\0")[0])
