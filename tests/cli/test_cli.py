"""The `laila` command: what it prints, what it exits with, and what it does not import."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from laila.pools.ids import nickname_id
from laila.trust.secret import check_secret
from tests.support.ports import free_port
from tests.support.running_nodes import LAILA, Nodes, Running, environment, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(scope="module")
def node(nodes: Nodes) -> Iterator[Running]:
    """A node n1 with a durable pool, whose peer n2 has one as well."""
    first = nodes.node("n1", "--pools", f"kept=sqlite:{nodes.folder / 'n1.sqlite'}").start().ready()
    flags = ("--pools", f"kept=sqlite:{nodes.folder / 'n2.sqlite'}", "--access", "deny * write alpha")
    second = nodes.node("n2", "--peers", first.address, *flags).start().ready()
    wait_until(lambda: "n2" in first.links(), "n2 as peer of n1")
    yield first
    second.stop()
    first.stop()


class Shell:
    """Runs commands against one node."""

    def __init__(self, node: Running) -> None:
        self.env = {
            "LAILA_NODE": node.address,
            "LAILA_SECRET_FILE": str(node.secret_file),
            "LAILA_STATUS": f"127.0.0.1:{node.status_port}",
        }

    def run(self, *arguments: str, stdin: bytes | None = None) -> bytes:
        """What a command that works prints."""
        done = laila(*arguments, env=self.env, stdin=stdin)
        assert (done.returncode, done.stderr) == (0, b""), done
        return done.stdout

    def json(self, *arguments: str) -> Any:
        return json.loads(self.run(*arguments, "--json"))

    def fails(self, code: int, *arguments: str, env: dict[str, str] | None = None) -> str:
        """The one sentence of a command that does not work."""
        done = laila(*arguments, env={**self.env, **(env or {})})
        assert (done.returncode, done.stdout) == (code, b""), done
        lines = done.stderr.decode().splitlines()
        assert len(lines) == 1, lines
        return lines[0].removeprefix("laila: ")


@pytest.fixture(scope="module")
def shell(node: Running) -> Shell:
    return Shell(node)


def test_an_empty_listing_names_its_pool(shell: Shell) -> None:
    assert (
        shell.fails(0, "ls", "absent/")
        == "no entries begin with 'absent/' in the default pool; --pool names another"
    )


def test_value_goes_there_and_back(shell: Shell) -> None:
    """memorize prints the id; ls lists it; remember prints the value; forget removes it."""
    printed = shell.run("memorize", '{"a": [1, 2.5, null, "é"]}', "--pool", "kept").decode().strip()
    assert printed in shell.run("ls", "--ids", "--pool", "kept").decode().splitlines()
    assert shell.run("remember", printed, "--pool", "kept").decode() == '{"a": [1, 2.5, null, "é"]}\n'
    assert shell.json("remember", printed, "--pool", "kept") == {
        "value": {"a": [1, 2.5, None, "é"]},
        "type": "dict",
    }
    assert shell.run("forget", printed, "--pool", "kept") == b""
    assert printed not in shell.json("ls", "--pool", "kept")["ids"]


def test_ls_shows_nicknames_sizes_and_times(shell: Shell) -> None:
    shell.run("memorize", "x" * 2000, "--text", "--nickname", "ls/\x1b[2J", "--ttl", "3600")
    shell.run("memorize", "1", "--nickname", "not ls/")
    head, row = shell.run("ls", "ls/").decode().splitlines()
    assert head.split() == ["NICKNAME", "SIZE", "CREATED", "EXPIRES", "ID"]
    assert row.startswith("ls/\\x1b[2J  2.0 KiB  20")
    [entry] = shell.json("ls", "ls/")["entries"]
    assert (entry["id"], entry["size"] // 100) == (nickname_id(entry["nickname"]), 20)
    lifetime = datetime.fromisoformat(entry["expires"]) - datetime.fromisoformat(entry["created"])
    assert round(lifetime.total_seconds()) == 3600


def test_nickname_gives_the_known_id(shell: Shell) -> None:
    """A nickname stands for the same id everywhere."""
    answer = shell.json("memorize", "42", "--nickname", "answer")
    assert answer == {"id": nickname_id("answer"), "nickname": "answer", "pool": None}
    assert shell.run("remember", "--nickname", "answer") == b"42\n"
    assert shell.json("forget", "--nickname", "answer") == {
        "forgotten": [nickname_id("answer")],
        "pool": None,
    }


def test_bytes_come_back_as_they_are(shell: Shell) -> None:
    """--bytes stores standard input untouched and writes it back untouched."""
    content = bytes(range(256)) * 300
    shell.run("memorize", "--file", "-", "--bytes", "--nickname", "raw", stdin=content)
    assert shell.run("remember", "--nickname", "raw", "--bytes") == content
    assert shell.json("remember", "--nickname", "raw")["type"] == "bytes"


def test_text_needs_no_quotes(shell: Shell) -> None:
    """--text stores a line as text; remember prints it bare."""
    shell.run("memorize", "hello there", "--text", "--nickname", "line")
    assert shell.run("remember", "--nickname", "line") == b"hello there\n"
    assert shell.json("remember", "--nickname", "line") == {"value": "hello there", "type": "str"}


def test_work_on_a_peer_through_the_node(shell: Shell) -> None:
    """--at works on a peer of the node, by name; that peer's rules count."""
    shell.run("memorize", "[1]", "--nickname", "there", "--pool", "kept", "--at", "n2")
    assert shell.run("remember", "--nickname", "there", "--pool", "kept", "--at", "n2") == b"[1]\n"
    assert nickname_id("there") not in shell.json("ls", "--pool", "kept")["ids"]
    sentence = shell.fails(1, "memorize", "[1]", "--at", "n2")
    assert "may not write pool 'alpha' here" in sentence


def test_status_and_peers(shell: Shell) -> None:
    """status and peers show what the status port knows."""
    text = shell.run("status").decode()
    assert text.startswith("n1: ready, up ")
    assert "kept" in text
    assert "n2" in text
    assert shell.json("status")["name"] == "n1"
    assert shell.run("peers").decode().splitlines()[1].split()[:3] == ["n2", "up", "accepted"]
    links = {link["peer_name"]: link["state"] for link in shell.json("peers")["peers"]}
    assert links["n2"] == "up"


def test_health(shell: Shell, node: Running) -> None:
    """health is silent and 0 while the node is fit, 1 with a reason when nobody answers."""
    assert shell.run("health") == b""
    assert shell.run("health", "--live") == b""
    assert shell.json("health") == {"healthy": True, "reasons": []}
    nobody = f"127.0.0.1:{free_port()}"
    done = laila("health", "--status", nobody)
    assert done.returncode == 1
    assert done.stderr.decode().startswith(
        f"laila: no node answers on status port {nobody} (Connection refused)"
    )
    wildcard = f"0.0.0.0:{node.status_port}"
    assert laila("health", env={"LAILA_STATUS": wildcard}).returncode == 0


def test_missing_things_are_exit_code_1(shell: Shell) -> None:
    """A missing, forbidden or unreachable thing is one sentence and exit code 1."""
    assert "has no entry abc" in shell.fails(1, "remember", "abc")
    assert "has no entry abc" in shell.fails(1, "forget", "abc")
    assert shell.fails(1, "ls", "--pool", "nope").startswith("no pool is called 'nope'")
    assert "'n9'" in shell.fails(1, "ls", "--at", "n9")
    nobody = f"127.0.0.1:{free_port()}"
    assert re.search(f"{nobody} cannot be reached.*is --node correct", shell.fails(1, "ls", "--node", nobody))
    assert "does not resolve" in shell.fails(1, "ls", "--node", "no-such-host.invalid:7400")
    assert shell.fails(1, "status", "--status", nobody).startswith("no node answers on status port")


def test_wrong_use_is_exit_code_2(shell: Shell, nodes: Nodes) -> None:
    """Wrong usage is one sentence that says what to do, and exit code 2."""
    weak = str(nodes.file("weak", "password"))
    for sentence, *arguments in (
        ("the value is not valid JSON", "memorize", "hello"),
        ("pass the value either as an argument or with --file", "memorize"),
        ("/no/file cannot be read: No such file", "memorize", "--file", "/no/file"),
        ("specify the entry", "remember"),
        ("specify the entry", "forget", "x", "--nickname", "y"),
        ("node (--node): 'n1' has no port; write it like 'node1:7400'", "ls", "--node", "n1"),
        ("status (--status): 'n1' has no port", "status", "--status", "n1"),
        ("--timeout -1 is out of range", "ls", "--timeout=-1"),
        ("secret_file (--secret-file): /no/file cannot be read", "ls", "--secret-file", "/no/file"),
        ("too weak", "ls", "--secret-file", weak),
        ("unrecognized argument '--pol'; see `laila ls --help`", "ls", "--pol"),
        ("unknown command 'remembr'; did you mean 'remember'?", "remembr"),
        ("the following arguments are required: ACTION", "secret"),
    ):
        assert sentence in shell.fails(2, *arguments)


@pytest.mark.parametrize(
    ("code", "command"),
    [(1, "remember abc"), (2, "ls --pol"), (2, "replicas status"), (2, "node --config /no/node.toml")],
)
def test_an_error_is_the_same_as_json(shell: Shell, code: int, command: str) -> None:
    error = json.loads(shell.fails(code, *command.split(), "--json"))["error"]
    assert error["kind"].isidentifier()
    assert error["message"] == shell.fails(code, *command.split())


def test_other_secret_is_named(shell: Shell, nodes: Nodes) -> None:
    """A secret of another group gives the reason and what to do."""
    other = nodes.file("other", laila("secret", "new").stdout)
    assert "does not share this secret" in shell.fails(1, "ls", "--secret-file", str(other))


def test_secret_new_is_strong_and_new() -> None:
    """Each call prints another secret that the library accepts."""
    first, second = laila("secret", "new").stdout.decode(), laila("secret", "new", "--json").stdout.decode()
    secrets = {first.strip(), json.loads(second)["secret"]}
    assert len(secrets) == 2
    assert [check_secret(secret) for secret in secrets] == list(secrets)


def test_version() -> None:
    """Both spellings, and JSON."""
    assert laila("version").stdout == laila("--version").stdout
    assert json.loads(laila("version", "--json").stdout)["version"] in laila("version").stdout.decode()


COMMANDS = (
    "node",
    "secret new",
    "status",
    "peers",
    "health",
    "memorize",
    "remember",
    "forget",
    "ls",
    "artifact",
    "artifact verify",
    "agents",
    "results",
    "volume check",
    "volume show",
    "version",
)


@pytest.mark.parametrize("command", ["", *COMMANDS])
def test_every_help_has_examples(command: str) -> None:
    """--help of each command shows how it is used."""
    done = laila(*command.split(), "--help")
    assert done.returncode == 0
    examples = done.stdout.decode().partition("\nexamples:\n")[2]
    assert f"  laila {command}" in examples


NEVER = "asyncio numpy http docker rich prometheus_client sqlite3 apsw laila.node.daemon laila.lab.run.plan"
LIGHT = "ssl _ssl cryptography logging email concurrent msgpack laila.net.wire laila.pools laila.lab"
UNNEEDED = {
    "health": LIGHT,
    "peers": LIGHT,
    "version": LIGHT,
    "secret new": LIGHT,
    "ls": "laila.artifacts laila.stores laila.lab",
    "artifact verify none": "ssl laila.stores.replicated laila.lab",
    "agents --store none": "ssl laila.stores.replicated laila.lab",
    "replicas status": "laila.agents laila.stores.shared.store laila.lab",
    "lab status": "cryptography msgpack laila.lab.checkers laila.lab.drivers.docker.driver",
    "lab judge none --as cas": "ssl cryptography laila.lab.faults",
}


@pytest.mark.parametrize("command", UNNEEDED)
def test_short_commands_import_nothing_heavy(command: str, tmp_path: Path) -> None:
    """Imports take most of their time, and health checks run every few seconds in every container."""
    code = "import sys\nfrom laila.cli.main import main\nmain(sys.argv[1:])\nprint(*sys.modules, file=sys.stderr)"
    done = subprocess.run(
        [sys.executable, "-c", code, *command.split()],
        env=environment() | {"LAILA_LAB_HOME": str(tmp_path)},
        capture_output=True,
        check=True,
        timeout=60,
    )
    loaded = done.stderr.decode().splitlines()[-1].split()
    assert "argparse" in loaded
    assert [name for name in f"{NEVER} {UNNEEDED[command]}".split() if name in loaded] == []


def test_lab_without_its_extra_names_the_extra(tmp_path: Path) -> None:
    """`laila lab` on a plain installation says what to install."""
    extra = "docker testcontainers paramiko numpy psycopg pymysql h11 hpack pamqp pymongo"
    code = f"import sys\nsys.modules.update(dict.fromkeys({extra.split()}))\n"
    code += "from laila.cli.main import main\nsys.exit(main(['lab', 'check', 'replicated', '--driver', 'docker']))"
    done = subprocess.run(
        [sys.executable, "-c", code],
        env=environment({"LAILA_LAB_HOME": str(tmp_path)}),
        cwd=tmp_path,
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert done.returncode == 2
    assert done.stderr.decode().endswith("needs the Docker SDK: pip install 'laila-kit[lab]'\n")


def test_closed_pipe_is_no_traceback(shell: Shell) -> None:
    """`laila ls | head -1` ends quietly."""
    shell.run("memorize", "1")
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [*LAILA, "ls"],
        env=environment(shell.env),
        stdout=writer,
        stderr=subprocess.PIPE,
        check=False,
        timeout=60,
    )
    os.close(writer)
    assert (done.returncode, done.stderr) == (1, b"")


def test_a_full_disk_under_the_output_is_no_traceback(shell: Shell) -> None:
    shell.run("memorize", json.dumps("x" * 50_000), "--nickname", "long")
    with Path("/dev/full").open("wb") as full:
        command = [*LAILA, "remember", "--nickname", "long"]
        done = subprocess.run(
            command, env=environment(shell.env), stdout=full, stderr=subprocess.PIPE, check=False, timeout=60
        )
    assert (done.returncode, done.stderr) == (
        1,
        b"laila: the output is incomplete: No space left on device\n",
    )
