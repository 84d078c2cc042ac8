"""What the address of a lock service means. An address and a name are one lock, whoever is given them.

PostgreSQL has two kinds of locks, which do not exclude each other: rows of a pool, and advisory locks. An address that
names neither is refused everywhere. Release 0.1.0 chose one kind or the other for it, depending on the function or the
variable, so any choice here would let in a second holder beside one of that release.
"""

from __future__ import annotations

import re

from laila.connection.embedded.address import is_embedded
from laila.errors import BadConfig
from laila.servers.server_address import quoted, split

_MANGLED = re.compile(r"""[\s'"]$|\s#|\$[A-Z_{(]""")  # not `$user`, which a search path may have


def lock_directory(url: str) -> str | None:
    """Return the directory that the address of a lock service names, or None for a server or an embedded store."""
    if is_embedded(url):
        return None
    scheme, colon, _ = url.partition(":")
    if not colon or "/" in scheme or scheme == "flock":
        return url.removeprefix("flock:")
    return None


def require_intact(url: str) -> None:
    """Raise BadConfig for a server's address that a file of variables has mangled. It may name other locks."""
    text = quoted(url)  # a password may contain anything
    if not text.isprintable() or _MANGLED.search(text):
        raise BadConfig(
            "the address of the locks has white space at its end, a control character, a quote, a comment or a "
            "variable that nothing has expanded; correct it where it is set, or percent-encode what belongs to it"
        )


def is_advisory(url: str) -> bool:
    """Return whether a PostgreSQL address names advisory locks, and not rows. Raises BadConfig unless that is clear."""
    options, _ = split("a lock service", url, ("application", "pool", "locks"), {})
    if options == {"locks": "advisory"}:
        return True
    if options and "locks" not in options:
        return False
    raise BadConfig(
        "PostgreSQL has two kinds of locks, which do not exclude each other, so its address must name one: add the "
        "option ?pool=laila for rows, or ?locks=advisory for advisory locks. For this address, laila 0.1.0 took rows "
        "in laila.connect, --store and LAILA_STORE, and advisory locks in laila.locks.connect, locks=, --locks and "
        "LAILA_LOCKS"
    )
