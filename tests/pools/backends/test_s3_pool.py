"""The S3 pool keeps the suites, on a server that speaks S3, and its own rules about conditions and parts."""

from __future__ import annotations

import os
from typing import Any

import pytest

from laila import constant, errors
from laila.pools import S3Pool
from laila.pools.backends import s3_client, s3_conditions, s3_objects
from laila.pools.backends.s3_listing import listing
from laila.pools.store_binding import ID_KEY
from tests.locks.servers import PASSWORD
from tests.pools.pool_conformance import content, record
from tests.pools.proxies import MovingAddress
from tests.pools.s3_server import BUCKET, S3Server, shared_server
from tests.pools.seaweedfs import SeaweedServer
from tests.pools.served_conformance import ServedPoolConformance
from tests.support.effort import amount
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("s3")]


@pytest.fixture(scope="module")
def server() -> S3Server:
    return shared_server()


class Front(MovingAddress):
    """A port of the shared server that a test may stop. A server of its own would take seconds to start."""

    stop = close = MovingAddress.server_close


@pytest.mark.thorough(
    but=[
        "like_a_dict",
        "swap_is",
        "opened_again",
        "keys_count",
        "is_not_there",
        "different_names",
        "secrets",
        "damage",
        "kill_9",
    ]
)
class TestS3Pool(ServedPoolConformance):
    kind = "s3"
    atomic_batches = False
    server_class = SeaweedServer  # moto would come back blank, and be refused as another store
    client = "botocore"
    extra = "s3"
    secret = PASSWORD
    kills = amount(1, 2)
    each_counts = amount(2, 4)
    entries_each = amount(4, 10)
    many = amount(10, 100)

    test_a_swap_without_an_answer_says_that_it_may_have_been_done = (
        None  # there the look before it has no answer
    )

    @pytest.fixture(autouse=True)
    def _retries_without_delay(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """botocore sleeps between the attempts itself, so no clock can shorten that."""
        for module in (s3_objects, s3_client):
            monkeypatch.setattr(module, "retry_delay", lambda attempts: 0.001)

    def protected(self) -> tuple[Any, str, str]:
        front = Front(self.server.port)
        url = self.server.at(pool="secrets").replace(f":{self.server.port}", f":{front.port}")
        return front, url, url.replace(PASSWORD, PASSWORD[::-1])

    def refused(self, wrong: str) -> list[str]:
        return []  # moto's server asks nobody who he is

    def test_where_deletes_ignore_conditions_a_tombstone_replaces_an_expired_entry(self, pool: Any) -> None:
        def drop_condition(params: dict[str, Any], **_: Any) -> None:
            params.pop("IfMatch", None)

        pool.backend.objects.client(once=True).meta.events.register(
            "before-parameter-build.s3.DeleteObject", drop_condition
        )
        pool["k"] = constant(bytes(100_000), ttl=0.05)
        wait_until(lambda: pool.nbytes() < 1000)
        assert ("k" in pool.keys(include_index=True), "k" in pool, pool.remove_expired()) == (False, False, 0)
        assert (pool.get("k"), pool.backend.find(["k"])) == (None, [False])
        assert 1 in [listed["Size"] for listed in pool.backend._list(tombstones=True)]
        assert pool.put_if("k", record(), None)

    def damage(self, pool: Any) -> None:
        name = pool.backend._name(b"k")
        found = pool.backend.objects.client().get_object(Bucket=BUCKET, Key=name)
        with found["Body"] as body:
            data = bytearray(body.read())
        data[-5] ^= 1
        pool.backend.objects.client().put_object(Bucket=BUCKET, Key=name, Body=bytes(data))


def test_a_child_forked_while_another_thread_tests_the_server_can_do_so_itself() -> None:
    with (
        S3Pool("s3://key:secret@bucket?endpoint=http://127.0.0.1:9") as pool,
        pool.backend._conditions._probing,
    ):
        pid = os.fork()
        if not pid:
            os._exit(not pool.backend._conditions._probing.acquire(timeout=1))
        assert os.waitpid(pid, 0)[1] == 0


def test_large_entries_go_in_parts_on_the_same_condition(
    server: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3_objects, "PART", 5 << 20)
    one, two = record(bytes(range(256)) * 50_000, b"tail"), record(b"x" * (11 << 20))
    with S3Pool(server.at(pool="parts")) as pool:
        pool.put("put", one)
        assert content(pool.get("put")) == content(one)
        assert pool.swap("k", None, one)
        assert not pool.swap("k", None, two)
        with pytest.raises(errors.StorageError, match="ignores If-Match .* in parts"):  # moto does, for parts
            pool.swap("k", one, two)
        assert content(pool.get("k")) == content(one)
        assert pool.backend.objects.client().list_multipart_uploads(Bucket=BUCKET).get("Uploads", []) == []
        pool.empty()


def test_an_upload_in_parts_begins_again_after_a_conflict(
    server: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    from botocore.exceptions import ClientError

    def conflict_once(params: dict[str, str], **_: object) -> None:
        if not params["Key"].endswith(".probe"):
            uploads.append(params["UploadId"])
            if len(uploads) == 1:
                raise ClientError(
                    {"Error": {"Code": "ConditionalRequestConflict"}}, "CompleteMultipartUpload"
                )

    uploads: list[str] = []
    large = record(bytes(6 << 20))
    monkeypatch.setattr(s3_objects, "PART", 5 << 20)
    with S3Pool(server.at(pool="conflict")) as pool:
        events = pool.backend.objects.client(once=True).meta.events
        events.register("provide-client-params.s3.CompleteMultipartUpload", conflict_once)
        assert pool.swap("k", None, large)
        assert (len(set(uploads)), content(pool.get("k"))) == (2, content(large))
        pool.empty()


def test_long_keys_are_named_by_their_hash_and_listed(server: S3Server) -> None:
    with S3Pool(server.at(pool="long")) as pool:
        keys = ["x" * 799, "x" * 801, "y" * 65_536, "\0" * 300]
        pool.put_many([(key, record(key.encode()[:10])) for key in keys])
        assert sorted(pool.keys()) == sorted(keys)
        assert content(pool.get(keys[2])) == content(record(b"y" * 10))
        pool.empty()


def test_object_names_fit_minio_seaweedfs_and_garage(server: S3Server) -> None:
    """Also with the longest prefix and pool name."""
    with S3Pool(server.at(pool="p" * 63).replace("some/prefix", "x" * 128)) as pool:
        pool.put_many([(key, record()) for key in ("k" * 251, "k" * 252, "k" * 800, "K" * 100)])
        names = [listed["Key"] for listed in pool.backend._list()]
        assert len(names) == 4
        assert max(len(part) for name in names for part in name.split("/")) == 255
        assert max(map(len, names)) <= 479


def test_a_pool_below_the_prefix_of_another_is_separate(server: S3Server) -> None:
    below = server.url.replace("some/prefix", "some/prefix/outer")
    with S3Pool(server.at(pool="outer")) as outer, S3Pool(below) as inner:
        inner.put_many([("k", record()), ("x" * 1000, record())])
        assert (outer.count(), outer.keys()) == (0, [])
        outer.empty()
        assert inner.count() == 2


def test_an_empty_object_is_damaged_and_can_be_deleted(server: S3Server) -> None:
    with S3Pool(server.at(pool="truncated")) as pool:
        pool.backend.objects.client().put_object(Bucket=BUCKET, Key=pool.backend._name(b"k"), Body=b"")
        with pytest.raises(errors.Corrupt):
            pool.get("k")
        assert pool.delete("k")
        assert pool.count() == 0


def test_objects_that_the_server_did_not_delete_are_reported(
    server: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """S3 lists them in an answer with status 200."""
    with S3Pool(server.at(pool="kept")) as pool:
        pool.put("k", record())
        refusal = {"Errors": [{"Key": pool.backend._name(b"k"), "Code": "AccessDenied"}]}
        monkeypatch.setattr(
            pool.backend.objects.client(once=True), "delete_objects", lambda **request: refusal
        )
        with pytest.raises(errors.StorageError, match="not deleted") as caught:
            pool.empty()
        assert caught.value.reason == "EACCES"


def test_durability_is_left_to_the_server(server: S3Server) -> None:
    with S3Pool(server.url) as pool:
        assert not pool.capabilities.durable
        assert "depends on the server" in pool._repr_html_()


def test_other_objects_in_the_bucket_are_left_alone(server: S3Server) -> None:
    with S3Pool(server.at(pool="shared")) as pool:
        place = {"Bucket": BUCKET, "Key": pool.backend._prefix + "notes.txt"}
        pool.backend.objects.client().put_object(**place, Body=b"theirs")
        pool.put("k", record())
        assert (list(pool), pool.count()) == (["k"], 1)
        pool.empty()
        with pool.backend.objects.client().get_object(**place)["Body"] as body:
            assert body.read() == b"theirs"


def test_the_probe_writes_only_when_writes_are_in_doubt(server: S3Server) -> None:
    def time_out(**request: object) -> None:
        raise TimeoutError

    with S3Pool(server.at(pool="probed")) as pool:
        pool.backend.give_id()
        pool.probe()
        events = pool.backend.objects.client(once=True).meta.events
        events.register("before-send.s3.PutObject", time_out)
        pool.probe()
        for use in (lambda: pool.put("k", record()), pool.probe, pool.probe):
            with pytest.raises(errors.StorageError, match="ETIMEDOUT"):
                use()
        events.unregister("before-send.s3.PutObject", time_out)
        pool.probe()


def test_a_probe_leaves_nothing_and_removes_what_old_ones_left(
    server: S3Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(s3_conditions, "MIN_PATIENCE", 30)
    monkeypatch.setattr(s3_conditions, "PROBE_LIFETIME", -60)
    with S3Pool(server.at(pool="swept")) as pool:
        backend = pool.backend
        backend.objects.client().put_object(
            Bucket=BUCKET, Key=backend._conditions._probe_name(), Body=b"left"
        )
        assert pool.swap("k", None, record())
        left = listing(backend.objects.client(), BUCKET, backend._prefix)
        assert [listed["Key"] for listed in left] == [backend._name(b"k"), backend._name(ID_KEY.encode())]


def test_a_listing_without_versioning_costs_one_more_request(server: S3Server) -> None:
    heads = []
    with S3Pool(server.at(pool="listed")) as pool:
        pool.put_many([(key, record()) for key in "abc"])
        pool.backend.objects.client().meta.events.register(
            "before-send.s3.HeadObject", lambda **_: heads.append(1)
        )
        assert (pool.count(), len(heads)) == (3, 1)


def test_a_bucket_that_is_not_there_is_enoent(server: S3Server) -> None:
    with S3Pool(server.url.replace(f"@{BUCKET}/", "@no-such-bucket/")) as pool:
        for use in (
            lambda: pool.put("k", record()), lambda: pool.get("k"), lambda: pool.exists("k"), lambda: pool.delete("k"),
            lambda: pool.swap("k", None, record()), pool.probe, pool.count,
        ):  # fmt: skip
            with pytest.raises(errors.StorageError, match="no-such-bucket") as caught:
                use()
            assert caught.value.reason == "ENOENT", caught.value


@pytest.mark.parametrize("form", ['"{}"', "{}"])
def test_a_server_may_want_an_etag_without_its_quotation_marks(
    server: S3Server, monkeypatch: pytest.MonkeyPatch, form: str
) -> None:
    """As Ceph 16 does: with them it refuses the right one."""
    with S3Pool(server.at(pool="forms")) as pool:
        put = pool.backend.objects.client().put_object

        def strict(**arguments: Any) -> Any:
            tag = arguments.get("IfMatch", form.format("x"))
            if (tag[0] == '"') != (form[0] == '"'):
                arguments["IfMatch"] = '"wrong"'
            return put(**arguments)

        monkeypatch.setattr(pool.backend.objects.client(), "put_object", strict)
        monkeypatch.setattr(pool.backend.objects.client(once=True), "put_object", strict)
        assert pool.swap("k", None, record(b"one"))
        assert pool.swap("k", record(b"one"), record(b"two"))
        assert not pool.swap("k", record(b"one"), record(b"three"))
        assert pool.backend._conditions._supported[False].form == form
        pool.empty()


@pytest.mark.parametrize(
    "address",
    [
        "s3://", "s3://a@bucket", "s3://bucket?unknown=1", "s3://bucket?endpoint=ftp://x", "s3://bucket/" + "x" * 129,
        "s3://bucket?endpoint=http://user:password@host",
    ],
)  # fmt: skip
def test_addresses_that_cannot_be_used(address: str) -> None:
    with pytest.raises(errors.BadConfig) as caught:
        S3Pool(address)
    assert "password@" not in str(caught.value)
