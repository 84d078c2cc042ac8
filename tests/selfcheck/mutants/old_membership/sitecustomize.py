"""A replica that serves programs with an outdated membership."""

import broken


@broken.when_imported("laila.stores.replicated.storage.stored_records")
def takes_any_number(module):
    module.StoredRecords._require_member = lambda self, number: self._require()
