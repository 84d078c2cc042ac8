"""Which secrets the other side of a link has proved: one in the handshake, and any number later.

TLS checks a secret only once. When the secrets of either side change, it sends a proof of each over the open link. So a
link outlives a rotation if both sides follow it, and ends when the last secret that it proved is retired. The
handshake decides the other side's role, and only proofs of that role count. A proof is a signature, so that a
credential can verify those of a node but cannot make them.

Reconnecting instead would cut calls in flight, and would not show that a program *accepts* a secret that it does not
use yet. The proofs are also the evidence that ends a round.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from laila.errors import AuthenticationFailed
from laila.net.transport.tls import claimed_credential, issued_under
from laila.trust.authorities import Holder, authority_key, signed_by
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

SCHEME = b"laila link proof, version 1\0"
PROOF_SIZE = 64
MAX_PROOFS = 16
"""The most proofs that are read from the other side, because each costs a verification."""


@dataclass(slots=True, repr=False)
class LinkCredentials:
    """What the two sides of one link have shown each other."""

    dialed: bool
    secrets: tuple[str, ...] = ()
    """This side's secrets when the link was last checked against them."""
    certificate: bytes = b""
    binding: bytes = b""
    """A value that only this TLS connection has, so that a proof is worthless on any other."""
    received: bytes = b""
    """The latest proofs of the other side, that of its own secret first."""
    role: Role = Role.READ
    """The role of the other side."""
    named: NamedCredential | None = None
    """The other side's credential, if it is a named one. Its grants then narrow the role."""

    @property
    def holder(self) -> Holder:
        return self.named or self.role

    def identify(self, secrets: Sequence[str]) -> None:
        """Set `role` and `named` by the key that has signed the certificate. Raises AuthenticationFailed."""
        for role in [Role.NODE] if self.dialed else reversed(Role):
            if any(issued_under(self.certificate, secret, role) for secret in secrets):
                self.role = role
                return
        named = None if self.dialed else claimed_credential(self.certificate)
        if named is None:
            raise AuthenticationFailed(
                "the certificate was not issued under an accepted secret; give both sides the current secret file"
            )
        if not any(issued_under(self.certificate, secret, named) for secret in secrets):
            raise AuthenticationFailed(f"{named} was altered; use it as laila has printed it")
        self.role = Role.WRITE if named.writable else Role.READ
        self.named = named

    def proofs(self, secrets: Iterable[str]) -> bytes:
        """Return this side's proofs of these secrets."""
        return b"".join(authority_key(secret).sign(self._message(self.dialed)) for secret in secrets)

    def knows(self, secret: str) -> bool:
        """Return whether the other side has proved this secret, or its credential for the link's role."""
        return self._proved(secret, MAX_PROOFS) or issued_under(self.certificate, secret, self.holder)

    def uses(self, secret: str) -> bool:
        """Return whether this is the secret with which the other side connects and signs."""
        return (
            self._proved(secret, 1) if self.received else issued_under(self.certificate, secret, self.holder)
        )

    def _proved(self, secret: str, count: int) -> bool:
        proofs = self.received[: count * PROOF_SIZE]
        message = self._message(not self.dialed)
        offsets = range(0, len(proofs), PROOF_SIZE)
        return any(signed_by(secret, self.holder, proofs[at : at + PROOF_SIZE], message) for at in offsets)

    def _message(self, by_dialer: bool) -> bytes:
        # Without the direction, a peer could return the proof that it has just received.
        return SCHEME + bytes([by_dialer]) + self.binding
