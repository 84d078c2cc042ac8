"""The state of one run on laila's nodes: a client on each node, the link monitor, and what the steps have found.

Every operation of a step goes through `LailaSession.op`, so that it is in the history.
"""

from __future__ import annotations

import json
import operator
import secrets
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.base import unsupported_reason
from laila.lab.drivers.client_connection import OperationResult, RemoteClient
from laila.lab.drivers.deployment import Deployment, Entrance, NodeLimits, note_written, uses_real_storage
from laila.lab.faults.base import FaultContext
from laila.lab.report.result import Summary
from laila.lab.run.client import Client, ProgramClient
from laila.lab.run.client_programs import START_TIMEOUT, ProgramKey
from laila.lab.run.load import aimed_faults
from laila.lab.run.session import SystemSession
from laila.lab.run.steps import SkipStep, StepContext
from laila.lab.topology import ComposeSpec, Topology, VolumeSpec
from laila.lab.workloads.base import ClientId, Workload
from laila.promises.commands import client_argv, command, common_options, run_directory
from laila.promises.deployment.entrances import entrances_of
from laila.promises.deployment.places import Places
from laila.promises.deployment.witness import Witness
from laila.promises.inventory import Inventory, Surroundings
from laila.promises.link_monitor import LinkMonitor
from laila.promises.nodes import (
    NODE_LOCKS,
    durable_pool,
    inventories,
    laila_system,
    peer_names,
    surroundings,
)
from laila.promises.services import given_addresses, runs_node
from laila.promises.summary import summarize
from laila.promises.thresholds import LailaThresholds
from laila.system.display import terminal
from laila.system.files.shipped import PACKAGE, fingerprint_of
from laila.system.grouping import grouped
from laila.system.runtime.concurrency import in_parallel, wait_until
from laila.system.tables import build
from laila.version import full_version

UNSAFE = "the volume is UNSAFE, and stores refuse to work on it"
NEED_SAFE_VOLUME = frozenset({"shared", "agents"})
"""The kinds of clients that refuse to work on an UNSAFE volume."""
PATIENT = "patient"
"""The variant of a `replicas` program whose operations wait until a step's fault is healed."""
_EXIT_DELAY = 2.0
"""Seconds that a driver may take to notice that a node has exited."""
_USUALLY_READY_WITHIN = 5.0
_STUCK_AFTER = 10.0
"""Seconds in which nodes that have everything they need get ready, even on a busy machine."""
_PATIENT_FOR = 2.0
"""Seconds of a wait after which the lab begins to ask whether anything is still starting."""


class LailaSession(SystemSession):
    """The state shared by laila's steps, including the parts of the lab's context that they need."""

    thresholds: LailaThresholds

    def __init__(self, context: StepContext, thresholds: LailaThresholds) -> None:
        super().__init__(context.driver, thresholds)
        self.context = context
        self.names = context.topology.system_names
        self.history = context.history
        self.rng = context.rng
        self.set_status = context.set_status
        self.fail = context.fail
        self.fail_on = context.fail_on
        self.links = LinkMonitor(context.history, self.topology.all_names)
        self.clients: dict[str, ProgramClient] = {}
        """The client of each node's memory."""
        self.applications: dict[tuple[str, str], ProgramClient] = {}
        """The clients that run apart from the nodes, by the origin of their entrance, and whose volumes they have."""
        self._starting: dict[tuple[str, str], threading.Lock] = defaultdict(threading.Lock)
        self.limits: dict[str, NodeLimits] = {}
        """The limits that the deployment sets for each node, as far as the lab has raised them."""
        self.findings: dict[str, Any] = {}
        """What the steps have measured, as JSON for the report."""
        self.remarks: list[str] = []
        """The sentences, without their periods, that steps add to an ok verdict."""
        self.not_covered: list[str] = []
        """What the steps could not show, each as the end of a sentence."""
        self.services_up_at = 0.0
        """When all services of a deployment were first up, on the monotonic clock."""
        self.victim = ""
        """The node that was killed under load."""
        self.acknowledged: dict[str, str] = {}
        """The fingerprint of each write that the victim acknowledged, by id."""
        self.uses_volumes = False
        """Whether this session may have written to a shared volume. One that only waits for a node has not."""
        self._volume_is_unsafe = False

    @property
    def topology(self) -> Topology:
        """The topology without its applications, which laila's steps and clients leave alone."""
        return self.driver.topology.without_applications()

    def each[T](self, work: Callable[[str], T], names: Sequence[str] = ()) -> dict[str, T]:
        """Run `work` for these nodes in parallel; by default for all of laila's."""
        return self.context.each(work, names or self.names)

    def _is_application(self, node: str) -> bool:
        return self.driver.topology.node(node).application

    # -- called by the lab

    def survey(self) -> None:
        """Ask every node for its inventory, and continue with the topology that follows from the answers."""
        salt = secrets.token_hex(16)

        def ask(node: str) -> Inventory:
            answer = self.clients[node].client.must(
                "inventory", salt=salt, timeout=self.thresholds.ready_within
            )
            return build(Inventory, answer, f"the inventory of {node}", others=True)

        names_before = peer_names(self.topology)
        answers = self.each(ask)
        known = None if self._deployment is None else self._surroundings(self._deployment, answers)
        self.driver.topology = laila_system(self.topology).surveyed(self.driver.topology, answers, known)
        if peer_names(self.topology) != names_before:
            self.each(self.detach)
            self.each(self.join)

    @property
    def _deployment(self) -> Deployment | None:
        if not laila_system(self.topology).is_deployment or unsupported_reason(self.driver, Deployment):
            return None
        return self.driver.require(Deployment)

    def _surroundings(self, deployment: Deployment, nodes: Mapping[str, Inventory]) -> Surroundings:
        outside = {
            name: pool
            for node, inventory in nodes.items()
            for name, pool in inventory.pools.items()
            if pool.hosts and not self._is_in_copy(deployment, node, name, pool.hosts)
        }
        may_write = uses_real_storage(self.topology)
        if may_write:
            entries = f"entries whose nicknames begin with {self.key_prefix.removesuffix('-')}"
            places = (
                f"the pool {name} at {','.join(pool.hosts)} ({entries})" for name, pool in outside.items()
            )
            note_written(self.driver, places)
        applications = tuple(one for one in deployment.applications() if not runs_node(one))
        return replace(
            surroundings(self.topology),
            applications=applications,
            storage={node: deployment.storage(node) for node in nodes},
            entrances=entrances_of(deployment, applications, nodes),
            spared_pools=() if may_write else tuple(outside),
        )

    def _is_in_copy(self, deployment: Deployment, node: str, pool: str, hosts: Sequence[str]) -> bool:
        """Whether the server of a node's pool ends with the run. A proxy in the copy may lead to one that does not."""
        if not all(map(deployment.is_inside, hosts)):
            return False
        identity = wait_until(
            lambda: self.op(node, "identify", pool=pool),
            self.thresholds.ready_within,
            interval=0.5,
            done=lambda outcome: outcome.ok,
        )
        if not identity.ok:
            raise LabError(f"{node} cannot use its pool {pool}: {identity}")
        if ip := identity.result["server_ip"]:  # through a tunnel, that is loopback
            return deployment.is_inside(ip)
        return all(deployment.is_inside(host, with_volume=True) for host in hosts)

    def wait_started(self, node: str) -> None:
        if self._is_application(node):
            super().wait_ready(node)
        else:
            self.join(node)  # faster than the health check of a container

    def wait_ready(self, node: str) -> None:
        if self._is_application(node) or not self._soon_says_ready(node):
            self.driver.wait_ready(node, self.thresholds.ready_within)
        if not self._is_application(node):
            self._ensure_client(node)

    def _ensure_client(self, node: str) -> None:
        program = self.clients.get(node)
        if program is None or not program.client.call("ping").ok:  # a client usually survives a pause
            self.join(node)

    def _soon_says_ready(self, node: str) -> bool:
        """Ask a compose project's node itself. Its next health check may be far off, and no traffic waits for that."""
        if self._deployment is None or not isinstance(self.topology.source, ComposeSpec):
            return False

        def is_ready() -> bool:
            answer = self.clients[node].client.call("status")
            return answer.ok and answer.result["status"]["ready"]

        try:
            self._ensure_client(node)
        except LabError:  # it has exited, and the driver knows its restart policy
            return False
        return wait_until(is_ready, _USUALLY_READY_WITHIN, interval=0.1)

    def attach(self, nodes: Sequence[str], *, healthy: bool) -> None:
        if own := [node for node in nodes if node in self.names]:
            self.each(self.join, own)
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
        number = client_id.number if kind in ("locks", NODE_LOCKS) else 0
        return self.programs.for_workload(client_id.node, kind, number)

    def open_program(self, key: ProgramKey) -> RemoteClient:
        if self._is_application(key.node):
            raise LabError(
                f"laila's workloads run on its own nodes, and {key.node} is an application; change `clients_on`"
            )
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
        not_covered = list(self.not_covered)
        if self._deployment is not None and self.topology.source.borrowed:
            not_covered.append(
                "your services, new containers and a reboot, because the lab works on running nodes"
            )
        if inactive := surroundings(self.topology).files.inactive_services:
            not_covered.append(f"the services of inactive profiles ({', '.join(inactive)})")
        gaps = [f"Not covered: {gap}" for gap in dict.fromkeys(not_covered)]
        return replace(summary, caveat=".\n".join([*self.remarks, *self._other_builds(), *gaps]))

    def causes(self) -> list[str]:
        hints = []
        if (deployment := self._deployment) is not None:
            hints = [hint for node in self.names for hint in deployment.hints(node)]
        return [
            *super().causes(),
            *dict.fromkeys(hints),
            *self._other_builds(),
        ]

    def _other_builds(self) -> list[str]:
        """Say which nodes do not run the installed package, as with an image from before an upgrade."""
        installed = fingerprint_of([PACKAGE])
        known = inventories(self.topology)
        nodes = grouped(
            (one.version, node) for node, one in known.items() if one.fingerprint not in ("", installed)
        )
        return [
            f"The laila on {', '.join(names)} ({version}) has other code than the installed package "
            f"({full_version()}). To check that one, build the nodes' image with `laila lab image node`"
            for version, names in nodes.items()
        ]

    def close(self) -> None:
        super().close()
        if laila_system(self.topology).is_deployment:
            self._clean_volumes()
        in_parallel(self.detach, self.clients)
        for program in self.applications.values():
            program.client.close()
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
    def key_prefix(self) -> str:
        """The beginning of the names of everything that steps write to shared storage."""
        return terminal.key_prefix(self.driver.run.run_id, "")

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

    @cached_property
    def places(self) -> Places:
        return Places(self.driver)

    @cached_property
    def witness(self) -> Witness:
        """What the places of a deployment have acknowledged."""
        return Witness(self, self.places)

    def application(self, entrance: Entrance) -> ProgramClient:
        """Return the client that runs where an application does, and start it if necessary. Raises LabError."""
        key = entrance.origin, entrance.copy if entrance.has_volumes else ""
        with self._starting[key]:
            former = self.applications.get(key)
            if former is None or former.gone:
                if former is not None:
                    former.client.close(0.1)
                channel = self.driver.require(Deployment).open_application(entrance, command("application"))
                client = RemoteClient(channel, self.names[0])
                self.applications[key] = ProgramClient(client, name="application")
                client.handshake(f"the client in {entrance.origin}", START_TIMEOUT)
            return self.applications[key]

    def wait_for_start[T](
        self, probe: Callable[[], T], timeout: float, *, done: Callable[[T], object], interval: float = 0.1
    ) -> T:
        """Like `wait_until`, but give up early if nothing that the nodes may need is still starting."""
        deployment = self._deployment
        clients = [one for one in surroundings(self.topology).applications if any(given_addresses(one))]
        began = time.monotonic()
        at_rest_since = began

        def is_over(result: T) -> bool:
            nonlocal at_rest_since
            if done(result):
                return True
            if deployment is None or time.monotonic() < began + _PATIENT_FOR:
                return False
            asked = time.monotonic()
            if not deployment.is_at_rest(but=clients):
                at_rest_since = time.monotonic()
            return asked > at_rest_since + _STUCK_AFTER

        return wait_until(probe, timeout, interval=interval, done=is_over)

    def fault_context(self) -> FaultContext:
        """Return the context for faults that a step injects with their proofs."""
        return aimed_faults(self.context, progress=self.set_status, proof_timeout=self.thresholds.heal_within)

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
        if isinstance(client, str) and client not in self.clients:
            raise LabError(f"{client} cannot be asked, because it has not come back after an earlier step")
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
        if not outcome.ok:
            name = client if isinstance(client, str) else client.name
            at = fields.get("at")
            self.fail(f"{op} by {name}{f' on {at}' if at else ''} failed: {outcome}")
        return outcome.result

    def join(self, name: str) -> None:
        """Connect a client to a node that was just started, and monitor the node's links from now on.

        Raises LabError with the cause that the node or its driver gives.
        """
        timeout = self.thresholds.ready_within
        runs = self.context.is_running
        try:
            self._raise_limits(name, has_started=False)
            argv = command("node", wait=f"{timeout:g}", **common_options(self.topology))
            client = RemoteClient(self.driver.open(name, argv), name)
            client.handshake(f"the client on {name}", timeout + START_TIMEOUT, wanted=lambda: runs(name))
            self._raise_limits(name, has_started=True)
        except LabError as error:
            raise LabError(self._why_not_joined(name, error)) from error
        former = self.clients.get(name)
        self.clients[name] = ProgramClient(client, name=name)
        if former is not None:  # the client of the node's previous run
            former.client.close(0.1)
        self.links.follow(client)

    def _why_not_joined(self, name: str, error: LabError) -> str:
        # The node may be exiting for the reason that has ended its client.
        if not wait_until(lambda: not self.context.is_running(name), _EXIT_DELAY):
            return f"{error}; {name} says: {_last_words(self.driver.logs(name))}"
        if cause := self.lack_of_memory():
            return cause
        code = None
        with suppress(LabError):  # it has just been restarted
            code = self.driver.exit_status(name).code
        how = "" if code is None else f" (exit code {code})"
        return f"{name} exited right after it started: {_last_words(self.driver.logs(name))}{how}"

    def _raise_limits(self, name: str, *, has_started: bool) -> None:
        if (deployment := self._deployment) is not None:
            limits = deployment.raise_limits(name, has_started=has_started)
            if has_started and name in self.names:
                self.limits[name] = limits

    def wait_for_links(
        self, timeout: float, since: str = "", node: str = "", *, is_start: bool = False
    ) -> None:
        """Wait until all directed links are up, or those of one node; the step fails if they do not come up.

        `since` ends the message: it names the event after which they should have come up. If it `is_start`,
        the wait is that of `wait_for_start`.
        """
        links = [link for link in self.topology.directed_links() if not node or node in link]

        def down() -> list[tuple[str, str]]:
            down = [link for link in links if not self.links.up(*link)]
            if down:
                self.set_status(f"{len(links) - len(down)} of {len(links)} links are up")
            return down

        began = time.monotonic()
        wait = self.wait_for_start if is_start else wait_until
        missing = [
            f"{a} does not see {b}{self._link_error(a, b)}"
            for a, b in wait(down, timeout, interval=0.02, done=operator.not_)
        ]
        count = f"{len(missing)} of {len(links)} directed links"
        if missing:
            waited = min(timeout, round(time.monotonic() - began))
            self.fail(f"{count} did not come up within {waited:g} s{since}: {missing[0]}", missing)

    def _link_error(self, node: str, peer: str) -> str:
        """Return what a node's status says about its link to a peer as the end of a sentence, or ''."""
        if node not in self.clients or not (answer := self.clients[node].client.call("status")).ok:
            return ""
        address = self.driver.peer_address(peer, seen_from=node)
        failing = [dialer for dialer in answer.result["status"]["dialers"] if dialer["state"] != "up"]
        failing.sort(key=lambda dialer: dialer["address"] != address)
        if errors := [dialer["last_error"] for dialer in failing if dialer["last_error"]]:
            return f"; it says: {errors[0]}"
        return "" if answer.result["status"]["dialers"] else "; it dials nobody (LAILA_PEERS)"


def _last_words(log: bytes) -> str:
    """Return the most telling lines of a node's log: its hints about settings, and the error that has ended it."""
    messages = []
    for line in log.decode("utf-8", "replace").splitlines():
        record = None
        with suppress(ValueError):
            record = json.loads(line)
        if not isinstance(record, dict):
            messages.append(line)
        elif record.get("level") in ("error", "critical") or "did you mean" in str(record.get("event")):
            messages.append(": ".join(str(record[key]) for key in ("event", "error") if key in record))
    hints = [message for message in messages if "did you mean" in message]
    return "; ".join(dict.fromkeys((*hints, *messages[-1:]))) or "no error"
