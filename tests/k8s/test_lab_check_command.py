"""`laila lab check` on the chart. tests/integration has the promises on the chart and the overlays."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from laila.promises.chart import image_values
from laila.system.files.shipped import CHART
from tests.k8s.drills.release import IMAGE, REPORTS
from tests.support.labs import lab


def verdicts(*arguments: str) -> list[str]:
    done = lab("check", *arguments, "--json", "--out", str(REPORTS))
    assert done.returncode == 0, done.stderr
    return [promise["verdict"] for promise in json.loads(done.stdout)["promise_verdicts"]]


def test_an_operators_values(tmp_path: Path) -> None:
    (tmp_path / "values.yaml").write_text(json.dumps({"image": image_values(IMAGE)}))
    topology = tmp_path / "mine.toml"
    topology.write_text(f'system = "laila"\n[kubernetes]\nchart = "{CHART}"\nvalues = "values.yaml"\n')
    assert verdicts(str(topology)) == ["ok", "ok", "ok"]


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["replicated", "shared-volume"])
def test_the_long_check_installs_the_chart(name: str) -> None:
    assert verdicts(name, "--driver", "kubernetes", "--image", IMAGE).count("ok") == (
        3 if name == "replicated" else 2
    )
