"""Ids: random for entries, and derived from the name for nicknames. Those of nodes come from `trust/identity.py`.

Nicknames use the scheme of the public LAILA library, so that existing data keeps its ids.
"""

from __future__ import annotations

import os
import re
import uuid
from collections.abc import Sequence
from functools import cache
from typing import Any

from laila.errors import BadValue

NICKNAME_NAMESPACE = uuid.UUID("6c8dcd4c-d490-58bc-81a7-6afbe8d17594")
"""uuid5(NAMESPACE_DNS, "laila"), as a constant because computing it would import hashlib."""
_GENERATED = "1a-411a-a1a1-"
_VARIANT = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))


@cache
def _hash_of_namespace() -> Any:
    import hashlib  # imported only for nicknames

    return hashlib.sha1(NICKNAME_NAMESPACE.bytes, usedforsecurity=False)


def nickname_id(nickname: str) -> str:
    """The id for a nickname, the same in every process: `nickname_id("remote-entry")[:8] == "f69bf63a"`."""
    # This is uuid5, in a quarter of its time.
    digest = _hash_of_namespace().copy()
    try:
        digest.update(nickname.encode())
    except UnicodeEncodeError as error:
        raise BadValue(f"the nickname {nickname[:80]!a} is not valid Unicode: {error.reason}") from None
    digits = digest.hexdigest()
    variant = _VARIANT[digits[16]]
    return f"{digits[:8]}-{digits[8:12]}-5{digits[13:16]}-{variant}{digits[17:20]}-{digits[20:32]}"


def checked_nickname_id(nickname: str) -> str:
    """Return the id for a nickname. Raises BadValue for one that the verbs would take for something else."""
    entry_id = nickname_id(nickname)
    if (len(nickname) == 36 or ":" in nickname or "@" in nickname) and resolve_global_id(
        nickname
    ) != entry_id:
        if is_uuid(nickname):
            raise BadValue(
                f"{nickname!r} cannot be a nickname, because a UUID stands for an id; add a prefix, as in "
                f"'job-{nickname}'"
            )
        raise BadValue(
            f"{nickname!r:.200} cannot be a nickname, because it reads as a reference to "
            f"{without_scope(split_reference(nickname)[0])!r:.200}; choose another one"
        )
    return entry_id


def has_name(node_name: str, name: str) -> bool:
    """Whether a node is called `name`: by that name, or by its id, which the public library assigns to `uuid`."""
    if is_node_id(name):  # a peer chooses its name, and must not get the calls for another node's id
        return False
    return node_name == name or (len(node_name) == 36 and node_name == resolve_global_id(name))


def random_id() -> str:
    """A UUID of version 4 with 88 random bits. The others are fixed, to tell it from a UUID that a caller chose."""
    digits = os.urandom(11).hex()
    return f"{digits[:8]}-{digits[8:10]}{_GENERATED}{digits[10:]}"


# ---- references: the strings by which a caller names an entry ----

EVOLUTION = "@evolution="
TIMESTAMP = "@creation_timestamp="
INDEX = "@index"
DIGEST = "@manifest_digest="
"""Selects an entry by the digest of its record: see `Entry.content_reference`."""
COPY = "@manifest_copy="
"""Selects by its digest the copy that manifests keep of an entry whose id may get other content."""
MEMBERS = "@manifest_members"
NAMED_VERSION = "@manifest_version="
LOCK = "@manifest_lock"
NAMED_ID = "@manifest_id"
"""Selects the record that keeps an entry from expiring while a manifest names it only by its id."""
INNER = "@manifest_inner="
"""Selects the list of what a nested manifest holds."""
BLUEPRINT = "@manifest_blueprint="
"""Selects a manifest, and marks a note in its lists: see `manifest_index.manifest_reference`."""
EXPIRY = "@expiry"
"""Selects the notice that a pool has expiring entries; see expiry.py."""
TABLE_ROW = "@table_row"
"""Marks the records that are rows of the pool's table; see table.py."""
APPLICATION_ENTRY = "@application_entry"
"""Marks the records that belong to the pool of one application; see applications.py."""
NO_ENTRIES = (TABLE_ROW, EXPIRY, LOCK)
"""The endings of the keys that belong to no entry."""
MAX_ID = 255
"""The maximum number of characters in the id of a variable with a history."""
MAX_NICKNAMES = 10_000
"""The most nicknames in one call. A larger call takes only ids: each nickname costs the I/O thread microseconds."""
_UUID = r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}"
_DIGITS_TO_ZERO = bytes.maketrans(b"123456789abcdef", b"0" * 15)
_NIL_UUID = b"00000000-0000-0000-0000-000000000000"
_OF_MANIFESTS = (
    r"manifest_(?:(?:digest|copy|blueprint|inner)=[0-9a-f]{32}|"
    rf"members(?:={_UUID})?|version=[0-9]{{1,18}}|id|lock)"
)
SELECTOR = (
    rf"@(?:evolution=-?[0-9]{{1,18}}|creation_timestamp=[0-9T:.+-]{{1,40}}|"
    rf"index|expiry|table_row|application_entry|{_OF_MANIFESTS})\Z"
)
"""Matches the end of a key that has a selector. PostgreSQL must understand it too."""


def is_uuid(text: str) -> bool:
    # Several times as fast as a pattern.
    return len(text) == 36 and text.isascii() and text.encode().translate(_DIGITS_TO_ZERO) == _NIL_UUID


def split_reference(reference: str) -> tuple[str, str]:
    """Split a reference into its name and its version selector, such as "@evolution=2" ("" if it has none)."""
    match = "@" in reference and re.search(SELECTOR, reference)
    return (reference[: match.start()], match[0]) if match else (reference, "")


def selects(reference: str, *selectors: str) -> bool:
    """Whether a reference ends with a selector of one of these kinds, such as DIGEST."""
    return "@" in reference and split_reference(reference)[1].startswith(selectors)


def application_entry(application: str, key: str) -> str:
    """Return the key under which the whole pool has a record of an application. "" means none."""
    return f"{application}/{key}{APPLICATION_ENTRY}" if application else key


def split_application_entry(stored: str) -> tuple[str, str]:
    """Return the application of a key in the whole pool, or "", and the key as that application knows it."""
    if not stored.endswith(APPLICATION_ENTRY):
        return "", stored
    application, _, key = stored.removesuffix(APPLICATION_ENTRY).partition("/")
    return application, key


def is_entry(stored: str) -> bool:
    """Return whether a record of the whole pool is a part of an entry, of any application."""
    return not stored.removesuffix(APPLICATION_ENTRY).endswith(NO_ENTRIES)


def pin_key(key: str) -> str | None:
    """Return the key of the record by which manifests keep this id or version; None if there can be none."""
    name, selector = split_reference(key)
    if selector.startswith(EVOLUTION):
        return name + selector.replace(EVOLUTION, NAMED_VERSION)
    return None if selector or len(name) > MAX_ID else name + NAMED_ID


def without_scope(name: str) -> str:
    """The id or nickname in a name of the public library, such as "LAILA:ENTRY:weights"."""
    return re.sub(r"\A(?:LAILA:)?(?:ENTRY|MANIFEST):(?=.)", "", name) if ":" in name else name


def resolve_global_id(reference: str, *, evolution: int | None = None) -> str:
    """Return the id for a nickname or an id, followed by the selected version if there is one.

    Example:
        >>> import laila
        >>> laila.resolve_global_id("remote-entry", evolution=2)
        'f69bf63a-dc0f-5a54-a7bc-92438d0f83df@evolution=2'

    Args:
        reference: A nickname or an id. It may have a scope of the public library and a version, as in
            "ENTRY:weights@evolution=2".
        evolution: The version to select, instead of the one in `reference`.
    """
    name, selector = split_reference(reference) if "@" in reference else (reference, "")
    if ":" in name:
        name = without_scope(name)
    if not is_uuid(name):
        name = nickname_id(name.encode(errors="replace").decode())
    return name + (selector if evolution is None else f"{EVOLUTION}{evolution}")


def may_be_nickname(reference: str) -> bool:
    name, selector = split_reference(reference)
    return not is_uuid(name) and not selector.startswith((DIGEST, COPY))


def is_node_id(text: str) -> bool:
    """Whether a string has the form of a node's id."""
    return is_uuid(text) and text[14] == "8"


def is_random_id(text: str) -> bool:
    """Whether a string is a UUID of version 4, whoever has made it."""
    return is_uuid(text) and text[14] == "4"


def is_generated_id(text: str) -> bool:
    """Whether a string has the form of a `random_id`, so that no caller has chosen it as a name."""
    return text.startswith(_GENERATED, 11) and is_uuid(text)


def resolve_ids(references: Sequence[str], *, nicknames: bool) -> Sequence[str]:
    """Return the references and the ids they may resolve to. Calls that share any of these run in order."""
    if len(references) == 1 and "@" not in (only := references[0]):  # the most frequent case
        entry_id = resolve_global_id(only) if nicknames else only
        return references if entry_id == only else [only, entry_id]
    names = [split_reference(reference)[0] for reference in references if "@" in reference]
    if nicknames and len(references) <= MAX_NICKNAMES:
        others = (split_reference(reference)[0] for reference in references if not is_uuid(reference))
        names += map(resolve_global_id, others)
    return [*references, *set(names).difference(references)] if names else references
