"""`laila lab check` of a project in which a node exits when another one is killed.

Both nodes serve one register: `store` keeps it in a file, and `web` passes everything on to it.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from laila.testing import ClientResult, Invocation, Lab, ok
from tests.support.compose_projects import need_engine, write
from tests.support.labs import lab as laila_lab

pytestmark = pytest.mark.container
IMAGE = "laila-base:3.15"
STORE = """
import asyncio, json, os, pathlib
file = pathlib.Path("/data/register")
data = json.loads(file.read_text()) if file.exists() else {}

async def serve(reader, writer):
    asked = json.loads(await reader.readline())
    if asked["op"] == "write":
        data[asked["key"]] = asked["value"]
        with open("/data/new", "w") as new:
            json.dump(data, new)
            new.flush()
            os.fsync(new.fileno())
        os.replace("/data/new", file)
    writer.write(json.dumps({"value": data.get(asked["key"])}).encode() + b"\\n")
    writer.close()

async def main():
    await (await asyncio.start_server(serve, "", 9000)).serve_forever()

asyncio.run(main())
"""
WEB = """
import asyncio, os

async def serve(reader, writer):
    try:
        store_reader, store_writer = await asyncio.open_connection("store", 9000)
    except OSError as error:
        print("out of reach:", error, flush=True)
        os._exit(3)
    store_writer.write(await reader.readline())
    writer.write(await store_reader.readline())
    writer.close()
    store_writer.close()

async def main():
    await (await asyncio.start_server(serve, "", 9000)).serve_forever()

asyncio.run(main())
"""
CLIENT = """
import json, socket, sys

for asked in map(json.loads, sys.stdin):
    answer, executed = {"id": asked["id"], "ok": False}, "no"
    try:
        with socket.create_connection(sys.argv[1].rsplit(":", 1), asked["timeout"]) as server:
            executed = "maybe"
            server.sendall(json.dumps(asked).encode() + b"\\n")
            answer |= {"ok": True, "result": json.loads(server.makefile().readline())}
    except (OSError, ValueError) as error:
        answer["error"] = {"code": type(error).__name__, "message": str(error), "executed": executed}
    print(json.dumps(answer), flush=True)
"""
COMPOSE = """
services:
  store:
    image: IMAGE
    command: [python3, /app/store.py]
    volumes: [".:/app:ro", "data:/data"]
  web:
    image: IMAGE
    command: [python3, /app/web.py]
    volumes: [".:/app:ro"]
    restart: POLICY
volumes: {data: {}}
"""
TOPOLOGY = """
compose = "compose.yaml"
[client]
argv = ["python3", "client.py", "{address}"]
where = "here"
port = 9000
workloads = ["register"]
"""


def check(folder: Path, policy: str) -> tuple[int, str]:
    """The exit code of a check, and its verdict in words."""
    need_engine(IMAGE)
    compose = COMPOSE.replace("IMAGE", IMAGE).replace("POLICY", f'"{policy}"')
    files = {"store.py": STORE, "web.py": WEB, "client.py": CLIENT, "compose.yaml": compose}
    for name, text in {**files, "app.toml": TOPOLOGY}.items():
        (folder / name).write_text(text)
    options = ("--faults", "kill@store:for=0.3", "--clients", "1", "--json", "--seed", "7")
    done = laila_lab("check", str(folder / "app.toml"), *options, "--out", str(folder / "runs"))
    return done.returncode, json.loads(done.stdout.splitlines()[-1])["sentence"]


@pytest.mark.usefixtures("paced")
def test_a_node_that_exits_is_restarted_by_its_policy_and_named(tmp_path: Path) -> None:
    code, output = check(tmp_path, "always")
    assert code == 0, output
    assert "web exited by itself with code 3 (out of reach" in output
    assert "restarted by its policy" in output


@pytest.mark.thorough
def test_a_node_that_exits_and_stays_down_is_no_pass(tmp_path: Path) -> None:
    code, output = check(tmp_path, "no")
    assert code == 1, output
    assert "web exited by itself with code 3 (out of reach" in output
    assert "nothing restarts it" in output


RECOVERS_BADLY = """
import os, socket, sys, threading, time

def heartbeats():
    lost = False
    while True:
        try:
            socket.create_connection((sys.argv[1], 9001), 1).close()
        except TimeoutError:
            lost = True
        except OSError:
            pass
        else:
            if lost:
                time.sleep(3)
                print("recovery failed", flush=True)
                os._exit(3)
        time.sleep(0.1)

server = socket.create_server(("", 9001))
threading.Thread(target=heartbeats).start()
while True:
    server.accept()[0].close()
"""


class Register:
    """A store in this process, which goes on working whatever becomes of the nodes."""

    def __init__(self) -> None:
        self.values: dict[str, object] = {}

    def invoke(self, op: Invocation) -> ClientResult:
        if op.op == "write":
            self.values[op.key] = op.value
        return ok(self.values.get(op.key) if op.op == "read" else None)


@pytest.mark.thorough
def test_nodes_that_die_of_their_recovery_seconds_after_a_partition_are_no_pass(tmp_path: Path) -> None:
    need_engine(IMAGE)
    services = {
        name: {"image": IMAGE, "init": True, "command": ["python3", "-c", RECOVERS_BADLY, peer]}
        for name, peer in (("east", "west"), ("west", "east"))
    }
    store = Register()
    with Lab.start(str(write(tmp_path, json.dumps({"services": services}))), out=tmp_path) as lab:
        ran = lab.run("register", client=lambda node: store, faults="partition:for=3", settle=15)
    assert not ran.ok
    assert "exited by itself with code 3 (recovery failed)" in ran.error
    assert ran.verdict == "illegal"
