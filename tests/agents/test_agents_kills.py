"""Agents killed with -9 anywhere: what was acknowledged is there, nothing is torn, and others go on."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from tests.agents.support import ROOT
from tests.support import forked
from tests.support.effort import amount

pytestmark = pytest.mark.real


@pytest.mark.parametrize(("how", "kills"), [("lines", amount(12, 60)), ("moments", amount(18, 30))])
def test_killed_anywhere(shared: Path, how: str, kills: int) -> None:
    """After each kill our reader and the seed's find every acknowledged registration and result, whole."""
    done = forked.run(
        [sys.executable, "-m", "tests.agents.killing", how, str(shared), str(kills)],
        cwd=ROOT, text=True, timeout=1200,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert [one for one in found if one["missing"] or one["torn"]] == []
    assert sum(one["killed"] for one in found) > len(found) // 4, "the kills did not hit"
    assert found[-1]["acknowledged"] > 0, "nothing was acknowledged, so nothing was shown"
