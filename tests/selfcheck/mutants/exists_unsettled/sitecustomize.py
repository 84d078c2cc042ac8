"""`exists` reports a version that only one replica has, and does not write it back."""

import broken


@broken.when_imported("laila.stores.replicated.store")
def does_not_write_back(module):
    def exists(self, name):
        newest = self._register.newest(name)
        return newest is not None and not newest.gone

    module.ReplicatedStore.exists = exists
