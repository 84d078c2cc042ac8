"""A store of each kind, for the tests of what both promise."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.artifacts.stores.machines import KINDS, Site


@pytest.fixture(params=KINDS)
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Site:
    return Site(tmp_path, request.param)
