"""Addresses with secrets in them: read rightly, and never shown."""

from __future__ import annotations

import traceback
from itertools import product
from typing import Any

import pytest

from laila.errors import BadConfig, LailaError
from laila.locks import connect
from laila.node.pools import pools
from laila.node.settings import InvalidSetting
from laila.pools import PostgresPool, RedisPool, S3Pool
from laila.servers.server_address import quoted
from tests.support.effort import amount

SECRET = "Gx7/pQ?z#r/9+w"  # noqa: S105  nobody's


@pytest.mark.parametrize(
    ("url", "same"),
    [
        ("s3://KEY:a/b/c@bucket/prefix", "s3://KEY:a%2Fb%2Fc@bucket/prefix"),
        ("postgresql://me:a?b#c@host/db?x=1", "postgresql://me:a%3Fb%23c@host/db?x=1"),
        ("s3://KEY:/b+c@bucket", "s3://KEY:%2Fb%2Bc@bucket"),
        ("s3://KEY:7/b+c@bucket", "s3://KEY:7%2Fb%2Bc@bucket"),
        ("redis://:7/b@host:6379/0", "redis://:7%2Fb@host:6379/0"),
        ("postgresql://me:P@ss@host/db", "postgresql://me:P%40ss@host/db"),
        ("redis://me:1%@host/0?client=me@home", "redis://me:1%25@host/0?client=me@home"),
        *[(url, url) for url in (
            "s3://KEY:secret@bucket/a:b", "s3://bucket/me@home", "redis://host:6379/0?client=me@home",
            "etcds://[::1]:2379?ca=/x@y", "kubernetes://namespace", "no address: a/b@c", "redis://:word@host/1",
        )],
    ],
)  # fmt: skip
def test_a_secret_may_hold_what_ends_a_host(url: str, same: str) -> None:
    assert quoted(url) == same


def test_no_part_of_a_secret_is_shown() -> None:
    shown = []
    for url, kind in (
        (f"s3://KEY:{SECRET}@bucket", S3Pool),
        (f"postgresql://me:{SECRET}@127.0.0.1:1/db", PostgresPool),
        (f"redis://me:{SECRET}@127.0.0.1:1/0", RedisPool),
    ):
        with kind(url, timeout=0.5) as pool:
            shown += [repr(pool), pool.place]
            if kind is not S3Pool:
                with pytest.raises(LailaError) as failed:
                    pool.get("key")
                shown.append(str(failed.value))
    for scheme in ("redis", "postgresql", "etcd"):
        path = "" if scheme == "etcd" else "/0"
        kind_of_lock = "&locks=advisory" if scheme == "postgresql" else ""
        with connect(f"{scheme}://me:{SECRET}@127.0.0.1:1{path}?timeout=0.5{kind_of_lock}") as service:
            shown.append(repr(service))
            with pytest.raises(LailaError) as failed:
                service.lock("name").acquire(0)
            shown.append(str(failed.value))
    assert not [text for text in shown if "Gx7" in text or "pQ" in text or "9+w" in text]


@pytest.mark.parametrize(
    ("kind", "address"),
    [
        (S3Pool, "s3://{}@bucket/prefix"),
        (PostgresPool, "postgresql://{}@127.0.0.1:1/db"),
        (RedisPool, "redis://{}@127.0.0.1:1/0"),
        (RedisPool, "unix://{}@/nowhere/redis.sock"),
        (connect, "redis://{}@127.0.0.1:1/0"),
        (connect, "postgresql://{}@127.0.0.1:1/db?locks=advisory"),
        (connect, "etcd://{}@127.0.0.1:1"),
        (connect, "kubernetes://{}@namespace"),
    ],
)
def test_every_login_is_read_as_it_is_meant_or_refused(kind: Any, address: str) -> None:
    read = 0
    # All kinds share one parser, so one of them tries the combinations.
    min_plain = 0 if address.startswith("unix:") else amount(2, 0)
    marks = [three for three in product(("", *"@/?#:%"), repeat=3) if three.count("") >= min_plain]
    for one, two, three in marks:
        user, secret = f"me{one}Us", f"7654321{two}Qy{three}Zx"
        shown = []
        try:
            with kind(address.format(f"{user}:{secret}"), timeout=0.5) as opened:
                shown += [repr(opened), str(opened.server), getattr(opened, "place", "")]
                assert opened.server.secret == (secret if one != ":" else f"Us:{secret}")
                read += 1
                if kind is not S3Pool:
                    opened.get("key") if kind is not connect else opened.lock("name").acquire(0)
        except LailaError as error:
            shown.append("".join(traceback.format_exception(error)))
        assert not [text for text in shown for part in ("7654321", "Qy", "Zx") if part in text]
    assert read > len(marks) / 2 or "kubernetes" in address


def test_a_node_refuses_such_an_address_in_its_configuration(tmp_path) -> None:  # type: ignore[no-untyped-def]
    with pytest.raises(InvalidSetting, match="holds a password") as refused:
        pools({"far": {"kind": "s3", "url": f"s3://KEY:{SECRET}@bucket"}}, tmp_path)
    assert "Gx7" not in str(refused.value)


def test_user_and_password_as_arguments() -> None:
    """Any password: in an address, @ and % have to be quoted."""
    login = ("me", "a@b/c%41+d")
    with S3Pool("s3://bucket/prefix", login=login) as pool:
        assert (pool.backend.objects._login, pool.bucket) == (login, "bucket")
    for kind, url in ((PostgresPool, "postgresql://127.0.0.1:1/db"), (RedisPool, "redis://127.0.0.1:1/0")):
        with kind(url, login=login, timeout=0.5) as pool:
            assert "127.0.0.1:1" in repr(pool)
            assert pool.server.secret == login[1]
    with pytest.raises(BadConfig, match="once"):
        S3Pool("s3://KEY:a/b@bucket", login=login)
