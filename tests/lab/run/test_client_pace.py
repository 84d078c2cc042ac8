"""The pauses of clients in a trial that only waits."""

from __future__ import annotations

import threading
import time

import pytest

from laila.lab.run.pace import Pace


@pytest.mark.parametrize("event", [Pace.restart, Pace.end])
def test_an_event_ends_a_long_pause(event) -> None:
    pace = Pace(slows_down=True, longest=3600.0)
    pace.restart()
    client = threading.Thread(target=pace.wait, args=(time.monotonic() + 3600,), daemon=True)
    client.start()
    client.join(0.2)
    assert client.is_alive()
    while client.is_alive():  # it may not have begun to wait yet
        event(pace)
        client.join(0.1)


def test_other_trials_keep_their_pace() -> None:
    pace = Pace()
    pace.restart()
    client = threading.Thread(target=pace.wait, args=(time.monotonic() + 3600,), daemon=True)
    client.start()
    client.join(60)
    assert not client.is_alive()
