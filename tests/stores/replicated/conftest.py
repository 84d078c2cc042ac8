"""Every test has a state directory of its own, and may have a store on three directories."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from laila import ReplicatedStore
from tests.stores.replicated.support import artifact


@pytest.fixture(autouse=True)
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where this test's identity is."""
    directory = tmp_path / "state"
    monkeypatch.setenv("LAILA_STATE_DIR", str(directory))
    monkeypatch.delenv("LAILA_SECRET_FILE", raising=False)
    return directory


@pytest.fixture
def places(tmp_path: Path) -> list[Path]:
    return [tmp_path / name for name in "abc"]


@pytest.fixture
def store(places: list[Path]) -> Iterator[ReplicatedStore]:
    """A store whose artifact "plan" has the text "one"."""
    with ReplicatedStore(places) as store:
        store.save("plan", artifact("one"))
        yield store
