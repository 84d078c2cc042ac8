"""A writer killed with -9, wherever it is, leaves the old version or the new one."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from laila.stores.shared import SharedArtifactStore
from tests.support import forked
from tests.support.effort import amount

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[3]
LINES, CRASH_TIMES = amount(40, 1100), amount(24, 200)


def kills(how: str, shared: Path, count: int) -> list[dict[str, Any]]:
    """What each kill left."""
    done = forked.run(
        [sys.executable, "-m", "tests.stores.shared.killing", how, str(shared), str(count)],
        cwd=ROOT, text=True, timeout=1800,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3000:]
    found = [json.loads(line) for line in done.stdout.splitlines()]
    assert len(found) > count / 2
    return found


def test_killed_at_every_line_of_a_write(shared: Path) -> None:
    """The lines are spread over everything that our code runs in one write, from opening the store to closing it."""
    outcomes = kills("lines", shared, LINES)
    before = 2  # one to begin with, one to count the lines
    for outcome in outcomes:
        assert outcome.get("whole"), outcome
        assert outcome["sequence"] in (before, before + 1), outcome
        assert (outcome["text"] == str(outcome["number"])) == (outcome["sequence"] == before + 1), outcome
        before = outcome["sequence"]
    published = [outcome for outcome in outcomes if outcome["text"] == str(outcome["number"])]
    assert len(published) < len(outcomes) / 2, "most kills came before the rename"
    with SharedArtifactStore(shared) as store:
        store.create("doc", "the end")
    assert [path.name for path in shared.iterdir() if path.name.endswith(".tmp")] == []


def test_killed_after_the_rename(shared: Path) -> None:
    """The new version is there, and the next writer goes on from it."""
    for outcome in kills("renamed", shared, LINES // 8):
        assert outcome.get("whole"), outcome
        assert (outcome["text"], outcome["sequence"]) == (str(outcome["number"]), outcome["number"] + 2)


def test_killed_at_random_moments_of_writing(shared: Path) -> None:
    """Each acknowledged version is there; at most one that was not acknowledged is."""
    outcomes = kills("moments", shared, CRASH_TIMES)
    assert all(outcome["killed"] for outcome in outcomes)
    before = 1
    for outcome in outcomes:
        assert outcome.get("whole"), outcome
        assert outcome["sequence"] - before - outcome["acknowledged"] in (0, 1), outcome
        before = outcome["sequence"]
    assert sum(outcome["acknowledged"] for outcome in outcomes) >= CRASH_TIMES // 4


@pytest.mark.thorough
def test_the_seeds_store_is_torn_by_a_kill(shared: Path) -> None:
    """The hole: written in place, a file is empty or cut off from the first byte to the last."""
    outcomes = kills("naive", shared, 80)
    torn = [outcome for outcome in outcomes if "error" in outcome]
    assert torn
    assert all(
        "ArtifactCorrupt" in outcome["error"] or "NotAnArtifact" in outcome["error"] for outcome in torn
    )
