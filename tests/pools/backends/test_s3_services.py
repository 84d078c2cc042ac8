"""S3 over HTTPS, with what the documentation of Google Cloud Storage, R2 and AWS's directory buckets says of them."""

import base64
import hashlib
import itertools
import json
import sys
from collections import defaultdict
from contextlib import ExitStack

import pytest

from laila.errors import StorageError
from laila.pools import S3Pool
from laila.pools.backends import s3_client, s3_files, s3_objects
from laila.pools.backends.s3_files import S3Files
from laila.pools.backends.s3_listing import listing
from tests.pools.pool_conformance import content, record
from tests.pools.s3_front import front
from tests.pools.s3_server import BUCKET, shared_server

pytestmark = [pytest.mark.real, pytest.mark.xdist_group("s3")]

MIB = 1 << 20


@pytest.fixture
def delays(monkeypatch):
    """The pauses after throttled requests, which are recorded instead of taken."""
    taken = []
    real = s3_client.throttle_delay

    def note(attempts):
        taken.append(real(attempts))
        return 0.001

    monkeypatch.setattr(s3_client, "throttle_delay", note)
    return taken


@pytest.fixture
def service(tmp_path, monkeypatch, delays):
    """Returns the address of a folder in a service that has this habit."""
    with ExitStack() as stack:

        def start(refusal, login="key:secret@"):
            endpoint, certificate = stack.enter_context(front(shared_server(), tmp_path, refusal))
            monkeypatch.setenv("AWS_CA_BUNDLE", str(certificate))
            return f"s3://{login}{BUCKET}/{tmp_path.name}/?endpoint={endpoint}"

        yield start


def temporary_objects(pool):
    names = (one["Key"] for one in listing(pool.backend.objects.client(), BUCKET, pool.backend._prefix))
    return [name for name in names if name.endswith(".probe")]


def md5(body):
    return base64.b64encode(hashlib.md5(body, usedforsecurity=False).digest()).decode()


def like_google(request):
    if "aws-chunked" in request.headers.get("Content-Encoding", "") or "X-Amz-Trailer" in request.headers:
        return 403, "SignatureDoesNotMatch"
    return (400, "NotImplemented") if "delete" in request.query else None


def test_a_service_without_trailers_and_batch_deletes_stores_and_empties(service):
    url = service(like_google)
    with S3Pool(url) as pool, S3Files(url) as files:
        pool.put_many([(key, record(key.encode())) for key in "abc"])
        assert content(pool.get("b")) == content(record(b"b"))
        pool.empty()
        assert pool.count() == 0
        with files.create("backup", lambda file: None) as write:
            write(b"whole")
        with files.open("backup") as file:
            assert file.read() == b"whole"


def test_each_upload_has_the_checksum_that_object_lock_demands(service, monkeypatch):
    def check(request):
        if request.method == "PUT":
            matches.append(request.headers["Content-MD5"] == md5(request.body))

    matches = []
    monkeypatch.setattr(s3_objects, "PART", 5 * MIB)
    with S3Pool(service(check)) as pool:
        pool.put("large", record(bytes(6 * MIB)))
        assert pool.swap("small", None, record())
    assert len(matches) > 3
    assert all(matches)


def test_a_key_that_takes_one_write_at_a_time_is_written_after_a_second(service, delays):
    def like_r2(request):
        """Every other write of a key comes too soon. Like every real service, it verifies the checksum."""
        if request.method == "PUT" and request.headers["Content-MD5"] != md5(request.body):
            return 400, "BadDigest"
        is_too_soon = request.method == "PUT" and next(writes[request.path]) % 2
        return (429, "TooManyRequests") if is_too_soon else None

    writes = defaultdict(itertools.count)
    with S3Pool(service(like_r2)) as pool:
        assert pool.swap("k", None, record(b"one"))
        assert pool.swap("k", record(b"one"), record(b"two"))
        assert not pool.swap("k", record(b"one"), record(b"three"))
    assert min(delays) > 1


@pytest.mark.parametrize("method", ["PUT", "GET"])
def test_lasting_throttling_blames_no_credentials_and_leaves_nothing(service, delays, method):
    def throttle(request):
        is_repeated = request.path.endswith(".probe") and next(requests) > 0
        return (503, "SlowDown") if request.method == method and is_repeated else None

    requests = itertools.count()
    with S3Pool(service(throttle)) as pool:
        with pytest.raises(StorageError, match="limits the rate of requests") as caught:
            pool.swap("k", None, record())
        assert (caught.value.reason, caught.value.executed) == ("EBUSY", "no")
        assert temporary_objects(pool) == []
    assert len(delays) == s3_client.THROTTLED_TRIES - 1


def like_a_directory_bucket(request):
    is_partial = "list-type" in request.query and not request.query.get("prefix", "/").endswith("/")
    return (400, "InvalidRequest") if is_partial or "start-after" in request.query else None


def test_a_bucket_that_lists_only_whole_directories_is_refused_at_the_first_write(service):
    with S3Pool(service(like_a_directory_bucket)) as pool:
        with pytest.raises(StorageError, match="use a general purpose bucket") as caught:
            pool.put("k", record())
        assert caught.value.executed == "no"
        assert list(listing(pool.backend.objects.client(), BUCKET, pool.backend._prefix)) == []


@pytest.mark.parametrize(("wants_equal_parts", "expected"), [(False, [5, 5, 10, 1]), (True, [5, 5, 5, 5, 1])])
def test_the_parts_of_a_long_upload_grow_only_where_they_may(
    service, monkeypatch, wants_equal_parts, expected
):
    def judge_parts(request):
        if "partNumber" in request.query:
            sizes[request.path].append(len(request.body))
        elif request.method == "POST" and wants_equal_parts and len(set(sizes[request.path][:-1])) > 1:
            return 400, "InvalidPart"
        return None

    sizes = defaultdict(list)
    monkeypatch.setattr(s3_files, "PART", 5 * MIB)
    monkeypatch.setattr(s3_files, "PARTS_OF_ONE_SIZE", 2)
    with S3Files(service(judge_parts)) as files:
        with files.create("backup", lambda file: None) as write:
            write(bytes(21 * MIB))
        assert files.names() == ["backup"]
    assert [size // MIB for size in next(iter(sizes.values()))] == expected


def test_a_file_with_too_many_parts_is_refused_with_the_reason(service, monkeypatch):
    monkeypatch.setattr(s3_files, "PART", 10)
    monkeypatch.setattr(s3_files, "MAX_PARTS", 2)
    with S3Files(service(lambda request: None)) as files:
        with pytest.raises(StorageError, match="at most 2 parts"), files.create("backup", print) as write:
            write(bytes(50))
        assert files.names() == []


def write_entry(url):
    with S3Pool(url) as pool:
        pool.put("k", record(bytes(6 * MIB)))


def write_file(url):
    with S3Files(url) as files, files.create("backup", print) as write:
        write(b"whole")


@pytest.mark.parametrize("write", [write_entry, write_file])
@pytest.mark.parametrize(("answer", "warnings"), [((403, "AccessDenied"), 1), ((404, "NoSuchUpload"), 0)])
def test_parts_that_a_failed_upload_leaves_are_reported(
    service, monkeypatch, caplog, write, answer, warnings
):
    def refuse(request):
        if "uploadId" not in request.query:
            return None
        return answer if request.method == "DELETE" else (400, "InvalidPart")

    monkeypatch.setattr(s3_objects, "PART", 5 * MIB)
    with pytest.raises(StorageError, match="InvalidPart"):
        write(service(refuse))
    assert caplog.text.count(f"may still take up space in s3://{BUCKET}/") == warnings


@pytest.fixture
def aws_files(tmp_path, monkeypatch):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_PROFILE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    return tmp_path / "credentials"


def test_credentials_that_are_renewed_in_their_file_carry_on_a_pool_and_an_upload(service, aws_files):
    def renew(key):
        aws_files.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = secret\n")
        valid[:] = [key]

    def check(request):
        return (
            None if f"Credential={valid[0]}/" in request.headers["Authorization"] else (400, "ExpiredToken")
        )

    valid = []
    renew("first")
    url = service(check, login="")
    with S3Pool(url) as pool, S3Files(url) as files:
        pool.put("k", record(b"one"))
        with files.create("backup", lambda file: None) as write:
            renew("second")
            write(b"whole")
        assert pool.swap("k", record(b"one"), record(b"two"))
        assert files.names() == ["backup"]
        renew("just-before-a-head")
        assert pool.exists("k")
        valid[:] = ["third"]
        with pytest.raises(StorageError, match="the credentials have expired"):
            pool.get("k")


@pytest.mark.parametrize(
    ("code", "advice"),
    [("RequestTimeTooSkewed", "correct the clock"), ("KMS.ThrottlingException", "limits the rate")],
)
def test_a_refusal_names_its_cause(service, code, advice):
    with S3Pool(service(lambda request: (400, code))) as pool, pytest.raises(StorageError, match=advice):
        pool.get("k")


def test_an_unknown_authority_is_named(service, monkeypatch):
    url = service(lambda request: None)
    monkeypatch.delenv("AWS_CA_BUNDLE")
    with S3Pool(url) as pool, pytest.raises(StorageError, match="AWS_CA_BUNDLE"):
        pool.get("k")


def test_a_source_of_credentials_that_has_only_expired_ones_is_named(service, aws_files, tmp_path):
    expired = {"Version": 1, "AccessKeyId": "a", "SecretAccessKey": "b", "Expiration": "2020-01-01T00:00:00Z"}
    (tmp_path / "source.py").write_text(f"print({json.dumps(expired)!r})")
    aws_files.write_text(f"[default]\ncredential_process = {sys.executable} {tmp_path / 'source.py'}\n")
    with S3Pool(service(lambda request: None, login="")) as pool:
        with pytest.raises(StorageError, match="could not be renewed") as caught:
            pool.put("k", record())
        assert caught.value.executed == "no"
