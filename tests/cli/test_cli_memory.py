"""No command's memory depends on the size of a value."""

from __future__ import annotations

import contextlib
import filecmp
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import laila
from laila.maif import create_maif
from laila.system.files.mounts import mount_of
from tests.locks.servers import DurablePostgresServer, RedisServer, started
from tests.node.replicated_nodes import address_of, configure, start
from tests.pools.s3_server import shared_server
from tests.support import forked
from tests.support.effort import THOROUGH, amount
from tests.support.running_nodes import Nodes, environment

pytestmark = [pytest.mark.real, pytest.mark.linux, pytest.mark.disk]

SIZE = amount(40, 60) << 20
"""A command must grow by less than this, so it cannot have held the value. The S3 server swaps up to 64 MiB."""
PROGRAM = """
import pathlib, sys, laila.cli.backups, laila.cli.main, laila.net.limits
laila.net.limits.memory = lambda: 128 << 20  # as in a small container
for module in sys.argv.pop(1).split():
    __import__(module)
pathlib.Path("status").write_text(pathlib.Path("/proc/self/status").read_text())
laila.cli.main.program()
"""


def anonymous(status: str) -> int:
    """Return the bytes that the kernel cannot free. A process that has ended has none."""
    return 1024 * sum(map(int, re.findall(r"^RssAnon:\s+(\d+)", status, re.MULTILINE)))


class Shell:
    """Runs commands as in a node's container, where only the state directory is on a disk."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        self.folder = nodes.folder
        self.imports = ""
        (self.folder / "state").mkdir()
        self.variables = {
            "LAILA_SECRET_FILE": str(nodes.secret_file),
            "LAILA_STATE_DIR": str(self.folder / "state"),
            "TMPDIR": "",
        }

    def run(self, line: str, *, stdin: str = os.devnull, fixed: int = 0) -> Path:
        """Run a command, check its memory, and return the file with its output. `fixed` is for large buffers."""
        output = self.folder / "output"
        output.unlink(missing_ok=True)
        peak = 0
        with (self.folder / stdin).open("rb") as source, output.open("wb") as target:
            command = [sys.executable, "-c", PROGRAM, self.imports, *line.split()]
            options = {"cwd": self.folder, "env": environment(self.variables), "stderr": subprocess.PIPE}
            with forked.Forked(command, stdin=source, stdout=target, **options) as process:
                while process.poll() is None:
                    with contextlib.suppress(OSError):
                        peak = max(peak, anonymous(Path(f"/proc/{process.pid}/status").read_text()))
                    time.sleep(0.005)
                assert process.returncode == 0, process.communicate()
        growth = peak - anonymous((self.folder / "status").read_text())
        print(f"{growth >> 20} MiB: laila {line}")
        assert growth < 0.9 * SIZE + fixed, line
        return output

    def start_node(self) -> str:
        node = self.nodes.node("node", "--pools", f"files=filesystem:{self.folder}/files").start().ready()
        self.variables["LAILA_NODE"] = node.address
        return node.address


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[Shell]:
    if mount_of(tmp_path).is_in_memory:
        pytest.skip("the tests' directory is not on a disk")
    with contextlib.closing(Nodes(tmp_path)) as nodes:
        yield Shell(nodes)


@pytest.fixture
def store(shell: Shell, request: pytest.FixtureRequest) -> Iterator[str]:
    kind = request.param
    if kind in ("postgres", "redis"):
        shell.imports = "psycopg redis"
        with contextlib.closing(
            started(DurablePostgresServer if kind == "postgres" else RedisServer)
        ) as server:
            yield server.url
    elif kind == "s3":
        shell.imports = "botocore.session"
        yield shared_server().url.replace("some/prefix", shell.folder.name)
    elif kind == "nodes":
        yield address_of(start(configure(shell.nodes, 2, initial=2)))
    elif kind == "pool of nodes":
        yield f"laila://{shell.start_node()}/files"
    else:
        yield {"directory": "new", "replica": "replicas:new"}.get(kind, f"{kind}:{shell.folder}/new")


def write_backup(shell: Shell, name: str, *, has_entry: bool) -> None:
    artifact = create_maif("model")
    artifact.add_binary(os.urandom(1 << 20) * (SIZE >> 20))
    replicas = [shell.folder / f"{name}-replica"]
    with laila.ReplicatedStore(replicas, secret=shell.nodes.secret) as store:
        store.save("model", artifact)
    if has_entry:
        with laila.ReplicatedPool(replicas) as pool:
            laila.memorize(laila.constant(bytes(SIZE), nickname="weights"), pool=pool).wait()
    shell.run(f"backup create {name} --store replicas:{name}-replica")


@pytest.fixture
def entries(request: pytest.FixtureRequest) -> str:
    """The option of a restore into a `store` that takes no entries."""
    return (
        "--without-entries" if request.node.callspec.params["store"] in ("directory", "pool of nodes") else ""
    )


@pytest.mark.thorough(but=["sqlite"])
@pytest.mark.parametrize(
    "store",
    ["sqlite", "filesystem", "directory", "replica", "nodes", "pool of nodes", "postgres", "redis", "s3"],
    indirect=True,
)
def test_backups(shell: Shell, store: str, entries: str) -> None:
    fixed = 32 << 20 if store.startswith(("s3:", "redis:")) else 0  # for a part of an upload, or a slice
    write_backup(shell, "first", has_entry=THOROUGH)
    shell.run(f"backup restore - --store {store} {entries}", stdin="first", fixed=fixed)
    shell.run(f"backup create - --store {store}", fixed=fixed).rename(shell.folder / "copy")
    assert json.loads(shell.run("backup verify - --json", stdin="copy").read_text())["bytes"] > SIZE


@pytest.mark.thorough
@pytest.mark.parametrize("store", ["sqlite", "directory", "nodes", "pool of nodes"], indirect=True)
def test_a_restore_that_overwrites(shell: Shell, store: str, entries: str) -> None:
    for name in ("first", "second"):
        write_backup(shell, name, has_entry=True)
        shell.run(f"backup restore {name} --overwrite --store {store} {entries}")


@pytest.mark.thorough
@pytest.mark.parametrize("store", ["s3"], indirect=True)
def test_a_backup_in_s3(shell: Shell, store: str) -> None:
    write_backup(shell, "first", has_entry=False)
    shell.run(f"backup create {store} --store replicas:first-replica")
    shell.run(f"backup restore {store} --store new")


@pytest.mark.thorough
def test_commands_on_replicas(shell: Shell) -> None:
    write_backup(shell, "first", has_entry=False)
    for action in ("history model", "verify model", "scrub", "recover", "members add second"):
        shell.run(f"replicas {action} --store first-replica")


def test_a_killed_backup_leaves_none(shell: Shell) -> None:
    with laila.ReplicatedPool([shell.folder / "replica"]) as pool:
        pool["key"] = 1
    die = "import os, laila.backup.dump; laila.backup.dump.Dump.finish = lambda _: os.kill(os.getpid(), 9)"
    command = [
        sys.executable,
        "-c",
        die + PROGRAM,
        "",
        "backup",
        "create",
        "backups/",
        "--store",
        "replicas:replica",
    ]
    assert (
        forked.run(command, cwd=shell.folder, env=environment(shell.variables), timeout=120).returncode == -9
    )
    (left,) = (shell.folder / "backups").iterdir()
    assert re.fullmatch(r"\.\w+\.laila-partial", left.name)


def test_artifact_commands(shell: Shell) -> None:
    artifact = create_maif("writer")
    artifact.add_text("word " * (SIZE // 5))
    artifact.save(shell.folder / "long.maif")
    (item,) = json.loads(shell.run("artifact show long.maif --json --any-signer").read_text())["items"]
    assert (item["bytes"], item["preview"]) == (SIZE // 5 * 5, "word " * 12)


@pytest.mark.thorough(but=["bytes-file", "text-stdin"])
@pytest.mark.parametrize("source", ["file", "stdin"])
@pytest.mark.parametrize("kind", ["bytes", "text", "json"])
def test_memorize_and_remember(shell: Shell, kind: str, source: str) -> None:
    shell.start_node()
    content = json.dumps({"lines": ["word " * 200] * (SIZE // 1000)}) + "\n"
    file = shell.nodes.file("value", content)
    option = "" if kind == "json" else f"--{kind}"
    shell.run(
        f"memorize --nickname value {option} --file {'value' if source == 'file' else '-'}", stdin="value"
    )
    assert filecmp.cmp(file, shell.run(f"remember --nickname value {option and '--bytes'}"), shallow=False)
    assert shell.run("remember --nickname value --json").stat().st_size > SIZE


@pytest.mark.thorough
def test_remember_of_many_arrays(shell: Shell) -> None:
    shell.imports = "numpy"
    with laila.Policy() as program:
        node = program.peers[program.add_peer(shell.start_node(), shell.nodes.secret)]
        node.memorize(laila.constant(np.split(np.zeros(SIZE // 8), 256), nickname="model")).wait()
    assert len(json.loads(shell.run("remember --nickname model --json").read_text())["value"]) == 256
