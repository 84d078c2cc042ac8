"""`laila lab check redis.toml`, as a person runs it: a verdict about a Redis server through a client of 31 lines.

With a server that forgets, it is another verdict. The checks run side by side, because they wait more than they work.
The project is tests/support/redis_project.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support import forked
from tests.support.compose_projects import FOREIGN, ROOT, need_engine, project, redis_image
from tests.support.effort import THOROUGH
from tests.support.labs import command

pytestmark = pytest.mark.container
AT_ONCE = 3
USUAL = ("--faults", "kill,pause", "--clients", "2", "--workloads", "register:pause=0.1,cas:pause=0.1")
ALL_IS_WELL = {("register", "ok"), ("cas", "ok")}
FORGETS = {"--appendonly yes --appendfsync always": "--appendonly no"}


@dataclass(frozen=True)
class Checked:
    code: int
    result: dict[str, Any]
    output: str
    left: tuple[str, ...] = ()
    """Of a project that ran before: which of its services run afterwards, and what it still knows."""

    @property
    def judged(self) -> set[tuple[str, str]]:
        return {(one["workload"], one["verdict"]) for one in self.result["judgements"]}

    @property
    def injected_faults(self) -> set[str]:
        return {record["spec"] for record in self.result["faults"] if record["proof_of_healing"]}

    @property
    def offenders(self) -> set[tuple[str, Any]]:
        found = [one["why"]["rows"] for one in self.result["judgements"] if one["why"]]
        return {(op["op"], op.get("result")) for rows in found for op in rows if op["offender"]}


def copied(folder: Path, compose: dict[str, str] | None = None) -> Path:
    """The files of the example, with short faults, and with texts replaced in the compose file."""
    shutil.copytree(FOREIGN, folder, ignore=shutil.ignore_patterns("__pycache__"))
    text = (folder / "compose.yaml").read_text()
    for old, new in (compose or {}).items():
        assert text.count(old) == 1
        text = text.replace(old, new)
    (folder / "compose.yaml").write_text(text)
    for topology in folder.glob("*.toml"):
        topology.write_text(f"duration = 0.3\n{topology.read_text()}")
    return folder


def check(folder: Path, topology: str, *words: str) -> Checked:
    """`laila lab check TOPOLOGY …` in this folder, with a home of its own there."""
    done = forked.run(
        command("check", topology, *words, "--json", "--seed", "7", "--out", "runs"),
        cwd=folder,
        imports=["laila.cli.lab.check"],
        text=True,
        timeout=240,
        env={**os.environ, "LAILA_LAB_HOME": str(folder / "home")},
    )
    result = json.loads(done.stdout.splitlines()[-1]) if done.stdout.strip() else {}
    return Checked(done.returncode, result, done.stderr[-3000:])


def attached(folder: Path) -> Checked:
    """A check of a project that runs already."""
    with project(folder / "compose.yaml") as name:
        compose = ["docker", "compose", "-p", name, "-f", str(folder / "compose.yaml")]
        redis = [*compose, "exec", "-T", "redis", "redis-cli"]

        def reply_of(*words: str) -> str:
            return subprocess.run(
                words, check=True, capture_output=True, text=True, timeout=30
            ).stdout.strip()

        (folder / "theirs.toml").write_text(
            (folder / "redis-beside.toml")
            .read_text()
            .replace('compose = "compose.yaml"', f'attach = "{name}"')
        )
        assert reply_of(*redis, "set", "before", "kept") == "OK"
        found = check(folder, "theirs.toml", "--faults", "kill,pause")
        left = (
            reply_of(*compose, "ps", "--services", "--status", "running"),
            reply_of(*redis, "get", "before"),
        )
        return Checked(found.code, found.result, found.output, left)


@pytest.fixture(scope="module")
def checks(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Future[Checked]]:
    need_engine()
    home = tmp_path_factory.mktemp("checked")
    pool = ThreadPoolExecutor(AT_ONCE)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REDIS_IMAGE", redis_image())
        here = "redis.toml"
        forgets = copied(home / "forgets", compose=FORGETS)
        futures = {
            "here": pool.submit(check, copied(home / "here"), here, *USUAL),
            "forgets": pool.submit(check, forgets, here, "--faults", "kill"),
        }
        if THOROUGH:
            futures["attached"] = pool.submit(attached, copied(home / "attached"))
        pool.shutdown()
    return futures


@pytest.mark.thorough
@pytest.mark.parametrize("where", ["here", "attached"])
def test_a_server_that_keeps_its_promises_is_ok(checks: dict[str, Future[Checked]], where: str) -> None:
    found = checks[where].result()
    assert found.code == 0, f"{found.result.get('sentence')}\n{found.output}"
    assert (found.judged, found.injected_faults) == (ALL_IS_WELL, {"kill", "pause"})
    counts = found.result["trial_operations"]
    assert min(counts["register"]["ok"], counts["cas"]["ok"]) > 30


@pytest.mark.thorough
def test_a_project_that_runs_already_is_left_as_it_was(checks: dict[str, Future[Checked]]) -> None:
    assert checks["attached"].result().left == ("redis", "kept")


@pytest.mark.thorough
def test_a_server_that_forgets_what_it_acknowledged_is_illegal(checks: dict[str, Future[Checked]]) -> None:
    """After the kill it is asked for what was written, and has nothing."""
    found = checks["forgets"].result()
    assert found.code == 1, f"{found.result.get('sentence')}\n{found.output}"
    assert found.injected_faults == {"kill"}
    assert ("read", None) in found.offenders


def test_the_pages_count_the_clients_lines_rightly() -> None:
    count = sum(bool(line.strip()) for line in (FOREIGN / "client.py").read_text().splitlines())
    assert count <= 32, "it is to be a client of some 30 lines"
    pages = [ROOT / "docs/test/clients.md", Path(__file__)]
    pages.append(Path(__file__).with_name("test_redis_topology.py"))
    for page in pages:
        assert re.findall(r"client(?: of|,) (\d+) lines", page.read_text()) == [str(count)], page


@pytest.mark.parametrize("code", [pytest.param(0, marks=pytest.mark.thorough), 3])
def test_a_service_that_is_no_node_may_end_but_not_fail(
    code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    need_engine()
    monkeypatch.setenv("REDIS_IMAGE", redis_image())
    service = f'  seed: {{image: $REDIS_IMAGE, entrypoint: [sh, -c, "exit {code}"]}}'
    folder = copied(tmp_path / "project", compose={"services:": f"services:\n{service}"})
    with (folder / "redis.toml").open("a") as file:
        file.write('[[nodes]]\nname = "redis"\n')
    found = check(folder, "redis.toml", "--faults", "kill")
    assert found.code == (1 if code else 0), found
    if code:
        assert "seed exited with code 3" in found.result["sentence"]
