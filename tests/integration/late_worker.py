"""A worker that a test interrupts: python late_worker.py ADDRESS NAME

It claims the task NAME, locks the artifact NAME, and waits for a line of input. Then it tries to publish both.
"""

import sys

from laila import DistributedAgent, SharedArtifactStore
from laila.errors import LockLost

address, name = sys.argv[1:]
with SharedArtifactStore(address) as store, DistributedAgent(name, address, expiry=3) as agent:
    assert agent.start_heartbeat().claim_task(name)
    store.create(name, "acknowledged")
    try:
        with store.edit(name) as artifact:
            artifact.add_text("late")
            input("holding\n")
    except LockLost:
        print("addition refused")
    try:
        agent.publish_result(name, {"by": "late"})
    except LockLost:
        print("result refused")
