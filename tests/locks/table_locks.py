"""The suite of lock_conformance.py for locks that are kept in a table."""

from functools import partial
from typing import Any

import msgspec
import pytest

from laila.coordination.lock_queue import LockQueue
from laila.locks import LockService
from tests.locks.lock_conformance import LONG_TTL, SOON, LockConformance, Waiters


def count_waiters(service: Any, name: str) -> int:
    (row,) = service.table.get([service.key_of(service.lock(name))])
    return len(msgspec.msgpack.decode(row.value, type=LockQueue).requests) - 1


class OnTable(LockConformance):
    """Subclasses give the fixture `address`."""

    @pytest.fixture
    def url(self, address: str, request: pytest.FixtureRequest) -> str:
        options = f"timeout={SOON}&ttl={LONG_TTL}&prefix={abs(hash(request.node.name))}/"
        return f"{address}{'&' if '?' in address else '?'}{options}"

    @pytest.fixture
    def waiters(self, service: LockService) -> Waiters:
        return partial(count_waiters, service)
