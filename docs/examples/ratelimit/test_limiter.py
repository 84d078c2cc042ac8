"""The application runs inside pytest, testcontainers starts its database, and the lab breaks the link between them."""

import os
from contextlib import closing

import pytest
from limiter import RateLimiter
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import LogMessageWaitStrategy

from laila.testing import Lab


@pytest.fixture(scope="module")
def db():
    container = DockerContainer(os.environ.get("REDIS_IMAGE", "redis:7"), ports=[6379])
    container.with_command("redis-server --protected-mode no")
    with container.waiting_for(LogMessageWaitStrategy("Ready to accept connections")):
        yield container


@pytest.fixture
def limiter(db):
    with closing(RateLimiter(db.get_container_host_ip(), db.get_exposed_port(6379), limit=2)) as limiter:
        yield limiter


def test_requests_pass_while_redis_is_unreachable(db, limiter):
    assert [limiter.allow("ann") for _ in range(3)] == [True, True, False]
    with Lab.adopt({"db": db}) as lab, lab.fault("partition@test/db"):
        assert limiter.allow("ann")
    assert not limiter.allow("ann")


def test_a_request_counts_even_if_its_reply_is_lost(db, limiter):
    assert limiter.allow("bob")
    with Lab.adopt({"db": db}) as lab, lab.fault("one-way@db/test"):
        assert limiter.allow("bob")
        assert db.exec("redis-cli get bob").output.strip() == b"2"
    assert not limiter.allow("bob")
