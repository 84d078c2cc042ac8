"""The service "volume": peers carry out steps on the volumes that are offered, and nowhere else."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from laila.errors import AccessDenied, BadValue, Busy, Denied, UnsafeVolume
from laila.locks import connect
from laila.locks.volumecheck import service
from laila.locks.volumecheck.check import run
from laila.locks.volumecheck.nodes import AgentNode, PeerNode
from laila.locks.volumecheck.service import VolumeService
from laila.peering.peer import Peer
from laila.system.files.volume_verdict import assess
from tests.peering.support import SECRET, node

PROBE = "0123456789abcdef"


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    found = tmp_path / "volume"
    found.mkdir()
    return found


@contextmanager
def offering(*volumes: Path) -> Iterator[tuple[VolumeService, list[Peer]]]:
    """A node that offers them, and the peer that two other nodes see in it."""
    with node("server") as (server, protocol), node("one") as (one, _), node("two") as (two, _):
        offered = VolumeService(volumes)
        server.services.offer("volume", offered)
        policies = (one, two)
        yield (
            offered,
            [p.peers[p.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)] for p in policies],
        )
        offered.close()


def begin(path: Path, probe: str = PROBE) -> dict[str, str]:
    return {"do": "begin", "path": str(path), "probe": probe}


@pytest.mark.real
def test_a_check_with_a_peer(volume: Path) -> None:
    """A process on a line and a node over peering, the same steps, one verdict."""
    with offering(volume) as (_, (peer, _)), AgentNode(name="here") as here:
        here.ask({"do": "time"}, 120)  # that it starts is not what is bounded here
        verdict = run(str(volume), [PeerNode(peer, name="n2"), here], seconds=1.0)
    assert (verdict.answer, verdict.one_kernel) == ("SAFE", True), str(verdict)
    assert verdict.nodes == ("n2", "here")
    assert [place.name for place in (volume / ".laila").iterdir()] == ["volume.json"]
    assert verdict.evidence[-1].check == "link"


@pytest.mark.real
def test_a_failed_check_reaches_every_peer_and_can_be_repeated(
    volume: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two directories stand for a host path that claims to be shared."""
    monkeypatch.setattr("laila.locks.volumecheck.volume_trials.VISIBILITY_TIMEOUT", 0.1)
    elsewhere = tmp_path / "elsewhere"
    elsewhere.mkdir()
    with offering(volume) as (_, (peer, _)), AgentNode(name="here") as here:
        here.ask({"do": "time"}, 120)
        links = [PeerNode(peer, name="n2", path=str(volume)), here]
        assert run(str(elsewhere), links, seconds=1.0).answer == "UNSAFE"
        for side in (volume, elsewhere):
            with pytest.raises(UnsafeVolume):
                connect(str(side / "locks"))
        assert run(str(volume), links, seconds=1.0).answer == "SAFE"
    connect(str(volume / "locks")).close()


def test_nothing_outside_its_volumes(volume: Path, tmp_path: Path) -> None:
    """Neither by path, nor through links, and the error says what to do."""
    outside = tmp_path / "outside"
    outside.mkdir()
    (volume / "link").symlink_to(outside)
    with offering(volume) as (_, (peer, _)):
        for path in (outside, tmp_path, volume / "link", volume / "..", Path("/etc")):
            with pytest.raises(Denied, match="list it under `volumes` there"):
                peer.ask("volume", begin(path))
        peer.ask("volume", begin(volume))
        with pytest.raises(BadValue, match="not a valid file name"):
            peer.ask("volume", {"do": "write", "file": "../../x", "text": ""})
        for path in (outside, volume / "link"):
            with pytest.raises(Denied):
                peer.ask("volume", {"do": "keep", "path": str(path), "verdict": assess(volume).to_dict()})
    assert list(outside.iterdir()) == []


def test_a_check_belongs_to_the_peer_that_began_it(volume: Path) -> None:
    with offering(volume) as (_, (one, two)):
        one.ask("volume", begin(volume))
        with pytest.raises(BadValue, match="no check of this peer"):
            two.ask("volume", {"do": "write", "file": "x", "text": ""})
        two.ask("volume", {"do": "remove"})
        one.ask("volume", {"do": "write", "file": "x", "text": ""})


def test_what_is_given_up_is_ended(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the next check, when nobody asked for a while, by a new one of the same peer, and with the node."""
    with offering(volume) as (offered, (one, two)):
        one.ask("volume", begin(volume, "1" * 16))
        two.ask("volume", begin(volume, "2" * 16))
        assert len(list((volume / ".laila").iterdir())) == 2
        monkeypatch.setattr(service, "IDLE_TIMEOUT", 0.0)
        two.ask("volume", begin(volume, "3" * 16))
        assert [place.name for place in (volume / ".laila").iterdir()] == ["probe-" + "3" * 16]
        offered.close()
        assert list((volume / ".laila").iterdir()) == []
        with pytest.raises(Busy, match="shutting down"):
            one.ask("volume", begin(volume))


def test_checks_are_few_at_a_time(volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "MAX_CHECKS", 1)
    with offering(volume) as (_, (one, two)):
        one.ask("volume", begin(volume))
        with pytest.raises(Busy, match="1 volume checks"):
            two.ask("volume", begin(volume))
        one.ask("volume", {"do": "remove"})
        two.ask("volume", begin(volume))


def test_a_beginning_that_failed_takes_no_place(volume: Path, tmp_path: Path) -> None:
    with offering(volume) as (offered, (one, _)):
        with pytest.raises(Denied):
            one.ask("volume", begin(tmp_path))
        assert offered._checks == {}


def test_access_rules_apply(volume: Path) -> None:
    with node("server") as (server, protocol), node("one") as (one, _):
        server.services.offer("volume", VolumeService((volume,)))
        server.communication.access.add("deny one service:volume")
        peer = one.peers[one.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)]
        with pytest.raises(AccessDenied):
            peer.ask("volume", {"do": "hello"})
