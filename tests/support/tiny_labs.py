"""Cheap labs for tests of the lab itself: nodes and clients of the standard library, and short waits."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from laila.lab.run.trial import Trial
from laila.lab.topology import Topology
from laila.promises import topologies
from laila.promises.builtin_topologies import replicated

NODE = Path(__file__).with_name("tiny_node.py")
CLIENT = ["sh", "-c", 'exec "$PYTHON" -IS "$CLIENT"']
"""The command of a client on any node."""


def tiny_toml(nodes: int = 2) -> str:
    """A topology file for processes: node1, node2 and so on, whose clients share a volume."""
    text = f"""
        name = "tiny"
        duration = 0.2
        volumes = [{{name = "shared", at = "/mnt/shared"}}]
        client = {{argv = {json.dumps(CLIENT)}}}
        """
    for number in range(1, nodes + 1):
        text += f"""
            [[nodes]]
            name = "node{number}"
            command = ["{{python}}", "-IS", "{{files}}/{NODE.name}", "{{host}}", "{{port}}", "{{state}}"]
            environment = {{PYTHON = "{{python}}", CLIENT = "{{files}}/tiny_client.py", SHARED = "{{volume:shared}}"}}
            files = ["{NODE}", "{NODE.with_name("tiny_client.py")}"]
            ports = {{status = 7400}}
            probe = "status"
            state = "/var/lib/laila"  # in laila's image, its user owns this directory
            """
    return text


def tiny_with_clients(nodes: int = 2, **changes: Any) -> Topology:
    """The same for any driver. Containers have laila's image and user."""
    laila = replicated()
    return replace(topologies.from_toml(tiny_toml(nodes)), image=laila.image, user=laila.user, **changes)


def tiny(nodes: int = 2, **changes: Any) -> Topology:
    """Only the nodes, without clients and their volume."""
    topology = tiny_with_clients(nodes, client=None, volumes=())
    return replace(topology, nodes=tuple(replace(node, environment={}) for node in topology.nodes), **changes)


def shorten_waits(patch: Callable[[str, Any], object]) -> None:
    """Shorten the fixed waits that give a real system time to work. `patch` is the `setattr` of a MonkeyPatch."""
    patch("laila.lab.faults.link_faults.SILENCE_TIMEOUT", 0.25)
    patch("laila.lab.faults.power.QUIET_PERIOD", 0.1)
    patch("laila.lab.run.trial_steps.Trial", partial(Trial, warmup=0.1))


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    shorten_waits(monkeypatch.setattr)
    monkeypatch.setenv("LAILA_LAB_SETTLE", "0.1")
