"""File locking: a lock on the shared volume has one holder at a time, and no update under it is lost."""

import pytest

from laila.testing import Lab

COUNTER = "lock:wait=1:hold=0.3:pause=0.2"
"""Clients on all nodes increment a counter in a plain file, which only the lock protects."""
ARTIFACTS = "cas=shared:deletes=0:keys=1:pause=0.3"
"""Clients on all nodes edit one artifact of a `SharedArtifactStore`."""


def test_a_lock_passes_on_when_the_node_of_its_holder_dies(lab: Lab) -> None:
    lab.run(COUNTER, ARTIFACTS, faults="kill-holder:node=1:for=1").check()


@pytest.mark.thorough
def test_a_paused_node_overwrites_nothing_when_it_resumes(lab: Lab) -> None:
    lab.run(COUNTER, ARTIFACTS, faults="pause", time=20).check()
