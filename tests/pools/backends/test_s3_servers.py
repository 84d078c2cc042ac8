"""S3 servers that answer as real ones do now and then: an answer is lost, conditions are unknown."""

from __future__ import annotations

import base64
import http.server
import random
import threading
import time
import zlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import pytest

import laila
from laila import errors
from laila.pools import S3Pool
from laila.pools.backends import s3 as s3_module
from laila.pools.backends import s3_client, s3_conditions, s3_objects, s3_races
from laila.pools.backends.s3_conditions import ConditionProbe
from tests.pools.pool_conformance import record
from tests.support.clock import HastyClock


@contextmanager
def small_server(
    *,
    lost: int = 0,
    conditions: str = "kept",
    whole_checksum: bool = False,
    throttled: list[int] | None = None,
    flaw: str = "",
    interfere: Callable[[str, dict[str, tuple[bytes, str]]], int | None] = lambda name, objects: None,
) -> Iterator[str]:
    """A small S3. Conditions are kept, unknown or ignored; the answers to the first `lost` puts get lost.

    A `flaw` shows only when requests overlap. `interfere` runs before each conditional change, and may give its answer.
    """
    objects: dict[str, tuple[bytes, str]] = {}
    left = [lost]
    first: dict[str, tuple[bytes, str]] = {}
    uploads: defaultdict[str, set[object]] = defaultdict(set)
    mutex = threading.Condition()

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_PUT(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.check_late(self.put, body)

        def handle_expect_100(self) -> bool:
            with mutex:
                self.before_body = objects.get(self.path)
                uploads[self.path].add(self)
            return super().handle_expect_100()

        def check_late(self, change: Callable[..., None], *arguments: bytes) -> None:
            """Make a change, given the object that its condition is compared with."""
            header = next((name for name in ("If-Match", "If-None-Match") if self.headers[name]), "")
            with mutex:
                status = interfere(self.path, objects) if header else None
                seen = objects.get(self.path)
                uploads[self.path].discard(self)
                mutex.notify_all()
                if status is not None:
                    self.answer(status)
                    return
                if flaw == f"{self.command} checks {header} before the body":
                    seen = self.before_body
                elif flaw == f"{self.command} checks {header} without a lock":  # with the worst luck
                    if self.command == "DELETE":
                        seen = first.get(self.path)
                    mutex.wait_for(lambda: not uploads[self.path], 60)
                change(seen, *arguments)

        def put(self, there: tuple[bytes, str] | None, body: bytes) -> None:
            name = self.path
            tag = there and f'"{zlib.crc32(there[0])}"'
            if throttled:
                self.answer(throttled.pop())
                return
            if (self.headers["If-None-Match"] or self.headers["If-Match"]) and conditions == "unknown":
                self.answer(501)
                return
            wrong = (self.headers["If-None-Match"] and there) or (self.headers["If-Match"] or tag) != tag
            if wrong and (conditions == "kept" or (there and conditions == "only for objects")):
                self.answer(412)
                return
            objects[name] = body, self.headers["x-amz-meta-laila-digest"] or ""
            first.setdefault(name, objects[name])
            if left[0]:
                left[0] -= 1
                self.close_connection = True
            else:
                self.answer(200, tag=body)

        def do_GET(self) -> None:
            found = objects.get(self.path.partition("?")[0])
            if throttled:
                self.answer(throttled.pop())
                return
            if any(name.startswith(self.path + "/") for name in objects) and not self.headers["Range"]:
                self.answer(200, tag=None)  # as SeaweedFS 4.18 does
                return
            if found is None:
                self.answer(404)
                return
            part = found[0][:1] if self.headers["Range"] else found[0]
            self.answer(206 if self.headers["Range"] else 200, part, found[0], found[1])

        def do_DELETE(self) -> None:
            self.check_late(self.delete)

        def delete(self, there: tuple[bytes, str] | None) -> None:
            tag = there and f'"{zlib.crc32(there[0])}"'
            if conditions == "kept" and (self.headers["If-Match"] or tag) != tag:
                self.answer(412)
                return
            objects.pop(self.path, None)
            self.answer(204)

        def answer(self, status: int, body: bytes = b"", tag: bytes | None = b"", digest: str = "") -> None:
            self.send_response(status)
            self.send_header("ETag", '""' if tag is None else f'"{zlib.crc32(tag)}"')
            self.send_header("x-amz-meta-laila-digest", digest)
            if whole_checksum and tag:
                checksum = base64.b64encode(zlib.crc32(tag).to_bytes(4, "big")).decode()
                self.send_header("x-amz-checksum-crc32", checksum)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *arguments: object) -> None: ...

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        serving = threading.Thread(target=server.serve_forever, args=(0.02,))
        serving.start()
        try:
            yield f"s3://tester:secretword@bucket?endpoint=http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            serving.join()


def test_a_lost_answer_does_not_condemn_a_server() -> None:
    """The client's own repetition of a put that had succeeded is refused, and rightly so."""
    with small_server(lost=1) as url, closing(S3Pool(url)) as pool:
        with pytest.raises(errors.StorageError) as caught:
            pool.swap("k", None, record(b"x"))
        assert caught.value.reason != "ENOTSUP"
        assert pool.swap("k", None, record(b"x"))
        assert not pool.swap("k", None, record(b"x"))


def test_the_checksum_of_the_whole_object_is_not_that_of_a_part() -> None:
    """`rclone serve s3` sends it with every part."""
    with small_server(whole_checksum=True) as url, closing(S3Pool(url)) as pool:
        pool.put("k", record(b"x"))
        assert pool.exists("k")
        assert pool.delete("k")
        assert not pool.exists("k")


def test_a_prefix_of_other_objects_is_not_an_entry() -> None:
    with small_server() as url, S3Pool(url) as pool:
        with S3Pool(url.replace("@bucket", "@bucket/laila"), pool="k.rec") as below:
            below.put("other", record())
        assert pool.get("k") is None


def test_a_server_without_conditions_is_refused_for_parts_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """Swift answers 501 to a put on a condition. It knows one for uploads in parts, but five at one moment succeed."""
    tried = ConditionProbe.probe_one_by_one

    def of_swift(probe: ConditionProbe, large: bool) -> Any:
        return s3_conditions.Conditions(creates=True) if large else tried(probe, large)

    monkeypatch.setattr(ConditionProbe, "probe_one_by_one", of_swift)
    monkeypatch.setattr(s3_objects, "PART", 1000)
    with small_server(conditions="unknown") as url, closing(S3Pool(url)) as pool:
        for size in (1, 5000):
            with pytest.raises(errors.StorageError, match="docs/operate/servers.md") as caught:
                pool.swap("k", None, record(b"x" * size))
            assert caught.value.reason == "ENOTSUP"


def test_a_server_that_ignores_conditions_is_refused_by_the_first_swap() -> None:
    with small_server(conditions="ignored") as url, closing(S3Pool(url)) as pool:
        with pytest.raises(errors.StorageError, match="ignores If-Match") as caught:
            pool.swap("k", None, record())
        assert caught.value.reason == "ENOTSUP"
        with pytest.raises(errors.StorageError, match="ignores If-Match"):
            pool.put_many([("k", record())], replace=False)  # what fills a cache would replace what is newer


@pytest.mark.parametrize("moment", ["before the body", "without a lock"])
@pytest.mark.parametrize("header", ["If-Match", "If-None-Match"])
def test_a_server_that_checks_and_writes_in_two_steps_is_refused(
    monkeypatch: pytest.MonkeyPatch, header: str, moment: str
) -> None:
    monkeypatch.setattr(s3_conditions, "MIN_PATIENCE", 30)
    if moment == "before the body":  # overtaking must find that by itself
        monkeypatch.setattr(s3_conditions, "RACERS", 1)
    with small_server(flaw=f"PUT checks {header} {moment}") as url, S3Pool(url, timeout=120) as pool:
        with pytest.raises(errors.StorageError, match="when requests overlap") as caught:
            pool.swap("k", None, record())
        assert caught.value.reason == "ENOTSUP"


@pytest.mark.parametrize(
    ("flaw", "leaves_object"), [("", False), ("DELETE checks If-Match without a lock", True)]
)
def test_where_a_conditional_delete_can_lose_a_race_a_tombstone_takes_its_place(
    monkeypatch: pytest.MonkeyPatch, flaw: str, leaves_object: bool
) -> None:
    monkeypatch.setattr(s3_conditions, "MIN_PATIENCE", 30)
    with small_server(flaw=flaw) as url, S3Pool(url, timeout=120) as pool:
        pool.put("k", record())
        assert pool.backend.swap("k", record(), None)
        assert pool.get("k") is None
        assert (pool.backend.objects.head(pool.backend._name(b"k")) is not None) == leaves_object


def test_a_race_does_not_wait_for_its_losers_and_cleans_up_after_them() -> None:
    answered = threading.Event()
    cleaned = threading.Event()
    assert s3_races.has_one_winner([lambda: True, lambda: not answered.wait(60)], 0.01, cleaned.set)
    assert not cleaned.is_set()
    answered.set()
    assert cleaned.wait(60)


def test_a_server_that_would_bring_a_forgotten_entry_back_takes_no_conditions_but_keeps_histories() -> None:
    """MinIO 2025-01-20 is one."""
    with small_server(conditions="only for objects") as url, S3Pool(url) as pool, laila.Policy() as policy:
        variable = laila.variable(0, nickname="v")
        policy.memorize(variable, pool=pool).wait()
        policy.memorize(variable.evolve(1), pool=pool).wait()
        with pytest.raises(errors.StorageError, match="bring a forgotten entry back") as caught:
            policy.update("v", lambda number: number + 1, pool=pool)
        assert (caught.value.executed, policy.remember("v", pool=pool).data) == ("no", 1)


def test_every_conditional_request_is_repeated_after_a_conflict() -> None:
    """Also those of the probe, which would otherwise condemn the server."""
    requests: Counter[str] = Counter()

    def every_other(name: str, objects: object) -> int | None:
        requests[name] += 1
        return 409 if requests[name] % 2 else None

    with small_server(interfere=every_other) as url, S3Pool(url) as pool:
        pool.put_many([("k", record(b"a"))], replace=False)
        assert pool.swap("k", record(b"a"), record(b"b"))
        assert not pool.swap("k", record(b"a"), record(b"c"))
        assert pool.backend.swap("k", record(b"b"), None)
        assert pool.backend._conditions._conditional_deletes
        version = pool.table.put("locks/job", None, b"first")
        assert pool.table.delete("locks/job", pool.table.put("locks/job", version, b"second"))


@pytest.mark.parametrize(("status", "reason"), [(409, "EAGAIN"), (404, "404"), (412, "EBUSY")])
def test_a_creation_that_stores_nothing_is_an_error(status: int, reason: str) -> None:
    def always(name: str, objects: object) -> int | None:
        return None if name.endswith(".probe") else status

    with small_server(interfere=always) as url, S3Pool(url) as pool:
        pool.backend.clock = HastyClock(time.time())
        with pytest.raises(errors.StorageError) as caught:
            pool.put_many([("k", record(b"a"))], replace=False)
        assert (caught.value.reason, caught.value.executed) == (reason, "no")


def test_a_creation_outlasts_the_removal_of_a_tombstone() -> None:
    def remove_tombstone(name: str, objects: dict[str, object]) -> None:
        if not name.endswith(".probe"):
            objects.pop(name, None)

    with small_server(interfere=remove_tombstone) as url, S3Pool(url) as pool:
        pool.backend.objects.put(pool.backend._name(b"k"), [s3_module._TOMBSTONE], {})
        assert pool.swap("k", None, record(b"a"))


def test_a_put_is_sent_again_only_if_it_was_refused() -> None:
    with small_server(lost=1, throttled=[429]) as url, S3Pool(url) as pool:
        pool.backend.is_bound = False  # the first put would be that of the pool's id
        with pytest.raises(errors.StorageError, match="may have been made") as caught:
            pool["k"] = 1
        assert (caught.value.executed, pool["k"]) == ("maybe", 1)


def test_a_read_is_sent_again_without_drawing_from_the_global_generator() -> None:
    throttled: list[int] = []
    with small_server(throttled=throttled) as url, S3Pool(url) as pool:
        pool["k"] = 1
        before = random.getstate()
        throttled += [503, 429]
        assert (pool["k"], throttled) == (1, [])
        assert random.getstate() == before

        throttled += [503] * (s3_client.TRIES + 1)
        with pytest.raises(errors.StorageError):
            pool["k"]
        assert throttled == [503]
