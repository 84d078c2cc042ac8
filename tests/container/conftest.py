"""Container tests need an engine with the node image. In CI a missing one is a failure, elsewhere a skip."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from laila.lab.drivers.docker import engine as docker_engine
from laila.lab.drivers.docker import fault_agents
from laila.promises.builtin_topologies import replicated
from tests.container.requirements import need
from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture


@pytest.fixture(scope="module")
def engine() -> Iterator[Any]:
    """A client of the engine, which has the node image."""
    need(replicated().image)
    client = docker_engine.connect()
    yield client
    client.close()


@pytest.fixture(scope="module")
def volumes_image(engine: Any) -> str:
    """The name of the image for network volumes, which the engine has."""
    image = replicated().volumes_image
    need(image)
    return image


@pytest.fixture(scope="module")
def faults_image(engine: Any) -> str:
    """The name of the image for side containers of fault agents, which the engine has."""
    need(fault_agents.IMAGE)
    return fault_agents.IMAGE


@pytest.fixture(scope="module")
def base_image(engine: Any) -> str:
    """The name of the node image's base."""
    return engine.images.get(replicated().image).labels["org.opencontainers.image.base.name"]
