"""How much of large values is in flight: on a model of a link, and in the simulator. All times are simulated."""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Callable

import pytest

from laila.replication import timeouts
from laila.replication.window import FULL_PIECE, MAX_REQUESTS, MAX_WINDOW, MIN_PIECE, Flight, Window
from tests.replication.cluster import Cluster
from tests.replication.programs import connect
from tests.replication.scheduler import Scheduler
from tests.replication.scripts import files, followers, head, large_value, rot, wipe, write

pytestmark = pytest.mark.linux
ROUND_TRIP = 0.2


class Link(Scheduler):
    """A queue without a limit before a line. A piece takes two round trips, one of them for its credit."""

    def __init__(self, rate: float, round_trip: float) -> None:
        super().__init__()
        self.rate = rate
        self.round_trip = round_trip
        self.window = Window(lambda: self.now)
        self.carried = 0
        self.longest_wait = 0.0
        self.most_bytes = 0
        self.most_requests = 0
        self.is_stopped = False
        self._free_at = 0.0

    def transfer(self, window: Window, largest: float = math.inf) -> None:
        """Begin to send values of this size without end."""

        def fill() -> None:
            while not self.is_stopped and window.has_capacity(len(flights)):
                flights.append(window.send(int(min(window.piece_size, largest))))
                self._free_at = max(self._free_at, self.now) + flights[-1].size / self.rate
                self.longest_wait = max(self.longest_wait, self._free_at - self.now)
                self.most_bytes = max(self.most_bytes, sum(flight.size for flight in flights))
                self.most_requests = max(self.most_requests, len(flights))
                self.after(self._free_at - self.now + 2 * self.round_trip, arrive)

        def arrive() -> None:
            self.carried += flights[0].size
            window.arrived(flights.popleft())
            fill()

        flights = deque[Flight]()
        fill()

    def measure(self, seconds: float) -> float:
        """Return the rate of the next seconds, which `longest_wait` then describes too."""
        self.carried = 0
        self.longest_wait = 0.0
        self.pass_time(seconds)
        return self.carried / seconds


@pytest.mark.parametrize("round_trip", [0.0, 0.02, ROUND_TRIP, 0.6])
@pytest.mark.parametrize("rate", [1e5, 1e6, 1e7])
@pytest.mark.parametrize("transfers", [1, 4])
def test_a_link_is_kept_busy_and_its_queue_short(rate: float, round_trip: float, transfers: int) -> None:
    link = Link(rate, round_trip)
    for _ in range(transfers):
        link.transfer(link.window)
    link.pass_time(20)
    assert link.measure(100) > 0.6 * rate
    assert link.longest_wait < 4 * timeouts.TICK + 1.25 * transfers * MIN_PIECE / rate


@pytest.mark.parametrize("round_trip", [0.0, ROUND_TRIP])
def test_the_start_does_not_flood_a_narrow_link(round_trip: float) -> None:
    link = Link(1e6, round_trip)
    link.transfer(link.window)
    link.measure(10)
    assert link.longest_wait < 0.5


def test_two_windows_on_one_line_do_not_drive_each_other_up() -> None:
    link = Link(1e6, ROUND_TRIP)
    link.transfer(link.window)
    link.pass_time(10)
    link.transfer(Window(lambda: link.now))
    link.measure(600)
    assert link.longest_wait < 1.0


@pytest.mark.parametrize(
    ("round_trip", "largest", "most_bytes", "most_requests"),
    [
        (0.001, math.inf, 2 * FULL_PIECE, 2),
        (1.0, math.inf, MAX_WINDOW, MAX_REQUESTS),
        (1.0, 70_000, MAX_WINDOW, MAX_REQUESTS),
    ],
)
def test_a_fast_link_takes_bounded_memory(
    round_trip: float, largest: float, most_bytes: int, most_requests: int
) -> None:
    link = Link(1e9, round_trip)
    link.transfer(link.window, largest)
    link.pass_time(100 * round_trip)
    assert link.most_bytes <= most_bytes
    assert link.most_requests <= most_requests


def test_a_link_that_becomes_distant_is_used_again() -> None:
    link = Link(1e7, 0.0)
    link.transfer(link.window)
    link.pass_time(5)
    link.round_trip = ROUND_TRIP
    link.pass_time(15)
    assert link.measure(10) > 0.9 * link.rate


def test_a_link_may_have_become_narrow_during_a_pause() -> None:
    link = Link(1e8, 0.0)
    link.transfer(link.window)
    link.pass_time(1)
    link.is_stopped = True
    link.pass_time(2 * timeouts.ANSWER)
    link.is_stopped = False
    link.rate = 1e6
    link.transfer(link.window)
    assert link.longest_wait < 0.5


def round_trips(world: Cluster, work: Callable[[], object]) -> float:
    began = world.now
    work()
    return (world.now - began) / ROUND_TRIP


@pytest.mark.parametrize("count", [1, 100], ids=["one large value", "many medium ones"])
def test_no_transfer_takes_a_round_trip_for_each_piece(world: Cluster, count: int) -> None:
    def back_up() -> dict[bytes, bytes]:
        with connect(world).snapshot() as snapshot:
            return {row.key: bytes(row.value) for row in snapshot.rows}

    def get() -> None:
        rows = world.run_program(lambda: connect(world).get(list(values)))
        assert [bytes(row.value) for row in rows] == list(values.values())

    values = {b"e%d" % number: os.urandom(7_000_000 // count) for number in range(count)}
    head(world).slowness = ROUND_TRIP
    assert round_trips(world, lambda: write(world, values)) < 30  # the followers pull it meanwhile
    assert round_trips(world, get) < 20
    assert round_trips(world, lambda: world.run_program(back_up) == values or pytest.fail("it differs")) < 20
    victim = followers(world)[0]
    wipe(victim)
    victim.start()
    world.until(lambda: any(victim.disk.metadata.glob("incoming/*")), "it does not begin")
    assert round_trips(world, lambda: world.until(lambda: files(victim) == count, "it does not end")) < 20


def test_one_damaged_value_among_many_is_repaired(world: Cluster) -> None:
    values = {b"e%d" % number: large_value() for number in range(10)}
    write(world, values)
    world.until(world.has_converged, "not all have the values")
    head(world).slowness = ROUND_TRIP
    rot(world, head(world), values[b"e4"])
    rows = world.run_program(lambda: connect(world).get(list(values)))
    assert [bytes(row.value) for row in rows] == list(values.values())
