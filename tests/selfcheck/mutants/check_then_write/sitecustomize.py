"""A replicated pool that checks the condition of a write, and then writes unconditionally."""

import broken


@broken.when_imported("laila.pools.replicated")
def is_not_atomic(module):
    def put_if(self, key, record, version):
        if (self.get_versioned(key) or (None, None))[1] != version:
            return None
        self.put(key, record)
        return "1"

    module.ReplicatedPool.put_if = put_if
