"""How much the tests try. `./tools/test --thorough` repeats more often, and with larger inputs."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import Any

import pytest

THOROUGH = bool(os.environ.get("LAILA_TEST_THOROUGH"))


def amount[T](usual: T, thorough: T) -> T:
    return thorough if THOROUGH else usual


def slow_clients(
    patch: Callable[[str, Any], object], extra: float = 0.07, only: Collection[str] = ()
) -> None:
    """Let the clients of trials pause `extra` seconds longer before each operation, also before a kill. Otherwise
    they take both processors for the whole trial. `patch` is the `setattr` of a MonkeyPatch. `only` names the
    workloads to slow down; by default all.
    """
    from laila.lab.run.client import ClientProcess

    pause = ClientProcess.pause_before

    def longer(client: ClientProcess, seconds: float, refused: bool) -> None:
        if not only or client.workload.name in only:
            seconds, refused = seconds + extra, True
        pause(client, seconds, refused)

    patch("laila.lab.run.client.ClientProcess.pause_before", longer)


def left_out(reason):
    """Turn off an inherited test, so that the report of skips shows it: `test_it_heals = left_out("no agents")`."""

    @pytest.mark.skip(reason=reason)
    def test(self): ...

    return test
