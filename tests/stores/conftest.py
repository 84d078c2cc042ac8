"""A store of each kind, for the tests of what both promise."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.stores.machines import KINDS, Site
from tests.support.signers import me, own_state, signer, stranger, trust  # noqa: F401  # fixtures


@pytest.fixture(params=KINDS)
def site(request: pytest.FixtureRequest, tmp_path: Path) -> Site:
    return Site(tmp_path, request.param)
