"""The index of a large directory replica, saved for the next start: verifying a head again takes half a millisecond.

It lists the fingerprint and the version of each file whose head was verified. An entry counts only while the
fingerprint proves that its file is unchanged, as in the index of Git. It is a cache in the private directory of this
user or node, and not in the replica: a program that can write there must not be able to declare a version verified.
Without it, or with a damaged one, all heads are read.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Iterable
from pathlib import Path

import msgpack

from ...common.durable_files import AtomicWrite, cache_home, private_directory
from ...errors import LailaError
from .directory_layout import contents
from .versions import Tag, VersionInfo

Entry = tuple[tuple[int, ...], VersionInfo, bytes | None]
"""The facts of a file's fingerprint, its version, and the certificate of its writer."""
_TROUBLE = (OSError, LailaError, RuntimeError, OverflowError)
"""RuntimeError: this user has no home. OverflowError: a file time exceeds 64 bits."""
_SCHEME = b"laila replica index, version 1\0"
_CHECKSUM = 32


def load(root: Path) -> dict[str, Entry]:
    """Return the saved entries of the replica in this directory, by the path of their files."""
    with contextlib.suppress(*_TROUBLE):
        data = contents(_file_of(root))
        checksum, data = data[:_CHECKSUM], data[_CHECKSUM:]
        if checksum == _checksum(data):
            rows = msgpack.unpackb(data, use_list=False, unicode_errors="surrogateescape")
            return {
                path: (facts, VersionInfo(Tag(*words[:3]), *words[3:]), certificate)
                for path, facts, words, certificate in rows
            }
    return {}


def save(root: Path, entries: Iterable[tuple[str, Entry]]) -> None:
    """Replace the saved entries, if that is possible."""
    with contextlib.suppress(*_TROUBLE):
        rows = [(path, facts, stand.words(), certificate) for path, (facts, stand, certificate) in entries]
        data = msgpack.packb(rows, unicode_errors="surrogateescape")
        target = _file_of(root)
        with AtomicWrite(target.parent, private=True) as file:  # no fsync: a torn file has a wrong checksum
            file.write(_checksum(data) + data)
            file.publish(target, durably=False)


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(_SCHEME + data).digest()


def _file_of(root: Path) -> Path:
    return (
        private_directory(cache_home(), "replica-indexes")
        / hashlib.sha256(os.fsencode(root)).hexdigest()[:32]
    )
