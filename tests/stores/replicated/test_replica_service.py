"""The service of a replica: what it believes of a peer, and what a peer can leave behind."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from laila.errors import (
    ArtifactCorrupt,
    ArtifactError,
    BadValue,
    Busy,
    Closed,
    LailaError,
    LimitExceeded,
    MembershipStale,
    StorageError,
    UntrustedSigner,
)
from laila.peering.services import Caller
from laila.peering.transport.identity import Identity
from laila.peering.wire.messages import ServiceAnswer
from laila.stores.replicated.model.replica import Health, ReplicaIdentity
from laila.stores.replicated.model.timeouts import Timeouts
from laila.stores.replicated.model.version_file import CHUNK
from laila.stores.replicated.remote import replica_service as service_module
from laila.stores.replicated.remote.replica_messages import BUFFERS, MAX_TRANSFER_SIZE, OPERATIONS
from laila.stores.replicated.remote.replica_service import MAX_PER_PEER, SCRUBS, ReplicaService, Transfers
from laila.stores.replicated.storage.directory_replica import DirectoryReplica
from tests.stores.replicated.served_replica import STORE, TRUST, bytes_of, membership, version
from tests.stores.replicated.timing import override_timeouts
from tests.support.clock import ManualClock
from tests.support.effort import amount
from tests.support.waiting import wait_until

PEER = Caller("11111111-1111-5111-8111-111111111111", "one")
OTHER = Caller("22222222-2222-5222-8222-222222222222", "two")
HASH = "a" * 64
INFO = [1, HASH, HASH, HASH, False, 5 * CHUNK, 0.0]


@pytest.fixture
def replica(tmp_path: Path) -> Iterator[DirectoryReplica]:
    found = DirectoryReplica(tmp_path / "replica", TRUST)
    found.set_identity(ReplicaIdentity(STORE, "one"))
    yield found
    found.close()


@pytest.fixture
def service(replica: DirectoryReplica) -> Iterator[ReplicaService]:
    found = ReplicaService(replica, TRUST)
    yield found
    found.close()


def ask(
    service: ReplicaService, do: Any, *buffers: bytes, caller: Caller = PEER, **fields: Any
) -> dict[str, Any]:
    answer = service(caller, {"do": do, **fields}, buffers)
    return dict(answer.fields if isinstance(answer, ServiceAnswer) else answer)


def put(service: ReplicaService, copy: Any, data: bytes | None = None, name: str = "") -> dict[str, Any]:
    """In one request; perhaps with other bytes, or under another name."""
    fields = {"name": name or copy.name, "number": 0, "info": copy.info.encode()}
    return ask(service, "put", bytes_of(copy) if data is None else data, **fields)


def pending(service: ReplicaService, copy: Any, caller: Caller = PEER) -> str:
    answer = ask(service, "begin", caller=caller, name=copy.name, number=0, info=copy.info.encode())
    token: str = answer["upload"]
    return token


def sent(service: ReplicaService, copy: Any, caller: Caller = PEER) -> str:
    """An upload with all of its pieces."""
    token = pending(service, copy, caller)
    for at, piece in copy.chunks(CHUNK):
        ask(service, "piece", bytes(piece), caller=caller, upload=token, at=at)
    return token


INVALID_REQUESTS: list[dict[str, Any]] = [
    {},
    {"do": None},
    {"do": 7},
    {"do": "format the disk"},
    {"do": "x" * 100_000},
    {"do": "stat"},
    {"do": "stat", "names": "a", "number": 0},
    {"do": "stat", "names": ["a"], "number": -1},
    {"do": "stat", "names": ["a"], "number": True},
    {"do": "stat", "names": ["a"], "number": 1 << 63},
    {"do": "stat", "names": ["a"], "number": 0.5},
    {"do": "stat", "names": ["../../etc/passwd"], "number": 0},
    {"do": "stat", "names": [".laila"], "number": 0},
    {"do": "stat", "names": [7], "number": 0},
    {"do": "stat", "names": ["a"] * 5000, "number": 0},
    {"do": "fetch", "name": "../a", "number": 0},
    {"do": "fetch", "name": b"a", "number": 0},
    {"do": "fetch", "name": "a" * 121, "number": 0},
    {"do": "check", "name": "", "number": 0},
    {"do": "check", "name": "a"},
    {"do": "mark_suspect", "name": "a", "reason": "r" * 1001},
    {"do": "mark_suspect", "name": "a/b", "reason": ""},
    {"do": "clear_suspect", "name": "a", "tag": [1, HASH]},
    {"do": "clear_suspect", "name": "a", "tag": [-1, HASH, HASH]},
    {"do": "clear_suspect", "name": "a", "tag": [1, "A" * 64, HASH]},
    {"do": "clear_suspect", "name": "a", "tag": "1"},
    {"do": "set_identity", "identity": ["store", "one", False]},
    {"do": "set_identity", "identity": ["store", 1, False, ""]},
    {"do": "set_identity", "identity": ["s" * 2000, "one", False, ""]},
    {"do": "set_identity", "identity": [STORE, "one", False, ""], "before": [STORE, "one"]},
    {"do": "clear_suspect", "name": "a", "tag": None},
    {"do": "clear_suspect", "name": "a", "tag": None, "mark": "m" * 101},
    {"do": "learn", "document": "text"},
    {"do": "learn", "document": b"x" * (2 << 20)},
    {"do": "swap_ballot", "before": None, "after": None},
    {"do": "swap_ballot", "before": 1, "after": b""},
    {"do": "branches", "prefixes": ["zz"]},
    {"do": "branches", "prefixes": ["a" * 65]},
    {"do": "branches", "prefixes": [""] * 1000},
    {"do": "names"},
    {"do": "names", "after": 1, "number": 0},
    {"do": "names", "after": ""},
    {"do": "begin", "name": "a", "number": 0},
    {"do": "begin", "name": "a", "number": 0, "info": [1, 2, 3]},
    {"do": "begin", "name": "a", "number": 0, "info": [*INFO[:6], float("nan")]},
    {"do": "begin", "name": "a", "number": 0, "info": [*INFO[:5], -1, 0.0]},
    {"do": "read", "download": "x", "at": 0, "count": 0},
    {"do": "read", "download": "x", "at": -1, "count": 1},
    {"do": "read", "download": "x", "at": 0, "count": CHUNK + 1},
    {"do": "put", "name": "a", "number": 0},
    {"do": "piece", "upload": "x", "at": 0},
    {"do": "end", "upload": None, "number": 0},
    {"do": "drop"},
    {"do": "scrub", "run": 7},
]  # fmt: skip


@pytest.mark.parametrize("fields", INVALID_REQUESTS, ids=lambda fields: str(fields)[:60])
def test_an_invalid_request_is_refused_with_a_reason(
    service: ReplicaService, replica: DirectoryReplica, fields: dict[str, Any]
) -> None:
    """And nothing happens."""
    with pytest.raises(BadValue) as caught:
        service(PEER, fields, ())
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 600
    assert replica.names(0).live == []
    assert replica.ballot() is None
    assert len(service.transfers._items) == 0
    assert not service.counts


KEYS = sorted({key for operation in OPERATIONS.values() for key in operation.request} - {BUFFERS})
SCALARS = st.none() | st.booleans() | st.integers(-2, 1 << 64) | st.floats()
PLAIN = st.recursive(
    SCALARS | st.text(max_size=8) | st.binary(max_size=8),
    lambda inner: st.lists(inner, max_size=7) | st.dictionaries(st.text(max_size=4), inner, max_size=3),
    max_leaves=8,
)


@settings(
    max_examples=amount(30, 200),
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    do=st.sampled_from(sorted(OPERATIONS)),
    fields=st.dictionaries(st.sampled_from(KEYS), PLAIN),
    buffers=st.lists(st.binary(max_size=9), max_size=2),
)
def test_whatever_a_peer_says_ends_in_an_answer_or_in_one_of_our_errors(
    service: ReplicaService, do: str, fields: dict[str, Any], buffers: list[bytes]
) -> None:
    with contextlib.suppress(LailaError):
        service(PEER, {**fields, "do": do}, buffers)


def test_buffers_belong_to_put_and_piece_alone(service: ReplicaService) -> None:
    for do, buffers in (("identity", (b"x",)), ("put", ()), ("put", (b"x", b"y")), ("piece", ())):
        with pytest.raises(BadValue, match="buffers"):
            ask(service, do, *buffers, name="a", number=0)


def test_what_is_too_large_is_refused_before_it_comes(service: ReplicaService) -> None:
    with pytest.raises(LimitExceeded):
        ask(service, "put", b"x" * (CHUNK + 1), name="a", number=0, info=INFO)
    with pytest.raises(LimitExceeded):
        ask(service, "begin", name="a", number=0, info=[*INFO[:5], MAX_TRANSFER_SIZE + 1, 0.0])
    with version("a", size=3 * CHUNK) as copy:
        token = pending(service, copy)
        with pytest.raises(BadValue, match="piece must have from 1 to"):
            ask(service, "piece", b"x" * (CHUNK + 1), upload=token, at=0)
        with pytest.raises(ArtifactCorrupt, match="outside"):
            ask(service, "piece", b"x", upload=token, at=copy.size)


def test_bytes_are_verified_before_the_replica_is_given_them(
    service: ReplicaService, replica: DirectoryReplica
) -> None:
    with version("a") as good, version("a", key=Identity.ephemeral()) as strange:
        data = bytes_of(good)
        with pytest.raises(UntrustedSigner):
            put(service, strange)
        with pytest.raises(ArtifactError):
            put(service, good, data[:-9] + bytes([data[-9] ^ 1]) + data[-8:])
        with pytest.raises(ArtifactError):
            put(service, good, data[:-1])
        with pytest.raises(ArtifactError, match="moved"):
            put(service, good, name="b")
        with version("a", 9) as other, pytest.raises(ArtifactCorrupt, match="announced"):
            put(service, other, data)
        assert replica.stat(["a", "b"], 0) == [None, None]
        assert put(service, good) == {"info": good.info.encode()}


def test_pieces_may_come_in_any_order(service: ReplicaService, replica: DirectoryReplica) -> None:
    with version("a", size=3 * CHUNK + 17) as copy:
        token = pending(service, copy)
        for at, piece in reversed(list(copy.chunks(CHUNK))):
            ask(service, "piece", bytes(piece), upload=token, at=at)
        assert ask(service, "end", upload=token, number=0) == {"info": copy.info.encode()}
        assert len(service.transfers._items) == 0
        with pytest.raises(Closed):
            ask(service, "end", upload=token, number=0)
        with replica.fetch("a", 0) or pytest.fail("nothing is there") as found:
            assert bytes_of(found) == bytes_of(copy)


def test_an_upload_with_a_hole_or_a_wrong_piece_is_no_version(
    service: ReplicaService, replica: DirectoryReplica
) -> None:
    with version("a", size=3 * CHUNK) as copy:
        pieces = [(at, bytes(piece)) for at, piece in copy.chunks(CHUNK)]
        for given_ in (
            pieces[:-1],
            [pieces[0], pieces[0], *pieces[2:]],
            [*pieces, pieces[1]],
            [(at, bytes(len(piece))) if at == CHUNK else (at, piece) for at, piece in pieces],
        ):
            token = pending(service, copy)
            for at, piece in given_:
                ask(service, "piece", piece, upload=token, at=at)
            with pytest.raises(ArtifactError):
                ask(service, "end", upload=token, number=0)
    assert len(service.transfers._items) == 0
    assert replica.stat(["a"], 0) == [None]


def test_two_uploads_of_one_name_end_with_the_newer_in_either_order(
    service: ReplicaService, replica: DirectoryReplica
) -> None:
    with version("a", 1, 3 * CHUNK) as older, version("a", 2, 3 * CHUNK) as newer:
        first, second = sent(service, older), sent(service, newer, OTHER)
        assert ask(service, "end", upload=second, number=0, caller=OTHER) == {"info": newer.info.encode()}
        assert ask(service, "end", upload=first, number=0) == {"info": newer.info.encode()}
        assert replica.stat(["a"], 0) == [newer.info]
        # And what is there already need not travel at all.
        again = ask(service, "begin", name="a", number=0, info=older.info.encode())
        assert again == {"info": newer.info.encode()}


def test_what_one_peer_began_is_nothing_to_another(service: ReplicaService) -> None:
    with version("a", size=3 * CHUNK) as copy:
        token = sent(service, copy)
        relayed = Caller(PEER.node_id, PEER.name, (OTHER.node_id, OTHER.name))
        for stranger in (OTHER, relayed):
            with pytest.raises(Closed):
                ask(service, "piece", b"x", caller=stranger, upload=token, at=0)
            with pytest.raises(Closed):
                ask(service, "end", caller=stranger, upload=token, number=0)
            ask(service, "drop", caller=stranger, token=token)
        assert ask(service, "end", upload=token, number=0) == {"info": copy.info.encode()}


def test_one_peer_has_only_so_many_copies_under_way(service: ReplicaService) -> None:
    with version("a", size=3 * CHUNK) as copy:
        tokens = [pending(service, copy) for _ in range(MAX_PER_PEER)]
        with pytest.raises(Busy, match="8"):
            pending(service, copy)
        pending(service, copy, OTHER)
        ask(service, "drop", token=tokens[0])
        pending(service, copy)
        assert len(service.transfers._items) == MAX_PER_PEER + 1


def test_one_peer_has_only_so_many_bytes_under_way(service: ReplicaService) -> None:
    half = [*INFO[:5], MAX_TRANSFER_SIZE // 2 + 1, 0.0]
    first = ask(service, "begin", name="a", number=0, info=half)["upload"]
    with pytest.raises(Busy, match="bytes"):
        ask(service, "begin", name="b", number=0, info=half)
    ask(service, "drop", token=first)
    ask(service, "begin", name="b", number=0, info=half)


def test_what_nobody_touches_is_dropped_by_itself(replica: DirectoryReplica) -> None:
    service = ReplicaService(replica, TRUST, timeouts=Timeouts(transfer_idle=0.2))
    with version("a", size=3 * CHUNK) as copy:
        replica.put(copy, 0)
        with version("a", 2, size=3 * CHUNK) as next_:
            upload = pending(service, next_)
        download = ask(service, "fetch", name="a", number=0)["download"]
        run = ask(service, "scrub")["run"]
    wait_until(lambda: len(service.transfers._items) == 0, timeout=120)
    for op, token in (
        ("end", {"upload": upload}),
        ("release", {"download": download}),
        ("scrub", {"run": run}),
    ):
        with pytest.raises(Closed, match="start over"):
            ask(service, op, number=0, **token)
    service.close()


def test_what_a_peer_leaves_is_dropped_when_it_is_gone(replica: DirectoryReplica) -> None:
    here = {PEER.node_id, OTHER.node_id}
    timeouts = Timeouts(clock=ManualClock(), transfer_idle=0.1)  # frequent sweeps, but nothing becomes idle
    service = ReplicaService(replica, TRUST, timeouts=timeouts, alive=here.__contains__)
    with version("a", size=3 * CHUNK) as copy:
        pending(service, copy)
        token = sent(service, copy, OTHER)
        here.remove(PEER.node_id)
        wait_until(
            lambda: len(service.transfers._items) == 1, timeout=50, what="before it is idle for long enough"
        )
        assert ask(service, "end", caller=OTHER, upload=token, number=0)
    service.close()


def test_a_closed_service_begins_nothing(service: ReplicaService) -> None:
    with version("a", size=3 * CHUNK) as copy:
        token = pending(service, copy)
        service.close()
        for do in (lambda: pending(service, copy), lambda: ask(service, "piece", b"x", upload=token, at=0)):
            with pytest.raises(Closed):
                do()


def test_a_membership_that_became_newer_during_a_download_is_told_at_its_end(
    service: ReplicaService, replica: DirectoryReplica
) -> None:
    with version("a", size=3 * CHUNK) as copy:
        replica.put(copy, 0)
        download = ask(service, "fetch", name="a", number=1)["download"]
        raw = membership(3)
        ask(service, "learn", document=raw)
        with pytest.raises(MembershipStale) as caught:
            ask(service, "release", download=download, number=1)
        assert (caught.value.number, caught.value.document) == (3, raw)
        ask(service, "release", download=download, number=3)
        assert len(service.transfers._items) == 0


def test_long_checks_leave_threads_to_others(service: ReplicaService, replica: DirectoryReplica) -> None:
    """Two of them at the same time; who comes third is told to come back."""
    inside, release = threading.Semaphore(0), threading.Event()

    def check(name: str, number: int) -> Health:
        inside.release()
        assert release.wait(150)
        return Health(None, False, "slow")

    replica.check = check  # type: ignore[method-assign]  # a disk that takes its time
    threads = [
        threading.Thread(target=ask, args=(service, "check"), kwargs={"name": "a", "number": 0})
        for _ in range(2)
    ]
    for thread in threads:
        thread.start()
    try:
        for _ in threads:
            assert inside.acquire(timeout=120)
        with pytest.raises(Busy):
            ask(service, "check", name="a", number=0)
        assert ask(service, "identity")["identity"] == [STORE, "one", False, ""]
    finally:
        release.set()
        for thread in threads:
            thread.join(120)


def test_a_dead_disk_does_not_take_all_threads_of_the_node(
    service: ReplicaService, replica: DirectoryReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    override_timeouts(monkeypatch, hung_call=0.1)
    release = threading.Event()
    monkeypatch.setattr(replica, "stat", lambda names, number: release.wait(150) and [None])
    fields = {"names": ["a"], "number": 0}
    threads = [
        threading.Thread(target=ask, args=(service, "stat"), kwargs=fields)
        for _ in range(service_module.MAX_HUNG_CALLS)
    ]
    for thread in threads:
        thread.start()
    refused: list[StorageError] = []

    def another() -> bool:
        try:
            ask(service, "identity")
        except StorageError as error:
            refused.append(error)
        return bool(refused)

    try:
        wait_until(another, timeout=120)
        assert "does not answer: 12 calls" in str(refused[0])
    finally:
        release.set()
        for thread in threads:
            thread.join(120)
    assert ask(service, "identity")


def test_counts_tell_what_was_done(service: ReplicaService) -> None:
    with version("a") as copy:
        put(service, copy)
        ask(service, "fetch", name="a", number=0)
        with pytest.raises(BadValue):
            ask(service, "fetch", name="a")
        assert service.counts == {"puts": 1, "fetches": 1, "bytes_in": copy.size, "bytes_out": copy.size}


# ---- what is under way ----


def test_what_is_used_or_touched_stays() -> None:
    clock = ManualClock(0.0)
    things = Transfers(Timeouts(transfer_idle=60.0, clock=clock))
    who = ("peer", "")
    slow, left, used = (things.begin(who, SCRUBS, thing) for thing in ("slow", "left", "used"))

    def there(token: str) -> bool:
        try:
            with things.use(who, SCRUBS, token):
                return True
        except Closed:
            return False

    with things.use(who, SCRUBS, used):
        for clock.seconds in (50.0, 100.0, 150.0):  # a slow reader takes a piece now and then
            assert there(slow)
        things.sweep()
        assert [there(token) for token in (slow, left, used)] == [True, False, True]
    clock.seconds = 500.0
    things.sweep()
    assert len(things._items) == 0
    things.close()


def test_only_one_call_ends_it() -> None:
    things = Transfers()
    token = things.begin(("peer", ""), SCRUBS, "thing")
    with things.use(("peer", ""), SCRUBS, token):
        with pytest.raises(Busy), things.use(("peer", ""), SCRUBS, token, alone=True):
            pass
    with things.use(("peer", ""), SCRUBS, token, alone=True) as thing:
        assert thing == "thing"
        with (
            pytest.raises(Busy),
            things.use(("peer", ""), SCRUBS, token),
        ):  # a late piece of a copy that is verified
            pass
    things.close()
