"""The part of the guard that also holds for C libraries. It needs Linux, but no privilege.

The numbers and structures are those of landlock(7), seccomp(2) and seccomp_unotify(2). Both mechanisms apply to the
calling thread and to the threads that it starts later.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import mmap
import os
import re
import select
import signal
import socket
import struct
import sys
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from threading import get_native_id
from typing import TYPE_CHECKING, Any, NamedTuple

from . import processes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence


class _SystemCalls(NamedTuple):
    seccomp: int
    connect: int
    sendto: int
    sendmsg: int
    sendmmsg: int
    on_files: dict[str, int]


_SYSTEM_CALLS = {
    "x86_64": _SystemCalls(317, 42, 44, 46, 307, {
        "openat": 257, "truncate": 76, "fchmodat": 268, "mkdirat": 258, "unlinkat": 263, "renameat": 264,
        "open": 2, "creat": 85, "chmod": 90, "mkdir": 83, "unlink": 87, "rmdir": 84, "rename": 82,
    }),
    "aarch64": _SystemCalls(277, 203, 206, 211, 269, {
        "openat": 56, "truncate": 45, "fchmodat": 53, "mkdirat": 34, "unlinkat": 35, "renameat": 38,
    }),
}  # fmt: skip
_RELATIVE_TO_DESCRIPTOR = "openat", "fchmodat", "mkdirat", "unlinkat", "renameat"
_FOLLOWING_LINKS = "openat", "open", "creat", "truncate", "fchmodat", "chmod"
_OPEN_FLAGS_OFFSETS = {"open": 24, "openat": 32}
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
_PATH_MAX = 4096
_SET_PARENT_DEATH_SIGNAL = 1
_SET_NO_NEW_PRIVS = 38
_MAP_FIXED = 0x10

# Landlock
_CREATE_RULESET = 444
_ADD_RULE = 445
_RESTRICT_SELF = 446
_QUERY_VERSION = 1
_PATH_BENEATH = 1
_EXECUTE = 1
_WRITE_FILE = 2
_CREATE_AND_REMOVE = 0x1FF0
_REFER = 1 << 13
_TRUNCATE = 1 << 14

# seccomp, and the instructions of its filters
_SET_MODE_FILTER = 1
_NEW_LISTENER = 8
_CONTINUE = 1
_LOAD = 0x20
_JUMP_IF_EQUAL = 0x15
_JUMP_IF_ANY_BIT = 0x45
_RETURN = 0x06
_ALLOW = 0x7FFF0000
_NOTIFY = 0x7FC00000
_RECEIVE = 0xC0502100
_SEND = 0xC0182101
_NUMBER_OFFSET = 0
_SIXTH_ARGUMENT_OFFSET = 56
_NOTIFICATION = struct.Struct("QIIiIQ6Q")

_MAX_COPIED_MAPPING = 64 << 20
_ADDRESS_SIZE = 128
_MESSAGE_NAME = struct.Struct("PI")
_libc = ctypes.CDLL(None, use_errno=True)


class Gate:
    """The threads that may connect now, and the addresses that others have tried. The supervisor shares both."""

    def __init__(self) -> None:
        self._threads = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("i")
        self._free = list(range(len(self._threads)))
        self.reader, self.writer = os.pipe()
        os.set_blocking(self.reader, False)

    @contextmanager
    def open_for_this_thread(self) -> Iterator[None]:
        slot = self._free.pop()
        self._threads[slot] = get_native_id()
        try:
            yield
        finally:
            self._threads[slot] = 0
            self._free.append(slot)

    def is_open_for(self, thread: int) -> bool:
        return thread in self._threads

    def take_refused(self) -> Iterator[Any]:
        with suppress(BlockingIOError):
            while raw := os.read(self.reader, _ADDRESS_SIZE):
                yield _address(raw)


class FileSupervisor:
    """Holds the usual system calls that change a file, in this thread and in its later children, until `run` answers.

    `may_change` gets an absolute path, and whether the call follows a symbolic link at its end. Raises OSError if the
    kernel cannot supervise system calls.
    """

    def __init__(self, may_change: Callable[[Path, bool], bool]) -> None:
        self._may_change = may_change
        self._names = {number: name for name, number in _system_calls().on_files.items()}
        program = [(_LOAD, 0, 0, _NUMBER_OFFSET)]
        for number, name in self._names.items():
            branch = [(_RETURN, 0, 0, _NOTIFY)]
            if offset := _OPEN_FLAGS_OFFSETS.get(name):
                branch = [
                    (_LOAD, 0, 0, offset),
                    (_JUMP_IF_ANY_BIT, 0, 1, WRITING),
                    *branch,
                    (_RETURN, 0, 0, _ALLOW),
                ]
            program += [(_JUMP_IF_EQUAL, 0, len(branch), number), *branch]
        self._listener = _install_filter([*program, (_RETURN, 0, 0, _ALLOW)])

    def run(self) -> None:
        while True:
            _answer(self._listener, self._allows)

    def _allows(self, thread: int, number: int, arguments: Sequence[int]) -> bool:
        name = self._names[number]
        if name not in _RELATIVE_TO_DESCRIPTOR:
            arguments = -1, arguments[0], -1, arguments[1]
        try:
            paths = [_path_in(thread, *arguments[:2])]
            if name in ("rename", "renameat"):
                paths.append(_path_in(thread, *arguments[2:4]))
            exists = os.path.lexists(paths[0])
            if name in (("mkdir", "mkdirat") if exists else ("unlink", "unlinkat", "rmdir")):
                return True  # it changes nothing, and its caller expects the kernel's own error
            return all(self._may_change(path, name in _FOLLOWING_LINKS) for path in paths)
        except (OSError, OverflowError):
            return True  # Landlock still decides


def _path_in(thread: int, descriptor: int, pointer: int) -> Path:
    """Read a path from a thread's memory. A negative descriptor stands for its working directory."""
    with FileIO(f"/proc/{thread}/mem") as memory:
        path = os.pread(memory.fileno(), _PATH_MAX, pointer).partition(b"\0")[0]
    parent = "cwd" if ctypes.c_int(descriptor).value < 0 else f"fd/{descriptor}"
    return Path(os.path.realpath(f"/proc/{thread}/{parent}"), os.fsdecode(path))


def end_with_parent() -> None:
    _call(_libc.prctl, _SET_PARENT_DEATH_SIGNAL, signal.SIGKILL)


def confine(directory: str) -> tuple[Gate, list[str]]:
    """Allow writes only in a directory, and connections only through a gate. Also return what stays unguarded."""
    if not sys.platform.startswith("linux"):
        return Gate(), ["files", "sockets"]
    _unshare_memory()
    gate = Gate()
    guards: dict[str, Callable[[], None]] = {
        "files": lambda: restrict_files([directory]),
        "sockets": lambda: _restrict_sockets(gate),
    }
    gaps = []
    for name, install in guards.items():
        try:
            install()
        except OSError:
            gaps.append(name)
    return gate, gaps


def _call(function: Any, *arguments: int | bytes | None) -> int:
    function.restype = ctypes.c_long
    result: int = function(*(ctypes.c_long(each) if isinstance(each, int) else each for each in arguments))
    if result == -1:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def _unshare_memory() -> None:
    """Replace each shared mapping with a private copy. A large one becomes read-only, so that a write ends the fork."""
    with FileIO("/proc/self/maps") as maps:
        shared = [line.split()[0] for line in maps.readall().splitlines() if b" rw-s " in line]
    for addresses in shared:
        start, end = (int(address, 16) for address in addresses.split(b"-"))
        if end - start > _MAX_COPIED_MAPPING:
            _call(_libc.mprotect, start, end - start, mmap.PROT_READ)
            continue
        content = ctypes.string_at(start, end - start)
        flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
        _call(_libc.mmap, start, len(content), mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)
        ctypes.memmove(start, content, len(content))


def restrict_files(directories: Sequence[str], *, allows_programs: bool = False) -> None:
    """Allow writes only beneath some directories. Raises OSError if the kernel has no Landlock."""
    _call(_libc.prctl, _SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    version = _call(_libc.syscall, _CREATE_RULESET, None, 0, _QUERY_VERSION)
    writes = (
        _WRITE_FILE
        | _CREATE_AND_REMOVE
        | (_REFER if version >= 2 else 0)
        | (_TRUNCATE if version >= 3 else 0)
    )
    handled = struct.pack("Q", writes if allows_programs else writes | _EXECUTE)
    ruleset = _call(_libc.syscall, _CREATE_RULESET, handled, len(handled), 0)
    for path, allowed in {**dict.fromkeys(directories, writes), os.devnull: _WRITE_FILE}.items():
        rule = struct.pack("=Qi", allowed, os.open(path, os.O_RDONLY))
        _call(_libc.syscall, _ADD_RULE, ruleset, _PATH_BENEATH, rule, 0)
    _call(_libc.syscall, _RESTRICT_SELF, ruleset, 0)


def _system_calls() -> _SystemCalls:
    system = os.uname()
    calls = _SYSTEM_CALLS.get(system.machine)
    if calls is None or tuple(map(int, re.findall(r"\d+", system.release)[:2])) < (5, 5):
        raise OSError(errno.ENOSYS, "this kernel cannot continue a supervised system call")
    return calls


def _install_filter(program: Sequence[tuple[int, int, int, int]]) -> int:
    """Install a seccomp filter, and return the descriptor on which its notifications arrive."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    _call(_libc.prctl, _SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    return _call(_libc.syscall, _system_calls().seccomp, _SET_MODE_FILTER, _NEW_LISTENER, header)


def _answer(listener: int, allows: Callable[[int, int, Sequence[int]], bool]) -> None:
    """Continue or refuse the next system call. `allows` gets its thread, its number and its arguments."""
    with suppress(FileNotFoundError, InterruptedError):  # a signal has interrupted the call
        fcntl.ioctl(listener, _RECEIVE, notification := bytearray(_NOTIFICATION.size))
        cookie, thread, _, number, _, _, *arguments = _NOTIFICATION.unpack(notification)
        verdict = (0, _CONTINUE) if allows(thread, number, arguments) else (-errno.EACCES, 0)
        fcntl.ioctl(listener, _SEND, struct.pack("QqiI", cookie, 0, *verdict))


def _restrict_sockets(gate: Gate) -> None:
    """Let only the threads that the gate admits connect, through seccomp.

    Landlock knows only ports, and the test's own database has the same port as its shadow.
    """
    calls = _system_calls()
    program = [
        (_LOAD, 0, 0, _NUMBER_OFFSET),
        (_JUMP_IF_EQUAL, 5, 0, calls.connect),
        (_JUMP_IF_EQUAL, 4, 0, calls.sendmsg),
        (_JUMP_IF_EQUAL, 3, 0, calls.sendmmsg),
        (_JUMP_IF_EQUAL, 0, 3, calls.sendto),
        (_LOAD, 0, 0, _SIXTH_ARGUMENT_OFFSET),  # the length of its address
        (_JUMP_IF_EQUAL, 1, 0, 0),
        (_RETURN, 0, 0, _NOTIFY),
        (_RETURN, 0, 0, _ALLOW),
    ]
    memory = os.open("/proc/self/mem", os.O_RDONLY)
    listener = _install_filter(program)
    # A thread would deadlock, because psycopg connects while it holds the GIL.
    if not processes.detached_fork(listener, memory, gate.writer):
        try:
            _supervise(listener, memory, calls, gate)
        finally:
            os._exit(0)
    os.close(listener)


def _supervise(listener: int, memory: int, calls: _SystemCalls, gate: Gate) -> None:
    """Answer for each system call, until the copy has ended and so the pipe is broken."""

    def allows(thread: int, number: int, arguments: Sequence[int]) -> bool:
        if number == calls.connect:
            pointer, length = arguments[1:3]
        elif number == calls.sendto:
            pointer, length = arguments[4:6]
        else:
            pointer, length = _MESSAGE_NAME.unpack(os.pread(memory, _MESSAGE_NAME.size, arguments[1]))
        if pointer and not gate.is_open_for(thread):
            address = os.pread(memory, min(length, _ADDRESS_SIZE), pointer)
            os.write(gate.writer, address.ljust(_ADDRESS_SIZE, b"\0"))
            return False
        return True

    poll = select.poll()
    poll.register(listener, select.POLLIN)
    poll.register(gate.writer, 0)
    while poll.poll() == [(listener, select.POLLIN)]:
        _answer(listener, allows)


def _address(raw: bytes) -> Any:
    family = int.from_bytes(raw[:2], sys.byteorder)
    port = int.from_bytes(raw[2:4], "big")
    if family == socket.AF_INET:
        return socket.inet_ntop(family, raw[4:8]), port
    if family == socket.AF_INET6:
        return socket.inet_ntop(family, raw[8:24]), port
    return os.fsdecode(raw[2:].lstrip(b"\0").partition(b"\0")[0]) or "a local socket"
