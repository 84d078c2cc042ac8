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
import socket
import struct
import sys
from contextlib import contextmanager, suppress
from io import FileIO
from threading import get_native_id
from typing import TYPE_CHECKING, Any, NamedTuple

from . import processes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class _SystemCalls(NamedTuple):
    seccomp: int
    connect: int
    sendto: int
    sendmsg: int
    sendmmsg: int


_SYSTEM_CALLS = {
    "x86_64": _SystemCalls(317, 42, 44, 46, 307),
    "aarch64": _SystemCalls(277, 203, 206, 211, 269),
}
_SET_NO_NEW_PRIVS, _MAP_FIXED = 38, 0x10
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_QUERY_VERSION = _PATH_BENEATH = 1
_EXECUTE, _WRITE_FILE, _CREATE_AND_REMOVE, _REFER, _TRUNCATE = 1, 2, 0x1FF0, 1 << 13, 1 << 14
_SET_MODE_FILTER, _NEW_LISTENER, _CONTINUE = 1, 8, 1
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NUMBER_OFFSET, _SIXTH_ARGUMENT_OFFSET = 0, 56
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


def confine(directory: str) -> tuple[Gate, list[str]]:
    """Allow writes only in a directory, and connections only through a gate. Also return what stays unguarded."""
    if not sys.platform.startswith("linux"):
        return Gate(), ["files", "sockets"]
    _unshare_memory()
    gate = Gate()
    guards: dict[str, Callable[[], None]] = {
        "files": lambda: _restrict_files(directory),
        "sockets": lambda: _restrict_sockets(gate),
    }
    _libc.prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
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


def _restrict_files(directory: str) -> None:
    version = _call(_libc.syscall, _CREATE_RULESET, None, 0, _QUERY_VERSION)
    writes = (
        _WRITE_FILE
        | _CREATE_AND_REMOVE
        | (_REFER if version >= 2 else 0)
        | (_TRUNCATE if version >= 3 else 0)
    )
    handled = struct.pack("Q", writes | _EXECUTE)
    ruleset = _call(_libc.syscall, _CREATE_RULESET, handled, len(handled), 0)
    for path, allowed in ((directory, writes), (os.devnull, _WRITE_FILE)):
        rule = struct.pack("=Qi", allowed, os.open(path, os.O_RDONLY))
        _call(_libc.syscall, _ADD_RULE, ruleset, _PATH_BENEATH, rule, 0)
    _call(_libc.syscall, _RESTRICT_SELF, ruleset, 0)


def _restrict_sockets(gate: Gate) -> None:
    """Landlock knows only ports, and the test's own database has the same port as its shadow."""
    system = os.uname()
    calls = _SYSTEM_CALLS.get(system.machine)
    if calls is None or tuple(map(int, re.findall(r"\d+", system.release)[:2])) < (5, 5):
        raise OSError(errno.ENOSYS, "this kernel cannot continue a supervised system call")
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
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *instruction) for instruction in program))
    header = struct.pack("HP", len(program), ctypes.addressof(code))
    memory = os.open("/proc/self/mem", os.O_RDONLY)
    listener = _call(_libc.syscall, calls.seccomp, _SET_MODE_FILTER, _NEW_LISTENER, header)
    # A thread would deadlock, because psycopg connects while it holds the GIL.
    if not processes.detached_fork(listener, memory, gate.writer):
        try:
            _supervise(listener, memory, calls, gate)
        finally:
            os._exit(0)
    os.close(listener)


def _supervise(listener: int, memory: int, calls: _SystemCalls, gate: Gate) -> None:
    """Answer for each system call, until the copy has ended and so the pipe is broken."""
    poll = select.poll()
    poll.register(listener, select.POLLIN)
    poll.register(gate.writer, 0)
    while poll.poll() == [(listener, select.POLLIN)]:
        with suppress(FileNotFoundError, InterruptedError):  # a signal has interrupted the call
            fcntl.ioctl(listener, _RECEIVE, notification := bytearray(_NOTIFICATION.size))
            cookie, thread, _, number, _, _, *arguments = _NOTIFICATION.unpack(notification)
            if number == calls.connect:
                pointer, length = arguments[1:3]
            elif number == calls.sendto:
                pointer, length = arguments[4:6]
            else:
                pointer, length = _MESSAGE_NAME.unpack(os.pread(memory, _MESSAGE_NAME.size, arguments[1]))
            verdict = 0, _CONTINUE
            if pointer and not gate.is_open_for(thread):
                verdict, address = (-errno.EACCES, 0), os.pread(memory, min(length, _ADDRESS_SIZE), pointer)
                os.write(gate.writer, address.ljust(_ADDRESS_SIZE, b"\0"))
            fcntl.ioctl(listener, _SEND, struct.pack("QqiI", cookie, 0, *verdict))


def _address(raw: bytes) -> Any:
    family, port = int.from_bytes(raw[:2], sys.byteorder), int.from_bytes(raw[2:4], "big")
    if family == socket.AF_INET:
        return socket.inet_ntop(family, raw[4:8]), port
    if family == socket.AF_INET6:
        return socket.inet_ntop(family, raw[8:24]), port
    return os.fsdecode(raw[2:].lstrip(b"\0").partition(b"\0")[0]) or "a local socket"
