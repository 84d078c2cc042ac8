"""Faults that kill client programs in the middle of a write, or while they hold a lock.

The trial knows what each client is doing (`FaultContext.writers` and `holders`). A client may finish while a signal is
on its way, so it is stopped first and the list is read again. A client that is still listed was certainly caught in the
act, and is killed. Any other client is resumed.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    Option,
    Unrecovered,
    chosen,
    missing_shell,
    start_exited,
)
from laila.lab.faults.schedule import FaultSpec
from laila.lab.remote.proc import ProcessInfo
from laila.system.line_channel import LineChannel

_SIGNALS = """
while read -r signal pid; do
    [ "$signal" = STAT ] || kill -s "$signal" "$pid" 2>/dev/null
    read -r line 2>/dev/null <"/proc/$pid/stat" && echo "$line" || echo gone
done
"""
_STAT = "STAT"
_STOP = "STOP"
_CONTINUE = "CONT"
_KILL = "KILL"
_STOPPED_STATES = ("T", "t")
_STOP_TIMEOUT = 2.0
_SAME_CLIENT_FOR = 1.0
"""Seconds during which only the client in the journal is tried. Under load a journal entry took 3 s, and a change 5
ms."""


@dataclass(frozen=True, slots=True)
class Victim:
    """A client program."""

    name: str
    node: str
    process: ProcessInfo


class _Signals:
    """A shell that stays open on a node, to send signals and report process states without delay."""

    def __init__(self, driver: Driver, node: str) -> None:
        self.node = node
        self._channel: LineChannel = driver.open(node, ["sh", "-c", _SIGNALS])
        self._lines: Iterator[bytes] = self._channel.lines()

    def send(self, signal: str, pid: int) -> ProcessInfo | None:
        """Send a signal. Returns the process as it is afterwards; None when it is gone."""
        self._channel.send(f"{signal} {pid}".encode("ascii"))
        line = next(self._lines, None)
        if line is None:
            message = self._channel.stderr().strip()[-200:]
            raise LabError(f"the shell on {self.node} exited" + (f": {message}" if message else ""))
        return ProcessInfo.parse(line)

    def close(self) -> None:
        self._channel.close(1.0)


class KillClient(Fault, kind="kill-client"):
    """Client programs are killed with SIGKILL in the middle of a write."""

    times = Option(1, "the number of clients to kill, one after another", "", 1, 1000)
    workload = Option("", "kill only clients of this workload")
    activity: ClassVar[str] = "had a write in flight"

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._allowed = chosen(context, spec) if spec.groups else context.names
        self.nodes = self._allowed
        """The nodes on which clients may be killed; after the first kill, those where it happened."""
        self._victims: list[Victim] = []
        self._signals: dict[str, _Signals] = {}
        self._attempts = 0
        self._recorded: Victim | None = None
        self._recorded_at = 0.0

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        if driver.topology.clients_outlive_nodes:
            return 'it kills clients on the nodes; give the client where = "beside"'
        return missing_shell(driver, spec)

    def inject(self) -> None:
        """Wait for busy clients and kill them. Raises FaultHadNoEffect if none can be caught in time."""
        for _ in range(self.times):
            end = time.monotonic() + self.context.proof_timeout
            hit = {victim.node for victim in self._victims}
            fresh = set(self._allowed) - hit  # prefer nodes that have not had a victim yet
            while (victim := self._catch(fresh or self._allowed)) is None:
                if time.monotonic() > end - self.context.proof_timeout / 2:
                    fresh = set()
                if time.monotonic() > end:
                    raise FaultHadNoEffect(
                        f"{self.spec}: within {self.context.proof_timeout:g} s, no client on "
                        f"{', '.join(self._allowed)} was stopped while it {self.activity}; made "
                        f"{self._attempts} attempts"
                    )
                time.sleep(0.002)
            self._victims.append(victim)
            self.nodes = tuple(dict.fromkeys(victim.node for victim in self._victims))
            self._kill(victim)

    def _targets(self) -> Mapping[str, tuple[str, int]]:
        return self.context.writers()

    def _catch(self, nodes: Collection[str]) -> Victim | None:
        """Stop a client on one of these nodes, and return it if it is still busy."""
        targets = {
            name: at
            for name, at in self._targets().items()
            if at[0] in nodes and (not self.workload or f"/{self.workload}/" in name)
        }
        if self._recorded and time.monotonic() < self._recorded_at + _SAME_CLIENT_FOR:
            targets = {name: at for name, at in targets.items() if name == self._recorded.name}
        if not targets:
            return None
        name = self.context.rng.choice(sorted(targets))
        node, pid = targets[name]
        send = self._shell(node).send
        if (process := send(_STAT, pid)) is None:
            return None
        self._attempts += 1
        victim = Victim(name, node, process)
        if victim != self._recorded:
            self.save_facts(name=name, node=node, pid=pid, started=str(process.started))
            self.driver.on_loss(node, self.kind, ["sh", "-c", f"kill -CONT {pid}"])
            self._recorded_at = time.monotonic()
            self._recorded = victim
        if not self._stop(node, pid) or self._targets().get(name) != (node, pid):
            send(_CONTINUE, pid)
            return None
        self._recorded = None
        return victim

    def _stop(self, node: str, pid: int) -> bool:
        """Stop the process. Returns whether it is stopped."""
        send = self._shell(node).send
        end = time.monotonic() + _STOP_TIMEOUT
        process = send(_STOP, pid)
        while process and process.state not in _STOPPED_STATES and time.monotonic() < end:
            process = send(_STAT, pid)
        return process is not None and process.state in _STOPPED_STATES

    def _kill(self, victim: Victim) -> None:
        send = self._shell(victim.node).send
        pid = victim.process.pid
        send(_KILL, pid)
        self.wait_for(
            lambda: send(_STAT, pid) != victim.process, FaultHadNoEffect, f"{victim.name} to be gone"
        )

    def prove(self) -> str:
        """List the killed clients. This runs nothing on the nodes, which another fault may have paused by now."""
        if not self._victims:
            raise FaultHadNoEffect(
                f"{self.spec}: no client was killed; {len(self._targets())} are eligible now"
            )
        names = ", ".join(
            f"{victim.name} (pid {victim.process.pid} on {victim.node})" for victim in self._victims
        )
        return (
            f"each was killed while it {self.activity}: {names}; "
            f"{self._attempts - len(self._victims)} others had finished in time"
        )

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def heal(self) -> None:
        """Close the shells, and start the nodes that died. The trial starts new clients."""
        for signals in self._signals.values():
            signals.close()
        nodes = list(self._signals)
        self._signals.clear()
        super().heal()
        for name in nodes:
            self.driver.on_loss(name, self.kind, ())
        for name in self.facts.get("nodes", ()):
            self.context.wait_ready(name)

    def prove_healed(self) -> str:
        """There is nothing to prove, because the run itself waits until every client works."""
        return "new clients replace them"

    def _shell(self, node: str) -> _Signals:
        if node not in self._signals:
            self._signals[node] = _Signals(self.driver, node)
        return self._signals[node]

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Restart a node that died with its client, and resume any client that was stopped but not killed."""
        start_exited(driver, facts.get("nodes", ()))
        node = facts.get("node", "")
        if not node or driver.state(node) is not NodeState.RUNNING:
            return  # nothing was done, or it died with its node
        with closing(_Signals(driver, node)) as shell:
            process = shell.send(_STAT, facts["pid"])
            if process is not None and str(process.started) == facts["started"]:
                shell.send(_CONTINUE, facts["pid"])


class KillHolder(KillClient, kind="kill-holder"):
    """Client programs are killed with SIGKILL while they hold a lock.

    After each kill, another client must acquire a lock soon.
    """

    within = Option(30.0, "the time within which another client must acquire a lock", " s", 0.1, 600)
    node = Option(0, "set to 1 to kill the client's node as well", "", 0, 1)
    activity = "held a lock"
    _handovers: tuple[str, ...] = ()

    @classmethod
    def unsupported_reason(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        return driver.topology.excluded_faults.get(cls.kind) or super().unsupported_reason(driver, spec)

    def _targets(self) -> Mapping[str, tuple[str, int]]:
        return self.context.holders()

    def _kill(self, victim: Victim) -> None:
        """Kill the client. Raises Unrecovered when no other one gets a lock in time."""
        dead = victim.node, victim.process.pid
        if self.node:
            self._kill_node(victim)
        else:
            super()._kill(victim)
        began = time.monotonic()
        successor = self.wait_for(
            lambda: next((name for name, at in self.context.holders().items() if at != dead), ""),
            Unrecovered,
            f"another client to hold a lock after {victim.name} was killed holding one",
            self.within,
        )
        took = time.monotonic() - began
        self._handovers += (
            f"{successor} held a lock {took:.2f} s after {victim.name} was killed holding one",
        )

    def _kill_node(self, victim: Victim) -> None:
        node = victim.node
        self._signals.pop(node).close()
        self.save_facts(nodes=[*self.facts.get("nodes", ()), node])
        self.context.before_kill(node)
        self.driver.kill(node)
        self.context.close_clients(node)

    def prove(self) -> str:
        """List the killed clients, and who acquired a lock next."""
        return "; ".join((super().prove(), *self._handovers))
