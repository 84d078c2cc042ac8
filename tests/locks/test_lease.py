"""Leases by one's own clock, and the thread that renews them."""

from __future__ import annotations

import threading
import time

import pytest

from laila.locks import leases
from laila.locks.leases import VALID_FRACTION, Lease, LeaseRenewer
from tests.support.waiting import wait_until

SOON = 60.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Its one item is the time."""
    time_is = [1000.0]
    monkeypatch.setattr(leases, "boot_time", lambda: time_is[0])
    return time_is


class TestLease:
    def test_it_ends_before_the_server_ends_the_lease(self, clock):
        """Counted from before the request was sent, and with a part of it left to the server."""
        lease = Lease(sent=999.0, ttl=10.0)
        clock[0] = 999.0 + 10.0 * VALID_FRACTION - 0.001
        assert lease.loss == ""
        assert 0 < lease.remaining < 0.01
        clock[0] = 999.0 + 10.0 * VALID_FRACTION
        assert "10 s was not renewed in time" in lease.loss
        assert lease.remaining <= 0

    def test_a_renewal_counts_from_when_it_was_sent(self, clock):
        """An answer that took long does not make the lease longer; an older answer does not make it shorter."""
        lease = Lease(sent=1000.0, ttl=10.0)
        clock[0] = 1008.0
        lease.renewed(sent=1003.0)
        lease.renewed(sent=1001.0)
        clock[0] = 1011.9
        assert lease.loss == ""
        clock[0] = 1012.0
        assert lease.loss != ""

    def test_the_end_is_final(self, clock):
        """A lease that the server ended is not renewed, and the first reason stays."""
        lease = Lease(sent=1000.0, ttl=10.0)
        lease.invalidate("one")
        lease.invalidate("two")
        lease.renewed(sent=1001.0)
        assert lease.loss == "one"
        assert lease.remaining == 0

    def test_the_clock_goes_on_in_suspension(self):
        """It is the kernel's clock since boot, which a laptop's lid does not stop."""
        assert abs(leases.boot_time() - time.clock_gettime(time.CLOCK_BOOTTIME)) < 1


class TestLeaseRenewer:
    def test_it_beats_while_there_is_something_to_keep(self):
        """And ends by itself; it starts anew when it is woken."""
        beats, enough = [0], threading.Event()

        def beat() -> float:
            beats[0] += 1
            if beats[0] % 3 == 0:
                enough.set()
            return 0.005

        renewer = LeaseRenewer(beat, enough.is_set, first_delay=0.005)
        for turn in (1, 2):
            enough.clear()
            renewer.wake()
            assert enough.wait(SOON)
            wait_until(lambda: renewer._thread is None)
            assert beats[0] == 3 * turn

    def test_it_can_be_called_sooner(self):
        """`wake(within=...)` brings the next beat forward, and not back."""
        renewed = threading.Event()

        def beat() -> float:
            renewed.set()
            return 3600.0

        renewer = LeaseRenewer(beat, lambda: False, first_delay=3600.0)
        renewer.wake()
        renewer.wake(within=0.01)
        renewer.wake(within=1800.0)
        assert renewed.wait(SOON)
        renewer.close(SOON)

    def test_closing_ends_it(self):
        """Also before its first beat; afterwards it does not start any more."""
        renewer = LeaseRenewer(lambda: 3600.0, lambda: False, first_delay=3600.0)
        before = set(threading.enumerate())  # those of earlier tests may end meanwhile
        renewer.wake()
        assert len(set(threading.enumerate()) - before) == 1
        renewer.close(SOON)
        assert set(threading.enumerate()) <= before
        renewer.wake()
        assert set(threading.enumerate()) <= before
