"""A container test that cannot run is a skip that says why, and in CI a failure: silence must not look like success."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.container.requirements import need


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_without_an_engine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type) -> None:
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/no-engine.sock")
    monkeypatch.setenv("CI", ci)
    with pytest.raises(BaseException, match="no container engine answers") as raised:
        need("any-image")
    assert raised.type is outcome
