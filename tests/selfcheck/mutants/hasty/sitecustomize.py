"""A node that says "kept" before it is: what it puts into its pools and replicas is not fsynced when it acknowledges
it. Who it is, and which store its replicas are of, it does keep, so that it comes back from a power failure.
"""

import os
import types

import broken


def nothing(*anything):
    pass


@broken.when_imported("laila.pools.sqlite_database")
def commits_to_memory(module):
    honest = module.Database._connect

    def _connect(self, mode):
        connection = honest(self, mode)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    module.Database._connect = _connect


@broken.when_imported("laila.pools.filesystem")
def writes_to_memory(module):
    module.sync_directory = module.syncfs.sync = nothing


@broken.when_imported("laila.pools.unfinished_files")
def leaves_files_in_memory(module):
    module.os = types.SimpleNamespace(**{**vars(os), "fsync": nothing})


@broken.when_imported("laila.stores.replicated.storage.write_ahead_log")
@broken.when_imported("laila.stores.replicated.storage.directory_storage")
def puts_into_memory(module):
    class Hasty(module.AtomicWrite):
        sync = sync_data = nothing

        def publish(self, target, durably=True, rename=None):
            self.path.rename(target)
            self._published = True
            return os.fstat(self._descriptor)

    module.AtomicWrite = Hasty
    module.sync_directory = nothing


@broken.when_imported("laila.stores.replicated.storage.index")
def trusts_what_was_put(module):
    module.sync_file = nothing


@broken.when_imported("laila.stores.replicated.storage.table_file")
def commits_entries_to_memory(module):
    honest = module.TableFile._connected

    def _connected(self):
        connection = honest(self)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    module.TableFile._connected = _connected
