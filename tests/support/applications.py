"""Runs a program where the applications of a lab's deployment run, and not beside a node, with which it would stop."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from laila.system.line_channel import LineChannel
    from laila.testing import Lab

Ask = Callable[..., dict[str, Any]]


@pytest.fixture
def run_as_application() -> Iterator[Callable[[Lab, Path], tuple[Ask, str]]]:
    """A function that starts a program. It returns a way to exchange JSON lines with it, and the address to dial."""
    from laila.system.line_channel import JsonLineClient

    with ExitStack() as stack:

        def run(lab: Lab, program: Path) -> tuple[Ask, str]:
            channel, address = _start(lab, program.read_text())
            client = JsonLineClient(channel, "the application")
            stack.callback(client.close)

            def ask(**request: object) -> dict[str, Any]:
                try:
                    return client.exchange(request, 120)
                except Exception as error:
                    error.add_note(channel.stderr())
                    raise

            return ask, address

        yield run


def _start(lab: Lab, source: str) -> tuple[LineChannel, str]:
    from laila.lab.drivers.deployment import Deployment
    from laila.system.line_channel import LineChannel, LocalProgram

    first = next(iter(lab.nodes))
    if lab.driver.name == "process":
        program = LocalProgram([sys.executable, "-c", source], os.environ)
        return LineChannel(program), lab.nodes[first].address(7400)
    if containers := lab.driver.run.facts.get("containers"):  # adopted ones
        (model,) = json.loads(subprocess.check_output(["docker", "inspect", containers[first]]))
        (network,) = model["NetworkSettings"]["Networks"]
        argv = [
            "docker",
            "run",
            "-i",
            "--rm",
            "--network",
            network,
            "--entrypoint",
            "python3",
            model["Image"],
        ]
        return LineChannel(LocalProgram([*argv, "-c", source], os.environ)), f"{first}:7400"
    deployment = lab.driver.require(Deployment)
    entrance = deployment.entrances(dict.fromkeys(lab.nodes, 7400))[0]
    return deployment.open_application(entrance, ["python3", "-c", source]), next(iter(entrance.addresses))
