"""Reads the keys of one host from an OpenSSH known_hosts file.

The format is the one that sshd(8) describes under "SSH_KNOWN_HOSTS FILE FORMAT": any whitespace between fields, hashed
names, patterns with `*`, `?` and `!`, and any number of keys per host. paramiko's own parser supports neither patterns
nor two keys of the same type.
"""

from __future__ import annotations

import base64
import hmac
import re
from dataclasses import dataclass, field

_HASHED = "|1|"


@dataclass(slots=True)
class KnownKeys:
    """Public keys in SSH's wire format, each with its type."""

    trusted: dict[bytes, str] = field(default_factory=dict)
    revoked: dict[bytes, str] = field(default_factory=dict)
    authorities: dict[bytes, str] = field(default_factory=dict)
    """The keys of lines with `@cert-authority`, which sign host certificates."""


def parse(text: str, host: str) -> KnownKeys:
    """Return the keys of a host, such as `vm.example` or `[vm.example]:2222`. Malformed lines are skipped."""
    known = KnownKeys()
    by_marker = {"": known.trusted, "@revoked": known.revoked, "@cert-authority": known.authorities}
    for line in text.splitlines():
        fields = line.split()
        marker = fields.pop(0) if fields and fields[0].startswith(("@", "#")) else ""
        if marker not in by_marker or len(fields) < 3:
            continue
        names, key_type, key = fields[:3]
        try:
            # A key that was revoked under one name of a machine is not trusted under another.
            if marker == "@revoked" or _matches(names, host.lower()):
                by_marker[marker][base64.b64decode(key, validate=True)] = key_type
        except ValueError:
            continue
    return known


def _matches(names: str, host: str) -> bool:
    """Whether the first field of a line covers a host. Raises ValueError for a damaged hash."""
    if names.startswith(_HASHED):
        salt, digest = map(base64.b64decode, names.removeprefix(_HASHED).split("|"))
        return hmac.digest(salt, host.encode(), "sha1") == digest
    matching = [pattern for pattern in names.lower().split(",") if _glob(pattern.removeprefix("!"), host)]
    return bool(matching) and not any(pattern.startswith("!") for pattern in matching)


def _glob(pattern: str, host: str) -> bool:
    """Match a pattern with `*` and `?`. `fnmatch` would take the brackets of `[host]:port` for a set of characters."""
    return re.fullmatch(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", "."), host) is not None
