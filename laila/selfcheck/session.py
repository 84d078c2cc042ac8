"""The state of one run on laila's nodes: a client on each node, the link monitor, and what the steps have found.

Every operation of a step goes through `LailaSession.op`, so that it is in the history.
"""

from __future__ import annotations

import json
import operator
import secrets
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.client_connection import OperationResult, RemoteClient
from laila.lab.drivers.compose import stand_ins
from laila.lab.report.result import Summary
from laila.lab.run.client import Client, ProgramClient
from laila.lab.run.client_programs import START_TIMEOUT, ProgramKey
from laila.lab.run.session import SystemSession
from laila.lab.run.steps import SkipStep, StepContext
from laila.lab.topology import Topology, VolumeSpec
from laila.lab.workloads.base import ClientId, Workload
from laila.selfcheck.commands import client_argv, command, common_options, run_directory
from laila.selfcheck.inventory import Inventory
from laila.selfcheck.link_monitor import LinkMonitor
from laila.selfcheck.nodes import durable_pool, inventories, laila_system, peer_names, restricts_pools
from laila.selfcheck.summary import summarize
from laila.selfcheck.thresholds import LailaThresholds
from laila.system.concurrency import in_parallel, wait_until
from laila.system.tables import build

UNSAFE = "the volume is UNSAFE, and stores refuse to work on it"
NEED_SAFE_VOLUME = frozenset({"shared", "agents"})
"""The kinds of clients that refuse to work on an UNSAFE volume."""
PATIENT = "patient"
"""The variant of a `replicas` program whose operations wait until a step's fault is healed."""


class LailaSession(SystemSession):
    """The state shared by laila's steps, including the parts of the lab's context that they need."""

    thresholds: LailaThresholds

    def __init__(self, context: StepContext, thresholds: LailaThresholds) -> None:
        super().__init__(context.driver, thresholds)
        self.context = context
        self.names = context.names
        self.history = context.history
        self.rng = context.rng
        self.set_status = context.set_status
        self.each = context.each
        self.fail = context.fail
        self.fail_on = context.fail_on
        self.links = LinkMonitor(context.history, context.topology.all_names)
        self.clients: dict[str, ProgramClient] = {}
        """The client of each node's memory."""
        self.findings: dict[str, Any] = {}
        """What the steps have measured, as JSON for the report."""
        self.victim = ""
        """The node that was killed under load."""
        self.acknowledged: dict[str, str] = {}
        """The fingerprint of each write that the victim acknowledged, by id."""
        self.uses_volumes = False
        """Whether this session may have written to a shared volume. One that only waits for a node has not."""
        self._volume_is_unsafe = False

    @property
    def topology(self) -> Topology:
        return self.driver.topology

    # -- called by the lab

    def survey(self) -> None:
        """Ask every node for its inventory, and continue with the topology that follows from the answers."""
        salt = secrets.token_hex(16)

        def ask(node: str) -> Inventory:
            answer = self.clients[node].client.must(
                "inventory", salt=salt, timeout=self.thresholds.ready_within
            )
            return build(Inventory, answer, f"the inventory of {node}")

        names_before = peer_names(self.topology)
        self.driver.topology = laila_system(self.topology).surveyed(self.topology, self.each(ask))
        if peer_names(self.topology) != names_before:
            self.each(self.detach)
            self.each(self.join)

    def wait_started(self, node: str) -> None:
        self.join(node)  # faster than the health check of a container

    def wait_ready(self, node: str) -> None:
        self.driver.wait_ready(node, self.thresholds.ready_within)
        program = self.clients.get(node)
        if program is None or not program.client.call("ping").ok:  # a client usually survives a pause
            self.join(node)

    def attach(self, nodes: Sequence[str], *, healthy: bool) -> None:
        self.each(self.join, nodes)
        if healthy:
            self.wait_for_links(self.thresholds.ready_within)

    def detach(self, node: str) -> None:
        self.links.unfollow(node)
        super().detach(node)
        if (client := self.clients.pop(node, None)) is not None:
            client.client.close()

    def wait_settled(self) -> None:
        self.wait_for_links(self.thresholds.heal_within, " after all faults were healed")

    def client(self, kind: str, workload: Workload, client_id: ClientId) -> Client:
        """Return the client for a workload.

        Clients of one kind on a node share a program, except for locks, where separate processes prove more.
        """
        return self.programs.for_workload(client_id.node, kind, client_id.number if kind == "locks" else 0)

    def open_program(self, key: ProgramKey) -> RemoteClient:
        timeout = self.thresholds.heal_within if key.variant == PATIENT else self.thresholds.replica_timeout
        self.uses_volumes = True
        argv = client_argv(self.driver, key.node, key.kind, key.variant, timeout)
        return RemoteClient(self.driver.open(key.node, argv), key.node)

    def skip_reason(self, kind: str) -> str:
        return UNSAFE if self._volume_is_unsafe and kind in NEED_SAFE_VOLUME else ""

    def summary(self) -> Summary:
        summary = summarize(
            self.findings, self.names, self.history.events, bool(self.context.trial.judgements)
        )
        if replaced := self.driver.run.facts.get(stand_ins.REPLACED):
            caveat = (
                f"To spare their data, local directories stood in for these volumes: {', '.join(replaced)}"
            )
            return replace(summary, caveat=caveat)
        return summary

    def close(self) -> None:
        super().close()
        if laila_system(self.topology).is_deployment:
            self._clean_volumes()
        in_parallel(self.detach, self.clients)
        self.links.close()

    def _clean_volumes(self) -> None:
        """Remove the run's directory from volumes that may outlive it."""
        for node, inventory in inventories(self.topology).items():
            for volume in inventory.volumes if self.uses_volumes and node in self.clients else ():
                path = run_directory(self.driver, volume)
                if not (outcome := self.op(node, "remove_directory", path=path)).ok:
                    self.context.progress.print(f"note: {node} could not remove {path}: {outcome}")

    # -- called by steps

    @property
    def stranger(self) -> str:
        """The name of the node with the wrong secret."""
        return self.topology.extra_nodes[0].name

    @property
    def volume(self) -> VolumeSpec:
        """The volume that all nodes share. Raises LabError if there is none."""
        if (common := self.topology.common_volume) is None:
            raise LabError(f"the nodes of {self.topology.name!r} share no volume")
        return common

    @property
    def durable_pool(self) -> str:
        """The name of the pool whose entries must survive a crash; empty if the nodes have none."""
        return durable_pool(self.topology)

    def mark_volume_unsafe(self) -> None:
        """Record that locks on the volume do not exclude each other. The trial shows that without any fault."""
        self._volume_is_unsafe = True
        self.skip_faults = True

    def require_safe_volume(self) -> None:
        """Raise SkipStep if the volume is known to be UNSAFE."""
        if self._volume_is_unsafe:
            raise SkipStep(UNSAFE)

    def op(
        self,
        client: str | ProgramClient,
        op: str,
        *,
        at: Any = None,
        timeout: float = 0.0,
        phase: str = "",
        **fields: Any,
    ) -> OperationResult:
        """Run one operation with a program, or with the memory client of a node, and add it to the history.

        `at` is the other node on whose memory that client works; a program gets it as a field of its request.
        """
        program = self.clients[client] if isinstance(client, str) else client
        if at is not None and at != client:
            fields["at"] = at
        outcome = program.client.call(op, timeout=timeout or self.thresholds.op_timeout, **fields)
        details: dict[str, Any] = {key: fields[key] for key in ("name", "path", "pool") if key in fields}
        if "key" in fields:
            details["name"] = fields["key"]
        if several := fields.get("ids") or fields.get("entries"):
            details["count"] = len(several)
        node = at if at and isinstance(client, str) else program.client.node
        self.history.op(
            op, outcome, client=program.name, at=node, phase=phase or self.context.step, **details
        )
        return outcome

    def must(self, client: str | ProgramClient, op: str, **fields: Any) -> dict[str, Any]:
        """Return the result of an operation that must succeed; the step fails if it does not."""
        outcome = self.op(client, op, **fields)
        if outcome.error == "AccessDenied" and restricts_pools(self.topology):
            raise LabError(
                f"the nodes' access rules deny `{op}` to the lab's clients; check a copy without `access`"
            )
        if not outcome.ok:
            name = client if isinstance(client, str) else client.name
            at = fields.get("at")
            self.fail(f"{op} by {name}{f' on {at}' if at else ''} failed: {outcome}")
        return outcome.result

    def join(self, name: str) -> None:
        """Connect a client to a node that was just started, and monitor the node's links from now on.

        Raises LabError with the node's last log line.
        """
        timeout = self.thresholds.ready_within
        runs = self.context.is_running
        try:
            argv = command("node", wait=f"{timeout:g}", **common_options(self.topology))
            client = RemoteClient(self.driver.open(name, argv), name)
            client.handshake(f"the client on {name}", timeout + START_TIMEOUT, wanted=lambda: runs(name))
        except LabError as error:
            what = f"{error}; {name} says" if runs(name) else f"{name} exited right after it started"
            lines = self.driver.logs(name).decode("utf-8", "replace").strip().splitlines()
            raise LabError(f"{what}: {lines[-1] if lines else 'nothing'}") from error
        former = self.clients.get(name)
        self.clients[name] = ProgramClient(client, name=name)
        if former is not None:  # the client of the node's previous run
            former.client.close(0.1)
        self.links.follow(client)

    def wait_for_links(self, timeout: float, since: str = "", node: str = "") -> None:
        """Wait until all directed links are up, or those of one node; the step fails if they do not come up.

        `since` ends the message: it names the event after which they should have come up.
        """
        links = [link for link in self.topology.directed_links() if not node or node in link]

        def down() -> list[tuple[str, str]]:
            down = [link for link in links if not self.links.up(*link)]
            if down:
                self.set_status(f"{len(links) - len(down)} of {len(links)} links are up")
            return down

        missing = [
            f"{a} does not see {b}{self._link_error(a, b)}"
            for a, b in wait_until(down, timeout, interval=0.02, done=operator.not_)
        ]
        count = f"{len(missing)} of {len(links)} directed links"
        if missing:
            self.fail(f"{count} did not come up within {timeout:g} s{since}: {missing[0]}", missing)

    def _link_error(self, node: str, peer: str) -> str:
        """Return the node's last logged error about its link to the peer as the end of a sentence, or ''."""
        address = self.driver.peer_address(peer, seen_from=node)
        for line in reversed(self.driver.logs(node).decode("utf-8", "replace").splitlines()):
            try:
                record = json.loads(line)
            except ValueError:
                continue
            if isinstance(record, dict) and record.get("address") == address and record.get("error"):
                return f"; its log says: {record['error']}"
        return ""
