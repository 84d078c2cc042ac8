"""A member whose id depends on its directory's path, so that an empty disk votes in place of the lost one."""

import hashlib

import broken


@broken.when_imported("laila.replication.storage.directory")
def keeps_its_id(module):
    honest = module.Directory.stored_identity

    def stored_identity(self):
        return honest(self) or module.Identity(hashlib.sha256(bytes(self.root)).hexdigest()[:16])

    module.Directory.stored_identity = stored_identity
