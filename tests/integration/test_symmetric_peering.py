"""Symmetric peering: when one node lists another, the other lists it too, and lost links return without help."""

import pytest

from laila.testing import Lab


def test_both_ends_give_up_a_silent_link_and_dial_again(lab: Lab) -> None:
    # One end gives up after `dead_after` seconds. The other may take as long again, and the fault outlasts that.
    seconds = 2 * lab.topology.dead_after + 3
    lab.run("peering:every=0.5", faults=f"isolate:for={seconds:g}").check()


@pytest.mark.thorough
@pytest.mark.parametrize("fault", ["one-way", "pause", "kill"])
def test_links_return_after_other_faults(lab: Lab, fault: str) -> None:
    lab.run("peering", faults=fault, duration=lab.topology.dead_after + 1).check()
