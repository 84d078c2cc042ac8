"""Verifies the values that a member stores, and replaces damaged ones with another member's copy."""

from __future__ import annotations

import hashlib
import logging
import sqlite3
from functools import partial
from typing import Any

from laila.replication.commands import FILE, Row
from laila.replication.member.host import Host, Reply
from laila.replication.member.member import Member
from laila.replication.storage.directory import Directory, is_damage
from laila.replication.storage.snapshots import Snapshot
from laila.replication.storage.values import digest_of

log = logging.getLogger("laila.replication")

_SCRUB_BYTES = 64 << 20
"""The bytes of values after which one request of a scrub ends."""


def or_fail(reply: Reply) -> Reply:
    """Pass on the outcome of a job that read the table, and stop the member if that found the table damaged."""

    def done(outcome: Any) -> None:
        if isinstance(outcome, Exception) and is_damage(outcome):
            raise outcome
        reply(OSError(str(outcome)) if isinstance(outcome, sqlite3.Error) else outcome)

    return done


def damage_of(directory: Directory, row: Row) -> str:
    """In a job: read a row's value and its published file, and return what is wrong with them, or ""."""
    if not _has_value(directory, row):
        return "its value is damaged"
    if row.key.startswith(FILE) and (digest := digest_of(directory.files.path(row.key))) != row.digest:
        return "its file is missing" if digest is None else "its file is damaged, or was replaced"
    return ""


def check(member: Member, host: Host, reply: Reply, key: bytes) -> None:
    """Answer with a key's row without its value, or None, and what is wrong with it."""

    def checked(damage: Any) -> None:
        assert row is not None
        if damage and member.machine.table.get(key) != row and member.between_transactions:
            check(member, host, reply, key)  # it was replaced meanwhile
        else:
            reply(damage if isinstance(damage, Exception) else (row._replace(value=None), damage))

    row = member.machine.table.get(key)
    if row is None:
        reply((None, ""))
    else:
        host.spawn(partial(damage_of, member.directory, row), checked)


def repair(member: Member, host: Host, reply: Reply, key: bytes) -> None:
    """Repair a key if it is damaged here. The answer is what was wrong, or ""; NotFound if no copy is intact."""
    directory, table, sources = member.directory, member.machine.table, member.sources()
    table.database.execute("PRAGMA shrink_memory")  # a cached page would hide the damage on the disk
    row = table.get(key)
    if row is None:
        reply("")
        return

    def fetch() -> tuple[str, bytes | None]:
        damage = damage_of(directory, row)
        if not damage or _has_value(directory, row):
            return damage, row.value
        if row.value is not None:
            return damage, member.transfers.pull_inline(sources, row)
        member.transfers.pull(sources, row.digest, row.size)
        return damage, None

    def fetched(outcome: Any) -> None:
        if isinstance(outcome, Exception):
            reply(outcome)
            return
        damage, value = outcome
        if not damage or table.get(key) != row:  # a later write has replaced both the value and the file
            reply("")
            return
        log.warning("repaired %r in %s: %s", key[1:].decode(errors="replace"), directory.root, damage)
        member.repairs += 1
        table.database.execute("UPDATE rows SET value = ? WHERE key = ?", (value, key))
        if key.startswith(FILE):
            member.machine.changed_files[key] = True
            table.database.execute("INSERT OR REPLACE INTO unsynced_files VALUES (?, ?)", (key, row.revision))
            if member.between_transactions:
                member.housekeeping.publish()
        member.housekeeping.request_checkpoint()
        reply(damage)

    member.transfers.keep(row.digest)
    host.spawn(fetch, fetched)


def scrub_page(
    snapshot: Snapshot, directory: Directory, after: bytes
) -> tuple[bytes | None, int, int, list[bytes]]:
    """In a job: verify the rows after a key. Return the last key or None, the rows, their bytes, and suspect keys."""
    if not after:
        snapshot.check_structure()
    rows = [Row._make(fields[:9]) for fields in snapshot.page(after, _SCRUB_BYTES)]
    suspect = [row.key for row in rows if damage_of(directory, row)]
    return rows[-1].key if rows else None, len(rows), sum(row.size for row in rows), suspect


def _has_value(directory: Directory, row: Row) -> bool:
    if row.value is None:
        return digest_of(directory.values.path(row.digest)) == row.digest
    return type(row.value) is bytes and hashlib.sha256(row.value).digest() == row.digest
