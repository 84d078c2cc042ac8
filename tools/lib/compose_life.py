"""The truth of `tools/compare-compose`: what plain Compose makes of a project, through a deployment's whole life.

The project starts, has its services restarted, goes down and up, and reboots after a power cut. After each event all
its services must be up and stay up, and the two copies of the application must sell the next tickets: 1, 2, 3 and so
on, with none repeated or skipped. Nothing here may use the lab's code, because the lab is judged by it.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from graphlib import TopologicalSorter

from compose_project import SHARED, Project, Table, last_line

START_BOUND = 75
"""Seconds for all services to come up, on a busy machine."""
SALE_BOUND = 20
"""Seconds for which a copy may refuse to sell, as during an election."""
QUIET = 3
"""Seconds after an event in which no service may exit."""
CRASH_LOOP = 3
"""A service that is restarted so often, although it has nothing to wait for, will not come up."""

_HOLD = """
import sys, laila.locks
with laila.locks.connect(sys.argv[1]).lock("held").hold(timeout=5):
    print("held", flush=True)
    sys.stdin.read()
"""
_TRY = """
import sys, laila.locks
print("granted" if laila.locks.connect(sys.argv[1]).lock("held").try_acquire() else "refused")
"""


class Broken(Exception):
    """The project has failed its owner."""


@dataclass(frozen=True)
class Container:
    details: Table
    """The output of `docker inspect`."""

    @property
    def name(self) -> str:
        return str(self.details["Name"]).lstrip("/")

    @property
    def service(self) -> str:
        return str(self.details["Config"]["Labels"]["com.docker.compose.service"])

    @property
    def status(self) -> str:
        return str(self.details["State"]["Status"])

    @property
    def started_at(self) -> str:
        return str(self.details["State"]["StartedAt"])

    @property
    def restarts(self) -> int:
        return int(self.details["RestartCount"])

    @property
    def is_up(self) -> bool:
        health = self.details["State"].get("Health") or {"Status": "healthy"}
        return self.status == "running" and health["Status"] == "healthy"

    @property
    def has_policy(self) -> bool:
        return self.details["HostConfig"]["RestartPolicy"]["Name"] not in ("", "no")

    @property
    def has_fixed_address(self) -> bool:
        networks = self.details["NetworkSettings"]["Networks"].values()
        return any((network["IPAMConfig"] or {}).get("IPv4Address") for network in networks)


def live(project: Project, sold: int = 0) -> str:
    """Return how a project breaks in its life; empty if it is sound. `sold` tickets were sold before."""
    life = _Life(project, project.table, sold)
    for name, event in (
        ("first start" if project.deployed is None else "start on the old volumes", life.up),
        ("restart", life.restart),
        ("down and up", life.down_and_up),
        ("reboot", life.reboot),
    ):
        try:
            event()
            life.verify()
        except Broken as error:
            return f"{name}: {error}"
    return ""


def deploy_earlier_version(project: Project) -> int:
    """Leave the volumes of `project.deployed`, if there is such a version, and return how many tickets it sold."""
    if project.deployed is None:
        return 0
    life = _Life(project, project.deployed, 0)
    life.up()
    life.sell()
    life.down()
    project.write(project.table)
    return life.sold


class _Life:
    def __init__(self, project: Project, table: Table, sold: int) -> None:
        project.write(table)
        self.sold = sold
        self._project = project
        self._services: dict[str, Table] = table["services"]
        self._one_shots = {
            name
            for service in self._services.values()
            for name, how in _dependencies(service).items()
            if how["condition"] == "service_completed_successfully"
        }

    def up(self) -> None:
        argv = [
            "docker",
            "compose",
            "--progress",
            "quiet",
            "up",
            "--wait",
            "--wait-timeout",
            str(START_BOUND),
        ]
        deadline = time.monotonic() + 2 * START_BOUND
        with subprocess.Popen(
            argv, cwd=self._project.directory, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True
        ) as compose:
            try:
                while (errors := _errors_at_exit(compose, timeout=4)) is None:
                    for container in self._containers():
                        if container.restarts >= 2 * CRASH_LOOP:
                            raise self._blame(container, "keeps restarting")
                    if time.monotonic() > deadline:
                        raise Broken("`up --wait` does not end")
            finally:
                compose.terminate()
        if compose.returncode:
            cause = last_line(subprocess.CompletedProcess(argv, compose.returncode, "", errors))
            for container in self._containers():
                if container.restarts or (
                    container.status == "exited" and container.details["State"]["ExitCode"]
                ):
                    raise self._blame(container, f"has exited ({cause})")
            raise Broken(cause)

    def down(self) -> None:
        for container in self._containers():
            names = [mount.get("Name", "") for mount in container.details["Mounts"]]
            self._project.anonymous_volumes += [name for name in names if re.fullmatch("[0-9a-f]{64}", name)]
        self._docker("compose", "--progress", "quiet", "down", "--timeout", "1")

    def down_and_up(self) -> None:
        self.down()
        self.up()

    def restart(self) -> None:
        """Restart all services but the nodes, and run the one-shots again, while a node holds a lock."""
        containers = [one for one in self._containers() if one.service not in self._project.nodes]
        with self._lock_held():
            for layer in self._layers():
                due = [one for one in containers if one.service in layer]
                if not due:
                    continue
                self._docker("restart", "--timeout", "1", *(one.name for one in due))
                for one in due:
                    if one.service in self._one_shots and self._docker("wait", one.name).strip() != "0":
                        raise self._blame(one, "fails when it runs again")
                self._await([one for one in due if one.service not in self._one_shots])
            self._await(self._daemons())

    def reboot(self) -> None:
        containers = self._daemons()
        returning = [one for one in containers if one.has_policy]
        left = [one for one in containers if not one.has_policy]
        if returning:
            needed = set(self._project.nodes)
            for one in returning:
                dependencies = _dependencies(self._services[one.service])
                needed |= {name for name, how in dependencies.items() if how.get("required", True)}
            if missing := sorted(needed & {one.service for one in left}):
                raise Broken(f"other services return, but not {', '.join(missing)}")
        self._docker("kill", *(one.name for one in containers))
        if not returning:
            self.up()
            return
        for one in self._in_unlucky_order(returning):
            self._docker("start", one.name)
        self._await(returning)
        for layer in self._layers():
            if due := [one for one in left if one.service in layer]:
                self._docker("start", *(one.name for one in due))
                self._await(due)

    def verify(self) -> None:
        """Sell tickets, and see that no service exits in the meantime."""
        before = {one.name: one.started_at for one in self._daemons()}
        quiet_until = time.monotonic() + QUIET
        self.sell()
        time.sleep(max(0, quiet_until - time.monotonic()))
        for one in self._daemons():
            if one.status != "running" or one.started_at != before[one.name]:
                raise self._blame(one, "does not stay up")

    def sell(self) -> None:
        """Buy from each copy in turn, and then from both at once."""
        copies = [one for one in self._containers() if one.service.startswith("tickets")]
        with ThreadPoolExecutor(len(copies)) as threads:
            for together in (*([one] for one in copies), copies, copies):
                sales = list(threads.map(self._buy, together))
                tickets = sorted(ticket for ticket, _ in sales)
                # A request that failed may have used up a number.
                highest = self.sold + sum(attempts for _, attempts in sales)
                if len(set(tickets)) < len(tickets) or tickets[0] <= self.sold or tickets[-1] > highest:
                    raise Broken(f"after ticket {self.sold}, the application sold {tickets}")
                self.sold = tickets[-1]

    def _buy(self, copy: Container) -> tuple[int, int]:
        """Return a ticket, and the number of requests that it took."""
        published = copy.details["NetworkSettings"]["Ports"].get("8000/tcp")
        if not published:
            raise self._blame(copy, "has no published port")
        deadline = time.monotonic() + SALE_BOUND
        attempts = 0
        while True:
            attempts += 1
            connection = http.client.HTTPConnection("127.0.0.1", int(published[0]["HostPort"]), timeout=40)
            try:
                connection.request("POST", "/")
                response = connection.getresponse()
                answer = response.read().decode().strip()
                if response.status == http.HTTPStatus.OK:
                    return int(answer), attempts
            except (OSError, http.client.HTTPException) as error:
                answer = repr(error)
            finally:
                connection.close()
            if time.monotonic() > deadline:
                raise Broken(f"{copy.service} sells no ticket: {answer[:300]}")
            time.sleep(2)

    @contextlib.contextmanager
    def _lock_held(self) -> Iterator[None]:
        if self._project.topology != SHARED:
            yield
            return
        nodes = {one.service: one.name for one in self._containers()}
        directory = self._project.lock_directory
        argv = ["docker", "exec", "--interactive", nodes["node1"], "python3", "-c", _HOLD, directory]
        pipe = subprocess.PIPE
        with subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as holder:
            assert holder.stdout
            assert holder.stderr
            if not holder.stdout.readline():
                raise Broken(f"node1 cannot take a lock: {holder.stderr.read().strip()[-300:]}")
            yield
            if self._docker("exec", nodes["node2"], "python3", "-c", _TRY, directory).strip() != "refused":
                raise Broken("node2 was granted the lock that node1 holds")

    def _await(self, containers: list[Container]) -> None:
        """Wait until the containers are up. Restarts count only while no other container is still starting."""
        deadline = time.monotonic() + START_BOUND
        excused = {one.name: 0 for one in containers}
        while containers:
            time.sleep(1.5)
            waiting = [one for one in self._inspect(list(excused)) if not one.is_up]
            if not waiting:
                return
            is_another_starting = any(not one.restarts for one in waiting)
            for one in waiting:
                if one.status == "exited":
                    raise self._blame(one, "has exited")
                if is_another_starting:
                    excused[one.name] = one.restarts
                elif one.restarts >= excused[one.name] + CRASH_LOOP + 1:
                    raise self._blame(one, "keeps restarting")
            if time.monotonic() > deadline:
                raise self._blame(max(waiting, key=lambda one: one.restarts), "does not come up")

    def _layers(self) -> Iterator[tuple[str, ...]]:
        """Yield the services in groups, each of which depends only on earlier ones."""
        sorter = TopologicalSorter({name: _dependencies(one) for name, one in self._services.items()})
        sorter.prepare()
        while layer := sorter.get_ready():
            yield layer
            sorter.done(*layer)

    def _in_unlucky_order(self, containers: list[Container]) -> list[Container]:
        depth = {name: number for number, layer in enumerate(self._layers()) for name in layer}

        def turn(one: Container) -> tuple[bool, bool, int, str]:
            is_guest = bool(_network_owner(self._services[one.service]))
            return is_guest, one.has_fixed_address, -depth[one.service], one.name

        return sorted(containers, key=turn)

    def _daemons(self) -> list[Container]:
        return [one for one in self._containers() if one.service not in self._one_shots]

    def _containers(self) -> list[Container]:
        return self._inspect(self._project.find("container", "--all"))

    def _inspect(self, names: list[str]) -> list[Container]:
        found = json.loads(self._project.run("docker", "container", "inspect", *names).stdout or "[]")
        return sorted(map(Container, found), key=lambda one: one.name)

    def _docker(self, *arguments: str) -> str:
        done = self._project.run("docker", *arguments)
        if done.returncode:
            raise Broken(f"`docker {arguments[0]}` fails: {' '.join(done.stderr.split())[-300:]}")
        return done.stdout

    def _blame(self, container: Container, what: str) -> Broken:
        log = self._project.run("docker", "logs", "--tail", "2", container.name)
        return Broken(f"{container.service} {what}: {' '.join((log.stdout + log.stderr).split())[-300:]}")


def _errors_at_exit(process: subprocess.Popen[str], timeout: float) -> str | None:
    try:
        return process.communicate(timeout=timeout)[1]
    except subprocess.TimeoutExpired:
        return None


def _network_owner(service: Table) -> str:
    kind, _, name = str(service.get("network_mode", "")).partition(":")
    return name if kind == "service" else ""


def _dependencies(service: Table) -> dict[str, Table]:
    """Return what Compose starts before a service, with the settings of `depends_on`."""
    implied = [link.partition(":")[0] for link in service.get("links", [])]
    if owner := _network_owner(service):
        implied.append(owner)
    declared: dict[str, Table] = service.get("depends_on", {})
    return {name: {"condition": "service_started"} for name in implied} | declared
