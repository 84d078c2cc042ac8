"""Request faults between the test and nodes that are processes."""

from pathlib import Path

import pytest

from laila.testing import Lab
from tests.support.ledger import PORT, ask, write_topology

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
