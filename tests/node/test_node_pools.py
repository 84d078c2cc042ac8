"""Pools in servers: how a node is told of them, that no password shows, and a real Redis that comes and goes."""

from __future__ import annotations

import contextlib
import json
import re
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from laila import constant
from laila.errors import BadConfig
from laila.macros.defaults import DefaultPolicy
from laila.node.config import load
from laila.node.pools import PoolConfig, default_max_bytes, open_pool
from laila.promises.builtin_topologies import replicated
from laila.promises.steps.links import array_size
from laila.promises.thresholds import LailaThresholds
from tests.locks.servers import PASSWORD, RedisServer, started
from tests.support.running_nodes import Nodes, laila
from tests.support.waiting import wait_until

BASE = {"LAILA_SECRET_FILE": "/run/secret"}


def pools(text: str) -> tuple[PoolConfig, ...]:
    return load({}, {**BASE, "LAILA_POOLS": text}).pools


def pools_in(tmp_path: Path, text: str) -> tuple[PoolConfig, ...]:
    file = tmp_path / "node.toml"
    file.write_text(text)
    return load({}, BASE, config_file=str(file)).pools


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a=redis://h:1/0", PoolConfig("a", "redis", url="redis://h:1/0")),
        ("a=redis:rediss://h:1/0?pool=b", PoolConfig("a", "redis", url="rediss://h:1/0?pool=b")),
        ("a=redis:unix:///run/redis", PoolConfig("a", "redis", url="unix:///run/redis")),
        ("a=postgres:postgresql://u@h/d", PoolConfig("a", "postgres", url="postgresql://u@h/d")),
        ("a=s3://bucket/prefix?region=r", PoolConfig("a", "s3", url="s3://bucket/prefix?region=r")),
        ("a=redis:/run/secrets/redis", PoolConfig("a", "redis", url_file=Path("/run/secrets/redis"))),
    ],
)
def test_an_address_or_the_file_with_it_as_text(text: str, expected: PoolConfig) -> None:
    assert pools(text) == (expected,)


def test_the_largest_value_of_the_lab_fits_into_its_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    shape = replicated()
    monkeypatch.setattr("laila.node.pools.memory", lambda: shape.resources.memory_mib << 20)
    configs = pools("scratch=memory,durable=sqlite:/srv/durable")
    assert array_size(shape, LailaThresholds()) < default_max_bytes(configs) * 3 // 4


def test_a_node_without_a_memory_pool_starts() -> None:
    """Its default pool is on a disk."""
    assert default_max_bytes(pools("alpha=filesystem:/srv/alpha")) > 0


def test_an_address_or_the_file_with_it_as_tables(tmp_path: Path) -> None:
    found = pools_in(
        tmp_path,
        '[pools.a]\nkind = "redis"\nurl = "redis://h/0"\n[pools.b]\nkind = "postgres"\nurl_file = "database"\n',
    )
    assert found == (
        PoolConfig("a", "redis", url="redis://h/0"),
        PoolConfig("b", "postgres", url_file=tmp_path / "database"),
    )
    assert [str(pool) for pool in found] == ["a=redis:redis://h/0", f"b=postgres:{tmp_path / 'database'}"]


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        ("a=redis", "needs either url, like redis://host:6379/0.*, or url_file"),
        ("a=redis://h/0,b=redis:redis://h/0", r"two pools use the address redis://h/0; give each its own"),
        (f"a=redis://:{PASSWORD}@h/0", "holds a password"),
        (f"a=postgres:postgresql://u:{PASSWORD}@h/d", "holds a password"),
        (f"a=postgres:postgresql://h/d?user=u&password={PASSWORD}", "holds a password"),
        (f"a=s3://KEY:{PASSWORD}@bucket", "holds a password"),
        (f"a=redis://:x,{PASSWORD}@h/0", "part of it is not a valid pool|holds a password"),
        (f"a=redis://:{PASSWORD}@[h/0", "holds a password"),
        ("a=memory:redis://h/0", "is memory and takes no address; remove url and url_file"),
    ],
)  # fmt: skip
def test_what_cannot_be_used_is_one_sentence_without_the_password(text: str, sentence: str) -> None:
    with pytest.raises(BadConfig) as caught:
        pools(text)
    assert re.search(sentence, str(caught.value)), str(caught.value)
    assert PASSWORD not in str(caught.value)


def test_a_list_of_hosts_with_an_ipv6_address_is_no_password(tmp_path: Path) -> None:
    table = '[pools.a]\nkind = "postgres"\nurl = "postgresql://{}@one:5432,[::1]:5432/d"'
    (pool,) = pools_in(tmp_path, table.format("u"))
    assert pool.url == "postgresql://u@one:5432,[::1]:5432/d"
    with pytest.raises(BadConfig, match="holds a password"):
        pools_in(tmp_path, table.format(f"u:{PASSWORD}"))


@pytest.mark.parametrize(
    ("keys", "sentence"),
    [
        ('kind = "redis"\npath = "x"', "is on a server and takes no path; set url_file"),
        ('kind = "redis"\nurl = "redis://h"\nurl_file = "x"', "either url.* or url_file"),
        ('kind = "redis"\nurl = "h:6379"', "has an invalid url; expected one like redis://"),
        ('kind = "sqlite"\nurl = "redis://h"', "is sqlite and takes no address"),
        ('kind = "s3"\nurl = "s3://b"\nmax_bytes = 3', "only memory pools have max_entries"),
        ('kind = "s3"\nurl = 3', "expected the address of a pool, not a number"),
    ],
)
def test_wrong_tables(tmp_path: Path, keys: str, sentence: str) -> None:
    with pytest.raises(BadConfig, match=sentence):
        pools_in(tmp_path, f"[pools.a]\n{keys}\n")


@pytest.mark.parametrize(
    "content", [b"", b"\n", b"\xff\xfe", b"redis://a redis://b", pytest.param(b"x" * 50_000, id="huge")]
)
def test_a_file_without_an_address_is_named_and_not_shown(tmp_path: Path, content: bytes) -> None:
    file = tmp_path / "address"
    file.write_bytes(content)
    file.chmod(0o600)
    with pytest.raises(BadConfig, match=re.escape(str(file))) as caught:
        open_pool(PoolConfig("a", "redis", url_file=file))
    assert "redis://a" not in str(caught.value)
    with pytest.raises(BadConfig, match="cannot be read: No such file"):
        open_pool(PoolConfig("a", "redis", url_file=tmp_path / "absent"))


@pytest.fixture
def server() -> Iterator[Any]:
    with contextlib.closing(started(RedisServer, PASSWORD)) as server:
        yield server


@pytest.mark.real
def test_a_node_with_a_pool_in_a_server_that_comes_and_goes(nodes: Nodes, server: RedisServer) -> None:
    """It starts without it and says so, is ready when it is there, serves peers from it; the password shows nowhere."""
    address = nodes.file("address", server.at(pool="kept", timeout=600))
    server.stop()
    node = nodes.node("n1", "--pools", f"kept=redis:{address}", "--log-level", "debug").start()
    pages: list[str] = []

    def reasons() -> list[str]:
        try:
            answer = node.get("/readyz")
        except OSError:
            return []
        pages.append(answer.body.decode())
        found: list[str] = json.loads(answer.body)["reasons"]
        return [reason for reason in found if "kept" in reason]

    (reason,) = wait_until(reasons, "the reason why it is not ready")
    assert f"127.0.0.1:{server.port}" in reason
    server.start()
    node.ready()
    with DefaultPolicy(name="client") as client:
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", node.port, nodes.secret)]
        entry = constant({"a": [1, 2]})
        peer.memorize(entry, pool_nickname="kept").wait(60)
        assert peer.remember(entry.global_id, pool_nickname="kept").data == {"a": [1, 2]}
    wait_until(lambda: node.status()["pools"][0]["count"] == 1, "the entry to be counted")
    status = node.status()
    assert [(pool["name"], pool["kind"], pool["durable"], pool["count"]) for pool in status["pools"]] == [
        ("kept", "redis", False, 1),
    ]
    server.signal(signal.SIGSTOP)
    assert node.get("/metrics").status == 200
    assert f"127.0.0.1:{server.port}" in wait_until(reasons, "the reason why it is not ready any more")[0]
    assert b'laila_pool_usable{kind="redis",pool="kept"} 0' in node.get("/metrics").body
    server.stop()
    pages += [json.dumps(node.status()), node.get("/metrics").body.decode()]
    checked = laila("node", "--check", *node.flags, "--secret-file", str(nodes.secret_file))
    assert checked.returncode == 0
    pages += [checked.stdout.decode(), checked.stderr.decode()]
    assert node.stop() == 0
    assert PASSWORD not in "".join(pages) + node.log_text()


@pytest.mark.real
@pytest.mark.thorough
def test_a_changed_password_needs_a_restart(nodes: Nodes, server: RedisServer) -> None:
    """The procedure of docs/operate/servers.md."""
    address = nodes.file("address", server.at(pool="kept"))
    node = nodes.node("n1", "--pools", f"kept=redis:{address}").start().ready()
    server.stop()
    server.password = f"{PASSWORD}-changed"
    server.start()
    nodes.file("address", server.at(pool="kept"))
    wait_until(lambda: node.get("/readyz").status == 503, "the node to be refused")
    assert node.stop() == 0
    node.start().ready()
