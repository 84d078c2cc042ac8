"""What a named credential says: who has it, until when, and which applications of a pool it may read or write.

    reporting.cluster.x6f1c0a9e5b7d2c48.1830000000.r=shop,w=reports
    name      pool    serial            expiry     grants

The credential's key is derived from the cluster's secret and this text (authorities.py), so nobody can change a word of
it. The text itself is public. A serial that is a number marks a credential which a deployment has derived before its
nodes ran; the nodes record it at its first use. Any other is valid only while the pool's registry lists it.
"""

from __future__ import annotations

import functools
import hashlib
import os
import re
from collections.abc import Iterable
from dataclasses import dataclass

from laila.errors import AccessDenied, BadConfig
from laila.system.name_rules import APPLICATION_RULE, check_application_name, is_application_name

MAX_GRANTS = 32
"""The most applications of one credential. Each adds a key to it."""
COMMON_SPACES = ("certificates", "restores")
"""The spaces of a table that describe the whole storage: whose signatures count, and when it was last restored. Every
credential may read them.
"""
_POOL = r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}"
_TEXT = re.compile(rf"([^.]+)\.({_POOL})\.([0-9]{{1,9}}|x[0-9a-f]{{16}})\.([0-9]{{1,11}})\.([^.]+)")


@dataclass(frozen=True, slots=True)
class NamedCredential:
    """The public part of a named credential. Get one from `parse` or `new`.

    Attributes:
        id: 12 hex digits that tell it from other credentials of the same name. A rotation does not change them.
        expires: A Unix time, or 0 for never.
        applications: Those that it may read, in the order of their keys in the credential.
        writable: Those of them that it may also write.
        is_offline: Whether it was derived without asking the nodes.
    """

    text: str
    id: str
    name: str
    pool: str
    expires: int
    applications: tuple[str, ...]
    writable: frozenset[str]
    is_offline: bool

    def __hash__(self) -> int:
        return hash(self.text)

    @classmethod
    def new(
        cls,
        name: str,
        pool: str,
        read: Iterable[str] = (),
        write: Iterable[str] = (),
        *,
        expires: int = 0,
        generation: int | None = None,
    ) -> NamedCredential:
        """Describe a new credential, which is an offline one if it has a `generation`. Raises BadConfig."""
        if not is_application_name(name):
            raise BadConfig(f"{name[:80]!r} cannot name a credential; use {APPLICATION_RULE}")
        if not re.fullmatch(_POOL, pool):
            raise BadConfig(
                f"a credential cannot name the pool {pool[:80]!r}; give that a name of letters, digits, '-' and '_'"
            )
        writable = set(map(check_application_name, write))
        readable = set(map(check_application_name, read)) - writable
        if not 0 < len(readable) + len(writable) <= MAX_GRANTS:
            raise BadConfig(f"a credential needs 1 to {MAX_GRANTS} applications to read or to write")
        grants = [f"r={one}" for one in sorted(readable)] + [f"w={one}" for one in sorted(writable)]
        serial = f"x{os.urandom(8).hex()}" if generation is None else generation
        return parse(f"{name}.{pool}.{serial}.{expires}.{','.join(grants)}")

    @classmethod
    def for_application(cls, name: str) -> NamedCredential:
        """Describe the offline credential that the shipped deployments give the application of this name."""
        return cls.new(name, "cluster", write=[name], generation=1)

    def __str__(self) -> str:
        return f"the credential {self.name!r}"

    @property
    def read_only(self) -> list[str]:
        """The applications that it may read, but not write."""
        return [application for application in self.applications if application not in self.writable]

    def require(self, application: str, *, write: bool) -> None:
        """Raise AccessDenied unless the grants allow this. "" is the part of the pool that no application has."""
        if application in (self.writable if write else self.applications):
            return
        verb = "write" if write else "read"
        if application:
            raise self.refusal(f"{verb} the application {application[:80]!r}")
        raise self.refusal(
            f"{verb} outside of its applications, one of which must end the address, as in "
            f"/{self.pool}/{self.applications[0]}"
        )

    def refusal(self, action: str) -> AccessDenied:
        """Return the error for an action that the grants do not allow, such as "list the peers"."""
        grants = [
            f"{verb} {', '.join(applications)}"
            for verb, applications in (("read", self.read_only), ("write", sorted(self.writable)))
            if applications
        ]
        return AccessDenied(
            f"{self} may not {action}; it may {' and '.join(grants)} in the pool {self.pool!r}"
        )


@functools.lru_cache(maxsize=1024)
def parse(text: str) -> NamedCredential:
    """Read the public part of a credential. Raises BadConfig."""
    match = _TEXT.fullmatch(text)
    if match is None:
        raise _invalid()
    name, pool, serial, expires, listed = match.groups()
    grants = [grant.partition("=")[::2] for grant in listed.split(",")]
    applications = tuple(application for _, application in grants)
    if not all(map(is_application_name, (name, *applications))) or {mode for mode, _ in grants} - {"r", "w"}:
        raise _invalid()
    if not len(set(applications)) == len(applications) <= MAX_GRANTS:
        raise _invalid()
    return NamedCredential(
        text,
        hashlib.sha256(text.encode()).hexdigest()[:12],
        name,
        pool,
        int(expires),
        applications,
        frozenset(application for mode, application in grants if mode == "w"),
        is_offline=serial.isdecimal(),
    )


def _invalid() -> BadConfig:
    return BadConfig("the name, the pool or the grants of the credential cannot be read")
