"""The projects that `tools/compare-compose` edits: the example of `laila init`, on each of the three topologies."""

from __future__ import annotations

import copy
import json
import os
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

Table = dict[str, Any]

ROOT = Path(__file__).resolve().parents[2]
TAG = os.environ.get("LAILA_IMAGE_TAG", "dev")
IMAGE = f"laila-node:{TAG}"
DATABASE_IMAGE = "laila-compare-postgres:17"
TIMEOUT = 600
"""Timeout for one command, in seconds."""

REPLICATED, SHARED, STATELESS = TOPOLOGIES = ("replicated", "shared-volume", "stateless")
STATE = "/var/lib/laila"
DATABASE_STATE = "/var/lib/postgresql/data"

_SHARED_APPLICATION = """
import os, time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import laila
import laila.locks

store = laila.connect()
locks = laila.locks.connect(os.environ["LAILA_LOCKS"])


def sell_ticket():
    # Only the lock protects the counter, and the pause is long enough to show copies that do not exclude each other.
    with locks.lock("tickets").hold(timeout=5):
        ticket = store.update("last-ticket", lambda last: last, default=0, timeout=5).data + 1
        time.sleep(0.4)
        return store.update("last-ticket", lambda last: ticket, default=0, timeout=5).data


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        try:
            status, value = 200, sell_ticket()
        except Exception as error:
            status, value = 503, error
        body = f"{value}\\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("0.0.0.0", 8000), Handler).serve_forever()
"""


@dataclass
class Project:
    name: str
    """It also begins all other names that must be unique on the engine."""
    seed: int
    topology: str
    directory: Path
    table: Table
    deployed: Table | None = None
    """An earlier version of `table`, which has run and left its volumes."""
    external: list[tuple[str, str]] = field(default_factory=list)
    """The kind and the name of each volume and network that must exist before the project starts."""
    anonymous_volumes: list[str] = field(default_factory=list)
    """Those that `down` has left behind. No label leads to them."""
    lock_directory: str = "/mnt/shared/locks"
    """Where the nodes see the locks of the shared volume."""

    @property
    def services(self) -> dict[str, Table]:
        services: dict[str, Table] = self.table["services"]
        return services

    @property
    def nodes(self) -> list[str]:
        return [name for name in self.services if name.startswith("node")]

    @property
    def application(self) -> Table:
        return self.services["tickets"]

    @property
    def subnet(self) -> str:
        """The first three numbers of a subnet in 10.200.0.0/13 that no neighbouring seed has."""
        high, low = divmod(self.seed % 2048, 256)
        return f"10.{200 + high}.{low}"

    @property
    def port(self) -> int:
        """The first of two host ports that no neighbouring seed has, below those that the engine hands out."""
        return 20_000 + self.seed % 5000 * 2

    def deploy(self) -> None:
        """Declare that the project has run as it is now. Further changes must start on its volumes."""
        self.deployed = copy.deepcopy(self.table)

    def add_service(self, name: str, script: str = "sleep 3600", **settings: Any) -> Table:
        """Add a service that has nothing to do with laila."""
        self.services[name] = {
            "image": IMAGE,
            "entrypoint": shell(script),
            "init": True,
            "networks": {"default": None},
            "healthcheck": health_check("true"),
            **settings,
        }
        return self.services[name]

    def add_daemon(self, name: str, script: str, **settings: Any) -> Table:
        """Add a service that returns after a reboot."""
        return self.add_service(name, script, **{"restart": "unless-stopped", **settings})

    def add_one_shot(self, name: str, script: str, before: list[str], **settings: Any) -> Table:
        """Add a service that runs as root, and that must have ended before the services in `before` start."""
        for other in before:
            self.depend(other, name, "service_completed_successfully")
        return self.add_service(name, script, **{"user": "0:0", "healthcheck": {"disable": True}, **settings})

    def add_volume(self, name: str, target: str, **settings: Any) -> Table:
        """Declare a volume, and return a mount of it."""
        self.table["volumes"][name] = settings
        return mount(name, target)

    def depend(self, name: str, on: str, condition: str = "service_healthy") -> None:
        self.services[name].setdefault("depends_on", {})[on] = {"condition": condition}

    def run_first(self, name: str, script: str) -> None:
        """Give a node or the application an entrypoint that runs `script`, and goes on if that succeeds."""
        program = "laila node" if name in self.nodes else "python3 /app/tickets.py"
        self.services[name] |= {"entrypoint": shell(f"set -e; {script}; exec {program}"), "command": []}

    def split_application(self) -> Table:
        """Make the second copy of the application a service of its own, `tickets-b`, and return that."""
        self.application["deploy"]["replicas"] = 1
        self.services["tickets-b"] = copy.deepcopy(self.application)
        return self.services["tickets-b"]

    def write(self, table: Table) -> None:
        (self.directory / "compose.yaml").write_text(json.dumps(table, indent=1))

    def run(self, *argv: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            argv,
            cwd=self.directory,
            env={**os.environ, "LAILA_IMAGE": IMAGE},
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )

    def find(self, resource: str, *options: str) -> list[str]:
        """Return the project's containers, networks, volumes or images."""
        label = f"label=com.docker.compose.project={self.name}"
        return self.run("docker", resource, "ls", "--quiet", "--filter", label, *options).stdout.split()


Edit = Callable[[Project, Random], str]
"""Changes a project, and describes the change."""


@dataclass(frozen=True)
class Kind:
    edit: Edit
    topologies: tuple[str, ...]


class Kinds(dict[str, Kind]):
    """Kinds of edits, by name."""

    def on(self, *topologies: str) -> Callable[[Edit], Edit]:
        """Return a decorator that adds a kind for these topologies, or else for all."""

        def add(edit: Edit) -> Edit:
            self[edit.__name__] = Kind(edit, topologies or TOPOLOGIES)
            return edit

        return add


def shell(script: str) -> list[str]:
    return ["sh", "-c", script.replace("$", "$$")]


def mount(source: str, target: str, **settings: Any) -> Table:
    return {"type": "volume", "source": source, "target": target, **settings}


def health_check(*command: str) -> Table:
    """Return a check that notices a start soon, and then costs little."""
    return {"test": ["CMD", *command], "interval": "10s", "start_period": "60s", "start_interval": "1s"}


def listens(port: int) -> Table:
    return health_check("python3", "-ISc", f"import _socket; _socket.socket().connect(('127.0.0.1', {port}))")


def last_line(done: subprocess.CompletedProcess[str]) -> str:
    return (done.stderr.strip().splitlines() or [f"exit code {done.returncode}"])[-1][:300]


class Bases:
    """The unedited projects. Their files are made once, in `directory`, and copied for each edit."""

    def __init__(self, directory: Path, laila: str) -> None:
        self._directory = directory
        subprocess.run([laila, "init", directory], check=True, stdout=subprocess.DEVNULL)
        for name in ("replicated.yaml", "shared-volume.yaml", "stateless.yaml"):
            shutil.copy(ROOT / "compose" / name, directory / "laila-cluster")
        (directory / "laila-cluster/server.txt").write_text("postgresql://laila:laila@db/laila\n")
        (directory / "lab.toml").write_text('compose = "compose.yaml"\npromises = []\n')
        self._tables = {REPLICATED: self._read("compose.yaml")}
        application = self._tables[REPLICATED]["services"]["tickets"]
        application |= {
            "image": IMAGE,
            "entrypoint": ["python3", "/app/tickets.py"],
            "healthcheck": listens(8000),
            "volumes": [
                {"type": "bind", "source": "./tickets.py", "target": "/app/tickets.py", "read_only": True}
            ],
        }
        for topology in (SHARED, STATELESS):
            table = self._tables[topology] = self._read(f"laila-cluster/{topology}.yaml")
            table["services"]["tickets"] = copy.deepcopy(application)

    def create(self, name: str, seed: int, topology: str, directory: Path) -> Project:
        shutil.rmtree(directory, ignore_errors=True)
        shutil.copytree(self._directory, directory)
        project = Project(
            name, seed, topology, directory, {**copy.deepcopy(self._tables[topology]), "name": name}
        )
        for node in project.nodes:
            project.services[node]["healthcheck"] |= {"start_period": "60s", "start_interval": "1s"}
            project.services[node]["networks"] = {"peers": {"aliases": ["laila"]}}
        if topology == SHARED:
            _count_on_the_shared_volume(project)
        elif topology == STATELESS:
            _add_database(project)
        return project

    def _read(self, file: str) -> Table:
        """Return a compose file as one table, with nothing in it that belongs to one name or directory."""
        argv = [
            "docker",
            "compose",
            "-p",
            "base",
            "-f",
            str(self._directory / file),
            "config",
            "--format",
            "json",
        ]
        text = subprocess.check_output(argv, env={**os.environ, "LAILA_IMAGE": IMAGE}, text=True)
        table: Table = json.loads(text.replace(str(self._directory), "."))
        table = {key: table.get(key, {}) for key in ("services", "networks", "volumes", "secrets")}
        table["networks"].setdefault("default", {})
        for section in ("networks", "volumes", "secrets"):
            for resource in table[section].values():
                resource.pop("name", None)
        for service in table["services"].values():
            service.pop("build", None)
        for credential in ("tickets", "write"):
            source = {"file": f"./laila-cluster/{credential}-credential.txt"}
            table["secrets"][f"laila_{credential}_credential"] = source
        return table


def _count_on_the_shared_volume(project: Project) -> None:
    (project.directory / "tickets.py").write_text(_SHARED_APPLICATION.lstrip())
    project.application["volumes"].append(mount("shared", "/mnt/shared"))
    project.application["secrets"] = [{"source": "laila_write_credential", "target": "laila_secret"}]
    project.application["environment"] |= {
        "LAILA_STORE": "/mnt/shared/tickets",
        "LAILA_LOCKS": project.lock_directory,
    }


def _add_database(project: Project) -> None:
    project.services["db"] = {
        "image": DATABASE_IMAGE,
        "restart": "unless-stopped",
        "networks": {"peers": None},
        "environment": {"POSTGRES_PASSWORD": "laila"},
        "volumes": [project.add_volume("db", DATABASE_STATE)],
        "healthcheck": health_check("pg_isready", "--quiet", "--host", "127.0.0.1"),
    }
    for node in project.nodes:
        project.depend(node, "db")
