"""A pool in a server that checks the condition of a write, and then writes unconditionally."""

import broken


@broken.when_imported("laila.pools.base")
def is_not_atomic(module):
    def put_if(self, key, record, version):
        if (self.get_versioned(key) or (None, None))[1] != version:
            return None
        self.put(key, record)
        return module.record_digest(record)

    module.Pool.put_if = put_if
