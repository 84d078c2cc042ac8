"""Plain processes keep every promise of a driver; and what is theirs alone."""

from __future__ import annotations

import socket
import stat
from pathlib import Path

import pytest

from laila.lab.drivers.base import Driver
from laila.lab.drivers.process.driver import ProcessDriver
from tests.support.driver_conformance import DriverConformance
from tests.support.labs import secret_file

pytestmark = pytest.mark.real


class TestProcessDriver(DriverConformance):
    driver_name = "process"

    def test_ports_stay_ours_while_a_node_is_down(self, driver: Driver, node: str) -> None:
        port = driver.address(node).port
        driver.kill(node)
        with socket.socket() as other:
            try:
                other.bind(("127.0.0.1", port))
            except OSError:
                taken = True
            else:
                taken = False
        assert taken
        self.healthy(driver, node)
        assert driver.address(node).port == port

    def test_its_ports_are_none_that_the_system_gives_to_others(self, driver: Driver) -> None:
        """A container engine publishes at those, and takes one that is only reserved."""
        given = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
        link_ports = [port for ports in driver.run.facts["link_ports"].values() for port in ports.values()]
        assert (
            max([*link_ports, *(port for pair in driver.run.facts["ports"].values() for port in pair)])
            < given
        )

    def test_secrets_and_state_are_for_their_owner_only(self, driver: Driver, node: str) -> None:
        assert isinstance(driver, ProcessDriver)
        assert stat.S_IMODE(Path(secret_file(driver, node)).stat().st_mode) == 0o600
        assert stat.S_IMODE(driver.run.path.stat().st_mode) == 0o700
