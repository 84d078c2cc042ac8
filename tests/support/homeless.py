"""A user without a home directory, as in a container that runs under an arbitrary user id."""

from __future__ import annotations

import pwd

import pytest

_PLACES = "HOME LAILA_STATE_DIR LAILA_LAB_HOME XDG_CACHE_HOME XDG_STATE_HOME KUBECONFIG DOCKER_CONFIG"


def lose_home(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the user's entry in the password database, and every variable that stands in for the home."""
    for variable in _PLACES.split():
        monkeypatch.delenv(variable, raising=False)
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
