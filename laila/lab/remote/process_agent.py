"""Kills, stops and pauses containers from a helper pod that sees the processes of their machine.

This cannot be done from inside a pod, where the kernel does not deliver SIGKILL or SIGSTOP to PID 1. Each of these
actions leaves a *holder* behind, which is the tracer of the container's processes (see ptrace(2)):

- A paused thread is in a tracing stop.
- The exit of a traced process is reported to its tracer first. The holder does not collect it, so the container
  runtime does not learn of it, and the kubelet does not restart the container. Its sockets and locks are gone.

Unlike SIGSTOP and the freezer, tracing ends when the holder exits for any reason, so a crash cannot leave a container
paused or down.

The program prints its result as JSON, or an error on stderr.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import os
import re
import signal
import socket
import sys
import time
from collections.abc import Callable

from laila.lab.remote import proc
from laila.lab.remote.proc import PROC, process_info
from laila.lab.remote.program import FAULT_AGENT, FILE, command

DIRECTORY = FILE.parent
"""A holder locks a file here. It exits when that file is removed, or when the file `stop` appears."""
TIMEOUT = 20.0
_PTRACE_CONT = 7
_PTRACE_SEIZE = 0x4206
_PTRACE_INTERRUPT = 0x4207
_INVISIBLE = "its machine shows no process of it: it has exited, or it runs in a sandbox such as gVisor"
_POLL_INTERVAL = 0.02


def _read(pid: int, file: str) -> str:
    """Read a file of a process or thread; empty if it is gone."""
    try:
        return proc.read(pid, file).decode(errors="replace")
    except OSError:
        return ""


def processes(owner: str) -> list[int]:
    """Return the processes of a container or a pod, oldest first. Their control group is named after its id."""
    # systemd writes the hyphens of a uid as underscores. CRI-O's monitor has a group with the container's id too.
    pattern = re.compile(owner.replace("-", "[-_]"))
    pids = []
    for pid in (int(path.name) for path in PROC.glob("[0-9]*")):
        groups = _read(pid, "cgroup")
        if pattern.search(groups) and "conmon" not in groups and (process := process_info(pid)):
            pids.append((process.started, pid))
    return [pid for _, pid in sorted(pids)]


def _first_process(owner: str) -> int:
    if not (pids := processes(owner)):
        raise OSError(_INVISIBLE)
    return pids[0]


def _threads(container: str) -> set[int]:
    thread_ids = set()
    for pid in processes(container):
        with contextlib.suppress(OSError):  # it has just exited
            thread_ids |= {int(path.name) for path in (PROC / str(pid) / "task").iterdir()}
    return thread_ids


def _ptrace(request: int, thread: int, data: int = 0) -> None:
    failed = ctypes.CDLL(None, use_errno=True).ptrace(request, thread, None, ctypes.c_void_p(data))
    if failed and process_info(thread):
        raise OSError(f"cannot trace process {thread}: {os.strerror(ctypes.get_errno())}")


def _wait(done: Callable[[], object], timeout: float = TIMEOUT) -> bool:
    deadline = time.monotonic() + timeout
    while not done():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_INTERVAL)
    return True


def pause(container: str) -> None:
    """Stop every thread of a container, including those that begin meanwhile."""
    traced: set[int] = set()

    def all_stopped() -> bool:
        # A thread in state D, such as the parent in vfork, stops before it runs any more of its program.
        stopped = all(info.state in "tD" for thread in traced if (info := process_info(thread)))
        new = _threads(container) - traced
        for thread in new:
            _ptrace(_PTRACE_SEIZE, thread)
            _ptrace(_PTRACE_INTERRUPT, thread)
        traced.update(new)
        return stopped and not new

    if not _wait(all_stopped):
        raise OSError(f"its threads did not stop within {TIMEOUT:g} s")


def _exit_code(pid: int) -> int | None:
    """Return the exit code of a traced process without collecting it. While it runs, pass its signals on to it."""
    event = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if event is None:
        return None
    if event.si_code in (os.CLD_TRAPPED, os.CLD_STOPPED):
        with contextlib.suppress(OSError):  # it was killed meanwhile
            _ptrace(_PTRACE_CONT, pid, event.si_status if event.si_status < signal.NSIG else 0)
        return None
    return event.si_status if event.si_code == os.CLD_EXITED else 128 + event.si_status


def stop(container: str, main: int, grace: float) -> int | None:
    """Send SIGTERM, and SIGKILL after `grace` seconds; with 0 only SIGKILL. Returns the exit code."""
    _ptrace(_PTRACE_SEIZE, main)
    if grace:
        os.kill(main, signal.SIGTERM)
        os.kill(main, signal.SIGCONT)
        _wait(lambda: _exit_code(main) is not None, grace)

    def all_dead() -> bool:
        for pid in (alive := processes(container)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        return not alive and _exit_code(main) is not None

    if not _wait(all_dead):
        raise OSError(f"it did not exit within {TIMEOUT:g} s of SIGKILL")
    return _exit_code(main)


def release(container: str) -> None:
    """End the holder of a container, if it has one, and wait until it has let go."""
    path = DIRECTORY / container
    with contextlib.suppress(FileNotFoundError), path.open() as file:
        path.unlink()
        fcntl.flock(file, fcntl.LOCK_EX)
        if holder := file.read():
            _wait(lambda: not process_info(int(holder)))


def _hold(action: str, container: str, grace: float, report: Callable[[object], None]) -> None:
    """Pause or stop a container, report its exit code, and stay its tracer until it is released."""
    main = _first_process(container)
    path = DIRECTORY / container
    if action == "stop" and path.exists():
        os.kill(main, signal.SIGSTOP)  # a paused container must not run between two holders
    release(container)
    with path.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        print(os.getpid(), file=file, flush=True)
        if action == "pause":
            pause(container)
        report(stop(container, main, grace) if action == "stop" else None)
        while path.exists() and not (DIRECTORY / "stop").exists():
            if action == "pause" and not _read(main, "cmdline"):
                return  # the kubelet has killed it, and must learn of its exit
            time.sleep(_POLL_INTERVAL)


def start_holder(action: str, container: str, grace: float) -> object:
    """Run `_hold` in a process that outlives this one, and return what it reports."""
    reading, writing = os.pipe()
    if os.fork():
        os.close(writing)
        answer = json.loads(os.read(reading, 4096) or b'{"error": "its holder has died"}')
        if "error" in answer:
            raise OSError(answer["error"])
        return answer["result"]

    def report(value: object, key: str = "result") -> None:
        os.write(writing, json.dumps({key: value}).encode())

    try:
        os.setsid()
        nothing = os.open(os.devnull, os.O_RDWR)
        for stream in (0, 1, 2):
            os.dup2(nothing, stream)
        _hold(action, container, grace, report)
    except OSError as error:
        report(str(error), "error")
    finally:
        os._exit(0)


def _has_address(pid: int, ip: str) -> bool:
    if ":" in ip:
        return socket.inet_pton(socket.AF_INET6, ip).hex() in _read(pid, "net/if_inet6")
    return bool(re.search(rf" {re.escape(ip)}\s+/32 host LOCAL", _read(pid, "net/fib_trie")))


def run_in_network(pod: str, ip: str, *arguments: str) -> None:
    """Become the fault agent of a pod. The pod's oldest process keeps its network across restarts of containers.

    The address rules out processes of the container runtime, which are in the machine's network.
    """
    if not (pid := next((pid for pid in processes(pod) if _has_address(pid, ip)), 0)):
        raise OSError(_INVISIBLE)
    agent = [*command(FAULT_AGENT), "--pid", str(pid), *arguments]
    os.execv(sys.executable, agent)  # noqa: S606  the lab's own program


def _act(action: str, owner: str, *arguments: str) -> None:
    """`pause CONTAINER`, `stop CONTAINER GRACE`, `release CONTAINER`, or `network POD IP ARGUMENT…`."""
    if not re.fullmatch(r"[0-9a-f-]{32,}", owner):  # a shorter one could match the processes of others
        raise OSError(f"{owner!r} is not the id of a container or a pod")
    if action == "network":
        run_in_network(owner, *arguments)
    elif action == "release":
        release(owner)
    else:
        print(json.dumps(start_holder(action, owner, float(arguments[0]) if arguments else 0.0)))


def main(arguments: list[str]) -> int:
    try:
        _act(*arguments)
    except OSError as failure:
        print(failure, file=sys.stderr)
        return 1
    return 0
