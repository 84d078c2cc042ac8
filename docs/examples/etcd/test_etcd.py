"""etcd on Kubernetes: each client uses the JSON API of its own node.

The second test fails, because its pods claim to be ready before they can stand in for another.
"""

import json
from base64 import b64decode, b64encode
from urllib.request import urlopen

import pytest

from laila.testing import ok


class Client:
    def __init__(self, node):
        self.node = node

    def call(self, method, **fields):
        body = json.dumps({name: b64encode(text.encode()).decode() for name, text in fields.items()})
        with urlopen(
            f"http://{self.node.address(2379)}/v3/kv/{method}", body.encode(), timeout=3
        ) as response:
            return json.load(response)

    def invoke(self, op):
        if op.op == "write":
            self.call("put", key=op.key, value=json.dumps(op.value))
            return ok()
        found = self.call("range", key=op.key).get("kvs")
        return ok(json.loads(b64decode(found[0]["value"])) if found else None)


# With this many keys, some are not overwritten during a fault, so that their loss would show.
WORKLOAD = "register:keys=32:pause=0.2"


@pytest.mark.lab("app.toml")
def test_a_probe_that_reads(lab):
    faults = "kill,pause,partition,evict,drain,rollout,scale,lose-volume,node-pool-upgrade"
    lab.run(WORKLOAD, client=Client, clients=1, faults=faults).check()


@pytest.mark.lab("port-probe.toml")
def test_a_probe_that_only_opens_the_port(lab):
    lab.run(WORKLOAD, client=Client, clients=1, faults="node-pool-upgrade:timeout=60").check()
