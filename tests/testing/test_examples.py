"""The example of docs/test/clients.md: its test is green, and red for the right reason when the service is wrong."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from laila.lab.checkers import atomic
from laila.lab.drivers import run_registry
from laila.lab.report import evidence_page, run_folder
from laila.lab.run.plan import Plan
from tests.support.compose_projects import ROOT, need_engine, need_testcontainers, redis_image
from tests.testing.examples import IMAGE, pytest_in

EXAMPLE = ROOT / "docs" / "examples" / "keyvalue"
SENTINEL = ROOT / "docs" / "examples" / "sentinel"


def run(folder: Path, reads: str) -> subprocess.CompletedProcess[str]:
    """The example's tests as its owner runs them, with evidence in `folder`."""
    shutil.copytree(EXAMPLE, folder / "keyvalue", ignore=shutil.ignore_patterns("__pycache__", "lab-runs"))
    test = folder / "keyvalue" / "test_app.py"
    test.write_text(test.read_text().replace("time=20", "time=1, duration=2"))  # each fault strikes once
    return pytest_in(folder / "keyvalue", PYTHON_IMAGE=IMAGE, READS=reads)


@pytest.mark.container
@pytest.mark.thorough
def test_the_example_passes(tmp_path: Path) -> None:
    need_engine(IMAGE)
    done = run(tmp_path, "leader")
    assert done.returncode == 0, done.stdout
    assert "1 passed" in done.stdout
    assert not (tmp_path / "keyvalue" / "lab-runs").exists()
    assert run_registry.runs() == []


@pytest.mark.container
@pytest.mark.thorough
def test_an_application_that_reads_stale_copies_is_caught(tmp_path: Path) -> None:
    """The same test, the same faults; only the application differs."""
    need_engine(IMAGE)
    done = run(tmp_path, "local")
    assert done.returncode == 1, done.stdout
    assert "verdict: illegal" in done.stdout
    assert "linearizable register" in done.stdout
    assert re.search(r"node: \w+ answered client .*\n.*  fault: .*\n.*  log: ", done.stdout)
    (folder,) = (tmp_path / "keyvalue" / "lab-runs").iterdir()
    assert f"{folder}/report.html" in done.stdout
    result = json.loads((folder / "result.json").read_text())
    assert result["verdict"] == "failed"
    illegal = [one for one in result["judgements"] if one["verdict"] == "illegal"]
    assert illegal
    assert {one["why"]["kind"] for one in illegal} <= {atomic.STALE, atomic.BACK, atomic.LOST}
    injected_faults = [record["spec"] for record in result["faults"]]
    # In turns, until the time is over: on a busy machine the first round takes all of it.
    assert (set(injected_faults[::2]), set(injected_faults[1::2])) == (
        {"partition@leader/east"},
        {"pause@west"},
    )
    assert "illegal" in (folder / "report.html").read_text()
    assert {one.stem for one in (folder / "logs").iterdir()} == {"leader", "east", "west"}
    assert run_registry.runs() == []


@pytest.mark.container
@pytest.mark.long
@pytest.mark.thorough
def test_sentinel_loses_acknowledged_writes_in_a_failover(tmp_path: Path) -> None:
    """The example of docs/test/faults.md. Sentinel waits 2 s here, and 30 s by default."""
    need_engine(IMAGE)
    shutil.copytree(SENTINEL, tmp_path, dirs_exist_ok=True)
    done = pytest_in(tmp_path, REDIS_IMAGE=redis_image(), DOWN_AFTER_MS="2000")
    assert "verdict: illegal" in done.stdout, done.stdout
    (result,) = tmp_path.glob("lab-runs/*/result.json")
    (record,) = json.loads(result.read_text())["faults"]
    assert re.search(r"; r\d had the role primary within [\d.]+ s; at its end: ", record["proof"])
    page = evidence_page.page_data(run_folder.read(result.parent))
    # While one Sentinel still names the old primary, the final lists show only stale reads.
    assert page["affected"] or "lost write" not in done.stdout
    (primary,) = page["roles"]
    assert len(primary["holders"]) > 1
    assert run_registry.runs() == []


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "variable", "package", "found"),
    [
        ("galera", "GALERA_IMAGE", "pymysql", "stale read"),
        ("rabbitmq", "RABBIT_IMAGE", "amqp", "an acknowledged message is lost"),
    ],
)
def test_the_safe_setting_passes_and_the_other_is_caught(
    tmp_path: Path, name: str, variable: str, package: str, found: str
) -> None:
    """The examples of docs/examples/README.md."""
    pytest.importorskip(package)
    if not (image := os.environ.get(variable)):
        pytest.skip(f"{variable} names no image; docs/examples/{name}/compose.yaml says how to make one")
    need_engine(image)
    shutil.copytree(ROOT / "docs" / "examples" / name, tmp_path, dirs_exist_ok=True)
    done = pytest_in(tmp_path, 900)
    assert done.stdout.count("\n.F ") == 1, done.stdout
    assert found in done.stdout
    assert run_registry.runs() == []


@pytest.mark.container
@pytest.mark.thorough
def test_an_application_inside_pytest_loses_its_database(tmp_path: Path) -> None:
    need_testcontainers(IMAGE)
    shutil.copytree(ROOT / "docs" / "examples" / "ratelimit", tmp_path, dirs_exist_ok=True)
    done = pytest_in(tmp_path, REDIS_IMAGE=redis_image())
    assert done.returncode == 0, done.stdout
    assert "2 passed" in done.stdout


def test_the_document_of_schedules_shows_valid_schedules() -> None:
    text = (ROOT / "docs/test/faults.md").read_text(encoding="utf-8")
    shown = re.findall(
        r"^\| `(.*?)` \|", text.partition("## Schedules")[2].partition("## Options")[0], re.MULTILINE
    )
    assert len(shown) > 5
    assert all(Plan(faults=one).schedule() for one in shown)


SHOP = ROOT / "docs" / "examples" / "shop"


def test_the_shops_test_is_short_and_uses_only_the_public_module() -> None:
    text = (SHOP / "test_shop.py").read_text()
    assert len(text.splitlines()) <= 40
    assert re.findall(r"(?:from|import) (laila\S*)", text) == ["laila.testing"]


@pytest.mark.container
@pytest.mark.thorough
def test_the_shop_passes(tmp_path: Path) -> None:
    need_engine(IMAGE)
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    shutil.copytree(SHOP, tmp_path, dirs_exist_ok=True)
    done = pytest_in(tmp_path)
    assert done.returncode == 0, done.stdout
