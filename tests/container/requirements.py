"""What happens to a container test whose requirement is missing."""

from __future__ import annotations

import os

import pytest

from laila.lab.drivers.docker import engine as docker_engine


def need(image: str) -> None:
    why_not = docker_engine.unavailable_reason(image)
    if why_not:
        if os.environ.get("CI"):
            pytest.fail(f"container tests must run in CI, but {why_not}")
        pytest.skip(why_not)
