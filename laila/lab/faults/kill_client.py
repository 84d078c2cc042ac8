"""Client programs are killed in the middle of a change, or while they hold a lock.

The part that runs the clients knows what they do (`FaultContext.writers` and `holders`). A client may finish while a
signal is on its way, so it is stopped first, and then the list is read again. A client that is still on it was surely
in the middle, and is killed there. Any other one goes on.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any, ClassVar

from laila.common.line_channel import LineChannel
from laila.errors import LabError
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.faults.base import (
    Fault,
    FaultContext,
    FaultHadNoEffect,
    Option,
    Unrecovered,
    chosen,
    start_fallen,
)
from laila.lab.faults.probes import ProcessInfo
from laila.lab.faults.schedule import FaultSpec

_SIGNALS = """
while read -r signal pid; do
    [ "$signal" = LOOK ] || kill -s "$signal" "$pid" 2>/dev/null
    read -r line 2>/dev/null <"/proc/$pid/stat" && echo "$line" || echo gone
done
"""
_LOOK, _STOP, _GO_ON, _KILL = "LOOK", "STOP", "CONT", "KILL"
_STANDS = ("T", "t")
_STOPS_WITHIN = 2.0
_SAME_CLIENT_FOR = 1.0
"""Seconds in which only the client in the journal is tried. Under load a journal entry took 3 s, and a change 5 ms."""


@dataclass(frozen=True, slots=True)
class Victim:
    """A client program."""

    name: str
    node: str
    process: ProcessInfo


class _Signals:
    """A shell that stays open beside a node, to send signals and report process states without delay."""

    def __init__(self, driver: Driver, node: str) -> None:
        self.node = node
        self._channel: LineChannel = driver.open(node, ["sh", "-c", _SIGNALS])
        self._lines: Iterator[bytes] = self._channel.lines()

    def send(self, signal: str, pid: int) -> ProcessInfo | None:
        """Send a signal. Returns the process as it is afterwards; None when it is gone."""
        self._channel.send(f"{signal} {pid}".encode("ascii"))
        line = next(self._lines, None)
        if line is None:
            said = self._channel.stderr().strip()[-200:]
            raise LabError(f"the shell beside {self.node} ended{': ' * bool(said)}{said}")
        return ProcessInfo.parse(line)

    def close(self) -> None:
        self._channel.close(1.0)


class KillClient(Fault, kind="kill-client"):
    """Client programs die of SIGKILL in the middle of a change."""

    times = Option(1, "how many of them, one after another", "", 1, 1000)
    workload = Option("", "only clients of this workload")
    doing: ClassVar[str] = "was in the middle of a change"

    def __init__(self, context: FaultContext, spec: FaultSpec) -> None:
        super().__init__(context, spec)
        self._allowed = chosen(context, spec) if spec.groups else context.names
        self.nodes = self._allowed
        """The nodes beside which clients may be killed; after the first kill, those where it happened."""
        self._victims: list[Victim] = []
        self._signals: dict[str, _Signals] = {}
        self._looked = 0
        self._recorded: Victim | None = None
        self._recorded_at = 0.0

    def inject(self) -> None:
        """Wait for clients that are in the middle, and kill them. Raises FaultHadNoEffect when one was not caught."""
        for _ in range(self.times):
            end = time.monotonic() + self.context.proof_timeout
            struck = {victim.node for victim in self._victims}
            fresh = set(self._allowed) - struck  # one beside each node first, if it is in the middle soon
            while (victim := self._catch(fresh or self._allowed)) is None:
                if time.monotonic() > end - self.context.proof_timeout / 2:
                    fresh = set()
                if time.monotonic() > end:
                    raise FaultHadNoEffect(
                        f"{self.spec}: within {self.context.proof_timeout:g} s no client beside "
                        f"{', '.join(self._allowed)} was stopped while it {self.doing}; {self._looked} were tried"
                    )
                time.sleep(0.002)
            self._victims.append(victim)
            self.nodes = tuple(dict.fromkeys(one.node for one in self._victims))
            self._inject_into(victim)

    def _targets(self) -> Mapping[str, tuple[str, int]]:
        return self.context.writers()

    def _catch(self, nodes: Collection[str]) -> Victim | None:
        """Stop a client beside one of these nodes. Returns it if it is still in the middle then."""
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
        send = self._beside(node).send
        if (process := send(_LOOK, pid)) is None:
            return None
        self._looked += 1
        victim = Victim(name, node, process)
        if victim != self._recorded:
            self.remember(name=name, node=node, pid=pid, started=str(process.started))
            self._recorded, self._recorded_at = victim, time.monotonic()
        if not self._stop(node, pid) or self._targets().get(name) != (node, pid):
            send(_GO_ON, pid)
            return None
        self._recorded = None
        return victim

    def _stop(self, node: str, pid: int) -> bool:
        """Stop the process. Returns whether it is stopped."""
        send, end = self._beside(node).send, time.monotonic() + _STOPS_WITHIN
        process = send(_STOP, pid)
        while process and process.state not in _STANDS and time.monotonic() < end:
            process = send(_LOOK, pid)
        return process is not None and process.state in _STANDS

    def _inject_into(self, victim: Victim) -> None:
        send, pid = self._beside(victim.node).send, victim.process.pid
        send(_KILL, pid)
        self.until(lambda: send(_LOOK, pid) != victim.process, FaultHadNoEffect, f"{victim.name} to be gone")

    def prove(self) -> str:
        """Name the clients: each was in the middle while it was stopped, and is gone. Nothing asks beside the nodes,
        which another fault may have paused by now.
        """
        if not self._victims:
            raise FaultHadNoEffect(f"{self.spec}: no client was killed; {len(self._targets())} could be now")
        names = ", ".join(f"{one.name} (pid {one.process.pid} beside {one.node})" for one in self._victims)
        return (
            f"each was stopped, {self.doing}, and was killed: {names}; "
            f"{self._looked - len(self._victims)} others had finished in time"
        )

    def prove_again(self, masked: Mapping[str, str]) -> str:
        return ""

    def heal(self) -> None:
        """Close the shells, and start the nodes that died. The part that runs the clients starts new ones."""
        for signals in self._signals.values():
            signals.close()
        self._signals.clear()
        super().heal()
        for name in self.facts.get("nodes", ()):
            self.context.wait_ready(name)

    def prove_healed(self) -> str:
        """Nothing is left to be healed: the run itself waits until every client works."""
        return "other clients take their places"

    def _beside(self, node: str) -> _Signals:
        if node not in self._signals:
            self._signals[node] = _Signals(self.driver, node)
        return self._signals[node]

    @classmethod
    def undo(cls, driver: Driver, facts: Mapping[str, Any]) -> None:
        """Start a node that died with its client, and continue a client that was stopped and not killed."""
        start_fallen(driver, facts.get("nodes", ()))
        node = facts.get("node", "")
        if not node or driver.state(node) is not NodeState.RUNNING:
            return  # nothing was done, or it died with its node
        with closing(_Signals(driver, node)) as beside:
            process = beside.send(_LOOK, facts["pid"])
            if process is not None and str(process.started) == facts["started"]:
                beside.send(_GO_ON, facts["pid"])


class KillHolder(KillClient, kind="kill-holder"):
    """Client programs die of SIGKILL while they hold a lock, which must pass on.

    After each of them another client must soon hold one.
    """

    within = Option(30.0, "how soon another client must hold a lock", " s", 0.1, 600)
    node = Option(0, "1: the whole node of the client dies with it", "", 0, 1)
    doing = "held a lock"
    _heirs: tuple[str, ...] = ()

    @classmethod
    def hindrance(cls, driver: Driver, spec: FaultSpec | None = None) -> str:
        return driver.topology.excluded_faults.get(cls.kind, "")

    def _targets(self) -> Mapping[str, tuple[str, int]]:
        return self.context.holders()

    def _inject_into(self, victim: Victim) -> None:
        """Kill the client. Raises Unrecovered when no other one gets a lock in time."""
        dead = victim.node, victim.process.pid
        if self.node:
            self._kill_node(victim)
        else:
            super()._inject_into(victim)
        began = time.monotonic()
        heir = self.until(
            lambda: next((name for name, at in self.context.holders().items() if at != dead), ""),
            Unrecovered,
            f"another client to hold a lock after {victim.name} was killed with one",
            self.within,
        )
        took = time.monotonic() - began
        self._heirs += (f"{heir} held a lock {took:.2f} s after {victim.name} was killed with one",)

    def _kill_node(self, victim: Victim) -> None:
        node = victim.node
        self._signals.pop(node).close()
        self.remember(nodes=[*self.facts.get("nodes", ()), node])
        self.context.before_kill(node)
        self.driver.kill(node)
        self.context.close_clients(node)

    def prove(self) -> str:
        """Check the same, and report who held a lock next."""
        return "; ".join((super().prove(), *self._heirs))
