"""Leases by one's own clock, and the thread that renews them."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator

import pytest

from laila.locks.leases import VALID_FRACTION, Lease, LeaseRenewer
from laila.system.runtime.clock import SYSTEM
from tests.support.clock import TIMEOUT, ManualClock


@pytest.fixture
def clock() -> ManualClock:
    return ManualClock(1000.0)


class TestLease:
    def test_it_ends_before_the_server_ends_the_lease(self, clock):
        """Counted from before the request was sent, and with a part of it left to the server."""
        lease = Lease(sent=999.0, ttl=10.0, clock=clock)
        clock.seconds = 999.0 + 10.0 * VALID_FRACTION - 0.001
        assert lease.loss == ""
        assert 0 < lease.remaining < 0.01
        clock.seconds = 999.0 + 10.0 * VALID_FRACTION
        assert "10 s was not renewed in time" in lease.loss
        assert lease.remaining <= 0

    def test_a_renewal_counts_from_when_it_was_sent(self, clock):
        """An answer that took long does not make the lease longer; an older answer does not make it shorter."""
        lease = Lease(sent=1000.0, ttl=10.0, clock=clock)
        clock.seconds = 1008.0
        lease.renewed(sent=1003.0)
        lease.renewed(sent=1001.0)
        clock.seconds = 1011.9
        assert lease.loss == ""
        clock.seconds = 1012.0
        assert lease.loss != ""

    def test_the_end_is_final(self, clock):
        """A lease that the server ended is not renewed, and the first reason stays."""
        lease = Lease(sent=1000.0, ttl=10.0, clock=clock)
        lease.invalidate("one")
        lease.invalidate("two")
        lease.renewed(sent=1001.0)
        assert lease.loss == "one"
        assert lease.remaining == 0

    def test_the_clock_goes_on_in_suspension(self):
        """It is the kernel's clock since boot, which a laptop's lid does not stop."""
        before = time.clock_gettime(time.CLOCK_BOOTTIME)
        assert before <= SYSTEM.boot() <= time.clock_gettime(time.CLOCK_BOOTTIME)


class TestLeaseRenewer:
    @pytest.fixture
    def renewals(self) -> list[float]:
        """The times of the renewals."""
        return []

    @pytest.fixture
    def idle(self) -> threading.Event:
        return threading.Event()

    @pytest.fixture
    def renewer(self, clock, renewals, idle) -> Iterator[LeaseRenewer]:
        def renew() -> float:
            renewals.append(clock.now())
            return 3.0

        renewer = LeaseRenewer(renew, idle.is_set, 5.0, clock)
        yield renewer
        renewer.close(TIMEOUT)

    def test_it_renews_until_it_is_idle_and_starts_again_when_it_is_woken(
        self, clock, renewer, renewals, idle
    ):
        renewer.wake()
        clock.advance(10)
        idle.set()
        clock.advance(10)
        idle.clear()
        clock.advance(10)
        renewer.wake()
        clock.advance(6)
        assert renewals == [1005, 1008, 1035]

    def test_a_renewal_can_be_brought_forward_but_not_put_off(self, clock, renewer, renewals):
        renewer.wake()
        renewer.wake(within=1)
        renewer.wake(within=2)
        clock.advance(2)
        assert renewals == [1001]

    def test_a_renewal_that_fell_due_during_a_suspend_is_made_when_it_is_woken(
        self, clock, renewer, renewals
    ):
        renewer.wake()
        clock.advance(0)
        clock.boot = lambda: clock.now() + 3600
        renewer.wake(within=1)
        clock.advance(0)
        assert renewals == [1000]

    def test_closing_ends_it(self, clock, renewer, renewals):
        """Also before its first renewal; afterwards it does not start any more."""
        before = set(threading.enumerate())  # those of earlier tests may end meanwhile
        renewer.wake()
        (thread,) = set(threading.enumerate()) - before
        renewer.close(TIMEOUT)
        thread.join(TIMEOUT)
        assert not thread.is_alive()
        renewer.wake()
        clock.advance(10)
        assert renewals == []
