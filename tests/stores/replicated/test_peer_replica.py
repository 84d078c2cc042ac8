"""A replica on another node: asked over a real link, with copies of every size, and never believed."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from laila.artifacts import TrustSet
from laila.codec import Buffer
from laila.errors import (
    AccessDenied,
    ArtifactCorrupt,
    ArtifactError,
    BadValue,
    DeadlineExceeded,
    LinkError,
    MembershipStale,
    PeerLost,
    ProtocolError,
    StorageError,
    Unreachable,
    UntrustedSigner,
)
from laila.macros.defaults import DefaultPolicy
from laila.peering.transport.identity import Identity
from laila.peering.wire.messages import ServiceAnswer
from laila.stores.replicated.model.replica import Health, Replica
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import CHUNK, VersionFile
from laila.stores.replicated.model.versions import Suspect, Tag, VersionInfo, first_ballot
from laila.stores.replicated.remote import replica_messages as messages_module
from laila.stores.replicated.remote import replica_service as service_module
from laila.stores.replicated.remote.peer_replica import TRIES, PeerReplica
from laila.stores.replicated.remote.replica_service import ReplicaService
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.peering.support import SECRET, node
from tests.stores.replicated import test_directory_replica as directory_suite
from tests.stores.replicated.served_replica import (
    CALM,
    MIB,
    SERVICE,
    TRUST,
    WHERE,
    Served,
    bytes_of,
    served,
    version,
)
from tests.stores.replicated.timing import override_timeouts
from tests.stores.replicated.versions import clear_suspect
from tests.support.effort import amount
from tests.support.forked import Forked
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

ROOT = Path(__file__).parents[3]
HASH = "a" * 64
SIZES = (0, 100, CHUNK - 5000, CHUNK + 1, 9 * MIB)
IN_PIECES = amount(2 * CHUNK + 1, 9 * MIB)


# ---- the suite for all replicas ----


class Dialed(PeerReplica):
    """With an endpoint of its own, as another program has it."""

    def __init__(self, place: str, trust: TrustSet) -> None:
        self._policy = DefaultPolicy(name="program", limits=CALM)
        port = int(place.partition(" ")[0])
        peer = self._policy.peers[self._policy.communication.add_tcpip_peer("127.0.0.1", port, SECRET)]
        super().__init__(WHERE, lambda: peer, SERVICE, timeout=150.0, trust=trust)

    def close(self) -> None:
        super().close()
        self._policy.close()


def opened(place: str, trust: TrustSet) -> Replica:
    return Dialed(place, trust)


@pytest.mark.thorough(
    but=[
        "processes_that_put",
        "large_one",
        "several",
        "ballot",
        "membership",
        "opened_again",
        "certificates",
        "branches",
        "damaged_bytes",
        "tombstone",
        "mark_is_settled",
        "identity",
        "names_are",
        "closed_one",
    ]
)
class TestPeer(directory_suite.TestDirectory):
    """A directory that a node serves. Tests damage the directory itself."""

    opener = "tests.stores.replicated.test_peer_replica:opened"

    @pytest.fixture
    def place(self, tmp_path: Path, trust: TrustSet) -> Iterator[str]:
        with node("server", limits=CALM) as (server, protocol):
            replica = DirectoryReplica(tmp_path / "replica", trust)
            service = ReplicaService(replica, trust, alive=server.communication.is_connected)
            server.services.offer(SERVICE, service)
            yield f"{protocol.port} {tmp_path}/replica"
            service.close()
            replica.close()

    def opened(self, place: str, trust: TrustSet) -> Replica:
        return opened(place, trust)

    def _file(self, place: str, name: str) -> Path:
        return super()._file(place.partition(" ")[2], name)


@pytest.fixture
def link(tmp_path: Path) -> Iterator[Served]:
    with served(tmp_path / "replica") as found:
        yield found


def fetched(link: Served, name: str, number: int = 0) -> bytes:
    copy = link.peer.fetch(name, number)
    assert copy is not None
    with copy:
        return bytes_of(copy)


# ---- copies ----


@pytest.mark.parametrize("size", SIZES)
def test_a_copy_of_any_size_goes_there_and_back(link: Served, size: int) -> None:
    with version("a", size=size) as copy:
        data = bytes_of(copy)
        assert link.peer.put(copy, 0) == copy.info
    assert (link.directory / "a.maif").read_bytes() == data
    assert fetched(link, "a") == data
    assert len(link.service.transfers._items) == 0
    assert link.peer.fetch("b", 0) is None


def test_many_copies_go_at_the_same_time_over_one_link(link: Served) -> None:
    """More than one peer may have under way: the others wait for their turn."""
    copies = [version(f"n{n}", size=amount(CHUNK + 1, 5 * MIB)) for n in range(12)]
    failures: list[BaseException] = []

    def work(copy: Any) -> None:
        try:
            assert link.peer.put(copy, 0) == copy.info
            assert fetched(link, copy.name) == bytes_of(copy)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(copy,)) for copy in copies]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(200)
    for copy in copies:
        copy.close()
    assert failures == []
    assert len(link.service.transfers._items) == 0
    assert link.peer.names(0).live == sorted(copy.name for copy in copies)


def test_an_older_version_is_not_taken_and_need_not_travel(link: Served) -> None:
    with version("a", 1, IN_PIECES) as older, version("a", 2, IN_PIECES) as newer:
        assert link.peer.put(newer, 0) == newer.info
        taken = link.service.counts["bytes_in"]
        assert link.peer.put(older, 0) == newer.info
        assert link.service.counts["bytes_in"] == taken


MEMORY = """
import gc, sys, threading
from pathlib import Path
sys.path[:0] = [{root!r}]
from tests.stores.replicated.served_replica import MIB, served, version

def private():
    status = Path("/proc/self/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1024

copy = version("big", size={size} * MIB)
with served(Path({path!r})) as link, copy:
    with version("small", size=9 * MIB) as small:
        link.peer.put(small, 0)
        link.peer.fetch("small", 0).close()
    gc.collect()
    before, limit, done = private(), 0.0, threading.Event()
    def watch():
        global limit
        while not done.wait(0.005):
            limit = max(limit, private())
    watcher = threading.Thread(target=watch)
    watcher.start()
    link.peer.put(copy, 0)
    up, limit = limit - before, 0.0
    fetched = link.peer.fetch("big", 0)
    done.set()
    watcher.join()
    assert fetched.info == copy.info
    fetched.close()
    print(up, limit - before)
"""


def test_memory_is_bounded_to_a_few_pieces_on_both_sides(tmp_path: Path) -> None:
    """A copy goes there and back, both sides in one process, which needs less memory than its size."""
    size, bound = amount((56, 48), (96, 64))
    script = MEMORY.format(size=size, root=str(ROOT), path=str(tmp_path / "replica"))
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=600, check=False
    )
    assert done.returncode == 0, done.stderr
    up, down = map(float, done.stdout.split())
    assert up < bound, f"{up} MiB to send {size}"
    assert down < bound, f"{down} MiB to fetch {size}"


def test_several_copies_are_one_request(link: Served) -> None:
    asked = []

    def answer(caller: Any, fields: dict[str, Any], buffers: Sequence[Buffer]) -> Any:
        asked.append(fields["do"])
        return link.service(caller, fields, buffers)

    link.answer = answer
    copies = [version(name) for name in "ab"]
    assert link.peer.put_many(copies, 0) == [copy.info for copy in copies] == link.replica.stat("ab", 0)
    assert asked == ["puts"]


def test_a_node_knows_the_versions_that_their_writer_sends(
    link: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    came, put_many = [], link.replica.put_many
    monkeypatch.setattr(
        link.replica, "put_many", lambda copies, number: came.extend(copies) or put_many(copies, number)
    )
    link.peer.identity()
    link.peer.put(version("a"), 0)
    link.peer.put_many([version("b"), VersionFile.of_bytes("c", bytes_of(version("c")), TRUST)], 0)
    assert [copy.name for copy in came if copy.intact_for is TRUST] == ["a", "b"]


# ---- everything else that a replica answers ----


def test_long_lists_come_page_by_page(link: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"n{number:02}" for number in range(23)]
    for name in names:
        with version(name) as copy:
            link.replica.put(copy, 0)
    monkeypatch.setattr(service_module, "MAX_LISTED", 5)
    monkeypatch.setattr("laila.stores.replicated.remote.peer_replica.MAX_NAMES", 7)
    monkeypatch.setattr(service_module, "MAX_ANSWER_SIZE", 1)
    prefixes = ["", *(f"{number:02x}" for number in range(256)), "abcd"]
    assert link.peer.names(0).live == names
    assert link.peer.stat([*names, "other"], 0) == link.replica.stat([*names, "other"], 0)
    assert link.peer.stat([], 0) == []
    assert link.peer.branches(prefixes[:9]) == link.replica.branches(prefixes[:9])
    monkeypatch.setattr(service_module, "MAX_ANSWER_SIZE", messages_module.MAX_ANSWER_SIZE)
    assert link.peer.branches(prefixes) == link.replica.branches(prefixes)
    assert link.peer.branches([]) == []


def test_damage_is_found_set_aside_and_healed_over_the_link(
    link: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, served_scrub_turn=0.0)  # each name is a turn of its own
    copies = {name: version(name) for name in "abcde"}
    for copy in copies.values():
        link.replica.put(copy, 0)
    path = link.directory / "c.maif"
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    assert link.peer.check("a", 0) == Health(copies["a"].info, True)
    assert not link.peer.check("c", 0).valid
    healths = dict(link.peer.scrub())
    assert {name: health.valid for name, health in healths.items()} == {name: name != "c" for name in "abcde"}
    assert isinstance(link.peer.stat(["c"], 0)[0], Suspect)
    assert link.peer.quarantined() == ["c"]
    with pytest.raises(ArtifactError):
        link.peer.fetch("c", 0)
    link.peer.put(copies["c"], 0)
    clear_suspect(link.peer, copies["c"].info.tag, "c")
    assert link.peer.stat(["c"], 0) == [copies["c"].info]
    link.peer.mark_suspect("d", "it is not what the others have")
    assert isinstance(link.peer.stat(["d"], 0)[0], Suspect)
    clear_suspect(link.peer, None, "e")
    for copy in copies.values():
        copy.close()
    wait_until(lambda: len(link.service.transfers._items) == 0, timeout=60)


def test_a_scrub_that_is_given_up_leaves_nothing(link: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    override_timeouts(monkeypatch, served_scrub_turn=0.0)
    for name in "ab":
        with version(name) as copy:
            link.replica.put(copy, 0)
    scrub = link.peer.scrub()
    assert next(scrub)[0] == "a"
    assert len(link.service.transfers._items) == 1
    scrub.close()  # type: ignore[attr-defined]  # a generator
    wait_until(lambda: len(link.service.transfers._items) == 0, timeout=60)


# ---- what changes, and what goes away, in the middle ----


def test_a_version_that_is_replaced_during_a_download_comes_whole(link: Served) -> None:
    with version("a", 1, IN_PIECES) as older, version("a", 2, IN_PIECES) as newer:
        link.replica.put(older, 0)
        link.before("read", lambda count: count == 2 and link.replica.put(newer, 0))
        assert fetched(link, "a") == bytes_of(older)
        assert fetched(link, "a") == bytes_of(newer)


def test_a_file_that_is_rewritten_in_place_during_a_download_is_fetched_again(link: Served) -> None:
    """As the seed's program writes: first the file is short, then another one."""
    with version("a", 1, IN_PIECES) as older, version("a", 2, IN_PIECES) as newer:
        link.replica.put(older, 0)
        data, path = bytes_of(newer), link.directory / "a.maif"
        fetches, reads = itertools.count(1), itertools.count(1)

        def answer(caller: Any, fields: dict[str, Any], buffers: Sequence[Buffer]) -> Any:
            if fields["do"] == "read" and next(reads) == 2:
                os.truncate(path, CHUNK)
            if fields["do"] == "fetch" and next(fetches) == 2:
                path.write_bytes(data)
            return link.service(caller, fields, buffers)

        link.answer = answer
        assert fetched(link, "a") == data
        assert len(link.service.transfers._items) == 0


def test_bytes_that_change_all_the_time_are_no_version(link: Served) -> None:
    with version("a", 1, IN_PIECES) as copy:
        link.replica.put(copy, 0)
    pending = 0

    def answer(caller: Any, fields: dict[str, Any], buffers: Sequence[Buffer]) -> Any:
        nonlocal pending
        pending += fields["do"] == "fetch"
        found = link.service(caller, fields, buffers)
        if fields["do"] == "read" and isinstance(found, ServiceAnswer):
            return ServiceAnswer(found.fields, [bytes(len(found.buffers[0]))])
        return found

    link.answer = answer
    with pytest.raises(ArtifactCorrupt):
        link.peer.fetch("a", 0)
    assert pending == TRIES
    wait_until(lambda: len(link.service.transfers._items) == 0, timeout=60)


def test_a_copy_that_was_dropped_there_is_begun_again_but_not_for_ever(link: Served) -> None:
    def forget(op: str, times: int) -> None:
        """Drop what is under way before every second request of this word."""

        def act(count: int) -> None:
            if count % 2 == 0 and count <= 2 * times:
                for token in list(link.service.transfers._items):
                    link.service.transfers.drop((link.client.global_id, ""), token)

        link.before(op, act)

    with version("a", 1, IN_PIECES) as copy, version("a", 2, IN_PIECES) as newer:
        forget("piece", 1)
        assert link.peer.put(copy, 0) == copy.info
        forget("read", 1)
        assert fetched(link, "a") == bytes_of(copy)
        forget("read", 1000)
        with pytest.raises(PeerLost, match=WHERE):
            link.peer.fetch("a", 0)
        forget("piece", 1000)
        with pytest.raises(PeerLost, match=WHERE):
            link.peer.put(newer, 0)
        assert link.replica.stat(["a"], 0) == [copy.info]


CHILD = """
import sys
sys.path[:0] = [{root!r}]
from tests.stores.replicated.served_replica import CALM, MIB, SERVICE, WHERE, TRUST, version
from laila.stores.replicated.remote.peer_replica import PeerReplica
from tests.peering.support import SECRET, node
with node("child", limits=CALM) as (policy, _):
    peer = policy.peers[policy.communication.add_tcpip_peer("127.0.0.1", {port}, SECRET)]
    PeerReplica(WHERE, lambda: peer, SERVICE, trust=TRUST, timeout=150.0).put(version("a", size=20 * MIB), 0)
"""


def test_a_peer_that_is_killed_in_the_middle_of_an_upload_leaves_nothing(tmp_path: Path) -> None:
    with served(tmp_path / "replica", timeouts=Timeouts(transfer_idle=12.0)) as link:
        arrived, go_on = threading.Event(), threading.Event()

        def third(count: int) -> None:
            if count == 3:
                arrived.set()
                assert go_on.wait(150)

        link.before("piece", third)
        files = sorted(path for path in link.directory.rglob("*") if path.is_file())
        script = CHILD.format(root=str(ROOT), port=link.port)
        child = Forked([sys.executable, "-c", script])
        try:
            assert arrived.wait(150)
            assert len(link.service.transfers._items) == 1
        finally:
            child.kill()
            child.wait(120)
        go_on.set()
        wait_until(lambda: len(link.service.transfers._items) == 0, timeout=120)
        assert sorted(path for path in link.directory.rglob("*") if path.is_file()) == files
        assert link.replica.stat(["a"], 0) == [None]


def test_a_node_that_goes_in_the_middle_is_named_and_found_again(tmp_path: Path) -> None:
    with served(tmp_path / "replica") as link, version("a", size=20 * MIB) as copy:
        closers: list[threading.Thread] = []

        def stop(count: int) -> None:
            if count == 3:
                closers.append(threading.Thread(target=link.server.close))
                closers[0].start()

        link.before("piece", stop)
        with pytest.raises(LinkError, match=re.escape(WHERE)):
            link.peer.put(copy, 0)
        closers[0].join(120)
        with pytest.raises(LinkError, match=re.escape(WHERE)):
            link.peer.identity()
        # Another node of that name: the peer is looked up anew at each request.
        with node("server", limits=CALM) as (again, protocol):
            again.services.offer(SERVICE, link.service)
            link.client.communication.add_tcpip_peer("127.0.0.1", protocol.port, SECRET)
            link.client.communication.remove_peer(link.server.global_id)
            assert link.peer.put(copy, 0) == copy.info
            assert fetched(link, "a") == bytes_of(copy)


# ---- who does not answer, or may not be asked ----


def test_a_node_that_serves_no_such_replica_says_what_to_set(link: Served) -> None:
    other = PeerReplica("laila://server/other", link.peer.connect, "replica/other", trust=TRUST)
    with pytest.raises(StorageError, match=r"laila://server/other.*LAILA_REPLICAS.*other=/"):
        other.identity()


def test_a_peer_that_is_not_there_is_named(link: Served) -> None:
    stranger = PeerReplica(
        "laila://nobody/store", lambda: link.client.communication.peers.named("nobody"), SERVICE, trust=TRUST
    )
    with pytest.raises(Unreachable, match=r"laila://nobody/store.*nobody"):
        stranger.stat(["a"], 0)


def test_access_rules_say_who_may_ask(link: Served) -> None:
    link.server.communication.access.add("deny client service:replica/store")
    asked = []
    link.answer = lambda *request: asked.append(request) or link.service(*request)
    with version("a") as small, version("a", size=IN_PIECES) as large:
        for call in (
            lambda: link.peer.put(small, 0),
            lambda: link.peer.put(large, 0),
            lambda: link.peer.fetch("a", 0),
            link.peer.identity,
            lambda: link.peer.names(0),
        ):
            with pytest.raises(AccessDenied, match="service:replica/store"):
                call()
        assert not asked
        link.server.communication.access.add(
            f"allow {link.client.global_id} read,write service:replica/store"
        )
        assert link.peer.put(small, 0) == small.info


def test_an_answer_that_does_not_come_is_not_waited_for(tmp_path: Path) -> None:
    release = threading.Event()
    with served(tmp_path / "replica", timeout=0.3) as link:
        link.answer = lambda caller, fields, buffers: release.wait(150) and {}
        try:
            started = time.monotonic()
            with pytest.raises(DeadlineExceeded, match=r"laila://server/store did not answer within 0.3 s"):
                link.peer.identity()
            assert time.monotonic() - started < 60
        finally:
            release.set()


def test_who_is_told_to_come_back_comes_back(link: Served) -> None:
    inside, release = threading.Semaphore(0), threading.Event()
    real = link.replica.check

    def check(name: str, number: int) -> Health:
        inside.release()
        assert release.wait(150)
        return real(name, number)

    link.replica.check = check  # type: ignore[method-assign]  # a disk that takes its time
    found: list[Health] = []
    asked: list[int] = []
    link.before("check", asked.append)
    threads = [
        threading.Thread(target=lambda: found.append(link.peer.check("a", 0)))
        for _ in range(service_module.MAX_CHECKS + 2)
    ]
    for thread in threads:
        thread.start()
    for _ in range(service_module.MAX_CHECKS):
        assert inside.acquire(timeout=120)
    wait_until(
        lambda: len(asked) > len(threads) + 1, timeout=120, what="the others were sent away, and asked again"
    )
    release.set()
    for thread in threads:
        thread.join(120)
    assert found == [Health(None, False)] * len(threads)


def test_a_relayed_node_serves_as_well(link: Served) -> None:
    with node("far", limits=CALM) as (far, _):
        via = far.peers[far.communication.add_tcpip_peer("127.0.0.1", link.port, SECRET)]
        wait_until(lambda: "client" in {peer.name for peer in link.server.peers.values()}, timeout=60)
        link.client.services.offer(SERVICE, link.service)
        replica = PeerReplica("laila://client/store", lambda: via.at("client"), SERVICE, trust=TRUST)
        with version("a", size=IN_PIECES) as copy:
            assert replica.put(copy, 0) == copy.info
            assert replica.stat(["a"], 0) == [copy.info]
            back = replica.fetch("a", 0)
            assert back is not None
            with back:
                assert bytes_of(back) == bytes_of(copy)


# ---- who lies ----

INFO = [3, HASH, HASH, HASH, False, 100, 1.0]
LARGE = [3, HASH, HASH, HASH, False, 9 * MIB, 1.0]
INVALID_ANSWERS: list[tuple[str, Any, Any]] = [
    ("identity", (), {}),
    ("identity", (), {"identity": ["a", "b"]}),
    ("identity", (), {"identity": ["a", "b", 1]}),
    ("membership", (), {"document": "text"}),
    ("ballot", (), {"state": 7}),
    ("swap_ballot", (None, b"x"), {"done": 1}),
    ("stat", (["a", "b"], 0), {"found": [None]}),
    ("stat", (["a"], 0), {"found": [None, None]}),
    ("stat", (["a"], 0), {"found": "none"}),
    ("stat", (["a"], 0), {"found": [7]}),
    ("stat", (["a"], 0), {"found": [["x"] * 7]}),
    ("stat", (["a"], 0), {"found": [[True, *INFO[1:]]]}),
    ("stat", (["a"], 0), {"found": [[*INFO[:1], "A" * 64, *INFO[2:]]]}),
    ("stat", (["a"], 0), {"found": [[-1, *INFO[1:]]]}),
    ("fetch", ("a", 0), {"info": 7}),
    ("fetch", ("a", 0), {"info": INFO}),
    ("fetch", ("a", 0), ServiceAnswer({"info": INFO}, [b"x" * 99])),
    ("fetch", ("a", 0), ServiceAnswer({"info": INFO}, [b"x" * 50, b"x" * 50])),
    ("fetch", ("a", 0), ServiceAnswer({"info": LARGE}, [b"x" * CHUNK])),
    ("fetch", ("a", 0), ServiceAnswer({"info": LARGE, "download": 7}, [b"x" * CHUNK])),
    ("fetch", ("a", 0), ServiceAnswer({"info": LARGE, "download": "x"}, [b"x" * 9 * MIB])),
    ("fetch", ("a", 0), ServiceAnswer({"info": LARGE, "download": "x"}, [b"x" * CHUNK])),
    ("branches", ([""],), {"branches": []}),
    ("branches", ([""],), {"branches": [["ab", b"d" * 16, 0, b"", []]]}),
    ("branches", ([""],), {"branches": [["", b"d", 0, b"", []]]}),
    ("branches", ([""],), {"branches": [["", b"d" * 16, -1, b"", []]]}),
    ("branches", ([""],), {"branches": [["", b"d" * 16, 1, b"b" * 16, []]]}),
    ("branches", ([""],), {"branches": [["", b"d" * 16, 1, b"", [["../a", None]]]]}),
    ("branches", (["ff"],), {"branches": [["ff", b"d" * 16, 1, b"", [["a", None]]]]}),
    ("branches", ([""],), {"branches": [["", b"d" * 16, 0, b"", []]] * 2}),
    ("names", (0,), {"names": ["b", "a"], "more": False, "suspect": []}),
    ("names", (0,), {"names": ["a", "a"], "more": False, "suspect": []}),
    ("names", (0,), {"names": [], "more": True, "suspect": []}),
    ("names", (0,), {"names": ["a"], "more": True, "suspect": []}),
    ("names", (0,), {"names": ["../a"], "more": False, "suspect": []}),
    ("names", (0,), {"names": ["a"], "suspect": []}),
    ("names", (0,), {"names": ["a"], "more": False}),
    ("names", (0,), {"names": ["a", "b"], "more": False, "suspect": ["b"]}),
    ("names", (0,), {"names": ["a", "c"], "more": False, "suspect": ["d", "b"]}),
    ("quarantined", (), {"names": [1], "more": False}),
    ("check", ("a", 0), {"health": [None, "yes", ""]}),
    ("check", ("a", 0), {"health": [None, True]}),
    ("check", ("a", 0), {}),
    ("put_many", ([version("a"), version("b")], 0), {"infos": [INFO]}),
    ("put_many", ([version("a", 9), version("b")], 0), {"infos": [INFO, INFO]}),
]  # fmt: skip


@pytest.fixture(scope="module")
def invalid_peer(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    with served(tmp_path_factory.mktemp("liar") / "replica") as found:
        yield found


@pytest.mark.parametrize(
    ("call", "arguments", "answer"), INVALID_ANSWERS, ids=lambda part: str(part).partition("<")[0][:40]
)
def test_an_answer_that_cannot_be_is_an_error_of_that_node(
    invalid_peer: Served, call: str, arguments: tuple[Any, ...], answer: Any
) -> None:
    invalid_peer.answer = lambda caller, fields, buffers: answer
    with pytest.raises(ProtocolError, match=re.escape(WHERE)):
        getattr(invalid_peer.peer, call)(*arguments)


@pytest.mark.parametrize("size", [100, IN_PIECES])
def test_an_acknowledgement_is_for_what_was_put_or_for_something_newer(
    invalid_peer: Served, size: int
) -> None:
    with version("a", 3, size) as copy:
        info = copy.info
        older = VersionInfo(Tag(2, first_ballot(2), HASH, HASH), HASH, False, 100, 1.0)
        other = VersionInfo(info.tag, HASH, False, info.size, info.at)
        newer = VersionInfo(Tag(4, first_ballot(4), HASH, HASH), HASH, True, 100, 1.0)
        for invalid in (older, other):
            invalid_peer.answer = lambda caller, fields, buffers, invalid=invalid: {"info": invalid.encode()}
            with pytest.raises(ProtocolError, match="acknowledged"):
                invalid_peer.peer.put(copy, 0)
        invalid_peer.answer = lambda caller, fields, buffers: {"info": newer.encode()}
        assert invalid_peer.peer.put(copy, 0) == newer


def test_forged_and_exchanged_bytes_are_never_handed_on(invalid_peer: Served) -> None:
    def show(info: VersionInfo, data: bytes) -> None:
        invalid_peer.answer = lambda caller, fields, buffers: ServiceAnswer({"info": info.encode()}, [data])

    with (
        version("a", 3) as copy,
        version("a", 2) as older,
        version("a", 3, key=Identity.ephemeral()) as forged,
    ):
        show(forged.info, bytes_of(forged))
        with pytest.raises(UntrustedSigner):
            invalid_peer.peer.fetch("a", 0)
        data = bytearray(bytes_of(copy))
        data[len(data) // 2] ^= 1
        show(copy.info, bytes(data))
        with pytest.raises(ArtifactCorrupt):
            invalid_peer.peer.fetch("a", 0)
        raised = VersionInfo(Tag(9, first_ballot(9), *copy.info.encode()[1:3]), *copy.info.encode()[3:])
        show(raised, bytes_of(copy))
        with pytest.raises(ProtocolError, match="announced"):
            invalid_peer.peer.fetch("a", 0)
        if older.size == copy.size:
            show(copy.info, bytes_of(older))
            with pytest.raises(ProtocolError, match="announced"):
                invalid_peer.peer.fetch("a", 0)
        show(copy.info, bytes_of(copy))
        with pytest.raises(ArtifactError, match="moved"):
            invalid_peer.peer.fetch("b", 0)
        with invalid_peer.peer.fetch("a", 0) or pytest.fail("nothing came") as found:
            assert bytes_of(found) == bytes_of(copy)


def test_errors_that_make_no_sense_are_not_handed_on_as_they_are(invalid_peer: Served) -> None:
    def fail(error: BaseException) -> None:
        def answer(caller: Any, fields: dict[str, Any], buffers: Sequence[Buffer]) -> Any:
            raise error

        invalid_peer.answer = answer

    fail(MembershipStale("newer", number="7", document=b""))  # type: ignore[arg-type]  # what a liar would say
    with pytest.raises(ProtocolError, match=WHERE):
        invalid_peer.peer.stat(["a"], 0)
    fail(MembershipStale("newer", number=7, document=None))  # type: ignore[arg-type]  # as above
    with pytest.raises(ProtocolError, match=WHERE):
        invalid_peer.peer.stat(["a"], 0)
    fail(RuntimeError("a bug there"))
    with pytest.raises(StorageError, match=f"{WHERE}.*a bug there"):
        invalid_peer.peer.stat(["a"], 0)
    fail(BadValue("no such word"))
    with pytest.raises(BadValue, match="no such word"):
        invalid_peer.peer.stat(["a"], 0)


def test_who_is_trusted_is_the_reader_s_own_affair(link: Served) -> None:
    with version("a") as copy:
        link.replica.put(copy, 0)
    careful = PeerReplica(WHERE, link.peer.connect, SERVICE, trust=TrustSet([Identity.ephemeral()]))
    with pytest.raises(UntrustedSigner):
        careful.fetch("a", 0)
