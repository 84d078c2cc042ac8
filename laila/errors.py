"""The exceptions that laila raises.

LailaError
├── BadValue (also ValueError)          an argument is invalid
│   ├── UnsupportedType (also TypeError)    a type cannot be encoded, or this program cannot read an intact value
│   ├── Immutable (also AttributeError)     a constant, or a field of an entry, cannot change
│   ├── LimitExceeded                   a named limit was exceeded
│   ├── InvalidRequest                  a node cannot read a request, although it has the caller's level
│   ├── WeakSecret                      a secret that could be guessed
│   ├── BadName                         an invalid name for an artifact, agent, task or lock
│   └── BadConfig                       the configuration is invalid
├── Corrupt                             stored or received bytes are damaged
├── ArtifactError                       an artifact that must not be used, or cannot be written
│   ├── NotAnArtifact                       the data is not a MAIF file of version 2.1
│   ├── ArtifactCorrupt (also Corrupt)      damaged; says what is wrong and where
│   ├── Unsigned                            intact, but not signed
│   ├── UntrustedSigner                     a valid signature by a key that this reader does not trust
│   └── RolledBack                          older than what this reader has seen
├── LockError                           an operation on a lock failed
│   ├── LockTimeout (also TimeoutError)     the lock stayed held; says by whom
│   ├── LockLost                            no longer held: the work that it protected must stop
│   ├── LockReentered                       the holder tried to acquire it again, which would deadlock
│   └── LockUnavailable                     the lock service or the volume is unavailable
│       └── LockRefused                         it rejects this client until a password or a setting is changed
├── NotFound (also LookupError)
│   ├── EntryNotFound (also KeyError, and RuntimeError as in the public library)
│   ├── UnknownPool (also KeyError)
│   ├── UnknownPeer (also KeyError, and ConnectionError as in the public library)
│   ├── UnknownService (also KeyError)
│   └── ArtifactNotFound (also FileNotFoundError)
├── Denied (also PermissionError)
│   ├── AccessDenied                    an access rule of the other node forbids it
│   └── AuthenticationFailed            no shared secret, or an invalid certificate
│       └── CredentialRevoked           or expired
├── StorageError (also OSError)         a pool could not read or write; has the system's reason
│   ├── PoolClosed
│   └── UnsafeVolume                    a volume on which locks do not exclude each other
├── LinkError (also ConnectionError)
│   ├── Unreachable                     no answer at that address
│   ├── PeerLost                        the link was lost; says whether the request may have run
│   ├── ProtocolError                   the other side violated the protocol, or has another node's identity
│   ├── VersionMismatch                 no protocol version in common
│   └── SelfPeer                        a node was asked to peer with itself
├── ReplicaError                        an operation on replicas failed, or is not allowed
│   ├── QuorumLost                          no majority answered; says why, and whether a write may have run
│   ├── MixedReplicas                       a replica of another store, or a copy of a replica
│   ├── NotLeader                           the member does not lead; clients then ask the one that does
│   ├── HistoryCompacted                    a watch fell behind the changes that are kept, or the store went back
│   └── MembershipBusy                      another membership change won, or is in progress
├── ConditionFailed                     a conditional write stored nothing: another write came first
│   └── AlreadyPublished (also FileExistsError)  the same for an artifact or a result
├── OutcomeUnknown                      a lost answer hides whether a write took effect
├── TaskFailed                          a task was given up after too many failed attempts
├── UpgradeRequired                     a request needs a newer release, or a finished upgrade; nothing has run
├── DeadlineExceeded (also TimeoutError)
├── Busy                                a queue is full; try again later
├── Closed                              this policy, peer or connection was closed
├── RemoteError                         the other node failed in a way that has no class here
└── LabError                            the lab, or the engine it drives, failed

`retryable` tells whether the same call may succeed later. An error on a peer is sent as its class name and fields, and
is raised as the same class in the caller.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, ClassVar

# Every part imports this module, so this check also runs where `laila/__init__.py` is no longer that of laila-kit.
if "_MODULE_OF" not in vars(sys.modules["laila"]):
    raise ImportError(
        "laila-core and laila-kit both have the import name laila, and installing or removing laila-core has replaced "
        "or removed files of laila-kit. Run `pip uninstall laila-core laila-kit`, then install only one of them"
    )


class LailaError(Exception):
    """The base class of all of laila's errors. `str(error)` says what happened and what to do about it.

    Example:
        >>> import laila
        >>> try:
        ...     laila.remember(nickname="missing").wait()
        ... except laila.LailaError as error:
        ...     print(type(error).__name__, error.retryable)
        EntryNotFound False

    Attributes:
        message: The same as `str(error)`.
        retryable: Whether the same call may succeed later.
    """

    retryable: ClassVar[bool] = False

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.message = message

    def __str__(self) -> str:
        return self.message

    def fields(self) -> dict[str, Any]:
        """Return the keyword arguments that rebuild this error: `type(e)(**e.fields())`."""
        kept = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return {name: list(value) if isinstance(value, tuple) else value for name, value in kept.items()}


class BadValue(LailaError, ValueError):
    """An argument is invalid."""


class UnsupportedType(BadValue, TypeError):
    """A type cannot be encoded, or a stored value needs a class or a package that is missing or different here.

    Attributes:
        path: Its location within the value, such as `value["a"][3]`.
        type_name: The name of the type.
    """

    def __init__(self, message: str, *, path: str = "value", type_name: str = "") -> None:
        super().__init__(message)
        self.path = path
        self.type_name = type_name


class Immutable(BadValue, AttributeError):
    """A constant, or a field of an entry, cannot change."""


class LimitExceeded(BadValue):
    """A named limit was exceeded.

    Attributes:
        limit: The name of the limit.
        allowed: Its value.
        got: The value that was requested.
    """

    def __init__(self, message: str, *, limit: str = "", allowed: int = 0, got: int = 0) -> None:
        super().__init__(message)
        self.limit = limit
        self.allowed = allowed
        self.got = got


class InvalidRequest(BadValue):
    """A node cannot read a request. If the two sides have different levels, the caller gets UpgradeRequired instead.

    Attributes:
        problem: What the node has found in the request.
        node: Its name, or else its id.
        version: Its version of laila.
        level: Its compatibility level.
    """

    def __init__(
        self, message: str, *, problem: str = "", node: str = "", version: str = "", level: int = 0
    ) -> None:
        super().__init__(message)
        self.problem = problem
        self.node = node
        self.version = version
        self.level = level

    @classmethod
    def to(cls, receiver: str, problem: str) -> InvalidRequest:
        """Return the error for a request to a receiver such as "a replica"."""
        return cls(
            f"this is not a valid request to {receiver}: {problem}; see docs/internals/wire.md",
            problem=problem,
        )


class WeakSecret(BadValue):
    """The secret is weak enough to be guessed offline by anyone who observes a handshake."""


class BadName(BadValue):
    """An invalid name for an artifact, an agent, a task or a lock."""


class BadConfig(BadValue):
    """The configuration is invalid."""


class Corrupt(LailaError):
    """Stored or received bytes are damaged."""


class ArtifactError(LailaError):
    """An artifact must not be used, or cannot be written.

    Attributes:
        path: Its location, or "" if it has none.
    """

    def __init__(self, message: str, *, path: str = "") -> None:
        super().__init__(message)
        self.path = path


class NotAnArtifact(ArtifactError):
    """The data is not a MAIF file, or has a version other than 2.1."""


class ArtifactCorrupt(ArtifactError, Corrupt):
    """The artifact is damaged.

    Attributes:
        findings: The first few problems, each with its offset.
    """

    def __init__(self, message: str, *, path: str = "", findings: tuple[str, ...] = ()) -> None:
        super().__init__(message, path=path)
        self.findings = tuple(findings)


class Unsigned(ArtifactError):
    """The artifact is intact, but has no signature."""


class UntrustedSigner(ArtifactError):
    """The signature is valid, but this reader does not trust its key.

    Attributes:
        signer: The public key, in hex.
    """

    def __init__(self, message: str, *, path: str = "", signer: str = "") -> None:
        super().__init__(message, path=path)
        self.signer = signer


class RolledBack(ArtifactError):
    """An artifact or a replicated store is older than a version that this reader has already seen."""


class NotFound(LailaError, LookupError):
    """The requested object does not exist."""


class EntryNotFound(NotFound, KeyError, RuntimeError):
    """No entry has this id.

    Attributes:
        missing: The first few missing ids.
        pool: The pool that was searched.
    """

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
    """The caller's credential, or an access rule of the other node, forbids the request."""


class AuthenticationFailed(Denied):
    """The nodes do not share a secret, or a certificate is invalid."""


class CredentialRevoked(AuthenticationFailed):
    """A named credential was revoked, or has expired."""


class StorageError(LailaError, OSError):
    """A pool could not read or write.

    Attributes:
        reason: The system's name for the error, such as ENOSPC.
        executed: "no" if the call is known to have changed nothing, so that it is safe to retry. With "maybe", a write
            may have taken effect, at most once.
    """

    retryable = True

    def __init__(self, message: str, *, reason: str = "", executed: str = "maybe") -> None:
        super().__init__(message)
        self.reason = reason
        self.executed = executed


class PoolClosed(StorageError):
    """The pool was closed."""

    retryable = False


class UnsafeVolume(StorageError):
    """Locks on this volume do not provide mutual exclusion. The message says which lock service to use instead."""

    retryable = False


class LockError(LailaError):
    """An operation on a lock failed."""


class LockTimeout(LockError, TimeoutError):
    """The lock was not acquired before the timeout.

    Attributes:
        holder: Who holds the lock, or "" if that is unknown.
    """

    retryable = True

    def __init__(self, message: str, *, holder: str = "") -> None:
        super().__init__(message)
        self.holder = holder


class LockLost(LockError):
    """The lock is no longer held, and may have another holder. The work that it protected must stop."""


class LockReentered(LockError):
    """The holder tried to acquire its own lock again, which would deadlock."""


class LockUnavailable(LockError):
    """The lock service or the volume is unavailable."""

    retryable = True


class LockRefused(LockUnavailable):
    """The lock service or the volume rejects this client, and will until a password or a setting is changed."""

    retryable = False


class LinkError(LailaError, ConnectionError):
    """The connection between two nodes failed."""

    retryable = True


class Unreachable(LinkError):
    """Nothing answers at the address, or its host name does not resolve."""


class PeerLost(LinkError):
    """The link was lost.

    Attributes:
        executed: "no" if the request cannot have run, so that it is safe to retry; otherwise "maybe".
    """

    def __init__(self, message: str, *, executed: str = "maybe") -> None:
        super().__init__(message)
        self.executed = executed


class ProtocolError(LinkError):
    """The other side violated the protocol, or has the identity of another live node."""

    retryable = False


class VersionMismatch(LinkError):
    """The two nodes have no protocol version in common."""

    retryable = False


class SelfPeer(LinkError):
    """A node was asked to peer with itself."""

    retryable = False


class ReplicaError(LailaError):
    """An operation on replicas failed, or is not allowed."""


class QuorumLost(ReplicaError):
    """No majority of the replicas answered.

    Attributes:
        executed: "no" if the call cannot have taken effect; "maybe" for a write that still can, at most once.
        reasons: For each replica that is known to have a problem, that problem.
    """

    retryable = True

    def __init__(
        self, message: str, *, executed: str = "no", reasons: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message)
        self.executed = executed
        self.reasons = dict(reasons or {})


class MixedReplicas(ReplicaError):
    """A replica belongs to another store, or is a copy of a member."""


class NotLeader(ReplicaError):
    """The member does not lead its store. Clients handle this by asking the one that does.

    Attributes:
        executed: "no" if the request was refused, and "maybe" if it had been added to the log.
    """

    retryable = True

    def __init__(self, message: str, *, executed: str = "no") -> None:
        super().__init__(message)
        self.executed = executed


class HistoryCompacted(ReplicaError):
    """A watch cannot go on: the changes that it missed are gone, or a recovery may have undone those it has seen."""


class MembershipBusy(ReplicaError):
    """Another membership change won, or is still in progress."""

    retryable = True


class ConditionFailed(LailaError):
    """A conditional write stored nothing, because the entry exists or no longer has the given version."""


class AlreadyPublished(ConditionFailed, FileExistsError):
    """An artifact or a result was not stored, because another write came first. Load that one, and add to it."""


class TaskFailed(LailaError):
    """A task was given up after too many failed attempts. It gets no result until it is removed and run again."""


class OutcomeUnknown(LailaError):
    """A write may or may not have taken effect, because its answer was lost. Read the value before you repeat it."""

    executed = "maybe"


class UpgradeRequired(LailaError):
    """A request needs a newer release on one side, or a store whose upgrade is finished. The message says which."""

    executed = "no"


class DeadlineExceeded(LailaError, TimeoutError):
    """The operation timed out. The message says what it was waiting for."""

    retryable = True


class Busy(LailaError):
    """A queue is full. Try again later."""

    retryable = True


class Closed(LailaError):
    """This policy, peer or connection was closed."""


class RemoteError(LailaError):
    """The other node raised an error that has no class here.

    Attributes:
        kind: The name of its class on that node.
    """

    def __init__(self, message: str, *, kind: str = "") -> None:
        super().__init__(message)
        self.kind = kind


class LabError(LailaError):
    """The lab failed: an engine or a helper process did not work, or a run cannot be judged."""


def __dir__() -> list[str]:
    return [
        name for name, value in globals().items() if isinstance(value, type) and issubclass(value, LailaError)
    ]
