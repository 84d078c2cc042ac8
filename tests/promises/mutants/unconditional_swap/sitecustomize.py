"""A pool in a server that checks the condition of a write, and then writes unconditionally.

The first swap of each node waits between the two until another node is there too, so they collide on any machine.
"""

import os
import time
from pathlib import Path

import broken


def meet_another_node():
    directory = Path(os.environ["LOCKS_URL_FILE"]).parents[2]  # above the state directories of this run
    (directory / f"{os.getpid()}.arrived").touch()
    deadline = time.monotonic() + 60
    while len(list(directory.glob("*.arrived"))) < 2 and time.monotonic() < deadline:
        time.sleep(0.01)


@broken.when_imported("laila.pools.base")
def is_not_atomic(module):
    def put_if(self, key, record, version):
        if (self.get_versioned(key) or (None, None))[1] != version:
            return None
        if version is not None:
            meet_another_node()
        self.put(key, record)
        return module.record_digest(record)

    module.Pool.put_if = put_if
