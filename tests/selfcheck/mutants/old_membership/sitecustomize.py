"""A replica that serves programs with an outdated membership."""

import broken


@broken.when_imported("laila.stores.replicated.storage.records")
def takes_any_number(module):
    module.Records.require_membership = lambda self, number: self._storage.require()
