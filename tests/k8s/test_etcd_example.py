"""docs/examples/etcd, as its reader runs it: the lab's verdicts on a foreign system in foreign manifests."""

from __future__ import annotations

import json
import os
import re
import shutil
from pathlib import Path
from typing import Any

from tests.support.scheduling import CORDONS
from tests.testing.examples import pytest_in

pytestmark = CORDONS
EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "etcd"


def result_of(test: str, folder: Path, exit_code: int) -> Any:
    shutil.copytree(EXAMPLE, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("lab-runs"))
    manifests = folder / "manifests" / "etcd.yaml"
    manifests.write_text(
        manifests.read_text().replace(":dev", f":{os.environ.get('LAILA_IMAGE_TAG', 'dev')}")
    )
    done = pytest_in(folder, timeout=1200, PYTEST_ADDOPTS=f"-k {test} --lab-evidence=all")
    assert done.returncode == exit_code, done.stdout
    (result,) = folder.glob("lab-runs/**/result.json")
    return json.loads(result.read_text())


def test_etcd_survives_what_clusters_do(tmp_path: Path) -> None:
    result = result_of("test_a_probe_that_reads", tmp_path, 0)
    assert (result["verdict"], result["exits"]) == ("ok", "")
    proofs = {fault["what"]: fault["proof"] for fault in result["faults"]}
    assert len(proofs) == 9
    assert proofs["node-pool-upgrade"].count("lost the claim") == 3
    assert proofs["node-pool-upgrade"].count("of refusals") >= 2, "the budget set the pace"


def test_etcd_does_not_survive_an_upgrade_if_an_open_port_means_ready(tmp_path: Path) -> None:
    result = result_of("test_a_probe_that_only_opens_the_port", tmp_path, 1)
    assert result["verdict"] == "failed"
    (detail,) = (step["detail"] for step in result["steps"] if step["state"] == "failed")
    # If the upgrade is fast enough to take all three volumes, the members start a new, empty cluster.
    if "lost write" not in detail:
        assert "does not recover from node-pool-upgrade" in detail
        assert re.search(r"etcd-[12] is not ready \(.*join", detail), "no quorum is left to add it"
    assert result["faults"][0]["proof"].count("lost the claim") >= 2
