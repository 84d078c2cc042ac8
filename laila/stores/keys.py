"""The key with which a store signs, the keys that it trusts, and the check that its cluster can read what it writes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from laila.artifacts import Signer, TrustSet, default_identity
from laila.artifacts.signing import why_uncertified
from laila.artifacts.trust import CertifiedKey
from laila.errors import Denied, UntrustedSigner
from laila.trust.keyring import Secret, cluster_keyring

if TYPE_CHECKING:
    from laila.servers.store_argument import StoreArgument
    from laila.trust.identity import Identity

SAMPLE = 16
"""The number of artifacts that show to which cluster a store belongs."""


class StoreKeys:
    """The `identity`, `trust` and `secret` of a store, with their defaults.

    `renewed` returns its renewed certificates, and `signers` the keys and certificates of `SAMPLE` artifacts.
    """

    def __init__(
        self,
        identity: Identity | None,
        trust: TrustSet | None,
        secret: Secret | None,
        renewed: Callable[[], Iterable[CertifiedKey]],
        signers: Callable[[], Iterable[tuple[bytes, bytes | None]]],
        store: StoreArgument | None,
        application: str = "",
    ) -> None:
        identity = identity or default_identity()
        self.secret = cluster_keyring(secret)
        self.signer = Signer.of(identity, self.secret).for_application(application)
        self.trust = (
            (trust or TrustSet.default(identity, self.secret))
            .for_application(application)
            .with_certificate_source(renewed, store)
        )
        self._has_default_trust = trust is None
        self._signers = signers
        self._is_member = False

    def require_readable(self, name: str, signer: str | None = None, replaced: bytes | None = None) -> None:
        """Refuse a write that readers would not trust.

        `signer` is the key, and `replaced` the certificate, of the version that the write would replace.

        Raises:
            UntrustedSigner: The store would not trust its own signature, or the previous writer had another secret.
            Denied: The store belongs to a cluster, and this process cannot sign for that.
        """
        key = self.signer.public_key
        certificate = self.signer.certificate
        if self.trust.trusts(key, certificate) is None:
            raise UntrustedSigner(
                f"this process signs with key {key.hex()[:16]}…, which is not in its own trust set, so it would not "
                "trust its own versions: add the key to the trust set, or pass `identity`",
                path=name,
                signer=key.hex(),
            )
        if not self._has_default_trust:
            return
        if not signer and not self._is_member:
            signer, replaced = self._cluster_signer()
        self.require_certificate(name, replaced)
        if signer and replaced and self.trust.trusts(bytes.fromhex(signer), replaced) is None:
            raise UntrustedSigner(
                f"{name!r} was not changed, because {self.trust.advice(replaced)}. To get rid of an artifact of "
                "another cluster, open the store with `trust=TrustSet.default()`",
                path=name,
                signer=signer,
            )

    def require_certificate(self, name: str, replaced: bytes | None) -> None:
        """Raise Denied if this process cannot sign for its cluster, or for that of the certificate `replaced`."""
        if self._has_default_trust and self.signer.certificate is None and (replaced or self.secret):
            raise Denied(
                f"{name!r} cannot be changed for the cluster: this process "
                f"{why_uncertified(self.secret, self.trust.application)}. If the readers pin its key, pass `trust`"
            )

    def require_known_writer(self, location: str) -> None:
        """Like `require_readable`, and raise UntrustedSigner if this process trusts none of the store's writers."""
        self.require_readable(location)
        signers = list(self._signers())
        if signers and not any(self.trust.trusts(*signer) for signer in signers):
            key = signers[0][0].hex()
            raise UntrustedSigner(
                f"the readers of {location} would ignore this process, which does not know their writers: run it as "
                f"the user, and with the LAILA_STATE_DIR, of a writer such as key {key[:16]}…, or call restored() on "
                "the store in that writer's program",
                path=location,
                signer=key,
            )

    def _cluster_signer(self) -> tuple[str | None, bytes | None]:
        """Return the key and the certificate of one of the store's writers, unless this process belongs with them."""
        other: tuple[str | None, bytes | None] = None, None
        count = 0
        for key, certificate in self._signers():
            count += 1
            if certificate and self.signer.certificate and self.trust.trusts(key, certificate):
                self._is_member = True
                return None, None
            if certificate:
                other = key.hex(), certificate
        self._is_member = count > 0 and other[0] is None
        return other
