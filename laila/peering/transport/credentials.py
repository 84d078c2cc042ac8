"""Which secrets the other side of a link has proved: one in the handshake, and any number later.

TLS checks a secret only once. When the secrets of either side change, it sends a proof of each over the open link. So a
link outlives a rotation if both sides follow it, and ends when the last secret that it proved is retired.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from dataclasses import dataclass

from laila.peering.transport.tls import issued_under

SCHEME = b"laila link proof, version 1\0"
PROOF_SIZE = 32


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

    def proofs(self, secrets: Iterable[str]) -> bytes:
        """Return this side's proofs of these secrets."""
        return b"".join(self._proof(secret, self.dialed) for secret in secrets)

    def knows(self, secret: str) -> bool:
        """Return whether the other side has proved this secret."""
        offsets = range(0, len(self.received), PROOF_SIZE)
        return self._proved(secret, offsets) or issued_under(self.certificate, secret)

    def uses(self, secret: str) -> bool:
        """Return whether this is the secret with which the other side connects and signs."""
        return self._proved(secret, [0]) if self.received else issued_under(self.certificate, secret)

    def _proved(self, secret: str, offsets: Iterable[int]) -> bool:
        expected = self._proof(secret, not self.dialed)
        return any(hmac.compare_digest(self.received[at : at + PROOF_SIZE], expected) for at in offsets)

    def _proof(self, secret: str, by_dialer: bool) -> bytes:
        # Without the role, a peer could return the proof that it has just received.
        return hmac.digest(secret.encode(), SCHEME + bytes([by_dialer]) + self.binding, "sha256")
