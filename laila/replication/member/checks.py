"""Verifies the values that a member stores, and replaces damaged ones with another member's copy."""

from __future__ import annotations

import logging
from functools import partial
from itertools import islice

from blake3 import blake3

from laila.replication.commands import FILE, Row
from laila.replication.member.member import Member
from laila.replication.member.retention import OWN
from laila.replication.member.transfers import Shortfall
from laila.replication.storage.directory import Directory
from laila.replication.storage.values import digest_of

log = logging.getLogger("laila.replication")

_SCRUB_BYTES = 64 << 20
"""The bytes of values after which one request of a scrub ends."""
_SCRUB_ROWS = 250
_BAD_VALUE = "its value is damaged"


async def check(member: Member, key: bytes) -> tuple[Row | None, str]:
    """Return a key's row, or None, and what is wrong with its value or its published file."""
    await member.tasks.between_transactions()
    while (row := member.machine.table.get(key)) is not None:
        if not (damage := await member.tasks.run(partial(_damage_of, member.directory, row))):
            return row, ""
        await member.tasks.between_transactions()
        if member.machine.table.get(key) == row:  # otherwise it was replaced meanwhile
            return row, damage
    return None, ""


async def repair(member: Member, key: bytes) -> str:
    """Repair a key if it is damaged here, and return what was wrong, or "". Raises like `transfers.no_copy`."""
    row, damage = await check(member, key)
    if row is None or not damage:
        return ""
    table = member.machine.table
    value = row.value
    if value is None:
        shortfall = await _fetch(member, row.digest, row.size)
        if shortfall.values:
            member.retention.lose(row.digest, row.size, 0)
            raise shortfall.error()
    elif not _has_value(member.directory, row):
        value = await member.transfers.fetch_inline(row, member.sources())
    await member.tasks.between_transactions()
    if table.get(key) != row:  # a later write has replaced both the value and the file
        return ""
    log.warning("repaired %r in %s: %s", key[1:].decode(errors="replace"), member.directory.root, damage)
    if value is not None or damage != _BAD_VALUE:  # a large value is counted when its file is back
        member.directory.repairs += 1
    table.database.execute("UPDATE rows SET value = ? WHERE key = ?", (value, key))
    member.housekeeping.republish([key])
    return damage


async def repair_replaced(member: Member, digest: bytes) -> None:
    """Repair a large value that only the history or a snapshot has, if another member has it too."""
    await member.tasks.between_transactions()
    table = member.machine.table
    sizes = [table.history.size_of(digest), *(one.values.get(digest) for one in member.retention.snapshots)]
    if (size := next(filter(None, sizes), 0)) and not table.uses(digest, history=False):
        await _fetch(member, digest, size)


async def scrub(member: Member, after: bytes) -> tuple[bytes | None, int, int, list[bytes]]:
    """Verify the rows after a key. Return the last key or None, the rows, their bytes, and the suspect keys."""
    await member.tasks.between_transactions()
    table = member.machine.table
    rows = list[Row]()
    size = 0
    for listed in islice(table.scan(after + b"\0", b"\xff"), _SCRUB_ROWS):
        rows.append(table.get(listed.key) or listed)
        if (size := size + listed.size) >= _SCRUB_BYTES:
            break
    suspect = await member.tasks.run(lambda: [row.key for row in rows if _damage_of(member.directory, row)])
    return rows[-1].key if rows else None, len(rows), size, suspect


async def _fetch(member: Member, digest: bytes, size: int) -> Shortfall:
    lease = member.retention.lease(OWN, object())
    try:
        return await member.transfers.fetch(lease, {digest: size}, member.sources())
    finally:
        member.retention.end(*lease.key)


def _damage_of(directory: Directory, row: Row) -> str:
    """In a job: read a row's value and its published file, and return what is wrong with them, or ""."""
    if not _has_value(directory, row):
        return _BAD_VALUE
    if row.key.startswith(FILE) and (digest := digest_of(directory.files.path(row.key))) != row.digest:
        return "its file is missing" if digest is None else "its file is damaged, or was replaced"
    return ""


def _has_value(directory: Directory, row: Row) -> bool:
    if row.value is None:
        return digest_of(directory.values.path(row.digest)) == row.digest
    return blake3(row.value).digest() == row.digest
