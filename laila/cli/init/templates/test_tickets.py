"""Clients buy tickets while the lab kills the service and laila's nodes. No ticket may be sold twice."""

from urllib.request import urlopen

import pytest

from laila.testing import RuleBasedWorkload, always, operation

COPIES = ["@FIRST_COPY@", "@SECOND_COPY@"]


class Buyers(RuleBasedWorkload):
    def setup(self):
        self.sold = []

    @operation(copy=COPIES)
    def buy(self, copy):  # an exception means that the outcome is unknown
        with urlopen(f"http://{self.nodes[copy].address(8000)}", data=b"", timeout=2) as response:
            ticket = int(response.read())
        self.sold.append(ticket)
        return ticket

    @always
    def no_ticket_is_sold_twice(self):
        seen = set()
        for ticket in self.sold:
            assert ticket not in seen, f"ticket {ticket} was sold twice"
            seen.add(ticket)


@pytest.mark.lab("@TOPOLOGY@")  # @TOPOLOGY_COMMENT@
def test_no_ticket_is_sold_twice(lab):
    # One copy of the service and all of laila's nodes die at once, and start again a second later.
    lab.run(Buyers, faults="kill:for=1@@FIRST_COPY@.@NODES@", settle=1).check()
