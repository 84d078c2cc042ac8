"""Makes a Python on Linux look like one on macOS. With this directory in PYTHONPATH, so do its child processes.

- The names that macOS lacks are removed, and /proc and /sys are missing.
- Some calls have the limits of macOS: sendfile, reads and writes of 2 GiB, Unix sockets, 256 open files.
- The calls that only macOS has are imitated: statfs, sysctlbyname, F_FULLFSYNC, F_GETPATH.
- Only loopback addresses are reached, as no container is from the host of Docker Desktop.
- File names below LAILA_TEST_IGNORES_CASE ignore case, as on APFS.

The kernel is still Linux: there is no kqueue, and sockets and locks behave as here.
"""

import builtins
import ctypes
import errno
import fcntl
import functools
import io
import mmap
import os
import re
import resource
import select
import signal
import socket
import sys
import time

LACKING = {
    select: r"epoll|EPOLL.*|POLLRDHUP|POLLMSG",
    os: r"eventfd.*|EFD_.*|memfd_create|MFD_.*|pidfd_open|P_PIDFD|timerfd_.*|TFD_.*|fdatasync|posix_fa.*|POSIX_FADV_.*"
    r"|O_(TMPFILE|PATH|NOATIME|DIRECT|LARGEFILE|RSYNC)|pipe2|splice|SPLICE_.*|copy_file_range|RWF_.*|.*xattr|XATTR_.*"
    r"|sched_(?!yield|get_priority).*|SCHED_(BATCH|IDLE|RESET_ON_FORK)|[gs]etres[ug]id|getrandom|GRND_.*|setns|unshare"
    r"|CLONE_.*|waitid|ST_(?!RDONLY|NOSUID).*",
    socket: r"TCP_(KEEPIDLE|USER_TIMEOUT|INFO|CORK|QUICKACK|DEFER_ACCEPT|SYNCNT|LINGER2|WINDOW_CLAMP|CONGESTION)"
    r"|SO_(PEERCRED|PASSCRED|BINDTODEVICE|PRIORITY|MARK|DOMAIN|PROTOCOL)|MSG_(MORE|ERRQUEUE|CONFIRM|FASTOPEN|CMSG_CLOEXEC)"
    r"|AF_(NETLINK|PACKET|ALG|CAN)|SOCK_(CLOEXEC|NONBLOCK)",
    time: r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    mmap: r"MADV_(?!NORMAL|RANDOM|SEQUENTIAL|WILLNEED|DONTNEED|FREE).*|MAP_(POPULATE|DENYWRITE|EXECUTABLE|STACK)",
    fcntl: r"F_OFD_.*|F_[GS]ETPIPE_SZ|F_(ADD|GET)_SEALS|F_SEAL_.*|F_[GS]ET(LEASE|SIG)|F_NOTIFY|FICLONE.*",
    signal: r"pidfd_send_signal|sigtimedwait|sigwaitinfo|SIG(RTMIN|RTMAX|PWR|POLL|CLD)",
    resource: r"prlimit|RUSAGE_THREAD",
}
IGNORES_CASE = os.environ.get("LAILA_TEST_IGNORES_CASE", "\0")
_stat, _listdir, _readlink, _function_of = os.stat, os.listdir, os.readlink, ctypes.CDLL.__getattr__


def fail(number, *more):
    raise OSError(number, os.strerror(number), *more)


def replacing(module, name):
    """Decorate a function that gets the original one as its first argument."""

    def replace(function):
        original = getattr(module, name)
        new = functools.wraps(original)(functools.partial(function, original))
        for kinds in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in kinds:
                kinds.add(new)
        setattr(module, name, new)

    return replace


# -- files


def on_disk(path):
    """The path as the disk has it. Raises FileNotFoundError below /proc and /sys."""
    text = os.fspath(path) if isinstance(path, os.PathLike) else path
    if not isinstance(text, str):
        return path
    if re.match(r"/(proc|sys)(/|$)", text):
        fail(errno.ENOENT, text)
    if not text.startswith(IGNORES_CASE):
        return path
    found = IGNORES_CASE
    for part in text.removeprefix(IGNORES_CASE).split("/")[1:]:
        try:
            _stat(f"{found}/{part}", follow_symlinks=False)
        except OSError:
            try:
                part = next(name for name in _listdir(found) if name.casefold() == part.casefold())
            except OSError, StopIteration:
                return path if found == IGNORES_CASE or text.startswith(found) else found + text[len(found) :]
        found = f"{found}/{part}"
    return path if found == text else found


def with_paths(count, original, *arguments, **options):
    return original(*map(on_disk, arguments[:count]), *arguments[count:], **options)


for name in ("open", "stat", "lstat", "listdir", "scandir", "readlink", "mkdir", "unlink", "statvfs"):
    replacing(os, name)(functools.partial(with_paths, 1))
for name in ("rename", "replace", "link"):
    replacing(os, name)(functools.partial(with_paths, 2))
replacing(io, "open")(functools.partial(with_paths, 1))
builtins.open = io.open


@replacing(os, "access")
def access(original, path, *arguments, **options):
    try:
        return original(on_disk(path), *arguments, **options)
    except FileNotFoundError:
        return False


@replacing(os, "sendfile")
def sendfile(original, target, *arguments):
    if not _readlink(f"/proc/self/fd/{target}").startswith("socket:"):
        fail(errno.ENOTSOCK)
    return original(target, *arguments)


def under_2_gib(original, descriptor, buffers, *arguments):
    if sum(memoryview(one).nbytes for one in buffers) >= 1 << 31:
        fail(errno.EINVAL)
    return original(descriptor, buffers, *arguments)


replacing(os, "preadv")(under_2_gib)
replacing(os, "pwritev")(under_2_gib)
fcntl.F_GETPATH, fcntl.F_FULLFSYNC = 50, 51


@replacing(fcntl, "fcntl")
def control(original, descriptor, command, *arguments):
    if command == fcntl.F_GETPATH:
        return os.fsencode(_readlink(f"/proc/self/fd/{descriptor}")).ljust(len(arguments[0]), b"\0")
    return original(descriptor, fcntl.F_GETFD if command == fcntl.F_FULLFSYNC else command, *arguments)


# -- the C library


class Statfs(ctypes.Structure):
    """As in sys/mount.h of macOS, with 64-bit inodes."""

    _fields_ = (
        *((name, ctypes.c_uint32) for name in ("bsize", "iosize")),
        *((name, ctypes.c_uint64) for name in ("blocks", "bfree", "bavail", "files", "ffree")),
        ("fsid", ctypes.c_int32 * 2),
        *((name, ctypes.c_uint32) for name in ("owner", "type", "flags", "fssubtype")),
        ("fstypename", ctypes.c_char * 16),
        ("mntonname", ctypes.c_char * 1024),
        ("mntfromname", ctypes.c_char * 1024),
        ("reserved", ctypes.c_uint32 * 8),
    )


def statfs(place, buffer):
    try:
        _stat(place)
    except OSError as error:
        ctypes.set_errno(error.errno)
        return -1
    found = Statfs.from_buffer(buffer)
    found.fstypename, found.mntonname, found.mntfromname = b"apfs", b"/System/Volumes/Data", b"/dev/disk3s5"
    if isinstance(place, bytes) and place.startswith(b"/dev"):
        found.fstypename, found.mntonname, found.mntfromname = b"devfs", b"/dev", b"devfs"
    return 0


def sysctlbyname(name, buffer, size, new, new_size):
    assert (name, new, size.contents.value) == (b"kern.bootsessionuuid", None, len(buffer))
    buffer.value = b"0B5D7C1F-4F1C-4A7E-8B2D-4C8F9E3A6B5D"
    return 0


def function_of(library, name):
    """As on an Intel processor, where the plain names of statfs have another layout."""
    if name in ("statfs", "fstatfs", "syncfs", "memfd_create", "setns"):
        raise AttributeError(name)
    imitated = {"statfs$INODE64": statfs, "fstatfs$INODE64": statfs, "sysctlbyname": sysctlbyname}
    return imitated.get(name) or _function_of(library, name)


ctypes.CDLL.__getattr__ = function_of


# -- the rest


def audit(event, arguments):
    if event == "socket.__new__" and arguments[2] == socket.SOCK_SEQPACKET:
        fail(errno.EPROTONOSUPPORT)
    if event in ("socket.connect", "socket.bind"):
        address = arguments[1]
        if isinstance(address, str) and (address.startswith("\0") or len(address) >= 104):
            fail(errno.ENOENT)
        if isinstance(address, tuple) and re.match(r"(?!127\.0\.0\.1$|0\.0\.0\.0$)\d+\.", str(address[0])):
            fail(errno.EHOSTUNREACH if event == "socket.connect" else errno.EADDRNOTAVAIL)


@replacing(os, "uname")
def uname(original):
    return os.uname_result(("Darwin", original().nodename, "24.1.0", "Darwin Kernel", original().machine))


@replacing(socket, "gethostname")
def gethostname(original):
    """Another machine's: `laila lab gc` on Linux would take a controller without a boot id for dead."""
    return f"mac-{original()}"


sys.addaudithook(audit)
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
for module, pattern in LACKING.items():
    for name in [name for name in vars(module) if re.fullmatch(pattern, name)]:
        delattr(module, name)
os.__all__[:] = [name for name in os.__all__ if hasattr(os, name)]
socket.__all__[:] = [name for name in socket.__all__ if hasattr(socket, name)]
os.process_cpu_count = os.cpu_count  # the one of Linux needs sched_getaffinity
