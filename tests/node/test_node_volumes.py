"""A real node that offers a volume, and `laila volume check` with it."""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path
from unittest.mock import Mock

import pytest

from laila.node import daemon, status
from tests.support.running_nodes import Nodes, laila

pytestmark = pytest.mark.real


def test_nodes_offer_their_volumes_to_a_check(nodes: Nodes, tmp_path: Path) -> None:
    """Two nodes over peering and this machine; what is not offered is refused, with what to do."""
    volume, private = tmp_path / "volume", tmp_path / "private"
    volume.mkdir()
    private.mkdir()
    started = [nodes.node(name, "--volumes", str(volume)).start() for name in ("n1", "n2")]
    one, two = (node.ready() for node in started)
    words = ("--with", f"{one.address},{two.address}", "--secret-file", str(nodes.secret_file), "--time", "1")
    done = laila("volume", "check", str(volume), *words, "--json")
    assert done.returncode == 0, done.stderr
    verdict = json.loads(done.stdout)
    assert (verdict["answer"], verdict["nodes"]) == ("SAFE", ["here", one.address, two.address])
    done = laila("volume", "check", str(private), *words, "--json")
    assert done.returncode == 2
    assert "list it under `volumes` there" in json.loads(done.stdout)["reason"]
    assert [place.name for place in (volume / ".laila").iterdir()] == ["volume.json"]
    assert [node.stop() for node in (one, two)] == [0, 0]
    assert [event["volumes"] for event in one.events() if event["event"] == "ready"] == [[str(volume)]]


def test_a_volume_that_is_not_there_stops_the_start(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.node("n1", "--volumes", f"{tmp_path}/none").start()
    assert node.wait() == 2
    sentence = (
        f"volumes (--volumes): {tmp_path}/none cannot be used: No such file or directory; choose another"
    )
    assert sentence in node.log_text()


def test_a_node_without_volumes_offers_none(nodes: Nodes, tmp_path: Path) -> None:
    node = nodes.node("n1").start().ready()
    done = laila(
        "volume", "check", str(tmp_path), "--with", node.address, "--secret-file", str(nodes.secret_file)
    )
    assert done.returncode == 2
    assert b"this node offers no service 'volume'" in done.stdout


def test_the_status_names_a_volume_that_does_not_respond(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    answering, statvfs = threading.Event(), os.statvfs
    monkeypatch.setattr(os, "statvfs", lambda path: answering.wait(60) and statvfs(path))
    monkeypatch.setattr(status, "PROBE_TIMEOUT", 0.05)
    policy = Mock(**{"memory.pools": {}, "communication.links.return_value": []})
    node = status.NodeStatus("n1", "1", "ready", policy=policy, volumes=(tmp_path,))
    (reason,) = node.document()["reasons"]
    assert f"the volume of {tmp_path} does not respond" in reason
    answering.set()
    monkeypatch.setattr(status, "PROBE_TIMEOUT", 60)
    assert node.reasons() == []


@pytest.mark.parametrize(
    ("call", "result", "reason"),
    [
        ("access", False, "the same fsGroup"),
        (
            "statvfs",
            Mock(f_flag=os.ST_RDONLY, f_frsize=4096, f_blocks=9, f_bfree=5, f_bavail=5),
            "mounted read-only",
        ),
        ("statvfs", Mock(f_flag=0, f_frsize=4096, f_blocks=100, f_bfree=0, f_bavail=0), "it is full"),
    ],
)
def test_a_node_is_not_ready_while_it_cannot_write_its_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, call: str, result: object, reason: str
) -> None:
    monkeypatch.setattr(status, "PROBE_TIMEOUT", 60)
    node = status.NodeStatus("n1", "1", "ready", policy=Mock(**{"memory.pools": {}}), volumes=(tmp_path,))
    with monkeypatch.context() as patch:
        patch.setattr(os, call, lambda *_: result)
        (message,) = node.reasons()
    assert f"the volume {tmp_path} cannot be written" in message
    assert reason in message
    assert node.reasons() == []


@pytest.mark.parametrize(
    ("mode", "state_dir", "exempt"), [(0o755, "state", True), (0o775, "state", False), (0o755, "/dev", False)]
)
def test_only_another_users_local_directory_may_be_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, state_dir: str, exempt: bool
) -> None:
    tmp_path.chmod(mode)
    config = Mock(volumes=(tmp_path,), state_dir=tmp_path / state_dir)
    monkeypatch.setattr(os, "getuid", lambda: os.geteuid() + 1)
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert (tmp_path in daemon._read_only_volumes(config)) == exempt
