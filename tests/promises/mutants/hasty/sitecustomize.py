"""A node that says "kept" before it is: what it puts into its pools and replicas is not fsynced when it acknowledges
it. Who it is, and which store its replicas are of, it does keep, so that it comes back from a power failure.
"""

import os
import types

import broken


def nothing(*anything):
    pass


@broken.when_imported("laila.pools.backends.sqlite_database")
def commits_to_memory(module):
    honest = module.Database._connect

    def _connect(self, mode):
        connection = honest(self, mode)
        connection.execute("PRAGMA synchronous = OFF")
        return connection

    module.Database._connect = _connect


@broken.when_imported("laila.pools.backends.filesystem")
def writes_to_memory(module):
    module.sync_directory = module.syncfs.sync = nothing


@broken.when_imported("laila.pools.backends.unfinished_files")
def leaves_files_in_memory(module):
    module.os = types.SimpleNamespace(**{**vars(os), "fsync": nothing})


@broken.when_imported("laila.replication.storage.wal")
def logs_to_memory(module):
    honest = module.WriteAheadLog.append

    def append(self, state, commit, first, entries, **options):
        if any(entry.membership is None and entry.data for entry in entries):
            module.fdatasync = nothing  # for good, or the next election would save these entries
        honest(self, state, commit, first, entries, **options)

    module.WriteAheadLog.append = append


@broken.when_imported("laila.replication.timeouts")
def never_checkpoints(module):
    module.CHECKPOINT = 3600.0
