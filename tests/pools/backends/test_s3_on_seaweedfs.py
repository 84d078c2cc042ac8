"""SeaweedFS as it really is: one release checks conditions too early, and another lists deleted objects."""

from __future__ import annotations

import contextlib
import uuid

import pytest

from laila import DistributedAgent, SharedArtifactStore, errors
from laila.pools import S3Pool
from laila.pools.backends.s3_files import S3Files
from tests.locks.servers import started
from tests.pools.pool_conformance import record
from tests.pools.seaweedfs import BUCKET, RacySeaweedServer, shared_seaweed
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("seaweedfs")]


@pytest.mark.thorough
def test_the_release_that_checks_before_the_upload_is_refused() -> None:
    with contextlib.closing(started(RacySeaweedServer)) as server:
        for _ in range(10):
            with S3Pool(server.url) as pool, pytest.raises(errors.StorageError, match="overlap"):
                pool.swap("k", None, record())


def test_objects_from_before_the_versioning_are_listed_as_they_are_now() -> None:
    bucket = uuid.uuid4().hex
    url = shared_seaweed().url.replace(f"@{BUCKET}/", f"@{bucket}/") + "&timeout=60"
    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(S3Pool(url))
        client = pool.backend.objects.client()
        client.create_bucket(Bucket=bucket)
        worker = stack.enter_context(DistributedAgent("worker", pool))
        store = stack.enter_context(SharedArtifactStore(pool))
        backups = stack.enter_context(S3Files(url.replace("some/prefix", "backups/")))
        store.create("plan", "text")
        store.create("lost", "text")
        for task in ("task", "lost"):
            worker.publish_result(task, {})
        pool.put_many([(key, record(b"old")) for key in ("deleted", "kept", "replaced")])
        client.put_object(Bucket=bucket, Key="backups/old", Body=b"backup")

        client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": "Enabled"})
        wait_until(lambda: "VersionId" in client.put_object(Bucket=bucket, Key="versioned", Body=b"?"))
        for listed in pool.backend._list():  # as an operator's tool would
            if "lost" in listed["Key"]:
                client.delete_object(Bucket=bucket, Key=listed["Key"])
        store.remove("plan")
        assert worker.remove_tasks("finished", older_than=0) == ["task"]
        pool.delete("deleted")
        pool.put("replaced", record(b"newer"))
        backups.delete("old")

        sizes = [listed["Size"] for listed in pool.backend._list(tombstones=True)]
        assert 1 in sizes  # a tombstone took the place of a slow deletion
        assert client.list_objects_v2(Bucket=bucket, Prefix="backups/")["KeyCount"] == 1
        assert (store.names(), backups.names(), worker.tasks()) == ([], [], [])
        assert worker.pending_tasks(["task", "lost"]) == ["task", "lost"]
        for status in ("Enabled", "Suspended"):  # the second lists both versions of an object
            client.put_bucket_versioning(Bucket=bucket, VersioningConfiguration={"Status": status})
            entries = [key for key in pool.backend.keys() if not key.startswith("laila-")]  # noqa: SIM118
            assert entries == ["kept", "replaced"]
            assert pool.backend.sizes(["deleted", "replaced"]) == [None, *pool.backend.sizes(["replaced"])]
