"""Which requests to a replica are the calls of an application, for the node's latency metric."""

from __future__ import annotations

from laila.net.stats import CallKind
from laila.replication import protocol
from laila.replication.commands import IfNotWritten, IfRevision

_KINDS: dict[type[protocol.Request], CallKind] = {
    protocol.Get: CallKind.READ,
    protocol.Scan: CallKind.READ,
    protocol.Labelled: CallKind.READ,
    protocol.Download: CallKind.READ,
    protocol.Upload: CallKind.WRITE,
    protocol.Spread: CallKind.WRITE,
    protocol.Write: CallKind.WRITE,
    protocol.GetForUpdate: CallKind.TRANSACTION,
}
_COMPARISONS = IfRevision, IfNotWritten


def kind_of(request: protocol.Request) -> CallKind | None:
    """Return the kind of a request, or None for those of watches, backups, operators and Raft."""
    if type(request) is protocol.Write:
        operations = request.transaction.operations
        if operations and type(operations[0]) in _COMPARISONS:  # comparisons come first
            return CallKind.TRANSACTION
    return _KINDS.get(type(request))
