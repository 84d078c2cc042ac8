import json
from urllib.request import Request, urlopen

import pytest

from laila.testing import RuleBasedWorkload, always, eventually, operation, unique


class Shop(RuleBasedWorkload):
    pause = 0.1  # the mean time between two orders of a client

    def setup(self):
        self.acknowledged = set()

    def call(self, node, method, path):
        url = f"http://{self.nodes[node].address(8000)}/{path}"
        with urlopen(Request(url, method=method), timeout=2) as response:
            return json.load(response)

    @operation(order=unique)
    def place(self, order):  # an exception means that the outcome is unknown
        self.call("api", "POST", f"orders/{self.key}/{order}")
        self.acknowledged.add(order)

    @always
    def no_order_is_charged_twice(self):
        charges = self.call("psp", "GET", f"charges/{self.key}")
        twice = {order for order in charges if charges.count(order) > 1}
        assert not twice, f"charged twice: {twice}"

    @eventually(within=10)
    def every_order_is_charged(self):
        missing = self.acknowledged - set(self.call("psp", "GET", f"charges/{self.key}"))
        assert not missing, f"acknowledged, but never charged: {missing}"


@pytest.mark.lab("app.toml")
def test_each_order_is_charged_once(lab):
    lab.run(Shop, faults="kill@worker:for=1").check()
