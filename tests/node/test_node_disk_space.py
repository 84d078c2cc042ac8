"""A node whose disk is full is not ready, says why in one line, and is ready again when there is space."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.maif import load_maif
from laila.net.wire.frames import Failure
from laila.net.wire.messages import Opcode, pack_call, unpack_error
from laila.node.status import disk_problems
from laila.system.files.extents import BLOCK
from tests.node.replicated_nodes import content, open_store, text
from tests.peering.hand_moved import hand_moved
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Path]:
    """A file system of 4 MiB."""
    if os.geteuid() != 0:
        pytest.skip("a small file system is mounted by root")
    place = tmp_path / "small"
    place.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "tmpfs", place], check=True, timeout=60)
    yield place
    subprocess.run(["umount", "-l", place], check=True, timeout=60)


def fill(place: Path) -> Path:
    file = place / "fill"
    with pytest.raises(OSError, match="No space left"), file.open("wb", buffering=0) as sink:
        while True:
            sink.write(b"x" * 65536)
    return file


def test_space_and_no_space(small: Path, tmp_path: Path) -> None:
    (small / "state").mkdir()
    both = (small / "state", small)
    assert disk_problems(both) == []
    file = fill(small)
    (found,) = disk_problems(both)
    assert found.startswith(f"No space left on the disk of {small}/state: 0 KiB of 4 MiB are free")
    file.unlink()
    assert disk_problems(both) == []
    subprocess.run(["mount", "-o", "remount,ro", small], check=True, timeout=60)
    assert disk_problems(both) == [f"{small}/state is mounted read-only: nothing can be stored there"]
    assert disk_problems([tmp_path / "not there"]) == []


def test_a_node_without_space_is_not_ready_and_says_so_once(nodes: Nodes, small: Path) -> None:
    node = nodes.node("n1", "--replicas", f"store={small}/replica").start().ready()
    earlier = sum(event["event"] in ("not ready", "ready again") for event in node.events())
    file = fill(small)
    answer = wait_until(lambda: not node.is_ready() and node.get("/readyz"), "n1 not to be ready")
    (reason,) = answer.json()["reasons"]
    assert answer.status == 503
    assert reason.startswith(f"No space left on the disk of {small}/replica: 0 KiB of 4 MiB")
    assert not node.is_ready()
    assert node.status()["reasons"] == [reason]
    assert node.get("/healthz").status == 200
    file.unlink()
    node.ready()
    events = [event for event in node.events() if event["event"] in ("not ready", "ready again")][earlier:]
    assert [event["event"] for event in events] == ["not ready", "ready again"]
    assert events[0]["reasons"] == [reason]


def test_a_node_that_stops_on_a_full_disk_loses_nothing(nodes: Nodes, small: Path) -> None:
    node = nodes.node("n1", "--replicas", f"store={small}/replica").start().ready()
    with open_store([node]) as store:
        store.save("doc", text("kept"))
        file = fill(small)
        node.stop()
        file.unlink()
        node.start().ready()
        assert content(store.load("doc")) == "kept"
    assert node.stop() == 0
    assert load_maif(small / "replica" / "doc.maif").sequence == 1


def test_a_node_that_is_killed_during_a_transfer_gives_its_space_back(nodes: Nodes, small: Path) -> None:
    flags = "--pools", f"alpha=filesystem:{small}/files", "--limits", "max_body=256KiB"
    node = nodes.node("n1", *flags).start().ready()
    put = pack_call(Opcode.MEMORIZE, None, (["key"], [b""], [1]))
    used = shutil.disk_usage(small).used
    with hand_moved(node.port, nodes.secret) as sender:
        sender.session.request(put, [bytes(4 * BLOCK)])
        sender.send()
        assert unpack_error(sender.read_until(Failure).envelope).reason == "ENOSPC"
        sender.session.request(put, [bytes(BLOCK + 1)])
        while not sender.session.sending:
            sender.meet()
        sender.send()
        wait_until(lambda: shutil.disk_usage(small).used >= used + BLOCK, "the first block")
        node.kill()
    wait_until(lambda: shutil.disk_usage(small).used <= used, "the space")
