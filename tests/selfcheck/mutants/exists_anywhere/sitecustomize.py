"""`exists` is true when any replica has the name, also one that missed a forget."""

import broken


@broken.when_imported("laila.stores.replicated.store")
def believes_any_replica(module):
    module.ReplicatedStore.exists = lambda self, name: name in self.names(settled=False)
