"""Replica consistency: a read through any node returns the newest acknowledged write, and the replicas converge."""

import pytest

from laila.testing import Lab

REGISTER = "register:keys=1:ratio=0.5:pause=0.3:watch=0"
CONVERGENCE = "convergence:keys=2:pause=0.6"


def test_a_leader_that_is_cut_off_serves_nothing_stale(lab: Lab) -> None:
    lab.run(REGISTER, CONVERGENCE, faults="isolate@leader:until=new-leader:for=3").check()


@pytest.mark.thorough
def test_acknowledged_writes_survive_the_death_of_all_nodes(lab: Lab) -> None:
    lab.run(REGISTER, "set:most=30:pause=0.3", CONVERGENCE, faults=f"kill@{'.'.join(lab.nodes)}").check()
