"""What a service knows of a request: who calls, whether it may, and how to answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from laila.codec import Buffer
from laila.errors import AccessDenied, LailaError
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

REPLICA_SERVICE = "replica/"
"""The prefix of the name of a replica's service. The replica's own name follows."""
Respond = Callable[[tuple[dict[str, Any], Sequence[Buffer]] | BaseException], None]
"""Answers a request with a map and buffers, or with an error. Any thread may call it, and the first call counts."""


@dataclass(frozen=True, slots=True)
class Caller:
    """The calling node. For a relayed call, `origin` is the original caller's id and name; rules apply to both."""

    node_id: str
    name: str
    origin: tuple[str, str] | None = None
    role: Role = Role.NODE
    """For a relayed call, the lower of the relay's role and the original caller's."""
    principal: str = ""
    """The id to which the rules apply: that of the key for which the caller acts, or else `node_id`."""
    named: NamedCredential | None = None
    """The named credential of the original caller, if it has one."""

    @property
    def parties(self) -> list[tuple[str, str]]:
        """The id and the name of each node that the rules must allow."""
        own = self.principal or self.node_id, self.name
        return [own] if self.origin is None else [own, self.origin]

    def require(self, role: Role, action: str) -> None:
        """Raise AccessDenied unless the caller has at least this role. `action` is a phrase like "change members"."""
        if self.role >= role:
            return
        if self.named is not None:
            raise self.named.refusal(action)
        held = "read-only" if self.role is Role.READ else "read-write"
        needed = "the cluster's secret" if role is Role.NODE else "the read-write credential"
        raise AccessDenied(f"a {held} credential may not {action}; connect with {needed}")


class PoolAccess(Protocol):
    """The access rules of a node."""

    @property
    def rules(self) -> Sequence[object]: ...

    def check(self, caller: Caller, pool: str, *, write: bool, exempt: Callable[[str], bool]) -> None:
        """Raise AccessDenied unless the rules allow this to each party of the call that is not `exempt`."""


class CredentialGate(Protocol):
    """Knows which named credentials are valid. No method blocks."""

    def admit(self, named: NamedCredential, done: Callable[[LailaError | None], None]) -> None:
        """Call `done` within a few seconds and in any thread, with None or with the reason to refuse a new link."""

    def revocation(self, named: NamedCredential) -> LailaError | None:
        """Return the reason to end the links of a credential that was admitted, if there is one."""

    def require_valid(self, named: NamedCredential) -> None:
        """Raise a LailaError unless a credential that was admitted is known to have been valid a moment ago."""
