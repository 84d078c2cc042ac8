"""Every error laila raises, as one tree.

LailaError
├── BadValue (also ValueError)          the caller's value cannot be used
│   ├── UnsupportedType (also TypeError)    no codec for a type; says where it is in the value
│   ├── Immutable (also AttributeError)     a constant, or a field of an entry, cannot change
│   ├── LimitExceeded                   a named limit was crossed
│   ├── WeakSecret                      a secret that could be guessed
│   ├── BadName                         an invalid name for an artifact, agent, task or lock
│   ├── AlreadyPublished (also FileExistsError)  a write-once item exists already
│   └── BadConfig                       a configuration that cannot be run
├── Corrupt                             bytes that cannot be decoded as their format
├── ArtifactError                       an artifact that must not be used, or cannot be written
│   ├── NotAnArtifact                       these bytes are no MAIF file
│   ├── UnsupportedVersion                  a MAIF file of a version that is not 2.1
│   ├── ArtifactCorrupt (also Corrupt)      damaged; says what is wrong and where
│   ├── Unsigned                            undamaged, but not signed
│   ├── UntrustedSigner                     a valid signature by a key that this reader does not trust
│   └── RolledBack                          older than what this reader has seen under the name
├── LockError                           an operation on a lock failed
│   ├── LockTimeout (also TimeoutError)     another holder kept it; says which
│   ├── LockLost                            not held any more: the work that it guarded must stop
│   ├── LockReentered                       the holder asked for it again, which would wait for ever
│   └── LockUnavailable                     the lock service, or the volume, cannot lock now
├── NotFound (also LookupError)
│   ├── EntryNotFound (also KeyError, and RuntimeError as in the public library)
│   ├── UnknownPool (also KeyError)
│   ├── UnknownPeer (also KeyError, and ConnectionError as in the public library)
│   ├── UnknownService (also KeyError)
│   └── ArtifactNotFound (also FileNotFoundError)
├── Denied (also PermissionError)
│   ├── AccessDenied                    an access rule of the other node forbids it
│   └── AuthenticationFailed            no shared secret, or an invalid certificate
├── StorageError (also OSError)         a pool could not read or write; has the system's reason
│   ├── PoolClosed
│   └── UnsafeVolume                    a volume on which locks do not exclude each other
├── LinkError (also ConnectionError)
│   ├── Unreachable                     no answer at that address
│   ├── PeerLost                        the link was lost; says whether the request may have run
│   ├── ProtocolError                   the other side broke the protocol
│   ├── VersionMismatch                 no protocol version in common
│   ├── DuplicateNode                   another live node has the same identity
│   └── SelfPeer                        a node was asked to peer with itself
├── ReplicaError                        an operation on replicas failed, or is not allowed
│   ├── QuorumLost                          too few replicas answered; says which, why, and what may have been stored
│   ├── MixedReplicas                       a replica of another store, or one that is not a member
│   ├── MembershipStale                     the request used an older membership; has the newer one
│   └── MembershipBusy                      another change of the members came first, or is under way
├── DeadlineExceeded (also TimeoutError)
├── Busy                                a queue is full; try again later
├── Closed                              this policy, peer or connection was closed
├── RemoteError                         the other node failed in a way that has no class here
└── LabError                            the lab, or the engine it drives, could not do its work

`retryable` says whether the same call may succeed later. Errors cross the wire as class name and fields, and are raised
as the same class on the other side.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

# Every part imports this module, so this check also runs where `laila/__init__.py` is no longer that of laila-kit.
if "_MODULE_OF" not in vars(sys.modules["laila"]):
    raise ImportError(
        "laila-core and laila-kit both have the import name laila, and installing or removing laila-core has replaced "
        "or removed files of laila-kit. Run `pip uninstall laila-core laila-kit`, then install only one of them"
    )


class LailaError(Exception):
    """Root of the tree. `str(error)` is one sentence that says what happened and what to do."""

    retryable: ClassVar[bool] = False

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message

    def __str__(self) -> str:
        return self.message

    def fields(self) -> dict[str, Any]:
        """Arguments that rebuild this error elsewhere: `type(e)(**e.fields())`."""
        kept = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in kept.items()}


class BadValue(LailaError, ValueError):
    """The caller's value cannot be used."""


class UnsupportedType(BadValue, TypeError):
    """No codec for a type. `path` is where in the value it sits, such as `value["a"][3]`."""

    def __init__(self, message: str, *, path: str = "value", type_name: str = "") -> None:
        super().__init__(message)
        self.path = path
        self.type_name = type_name


class Immutable(BadValue, AttributeError):
    """A constant, or a field of an entry, cannot change."""


class LimitExceeded(BadValue):
    """A named limit was exceeded. `limit` is its name, `allowed` its value, `got` the requested value."""

    def __init__(self, message: str, *, limit: str = "", allowed: int = 0, got: int = 0) -> None:
        super().__init__(message)
        self.limit = limit
        self.allowed = allowed
        self.got = got


class WeakSecret(BadValue):
    """A secret that an observer of one handshake could guess."""


class BadName(BadValue):
    """An invalid name for an artifact, an agent, a task or a lock."""


class AlreadyPublished(BadValue, FileExistsError):
    """A write-once item exists already, with other content."""


class BadConfig(BadValue):
    """A configuration that cannot be run."""


class Corrupt(LailaError):
    """Bytes that cannot be decoded as their format."""


class ArtifactError(LailaError):
    """An artifact that must not be used, or cannot be written. `path` is where it was, empty when it has none."""

    def __init__(self, message: str, *, path: str = "") -> None:
        super().__init__(message)
        self.path = path


class NotAnArtifact(ArtifactError):
    """These bytes are no MAIF file."""


class UnsupportedVersion(ArtifactError):
    """A MAIF file of a version that is not 2.1."""


class ArtifactCorrupt(ArtifactError, Corrupt):
    """A damaged artifact. `findings`: a line for each thing that is wrong (the first few), with its offset."""

    def __init__(self, message: str, *, path: str = "", findings: tuple[str, ...] = ()) -> None:
        super().__init__(message, path=path)
        self.findings = tuple(findings)


class Unsigned(ArtifactError):
    """An undamaged artifact without a signature."""


class UntrustedSigner(ArtifactError):
    """A valid signature by a key that this reader does not trust. `signer` is the public key in hex."""

    def __init__(self, message: str, *, path: str = "", signer: str = "") -> None:
        super().__init__(message, path=path)
        self.signer = signer


class RolledBack(ArtifactError):
    """An artifact that is older than a version that this reader has seen under the same name."""


class NotFound(LailaError, LookupError):
    """The requested thing does not exist."""


class EntryNotFound(NotFound, KeyError, RuntimeError):
    """No entry has this id; `missing` lists the ids (the first few), `pool` is where they were sought."""

    def __init__(self, message: str, *, missing: tuple[str, ...] = (), pool: str = "") -> None:
        super().__init__(message)
        self.missing = tuple(missing)
        self.pool = pool


class UnknownPool(NotFound, KeyError):
    """No pool has this nickname."""


class UnknownPeer(NotFound, KeyError, ConnectionError):
    """No peer has this id or name."""


class UnknownService(NotFound, KeyError):
    """The other node offers no service of this name."""


class ArtifactNotFound(NotFound, FileNotFoundError):
    """No artifact, agent or result has this name."""


class Denied(LailaError, PermissionError):
    """The request was refused."""


class AccessDenied(Denied):
    """An access rule of the other node forbids it."""


class AuthenticationFailed(Denied):
    """No shared secret, or an invalid certificate."""


class StorageError(LailaError, OSError):
    """A pool could not read or write. `reason` is the system's error name, such as ENOSPC."""

    retryable = True

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason


class PoolClosed(StorageError):
    """The pool was closed."""

    retryable = False


class UnsafeVolume(StorageError):
    """A volume on which locks do not exclude each other; the message says which lock service to use instead."""

    retryable = False


class LockError(LailaError):
    """An operation on a lock failed."""


class LockTimeout(LockError, TimeoutError):
    """Another holder kept the lock all the time; `holder` says which one, if known."""

    retryable = True

    def __init__(self, message: str, *, holder: str = "") -> None:
        super().__init__(message)
        self.holder = holder


class LockLost(LockError):
    """The lock is not held any more, or another holder has it: the work that it guarded must stop."""


class LockReentered(LockError):
    """The holder asked for its own lock again, which would wait for ever."""


class LockUnavailable(LockError):
    """The lock service, or the volume, cannot lock now."""

    retryable = True


class LinkError(LailaError, ConnectionError):
    """The connection between two nodes failed."""

    retryable = True


class Unreachable(LinkError):
    """No answer at that address, or its name does not resolve."""


class PeerLost(LinkError):
    """The link was lost. `executed` is "no" when the request cannot have run, else "maybe"."""

    def __init__(self, message: str, *, executed: str = "maybe") -> None:
        super().__init__(message)
        self.executed = executed


class ProtocolError(LinkError):
    """The other side broke the protocol."""

    retryable = False


class VersionMismatch(LinkError):
    """No protocol version in common."""

    retryable = False


class DuplicateNode(LinkError):
    """Another live node has the same identity."""

    retryable = False


class SelfPeer(LinkError):
    """A node was asked to peer with itself."""

    retryable = False


class ReplicaError(LailaError):
    """An operation on replicas failed, or is not allowed."""


class QuorumLost(ReplicaError):
    """Too few replicas answered. It is unknown whether a write took place.

    `stored` are the replicas that have it, `maybe` those that may have it. `reasons` says for each replica why it does
    not count. `unreachable` are the replicas without a connection, if a quorum is possible when they come back.
    """

    retryable = True

    def __init__(
        self,
        message: str,
        *,
        needed: int = 0,
        stored: Sequence[str] = (),
        maybe: Sequence[str] = (),
        reasons: Mapping[str, str] | None = None,
        unreachable: Sequence[str] = (),
    ) -> None:
        super().__init__(message)
        self.needed = needed
        self.stored = list(stored)
        self.maybe = list(maybe)
        self.reasons = dict(reasons or {})
        self.unreachable = list(unreachable)


class MixedReplicas(ReplicaError):
    """A replica of another store, or one that is not a member."""


class MembershipStale(ReplicaError):
    """The other side knows a newer membership: `number`, and `document`, its signed artifact (bytes)."""

    retryable = True

    def __init__(self, message: str, *, number: int = 0, document: bytes = b"") -> None:
        super().__init__(message)
        self.number = number
        self.document = document


class MembershipBusy(ReplicaError):
    """Another change of the members came first, or is under way."""

    retryable = True


class DeadlineExceeded(LailaError, TimeoutError):
    """The operation took longer than allowed; the message says what it waited for."""

    retryable = True


class Busy(LailaError):
    """A queue is full."""

    retryable = True


class Closed(LailaError):
    """This policy, peer or connection was closed."""


class RemoteError(LailaError):
    """The other node raised an error that has no class here; `kind` is its class name there."""

    def __init__(self, message: str, *, kind: str = "") -> None:
        super().__init__(message)
        self.kind = kind


class LabError(LailaError):
    """The lab could not do its work: an engine, a program beside a node, or a run that cannot be judged."""


def __dir__() -> list[str]:
    return [
        name for name, value in globals().items() if isinstance(value, type) and issubclass(value, LailaError)
    ]
