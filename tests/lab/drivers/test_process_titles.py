"""The lab finds processes by their environment, which a server may overwrite with its process title."""

from pathlib import Path

import pytest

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
