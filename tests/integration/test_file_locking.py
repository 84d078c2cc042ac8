"""File locking: a lock on a volume or on the nodes has one holder at a time, and no update under it is lost."""

import pytest

from laila.testing import Lab

LOCK = "lock:wait=1:hold=0.3:pause=0.2"
"""Clients on all nodes compete for a lock. On a volume, they increment a counter in a file that only it protects."""
ARTIFACTS = "cas=shared:deletes=0:keys=1:pause=0.3"
"""Clients on all nodes edit one artifact of a `SharedArtifactStore` on the volume."""


def workloads(lab: Lab) -> list[str]:
    return [LOCK] if lab.topology.common_volume is None else [LOCK, ARTIFACTS]


def test_a_lock_passes_on_when_the_node_of_its_holder_dies(lab: Lab) -> None:
    faults = ["kill-holder:node=1:for=1"]
    if lab.topology.common_volume is None:  # these locks depend on the network, so it fails too
        faults.append(
            "isolate@leader:until=new-leader:for=3" if "leader" in lab.topology.roles else "isolate:for=4"
        )
    lab.run(*workloads(lab), faults=",".join(faults)).check()


@pytest.mark.thorough
def test_a_paused_node_overwrites_nothing_when_it_resumes(lab: Lab) -> None:
    lab.run(*workloads(lab), faults="pause", time=20).check()
