"""Request faults between the test and nodes that are processes."""

import socket
from pathlib import Path

import pytest

from laila.lab.faults.base import FaultHadNoEffect
from laila.lab.faults.requests.names import HOLD, mismatch
from laila.testing import Lab
from tests.support.ledger import PORT, ask, connect, write_topology

pytestmark = pytest.mark.real


def test_the_tests_own_requests_are_hit(tmp_path: Path) -> None:
    with Lab.start(write_topology(tmp_path, dedupe=False), out=tmp_path) as lab:
        store, gateway = lab.nodes["store"], lab.nodes["gateway"]
        with lab.fault("drop-reply:match=book@test/store"):
            assert ask(gateway.address(PORT), "BOOK k-a") == "done"
            with pytest.raises(ConnectionError):
                ask(store.address(PORT), "BOOK k-b")
        assert "from test to port" in lab.manual.injected[-1].last_proof

        with lab.fault("refuse@gateway/store"):
            assert ask(store.address(PORT), "LIST k") == "k-a k-b"

        with lab.fault("kill-on-request@test/store"), pytest.raises((ConnectionError, TimeoutError)):
            ask(store.address(PORT), "BOOK k-c")
        assert ask(store.address(PORT), "PING") == "done"
        assert "booked k-c" not in store.logs()

        request = "GET /orders/7 HTTP/1.1\r\nHost: store\r\n\r"
        for sent, hint in (
            ("HELLO", "select by match="),
            (request, r"the names seen for call= are GET_/orders/\*$"),
        ):
            with (
                pytest.raises(FaultHadNoEffect, match=hint),
                lab.fault("drop-request:call=GET_/order@test/store:timeout=0.1"),
                connect(store.address(PORT)) as connection,
            ):
                connection.sendall(f"{sent}\n".encode())
                connection.shutdown(socket.SHUT_WR)
                connection.recv(100)
        with lab.fault("drop-request:call=GET_/orders/*@test/store"), pytest.raises(ConnectionError):
            ask(store.address(PORT), request)


@pytest.mark.parametrize(
    ("options", "clause"),
    [
        ({"call": "commit", "after": "INSERT_a*"}, ""),
        ({"call": "COMMIT", "after": "INSERT"}, "the names seen for after= are INSERT_a_1f2e"),
        ({"call": "INSERT*", "after": "BEGIN"}, "no call had a name for after=, so leave it out"),
        ({"of": "INSERT_a"}, "the names seen for of= are INSERT_a_1f2e, COMMIT"),
        ({"hold": "COMIT"}, "the names seen for hold= are COMMIT, INSERT_a_1f2e"),
    ],
)
def test_the_option_that_matches_nothing_gets_its_names(options: dict[str, str], clause: str) -> None:
    seen = [("INSERT a 1f2e", ""), ("COMMIT", "INSERT a 1f2e")]
    assert (mismatch(options, seen) or mismatch(options, seen, HOLD)) == clause


def test_only_the_nearest_names_are_listed() -> None:
    clause = mismatch({"call": "PUT_/77"}, [(f"GET /{number}", "") for number in range(100)])
    assert clause.startswith("the names seen for call= are GET_/77, ")
    assert (clause.count("GET"), clause.endswith(" and others")) == (12, True)
