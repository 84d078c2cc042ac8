"""The lab finds processes by their environment, which a server may overwrite with its process title."""

from pathlib import Path

import pytest

from laila.lab.drivers.capabilities import Pausing
from laila.lab.remote.proc import process_info
from laila.lab.topology import NodeSpec, Topology
from laila.testing import Lab
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.linux]


def test_a_node_without_its_environment_is_killed_and_removed(tmp_path: Path) -> None:
    topology = Topology("bare", (NodeSpec("one", ("env", "-i", "/bin/sleep", "600")),))

    def unmarked_pid() -> int:
        pid = lab.driver.main_pid("one")
        wait_until(lambda: Path(f"/proc/{pid}/comm").read_text() == "sleep\n")
        return pid

    with Lab.start(topology, driver="process", out=tmp_path) as lab:
        first = unmarked_pid()
        lab.nodes["one"].kill()
        assert not process_info(first)
        lab.nodes["one"].start()
        second = unmarked_pid()
    assert not process_info(second)


def test_a_child_in_a_session_of_its_own_is_paused_and_killed(tmp_path: Path) -> None:
    """PostgreSQL starts its children like this."""
    topology = Topology("bare", (NodeSpec("one", ("sh", "-c", "setsid env -i /bin/sleep 600 & wait")),))
    with Lab.start(topology, driver="process", out=tmp_path) as lab:
        pid = lab.driver.main_pid("one")
        child = int(wait_until(Path(f"/proc/{pid}/task/{pid}/children").read_text))
        wait_until(lambda: Path(f"/proc/{child}/comm").read_text() == "sleep\n")
        lab.driver.require(Pausing).pause("one")
        assert process_info(child).state == "T"
        lab.driver.kill("one")
        wait_until(lambda: not process_info(child))
