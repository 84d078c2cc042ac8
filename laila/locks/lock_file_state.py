"""One lock name in one directory, for all threads of a service: its descriptors, its waiters and its tokens.

How the lock is acquired, in this order:
1. For TIME_SLICE seconds, this process may take a free lock repeatedly with a non-blocking call. After that, a thread
that comes back quickly, and every reader, checks the gate file first (waiters.py). While others wait, it joins them
and lets them go first.
2. A waiter is visible at the gate file, and blocks in the kernel: in a helper thread, unless it has no timeout and
   the disk is local. All requests are in the kernel's queue, so a process that was stopped or died blocks no other.
   Under gevent and eventlet a waiter polls instead. So it does on SMB, where no file is kept open either: after a
   reconnection, the client goes on believing in a lost lock until every descriptor of that file is closed.
   It also polls on NFSv3, where Linux may give one grant to the blocked requests of several network namespaces
   (docs/evidence/nfs3-grant-wakes-other-namespace.sh).
3. Beside that thread, a waiter also tries by itself every RETRY_INTERVAL seconds: some file systems wake blocked
   requests late.
4. While others read and a writer waits for them, a new reader stays out until that writer was served, has left, or has
   stalled (writer_heartbeat.py). Otherwise readers with overlapping holds would keep a writer out forever.
After that the path must still lead to the locked file; if the file was replaced, the new one is locked instead.

Time slices and waits in the kernel take real time, whichever clock the service has.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import threading
from concurrent.futures import Future
from fcntl import LOCK_EX, LOCK_SH, LOCK_UN, flock
from pathlib import Path

from laila.errors import LockUnavailable
from laila.locks.callers import Deadline, Holder, holder_record
from laila.locks.lockfile import (
    RECORD_SIZE,
    LockDirectory,
    LockFile,
    parse_holder,
    parse_token,
    record_template,
    unavailable,
)
from laila.locks.token_ceiling import TokenCeiling
from laila.locks.waiters import WaitersFile, WaiterThread
from laila.locks.writer_heartbeat import WriterHeartbeat, Writers
from laila.system.files.bounded_calls import BoundedCalls
from laila.system.files.durable_files import fdatasync, try_flock
from laila.system.files.revalidation import MISSING, SMB, listed_inode, revalidate
from laila.system.runtime.backoff import doubling
from laila.system.runtime.clock import SYSTEM, Clock
from laila.system.runtime.green_threads import threads_are_green
from laila.system.runtime.interrupts import ignoring, raise_if_interrupt
from laila.system.runtime.mutex import interrupt_ends_waits

_LOCKS = Path("/proc/locks")
_NFS3 = "nfs"
"""The type of a mount of NFSv3. That of NFSv4 is "nfs4"."""


def parse_proc_locks(lines: list[str], device: int, inode: int) -> tuple[int, set[int]]:
    """Return the processes of this host that hold a file by flock: the exclusive holder, 0 for none, and shared ones.

    The lines are like `1: FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF`; those with `1: -> FLOCK ...` are waiters.
    """
    file_id = f"{os.major(device):02x}:{os.minor(device):02x}:{inode}"
    exclusive = 0
    shared = set[int]()
    for line in lines:
        fields = line.split()
        if len(fields) < 6 or fields[1] != "FLOCK" or fields[5] != file_id or not fields[4].isdigit():
            continue
        if fields[3] == "WRITE":
            exclusive = int(fields[4])
        else:
            shared.add(int(fields[4]))
    return exclusive, shared


TIME_SLICE = 0.002
"""Seconds for which a process may take the lock repeatedly before it checks for waiters."""
YIELD_TIME = 0.00005
"""Seconds that waiters get to go first after a release: about the time that waking up takes."""
RETRY_INTERVAL = 0.25
"""Seconds after which a waiter tries by itself, and checks whether it was cancelled or its service closed."""
_FIRST_POLL = 0.001
"""Seconds between the first two tries of a waiter that polls."""
_LONGEST_POLL = 0.02
"""The longest pause of a waiter that polls, in seconds."""
_FIRST_YIELD = 0.0002  # seconds until a reader first looks whether the writer before it was served
_MAX_ATTEMPTS = 100  # attempts when the lock file is removed or replaced each time
_MAX_IDLE_FILES = (
    4  # idle descriptors of one name; more are open only while more threads hold it shared at once
)


def _recorded_holder(file: LockFile) -> Holder | None:
    try:
        return parse_holder(file.read())
    except PermissionError:  # locks on SMB are mandatory: only the holder can read the file
        return None


class LockFileState:
    """A lock file, its gate file and its ceiling. Thread-safe; the lock itself guards the tokens."""

    def __init__(
        self, name: str, directory: LockDirectory, node: str, clock: Clock, *, durable_tokens: bool
    ) -> None:
        self.name = name
        self.closed = False
        self._directory = directory
        self._path = f"{directory.path}/{name}.lock"
        self._node = node
        self._clock = clock
        self._slice_ends = 0.0
        self._released_at = 0.0
        self._last_content: bytes | None = None  # the last record that this process wrote, and its token
        self._last_token = 0
        self._template = b""
        self._ceiling = TokenCeiling(f"{directory.path}/.{name}.ceiling", durable_tokens)
        self.bounded_calls = BoundedCalls(f"laila-flock {name}", clock)
        self.reset()

    def reset(self) -> None:
        """Start without descriptors and waiters. A forked child starts again, with its own pid in the records."""
        self._purpose: str | None = None
        self._idle: list[LockFile] = []
        self._gate = WaitersFile(self._directory, self.name)
        self._heartbeat = WriterHeartbeat(f"{self._directory.path}/.{self.name}.writer", self._clock)
        self._waiter_thread = WaiterThread(self.name, self.block, self.release)

    # --- acquiring

    def acquire(self, deadline: Deadline, shared: bool) -> LockFile | None:
        """Return the locked file, or None if the deadline expires. Raises LockUnavailable."""
        for attempt in range(_MAX_ATTEMPTS):
            file = None if attempt or self._must_queue(shared) else self._try(shared)
            file = file or self._wait_in_queue(deadline, shared)
            if file is None or self._verified(file):
                return file
        raise LockUnavailable(
            f"{self._path} keeps being replaced; find the program that replaces it, and stop it"
        )

    def _must_queue(self, shared: bool) -> bool:
        """Whether others are waiting and this process has had its turn."""
        now = SYSTEM.now()
        if now < self._slice_ends:
            return False
        if (shared or now - self._released_at < TIME_SLICE) and self._has_waiters():
            return True
        self._slice_ends = now + TIME_SLICE
        return False

    def _has_waiters(self) -> bool:
        if self._gate.occupied():
            return True
        self._heartbeat.forget()
        return False

    def _verified(self, file: LockFile) -> bool:
        """Whether the path still leads to this file. If not, close it: other processes lock the new file."""
        try:
            if self._path_matches(file):
                return True
        except OSError as error:
            if error.errno not in MISSING:
                raise self._failed(file, error) from error
        self.leave_gate(file)
        file.close()
        self.close_idle()
        return False

    def leave_gate(self, file: LockFile) -> None:
        if file.at_gate:
            file.at_gate = False
            self._gate.leave()

    def _path_matches(self, file: LockFile) -> bool:
        if file.networked:
            if file.fstype in SMB:
                return listed_inode(self._path) == file.inode
            revalidate(self._path, file.fstype)
        status = os.lstat(self._path)
        return status.st_ino == file.inode and status.st_dev == file.device

    def _try(self, shared: bool) -> LockFile | None:
        file = self._descriptor(shared)
        try:
            if file.record_lock is not None:
                if file.record_lock.try_lock(shared=shared):
                    return file
            elif try_flock(file.fd, LOCK_SH if shared else LOCK_EX):
                return file
        except OSError as error:
            raise self._failed(file, error) from error
        self._recycle(file)
        return None

    def _wait_in_queue(self, deadline: Deadline, shared: bool) -> LockFile | None:
        if SYSTEM.now() - self._released_at < 2 * YIELD_TIME:
            SYSTEM.sleep(YIELD_TIME)
        if shared and not self._yield_to_writer(deadline):
            return None
        if deadline.timeout == 0:
            return self._try(shared)
        file = None
        self._gate.enter()
        try:
            directly = self._gate.show() and deadline.unbounded and not self._directory.networked
            directly = directly and interrupt_ends_waits()
            with contextlib.nullcontext() if shared else self._heartbeat:
                file = self.block(shared) if directly else self._wait(deadline, shared)
        finally:
            if file is None or shared:
                self._gate.leave()
            else:
                file.at_gate = True  # left after the release: until then others have to wait anyway
        self._slice_ends = SYSTEM.now() + TIME_SLICE
        return file

    def _wait(self, deadline: Deadline, shared: bool) -> LockFile | None:
        file = self._try(shared)
        if file is not None:
            return file
        request = Future[LockFile]()
        answer: LockFile | None = None
        try:
            self._waiter_thread.submit(request, shared)
            while True:
                with ignoring(TimeoutError):
                    answer = request.result(deadline.remaining(RETRY_INTERVAL))
                    return answer
                if self.closed or deadline.expired:
                    return None
                self._gate.show()
                self.close_idle()  # so that the next try opens the new file if the old one was replaced
                file = self._try(shared)
                if file is not None:
                    return file
        finally:
            unused = self._waiter_thread.withdraw(request)
            if unused is not None and unused is not answer:
                self.release(unused)

    def _yield_to_writer(self, deadline: Deadline) -> bool:
        """Let a reader wait while a writer waits. Return False if that writer is still first at the deadline."""
        if not deadline.expired and self._is_held_exclusively():
            return True  # the kernel's queue decides which request is next
        before = self._peek()
        pauses = doubling(_FIRST_YIELD, _LONGEST_POLL)
        while self._has_waiters() and self._peek() == before:
            writers = self._heartbeat.observe()
            if writers is Writers.STALLED:
                break
            if self.closed or deadline.expired:
                return writers is not Writers.WAITING
            deadline.sleep(next(pauses))
        return True

    def block(self, shared: bool) -> LockFile:
        """Return the locked file, however long that takes. Raises LockUnavailable."""
        if threads_are_green():
            return self._poll(shared)
        file = self._descriptor(shared)
        if file.record_lock is not None:
            file.close()
            return self._poll(shared)
        if file.fstype == _NFS3:
            self._recycle(file)
            return self._poll(shared)
        try:
            flock(file.fd, LOCK_SH if shared else LOCK_EX)
        except OSError as error:
            raise self._failed(file, error) from error
        return file

    def _poll(self, shared: bool) -> LockFile:
        """Do what `block` does by trying repeatedly, where a wait in the kernel is unsafe or stops all greenlets."""
        pauses = doubling(_FIRST_POLL, _LONGEST_POLL)
        never = threading.Event()  # it yields even where `time` was not patched
        while (file := self._try(shared)) is None:
            if self.closed:
                raise LockUnavailable(f"the service of the lock {self.name!r} was closed; connect again")
            never.wait(next(pauses))
        return file

    # --- while it is held

    def issue_token(self, file: LockFile, since: float, purpose: str) -> int:
        """Write the next token into the exclusively locked file and return it.

        On failure, unlocks the file and raises LockUnavailable.
        """
        last = self.last_token(file)
        try:
            if self._ceiling.is_durable and not self._last_token and not file.networked:
                last = max(last, self._ceiling.read())  # the record may be from before a power loss
            now_us = int(since * 1_000_000)
            token = now_us if now_us > last else last + 1
            if token > self._ceiling.value:
                self._ceiling.raise_above(token)
            if purpose != self._purpose:
                self._template = record_template(Holder(*holder_record(self._node, 0.0, purpose), 0))
                self._purpose = purpose
            content = self._template % (token, now_us, token)
            if os.pwrite(file.fd, content, 0) != RECORD_SIZE:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            if file.networked:
                # MooseFS 3.0 takes up to 30 s to unlock a file that two nodes wrote without fdatasync
                fdatasync(file.fd)
        except OSError as error:
            raise self._failed(file, error) from error
        except LockUnavailable:
            self.release(file)
            raise
        self._last_token = token
        self._last_content = content
        return token

    def last_token(self, file: LockFile) -> int:
        """Return the last exclusive token in a locked file. On failure, unlocks it and raises LockUnavailable."""
        try:
            content = file.read() if file.networked else os.pread(file.fd, RECORD_SIZE, 0)
            if content == self._last_content:
                return self._last_token
            token = parse_token(content) or self._ceiling.read()  # 0: new, truncated or damaged
        except OSError as error:
            raise self._failed(file, error) from error
        except LockUnavailable:
            self.release(file)
            raise
        return token if token > self._last_token else self._last_token

    def check_loss(self, file: LockFile, token: int) -> str:
        """Return why the lock with this token is no longer held, or "" if it still is. Takes two system calls."""
        try:
            if not self._path_matches(file):
                return "the lock file was replaced"
            content = file.read()
        except OSError as error:
            raise_if_interrupt(error)
            if error.errno in MISSING:
                return "the lock file was removed"
            return f"the lock file cannot be read ({errno.errorcode.get(error.errno or 0, error)})"
        if content == self._last_content and self._last_token <= token:
            return ""
        seen = parse_holder(content)
        return f"overtaken by {seen}" if seen is not None and seen.token > token else ""

    def release(self, file: LockFile) -> None:
        """Unlock a file, and keep it for the next acquisition."""
        self.unlock(file)
        self.put_back(file)

    def unlock(self, file: LockFile) -> None:
        """Unlock a file, also for a second time. Never raises: a volume that went away has released the lock."""
        try:
            if file.record_lock is not None:
                file.close()
            elif file.fd >= 0:
                flock(file.fd, LOCK_UN)
        except OSError as error:
            file.close()
            raise_if_interrupt(error)

    def put_back(self, file: LockFile) -> None:
        """Take an unlocked file back, once."""
        at_gate, file.at_gate = file.at_gate, False  # another thread may use the file once it was put back
        if file.fd >= 0:
            self._recycle(file)
        self._released_at = SYSTEM.now()
        if at_gate:
            self._gate.leave()

    # --- the holder

    def holder(self) -> Holder | None:
        """Return the exclusive holder: from the kernel's list of this host, else from the record.

        Raises LockUnavailable.

        A record outlives its hold. So when a program on another host holds the lock without a record, the last recorded
        holder is returned.
        """
        try:
            file = self._descriptor(shared=True, create=False)
        except FileNotFoundError:
            return None
        try:
            recorded = _recorded_holder(file)
            pid, _ = self.kernel_holders()
            held = pid != 0 or file.probe()
        except OSError as error:
            raise self._failed(file, error) from error
        self._recycle(file)
        if not held:
            return None
        if recorded is None or pid not in (0, recorded.pid):
            return Holder("", socket.gethostname() if pid else "", pid, 0.0, "", 0)
        return recorded

    def kernel_holders(self) -> tuple[int, set[int]]:
        """Return the file's holders according to /proc/locks, or none if that is unavailable."""
        try:
            status = os.lstat(self._path)
            lines = _LOCKS.read_text().splitlines()
        except OSError:  # the file is missing, or /proc is not mounted or hidden
            return 0, set()
        return parse_proc_locks(lines, status.st_dev, status.st_ino)

    # --- descriptors

    def _is_held_exclusively(self) -> bool:
        file = self._try(shared=True)
        if file is not None:
            self.release(file)
        return file is None

    def _peek(self) -> Holder | None:
        """Return the last writer without locking, since the locks of polling readers could keep the next one out."""
        file = self._descriptor(shared=True)
        try:
            holder = _recorded_holder(file)
        except OSError as error:
            raise self._failed(file, error) from error
        self._recycle(file)
        return holder

    def _descriptor(self, shared: bool, create: bool = True) -> LockFile:
        """Return an unused open file. Raises LockUnavailable; FileNotFoundError without `create`."""
        while True:
            try:
                file = self._idle.pop()
            except IndexError:
                self._directory.require_mounted()
                file = LockFile.open(self._path, create=create, on_smb=self._directory.on_smb)
                if file.write_errno and not shared:
                    raise self._failed(
                        file, OSError(file.write_errno, os.strerror(file.write_errno))
                    ) from None
            if shared or not file.write_errno:
                return file
            file.close()  # it was read-only when it was opened; that may have changed

    def _recycle(self, file: LockFile) -> None:
        if len(self._idle) >= _MAX_IDLE_FILES or file.record_lock is not None:
            file.close()
            return
        self._idle.append(file)
        if self.closed:
            self.close_idle()

    def _failed(self, file: LockFile, error: OSError) -> LockUnavailable:
        self.leave_gate(file)
        file.close()
        if file.write_errno:
            error = OSError(file.write_errno, os.strerror(file.write_errno))
        return unavailable(self._path, error)

    def close_idle(self) -> None:
        """Close the files that are kept for the next acquisition."""
        while self._idle:
            with contextlib.suppress(IndexError):  # another thread took it meanwhile
                self._idle.pop().close()
        self._gate.close()

    def close(self) -> None:
        """Close permanently; waiters get None within RETRY_INTERVAL seconds."""
        self.closed = True
        self._waiter_thread.close()
        self._heartbeat.close()
        self.close_idle()
