"""The virtual environments and the redis-server that a run needs, created once under `.build/bench/`.

The environments contain an editable install of the checkout, and the libraries that it is compared with.
redis-server is looked up on PATH. If it is missing, and we are root on a Debian-like system, apt installs the package
that contains the program but starts no service.
"""

from __future__ import annotations

import hashlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
BUILD = CHECKOUT / ".build" / "bench"

PEERS = ("Pyro5>=5.15", "rpyc>=6.0", "pyzmq>=26", "redis>=5.0", "numpy>=1.26", "msgpack>=1.1")
REQUIREMENTS = {
    "peers": (*PEERS, "cryptography>=44"),
    "artifacts": ("numpy>=1.26", "msgpack>=1.1", "cryptography>=44"),
    "django": ("django>=5.2", "psycopg[binary]>=3.2"),
    "spirit": ("django-spirit[huey]==0.14.3", "psycopg[binary]>=3.2"),
    "servers": ("procrastinate>=3.10", "psycopg[binary]>=3.2", "boto3", "pytest"),
    "calls": ("grpcio>=1.60", "protobuf>=5", "psycopg[binary]>=3.2", "boto3", "pytest"),
    "locks": ("msgpack>=1.1",),
    "replicas": ("grpcio>=1.60", "numpy>=1.26", "msgpack>=1.1", "cryptography>=44"),
}
SCRIPTS = {
    "data": ("tools/lib/data-packages",),
    "lab": ("tools/lib/venv", "tools/engine start", "tools/image shop", "tools/image applications"),
}
"""The environments that are the checkout's own `.venv`, and the commands that prepare them."""

Say = Callable[[str], None]


class SetupFailed(RuntimeError):
    """A requirement of the run cannot be set up. The message says which, and how to continue without it."""


def python(environment: str) -> str:
    """Return the path of an environment's interpreter."""
    return str((CHECKOUT / ".venv" if environment in SCRIPTS else BUILD / environment) / "bin" / "python")


def ensure(environment: str, say: Say, *, checkout: bool) -> None:
    """Create the environment unless it is up to date, and install the checkout into it if `checkout` is true."""
    folder = BUILD / environment
    BUILD.mkdir(parents=True, exist_ok=True)
    (BUILD / ".gitignore").write_text("*\n")
    if environment in SCRIPTS:
        for command in SCRIPTS[environment]:
            if subprocess.run(command.split(), cwd=CHECKOUT, stdout=sys.stderr).returncode:
                raise SetupFailed(f"{command} failed; see above, or omit the group that needs it")
        return
    wanted = "\n".join((sys.version, *REQUIREMENTS[environment]))
    _once(folder / "stamp-peers", wanted, lambda: _make(environment, say))
    if checkout:
        # `compat` simply adds the checkout to the path; the default import hook slows down startup.
        options = ("--config-settings", "editable_mode=compat", "-e", str(CHECKOUT))
        facts = hashlib.sha256((CHECKOUT / "pyproject.toml").read_bytes()).hexdigest()
        _once(folder / "stamp-checkout", facts, lambda: _install(environment, options, say, "the checkout"))


def _once(marker: Path, wanted: str, act: Callable[[], None]) -> None:
    if not marker.exists() or marker.read_text() != wanted:
        act()
        marker.write_text(wanted)


def _make(environment: str, say: Say) -> None:
    say(f"creating the environment {environment!r}")
    shutil.rmtree(BUILD / environment, ignore_errors=True)
    subprocess.run([sys.executable, "-m", "venv", str(BUILD / environment)], check=True)
    _install(environment, REQUIREMENTS[environment], say, "its packages")


def _install(environment: str, what: tuple[str, ...], say: Say, description: str) -> None:
    say(f"installing {description} into {environment!r}")
    command = [python(environment), "-m", "pip", "install", "-q", "--disable-pip-version-check", *what]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        last = " | ".join(done.stderr.strip().splitlines()[-3:])
        raise SetupFailed(f"pip could not install {description} into {environment!r}: {last}")


def versions(environment: str) -> dict[str, str]:
    """Return the version of each installed package."""
    command = [python(environment), "-m", "pip", "list", "--format=json", "--disable-pip-version-check"]
    listed = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    return {package["name"]: package["version"] for package in listed}


def redis_server(say: Say) -> str:
    """Return the path of redis-server, installing it if necessary. Raises SetupFailed."""
    found = shutil.which("redis-server")
    link = BUILD / "redis-server"
    if found:
        return found
    if not link.exists():
        if os.geteuid() != 0 or not shutil.which("apt-get"):
            raise SetupFailed("redis-server not found: install it, or exclude redis with --only")
        say("installing redis-tools with apt-get")
        _apt("update", "-qq")
        _apt("install", "-y", "-qq", "--no-install-recommends", "redis-tools")
        link.unlink(missing_ok=True)
        # A multi-call binary: it runs as the server when invoked as redis-server.
        link.symlink_to("/usr/bin/redis-check-rdb")
    said = subprocess.run([str(link), "--version"], capture_output=True, text=True).stdout
    if not said.startswith("Redis server"):
        raise SetupFailed(
            "redis-tools does not include the server: install redis-server, or exclude redis with --only"
        )
    return str(link)


def _apt(*arguments: str) -> None:
    command = ["apt-get", "-o", "DPkg::Lock::Timeout=180", *arguments]
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    done = subprocess.run(command, capture_output=True, text=True, env=environment)
    if done.returncode:
        last = " | ".join(done.stderr.strip().splitlines()[-2:])
        raise SetupFailed(f"apt-get {arguments[0]} failed ({last}): install redis-server, or exclude redis")
