"""Faults that limit a running node's memory, its processes and threads, or its open files.

Memory: the limit is set close to the node's usage, and a helper program on the node takes the rest. The node has the
highest `oom_score_adj`, so the kernel kills the node rather than the helper.

Processes: the limit is set to the current count.

Files: a program on the node, run as the same user, lowers the soft limit of each process, which needs no privileges.
The hard limit is unchanged, so the soft limit can be raised again. The soft limit is set to the lowest free descriptor,
so open files keep working. As a side effect, `poll` rejects lists that are longer than the limit.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver, ExitStatus, NodeState, require_state
from laila.lab.drivers.capabilities import ResourceLimits
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.faults.base import (
    FaultContext,
    FaultHadNoEffect,
    NodeFault,
    Option,
    missing_shell,
)
from laila.lab.faults.probes import (
    KILLED,
    exit_message,
    incarnation,
    process_tree,
    reason,
    run_script,
    shell,
    shell_argv,
)
from laila.lab.faults.process_faults import NodeProcesses, restart_exited
from laila.lab.faults.schedule import FaultSpec
from laila.system.runtime.concurrency import in_parallel, wait_until

_OOM_EVENT_DELAY = 2.0
"""Seconds by which an engine may report the lack of memory later than the exit."""
_MIB = 1 << 20
_EXHAUST_MEMORY = """
for pid; do echo 1000 >"/proc/$pid/oom_score_adj"; done
ulimit -v 4194304
exec tail /dev/zero
"""
"""Takes memory until there is none; at most 4 GiB, in case there is no limit."""
_FORK = "sh -c : && echo forked"
_SAMPLES = 5
"""Readings of the number of processes: it varies, because health checks start and end."""
_FILES = """
for pid; do
    while read -r one two three soft hard rest; do
        [ "$one $two $three" = "Max open files" ] && echo "$pid $soft $hard" $(ls "/proc/$pid/fd")
    done <"/proc/$pid/limits"
done 2>/dev/null
true
"""
_SET_FILES = """
while [ $# -gt 2 ]; do
    if command -v prlimit >/dev/null; then
        prlimit --pid "$1" --nofile="$2:$3"
    else
        python3 -c "import resource; resource.prlimit($1, resource.RLIMIT_NOFILE, ($2, $3))"
    fi && set=yes
    shift 3
done
[ "$set" ]
"""
_FREE_AFTER = 16
"""Free descriptors that a process must have after healing."""


class _LimitFault(NodeFault):
    """Lower limits of the nodes' control groups."""

    may_stop_nodes = True
    capability = ResourceLimits
    limits: ClassVar[tuple[str, ...]]
    """The limits that change, as arguments of `ResourceLimits.limit`."""

    def _snapshot(self, name: str) -> Usage:
        return self.driver.require(ResourceLimits).usage(name)

    def _facts(self) -> dict[str, Any]:
        values = {
            name: {limit: getattr(was, f"{limit}_limit") for limit in self.limits}
            for name, was in self._baseline.items()
        }
        return {"limits": values}

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restore the limits, and start the nodes that died of them."""
        for name, limits in facts.get("limits", {}).items():
            driver.require(ResourceLimits).limit(name, **limits)
        restart_exited(driver, facts, cls.kind)


class OutOfMemory(_LimitFault, kind="oom"):
    """Nodes run out of memory and are killed by the kernel; healing restarts them."""

    mib = Option(16, "the memory allowed beyond current usage", " MiB", 8, 4096)
    kills_clients = True
    limits = ("memory", "swap")

    def _inject_all(self) -> None:
        in_parallel(self._inject_into, self.nodes)  # it takes seconds to use up the memory

    def _inject_into(self, name: str) -> None:
        """Lower the memory limit, and take what is left."""
        was = self._baseline.get(name) or self._snapshot(name)  # another process may have injected the fault
        least = was.memory + self.mib * _MIB
        pids = [str(process.pid) for process in process_tree(self.driver, name)]
        self.driver.require(ResourceLimits).limit(name, memory=min(least, was.memory_limit or least))
        with contextlib.suppress(LailaError):  # the program may end with the node
            shell(self.driver, name, _EXHAUST_MEMORY, *pids, timeout=self.context.proof_timeout)

    def _prove_node(self, name: str) -> str:
        """Check that the node was killed, for lack of memory."""

        def ended() -> ExitStatus | None:
            # This fails if the node is still running, or if the engine's policy has restarted it.
            with contextlib.suppress(LabError):
                return self.driver.exit_status(name)
            return None

        ending = self.wait_for(ended, FaultHadNoEffect, f"{name} to be killed")
        if not ending.oom and ending.code in KILLED:
            later = wait_until(ended, _OOM_EVENT_DELAY, done=lambda status: status and status.oom)
            ending = later or ending
        if not ending.oom or (ending.code is not None and ending.code not in KILLED):
            raise FaultHadNoEffect(
                f"{self.spec}: {name} ended with {ending.code}, but not for lack of memory"
            )
        used = f"it used {self._baseline[name].memory / _MIB:.0f} MiB" if name in self._baseline else ""
        code = "" if ending.code is None else f" with {ending.code}"
        return f"{name} was killed by the kernel for lack of memory{code}; {used}"

    def _reinject(self, name: str) -> bool:
        self._inject_into(name)
        return True

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self.prove()

    def _prove_node_healed(self, name: str) -> str:
        """Check that the node runs, and that the lowered memory limit is gone."""
        self.wait_until_running(name)
        now = self.driver.require(ResourceLimits).usage(name)
        was = self._baseline.get(name)
        if was is not None and 0 < now.memory_limit <= was.memory + self.mib * _MIB:
            raise LabError(f"{self.spec}: {name} is still limited to {now.memory_limit / _MIB:.0f} MiB")
        most = f"{now.memory_limit / _MIB:.0f} MiB" if now.memory_limit else "all memory"
        return f"{name} runs as {incarnation(self.driver, name)} and may use {most}"


class NoProcesses(_LimitFault, kind="pids"):
    """Nodes cannot start any more processes or threads."""

    limits = ("pids",)

    def _inject_into(self, name: str) -> None:
        """Limit the node's processes and threads to their current number."""
        counts = []
        for _ in range(_SAMPLES):
            counts.append(self.driver.require(ResourceLimits).usage(name).pids)
            time.sleep(0.1)
        self.save_facts(lowered={**self.facts.get("lowered", {}), name: max(1, min(counts))})
        self._reinject(name)

    def _reinject(self, name: str) -> bool:
        self.driver.require(ResourceLimits).limit(name, pids=self.facts["lowered"][name])
        return True

    def _prove_node_again(self, name: str) -> str:
        """Check that the limit is still there first, because `_prove_node` would set it again."""
        if not 0 < self.driver.require(ResourceLimits).usage(name).pids_limit <= self.facts["lowered"][name]:
            raise FaultHadNoEffect(f"{self.spec}: the limit of {name} is gone")
        return self._prove_node(name)

    def _prove_node(self, name: str) -> str:
        """Check that a program on the node, under the same limit, cannot start another one."""

        def refused() -> str:
            answer = exit_message(self.driver, name) or self._fork(name)
            if not answer and name in self._baseline:
                self._inject_into(name)  # a process that was counted has ended since
            return answer

        answer = self.wait_for(refused, FaultHadNoEffect, f"{name} to be refused a process")
        if end := exit_message(self.driver, name):
            if name not in self._baseline:
                raise FaultHadNoEffect(f"{self.spec}: {end} before the fault was injected")
            return f"{end}: it had {self._baseline[name].pids} processes and threads and could not start more"
        now = self.driver.require(ResourceLimits).usage(name)
        return (
            f"{name} is limited to {now.pids_limit} processes and threads, and cannot start another: {answer}"
        )

    def _fork(self, name: str) -> str:
        """Why a program on the node cannot start another one; empty when it can."""
        try:
            output = shell(self.driver, name, _FORK)
        except LabError as error:
            require_state(self.driver, name, NodeState.RUNNING, "start a process on")
            return str(error)[-120:]  # not even the first one could be started
        return "" if b"forked" in output.stdout else reason(output)

    def _prove_node_healed(self, name: str) -> str:
        """Check that a program on the node can start another one again."""

        def starts() -> bool:
            return self.driver.state(name) is NodeState.RUNNING and not self._fork(name)

        self.wait_for(starts, LabError, f"{name} to start a process")
        now = self.driver.require(ResourceLimits).usage(name)
        return f"{name} has {now.pids} processes (limit: {now.pids_limit or 'none'}) and can start more"


@dataclass(frozen=True, slots=True)
class OpenFiles:
    """The open files and the limits of one process. `id` is its pid and start time."""

    id: str
    pid: int
    soft: int
    hard: int
    numbers: frozenset[int]

    @property
    def lowest(self) -> int:
        """The descriptor number that the next file of the process will get."""
        return next(number for number in range(len(self.numbers) + 1) if number not in self.numbers)

    @property
    def free(self) -> int:
        return self.soft - sum(1 for number in self.numbers if number < self.soft)


class NoFiles(NodeFault, kind="nofile"):
    """Nodes cannot open any more files or connections."""

    may_stop_nodes = True

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._processes = NodeProcesses(self)

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        return missing_shell(driver, spec)

    def _snapshot(self, name: str) -> list[OpenFiles]:
        self._processes.record(name)
        return open_files(self.driver, name)

    def _facts(self) -> dict[str, Any]:
        return {
            "limits": {
                name: {process.id: process.soft for process in processes}
                for name, processes in self._baseline.items()
            }
        }

    def _inject_all(self) -> None:
        for name in self.nodes:
            self._restore_on_loss(name, self._baseline[name])
        super()._inject_all()

    def _restore_on_loss(self, name: str, processes: Iterable[OpenFiles]) -> None:
        args = [str(word) for files in processes for word in (files.pid, files.soft, files.hard)]
        self.driver.on_loss(name, self.kind, shell_argv(_SET_FILES, args))

    def _inject_into(self, name: str) -> None:
        """Lower the limits until no descriptor below them is free, even as files are being closed and opened."""
        for _ in range(5):
            if not (with_capacity := [files for files in open_files(self.driver, name) if files.free > 0]):
                return
            _limit_files(self.driver, name, [(files, files.lowest) for files in with_capacity])

    def _reinject(self, name: str) -> bool:
        self._processes.ports.pop(name, None)  # the node may have another address now
        self._restore_on_loss(name, open_files(self.driver, name))
        self._inject_into(name)
        return True

    def _prove_node_again(self, name: str) -> str:
        """Check that the limit is still there first, because `_prove_node` would set it again."""
        if open_files(self.driver, name)[0].soft >= self._baseline[name][0].soft:
            raise FaultHadNoEffect(f"{self.spec}: the limit of {name} is gone")
        self._inject_into(name)  # files may have been closed meanwhile
        return self._prove_node(name)

    def _prove_node(self, name: str) -> str:
        """Check that no descriptor is free, and that the node's port does not answer, because an answer needs one."""
        if name not in self._baseline:
            free = min(files.free for files in open_files(self.driver, name))
            raise FaultHadNoEffect(f"{self.spec}: {name} was not limited, and can open {free} more files")

        def full() -> str:
            if end := exit_message(self.driver, name):
                return (
                    f"{end}: it had {len(self._baseline[name][0].numbers)} files open and could not open more"
                )
            port = self._processes.ports.get(name)
            message = "its port cannot be probed from here"
            if port is not None:
                if not (now := port.silence()):
                    self._inject_into(name)  # a file was closed, and its descriptor is free again
                    return ""
                message = f"{port} answered before, {now}"
            main, *others = open_files(self.driver, name)
            if any(files.free > 0 for files in (main, *others)):
                return ""
            return (
                f"{name} has {len(main.numbers)} files open and is limited to descriptors up to "
                f"{main.soft - 1}; {message}"
            )

        return self.wait_for(full, FaultHadNoEffect, f"{name} to be refused a file")

    def _prove_node_healed(self, name: str) -> str:
        """Check that each process has its former limit, and that the port answers."""
        was = {process.id: process.soft for process in self._baseline.get(name, ())}
        self.wait_until_running(name)
        now = open_files(self.driver, name)
        for files in now:
            if files.soft < was.get(files.id, 0) or files.free < min(_FREE_AFTER, files.hard):
                raise LabError(
                    f"{self.spec}: process {files.pid} of {name} is still limited to {files.soft} files"
                )
        return f"{self._processes.prove_running(name)}, has {len(now[0].numbers)} files open (limit: {now[0].soft})"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restore the limits.

        Children started during the fault have inherited the low limit, and get the main process's original limit.
        """
        exited = [name for name in facts.get("nodes", ()) if driver.state(name) is NodeState.EXITED]
        restart_exited(driver, facts, cls.kind)
        for name, was in facts.get("limits", {}).items():
            if name not in exited:
                main = next(iter(was.values()))
                wanted = [
                    (files, was.get(files.id, max(files.soft, main))) for files in open_files(driver, name)
                ]
                _limit_files(driver, name, [(files, soft) for files, soft in wanted if soft != files.soft])
            driver.on_loss(name, cls.kind, ())


def open_files(driver: Driver, name: str) -> list[OpenFiles]:
    """Return the open files of each process that is readable on the node. Raises LabError if there is none."""
    require_state(driver, name, NodeState.RUNNING, "count the files of")
    ids = {process.pid: str(process) for process in process_tree(driver, name)}
    output = shell(driver, name, _FILES, *map(str, ids))
    files = []
    for line in output.stdout.decode("ascii", "replace").splitlines():
        pid, soft, hard, *numbers = line.split()
        if numbers and soft.isdigit() and hard.isdigit():
            files.append(
                OpenFiles(ids[int(pid)], int(pid), int(soft), int(hard), frozenset(map(int, numbers)))
            )
    if not files:
        raise LabError(f"cannot read the open files of the processes of {name}")
    return files


def _limit_files(driver: Driver, name: str, limits: Iterable[tuple[OpenFiles, int]]) -> None:
    """Set soft limits. The hard limits stay. Raises LabError when none could be set."""
    args = [str(word) for files, soft in limits for word in (files.pid, min(soft, files.hard), files.hard)]
    if args:
        run_script(driver, name, "set limits (this needs prlimit or python3)", _SET_FILES, *args)
