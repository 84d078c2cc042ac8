"""Limits that stop a running node from getting more memory, more processes and threads, or more open files.

Memory: the limit is set close to what the node uses, and a program beside it takes the rest. The node has the highest
`oom_score_adj`, so the kernel kills the node and not that program. Processes: the limit is set to the current number.

Files: a program beside the node, of the same user, lowers the soft limit of each running process. That needs no special
rights. The hard limit stays, so the soft limit can be raised again. The soft limit is the lowest free descriptor
number, so open files still work. One effect of such a limit is no lack of files: `poll` refuses lists that are longer
than it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.errors import LabError, LailaError
from laila.lab.drivers.base import Driver, ExitStatus, NodeState, require_state
from laila.lab.drivers.capabilities import Limits
from laila.lab.drivers.linux.cgroups import Usage
from laila.lab.faults.base import (
    FaultHadNoEffect,
    NotHealed,
    Option,
    at_once,
)
from laila.lab.faults.probes import KILLED, ask, died, family, incarnation, reason, shell
from laila.lab.faults.process_faults import ProcessFault

_MIB = 1 << 20
_EAT = """
for pid; do echo 1000 >"/proc/$pid/oom_score_adj"; done
ulimit -v 4194304
exec tail /dev/zero
"""
"""Takes memory until there is none; at most 4 GiB, in case there is no limit."""
_FORK = "sh -c : && echo forked"
_COUNTS = 5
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


class _NodeLimit(ProcessFault):
    """A fault that sets limits of a whole node, through the driver. Healing restores them."""

    capability = Limits
    restored: ClassVar[tuple[str, ...]]
    """The limits that it changes, as arguments of `Driver.limit`."""

    def _measure_before(self, name: str) -> Usage:
        return self.driver.require(Limits).usage(name)

    def _facts(self) -> dict[str, Any]:
        limits = {
            name: {limit: getattr(was, f"{limit}_limit") for limit in self.restored}
            for name, was in self._before.items()
        }
        return {"limits": limits}

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        for name, limits in facts.get("limits", {}).items():
            driver.require(Limits).limit(name, **limits)
        super().undo(driver, facts)


class OutOfMemory(_NodeLimit, kind="oom"):
    """Nodes run out of memory and are killed by the kernel, and are started again later."""

    mib = Option(16, "how much more memory it may have than it uses", " MiB", 8, 4096)
    breaks_clients = True
    restored = ("memory", "swap")

    def _inject_all(self) -> None:
        at_once(self.nodes, self._inject_into)  # it takes seconds to use up the memory

    def _inject_into(self, name: str) -> None:
        """Lower the memory limit, and take what is left."""
        was = self._before.get(name) or self._measure_before(
            name
        )  # another process may have injected the fault
        least = was.memory + self.mib * _MIB
        pids = [str(process.pid) for process in family(self.driver, name)]
        self.driver.require(Limits).limit(name, memory=min(least, was.memory_limit or least))
        with contextlib.suppress(LailaError):  # the program may end with the node
            shell(self.driver, name, _EAT, *pids, timeout=self.context.proof_timeout)

    def _proof(self, name: str) -> str:
        """Check that the node was killed, for lack of memory."""

        def ended() -> ExitStatus | None:
            with contextlib.suppress(LabError):  # it runs: still, or again by the engine's restart policy
                return self.driver.exit_status(name)
            return None

        ending = self.until(ended, FaultHadNoEffect, f"{name} to be killed")
        if not ending.oom or (ending.code is not None and ending.code not in KILLED):
            raise FaultHadNoEffect(
                f"{self.spec}: {name} ended with {ending.code}, but not for lack of memory"
            )
        used = f"it used {self._before[name].memory / _MIB:.0f} MiB" if name in self._before else ""
        code = "" if ending.code is None else f" with {ending.code}"
        return f"{name} was killed by the kernel for lack of memory{code}; {used}"

    def _reinject(self, name: str) -> bool:
        self._inject_into(name)
        return True

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return self.prove()

    def _proof_of_healing(self, name: str) -> str:
        """Check that the node runs, and that the lowered memory limit is gone."""
        self._until_it_runs(name)
        now, was = self.driver.require(Limits).usage(name), self._before.get(name)
        if was is not None and 0 < now.memory_limit <= was.memory + self.mib * _MIB:
            raise NotHealed(f"{self.spec}: {name} may still use {now.memory_limit / _MIB:.0f} MiB only")
        most = f"{now.memory_limit / _MIB:.0f} MiB" if now.memory_limit else "all memory"
        return f"{name} runs as {incarnation(self.driver, name)} and may use {most}"


class NoProcesses(_NodeLimit, kind="pids"):
    """Nodes can start no more processes and threads."""

    restored = ("pids",)

    def _inject_into(self, name: str) -> None:
        """Set the limit to the current number."""
        counts = []
        for _ in range(_COUNTS):
            counts.append(self.driver.require(Limits).usage(name).pids)
            time.sleep(0.1)
        self.remember(lowered={**self.facts.get("lowered", {}), name: max(1, min(counts))})
        self._reinject(name)

    def _reinject(self, name: str) -> bool:
        self.driver.require(Limits).limit(name, pids=self.facts["lowered"][name])
        return True

    def _proof_again(self, name: str) -> str:
        """Check that the limit is still there first, because `_proof` would set it again."""
        if not 0 < self.driver.require(Limits).usage(name).pids_limit <= self.facts["lowered"][name]:
            raise FaultHadNoEffect(f"{self.spec}: the limit of {name} is gone")
        return self._proof(name)

    def _proof(self, name: str) -> str:
        """Check that a program beside the node, under the same limit, cannot start another one."""

        def refused() -> str:
            answer = died(self.driver, name) or self._fork(name)
            if not answer and name in self._before:
                self._inject_into(name)  # a process that was counted has ended since
            return answer

        answer = self.until(refused, FaultHadNoEffect, f"{name} to be refused a process")
        if end := died(self.driver, name):
            if name not in self._before:
                raise FaultHadNoEffect(f"{self.spec}: {end}, and nothing was done to it")
            return f"{end}: it had {self._before[name].pids} processes and threads and could start no more"
        now = self.driver.require(Limits).usage(name)
        return f"{name} may have {now.pids_limit} processes and threads, and a new one is refused: {answer}"

    def _fork(self, name: str) -> str:
        """Why a program beside the node cannot start another one; empty when it can."""
        try:
            told = shell(self.driver, name, _FORK)
        except LabError as error:
            require_state(self.driver, name, NodeState.RUNNING, "start a process beside")
            return str(error)[-120:]  # not even the first one could be started
        return "" if b"forked" in told.stdout else reason(told)

    def _proof_of_healing(self, name: str) -> str:
        """Check that a program beside the node can start another one again."""

        def starts() -> bool:
            return self.driver.state(name) is NodeState.RUNNING and not self._fork(name)

        self.until(starts, NotHealed, f"{name} to start a process")
        now = self.driver.require(Limits).usage(name)
        return f"{name} may have {now.pids_limit or 'any number'}, has {now.pids} and starts new ones"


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
        """The descriptor number that its next file gets."""
        return next(number for number in range(len(self.numbers) + 1) if number not in self.numbers)

    @property
    def free(self) -> int:
        return self.soft - sum(1 for number in self.numbers if number < self.soft)


class NoFiles(ProcessFault, kind="nofile"):
    """Nodes can open no more files and connections."""

    def _measure_before(self, name: str) -> list[OpenFiles]:
        super()._measure_before(name)
        return files(self.driver, name)

    def _facts(self) -> dict[str, Any]:
        return {"limits": {name: {one.id: one.soft for one in found} for name, found in self._before.items()}}

    def _inject_into(self, name: str) -> None:
        """Lower the limits until no descriptor below them is free, though files are closed and opened meanwhile."""
        for _ in range(5):
            if not (loose := [one for one in files(self.driver, name) if one.free > 0]):
                return
            _limit_files(self.driver, name, [(one, one.lowest) for one in loose])

    def _reinject(self, name: str) -> bool:
        self._ports.pop(name, None)  # the node may have another address now
        self._inject_into(name)
        return True

    def _proof_again(self, name: str) -> str:
        """Check that the limit is still there first, because `_proof` would set it again."""
        if files(self.driver, name)[0].soft >= self._before[name][0].soft:
            raise FaultHadNoEffect(f"{self.spec}: the limit of {name} is gone")
        self._inject_into(name)  # files may have been closed meanwhile
        return self._proof(name)

    def _proof(self, name: str) -> str:
        """Check that no descriptor is free, and that the node's port does not answer, because an answer needs one."""
        if name not in self._before:
            free = min(one.free for one in files(self.driver, name))
            raise FaultHadNoEffect(f"{self.spec}: {name} was not touched, it may open {free} files more")

        def full() -> str:
            if end := died(self.driver, name):
                return f"{end}: it had {len(self._before[name][0].numbers)} files open and could open no more"
            port, said = self._ports.get(name), "its port cannot be probed from here"
            if port is not None:
                if not (now := port.silence()):
                    self._inject_into(name)  # a file was closed, and its descriptor is free again
                    return ""
                said = f"{port} answered before, {now}"
            main, *others = files(self.driver, name)
            if any(one.free > 0 for one in (main, *others)):
                return ""
            return f"{name} has {len(main.numbers)} files open and may have no number beyond {main.soft - 1}; {said}"

        return self.until(full, FaultHadNoEffect, f"{name} to be refused a file")

    def _proof_of_healing(self, name: str) -> str:
        """Check that each process has its former limit, and that the port answers."""
        was = {one.id: one.soft for one in self._before.get(name, ())}
        self._until_it_runs(name)
        now = files(self.driver, name)
        for one in now:
            if one.soft < was.get(one.id, 0) or one.free < min(_FREE_AFTER, one.hard):
                raise NotHealed(f"{self.spec}: process {one.pid} of {name} may have {one.soft} files only")
        return f"{self._back(name)}, has {len(now[0].numbers)} files open and may have {now[0].soft}"

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restore the limits. Children that were started meanwhile have inherited a low limit: they get the former
        limit of the main process.
        """
        fallen = [name for name in facts.get("nodes", ()) if driver.state(name) is NodeState.EXITED]
        super().undo(driver, facts)
        for name, was in facts.get("limits", {}).items():
            if name not in fallen:
                main = next(iter(was.values()))
                wanted = [(one, was.get(one.id, max(one.soft, main))) for one in files(driver, name)]
                _limit_files(driver, name, [(one, soft) for one, soft in wanted if soft != one.soft])


def files(driver: Driver, name: str) -> list[OpenFiles]:
    """The open files of each process that a program beside the node can read. Raises LabError without any."""
    require_state(driver, name, NodeState.RUNNING, "count the files of")
    ids = {process.pid: str(process) for process in family(driver, name)}
    told = shell(driver, name, _FILES, *map(str, ids))
    found = []
    for line in told.stdout.decode("ascii", "replace").splitlines():
        pid, soft, hard, *numbers = line.split()
        if numbers and soft.isdigit() and hard.isdigit():
            found.append(
                OpenFiles(ids[int(pid)], int(pid), int(soft), int(hard), frozenset(map(int, numbers)))
            )
    if not found:
        raise LabError(f"no program beside {name} can read the open files of its processes")
    return found


def _limit_files(driver: Driver, name: str, limits: Iterable[tuple[OpenFiles, int]]) -> None:
    """Set soft limits. The hard limits stay. Raises LabError when none could be set."""
    words = [str(word) for one, soft in limits for word in (one.pid, min(soft, one.hard), one.hard)]
    if words:
        ask(driver, name, "set limits, which takes prlimit or python3,", _SET_FILES, *words)
