"""Writers and replicas killed (-9) at random instants: what is promised of what was acknowledged."""

from __future__ import annotations

import json
import math
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import load_maif
from laila.lab.checkers.atomic import judge_all
from laila.lab.checkers.operations import OK, UNKNOWN, Op
from laila.lab.checkers.verdict import Verdict
from tests.stores.replicated.fleet import NODES, trust_of
from tests.support import forked
from tests.support.effort import amount
from tests.support.memory_disk import memory_directory

pytestmark = pytest.mark.real

KILLS = amount(10, 80)
ROOT = Path(__file__).resolve().parents[3]


@dataclass
class Told:
    """What the clients noted."""

    writes: list[Op] = field(default_factory=list)
    reads: list[Op] = field(default_factory=list)
    forgotten: set[str] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)

    def read(self, path: Path) -> None:
        pending: dict[str, dict[str, Any]] = {}
        for line in path.read_text().splitlines():
            fields = json.loads(line)
            if "id" in fields:
                pending[fields["id"]] = fields
            elif "did" in fields:
                self._ended(path.stem, pending.pop(fields["did"]), fields)
            elif "failed" in fields:
                self.failures.append(fields["error"])
        for fields in pending.values():
            if fields["do"] == "save":
                self._wrote(path.stem, fields, None)

    def _ended(self, client: str, pending: dict[str, Any], ended: dict[str, Any]) -> None:
        end = float(ended["at"])
        if pending["do"] == "save":
            self._wrote(client, pending, end)
        elif pending["do"] == "load":
            self.reads.append(got(client, pending["name"], ended["value"], pending["at"], end))
        else:
            self.forgotten.add(pending["name"])

    def _wrote(self, client: str, pending: dict[str, Any], end: float | None) -> None:
        what = (client, client, "write", pending["name"], pending["value"], None, pending["at"])
        self.writes.append(Op(*what, math.inf if end is None else end, UNKNOWN if end is None else OK))


def got(client: str, name: str, value: str | None, began: float, ended: float) -> Op:
    return Op(client, client, "read", name, None, value, began, ended)


@pytest.fixture(scope="module")
def root() -> Iterator[Path]:
    path = memory_directory("laila-fleet-")
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def run(root: Path) -> tuple[Path, dict[str, Any], Told]:
    argv = [sys.executable, "-m", "tests.stores.replicated.fleet", str(root), str(KILLS), "4"]
    done = forked.run(argv, text=True, timeout=400, cwd=ROOT)
    assert done.returncode == 0, done.stderr[-4000:]
    told = Told()
    for path in sorted((root / "logs").iterdir()):
        told.read(path)
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    assert sum(result["killed"].values()) >= KILLS
    assert min(result["killed"].values()) >= KILLS // 8
    acknowledged = [write for write in told.writes if write.ok]
    assert len(acknowledged) > KILLS // 8, "a busy machine does less between two kills, but not nothing"
    assert len(told.reads) > KILLS // 8
    assert len(told.forgotten) > 0
    return root, result, told


def test_histories_are_linearizable(run: tuple[Path, dict[str, Any], Told]) -> None:
    """What was read and written while processes died, and what is there at the end."""
    _, result, told = run
    last = result["ended"]
    final = [
        got("the end", name, result["final"].get(name), last, last) for name in {w.key for w in told.writes}
    ]
    for judgement in judge_all([*told.writes, *told.reads, *final]):
        nothing = judgement.verdict is Verdict.UNKNOWN and "no write was acknowledged" in judgement.reason
        assert judgement.verdict is Verdict.OK or nothing, str(judgement)


def test_no_forgotten_name_is_back(run: tuple[Path, dict[str, Any], Told]) -> None:
    _, result, told = run
    assert not told.forgotten & set(result["final"])


def test_replicas_agree_after_one_repair(run: tuple[Path, dict[str, Any], Told]) -> None:
    _, result, _ = run
    assert result["repair"]["ok"], result["repair"]
    for name, replicas in result["agree"].items():
        assert len(replicas) == NODES
        assert len({row["digest"] for row in replicas.values()}) == 1, name
        assert all(row["valid"] and not row["error"] for row in replicas.values()), (name, replicas)


def test_no_file_is_torn_and_one_version_is_one_file(run: tuple[Path, dict[str, Any], Told]) -> None:
    root, _, _ = run
    trust = trust_of(root)
    bytes_of: dict[tuple[str, int, str, str], set[bytes]] = defaultdict(set)
    count = 0
    for number in range(NODES):
        for path in (root / f"replica{number}").rglob("*.maif"):
            artifact = load_maif(path, trust=trust)
            tag = (artifact.name or "", artifact.sequence, artifact.signer or "", artifact.digest)
            bytes_of[tag].add(path.read_bytes())
            count += 1
            assert "quarantine" not in path.parts
    assert count >= NODES * 4
    assert all(len(found) == 1 for found in bytes_of.values())
