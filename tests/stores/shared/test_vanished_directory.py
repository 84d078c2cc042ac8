"""A directory that vanishes right after it was checked is not created again: its volume may be unmounted."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.agents import DistributedAgent
from laila.errors import StorageError
from laila.pools import FilesystemPool
from laila.stores.shared.certificate_file import CertificateFile
from laila.stores.shared.store_directory import StoreDirectory
from laila.stores.shared.store_locks import StoreLocks
from laila.system.files.volume_verdict import VolumeGuard

pytestmark = pytest.mark.disk

Write = Callable[[], object]


def removal(root: Path, stack: contextlib.ExitStack) -> Write:
    return StoreDirectory(root).make_tombstone_directory


def certificates(root: Path, stack: contextlib.ExitStack) -> Write:
    return lambda: CertificateFile(root).write([])


def fencing(root: Path, stack: contextlib.ExitStack) -> Write:
    locks = StoreLocks(StoreDirectory(root), VolumeGuard(root), None, timeout=1.0, node="node")
    return lambda: locks.raise_offset(7, 1)


def clock(root: Path, stack: contextlib.ExitStack) -> Write:
    return stack.enter_context(DistributedAgent("worker", root))._clock.advance


def registration(root: Path, stack: contextlib.ExitStack) -> Write:
    files = stack.enter_context(DistributedAgent("worker", root))._storage.files
    return lambda: stack.enter_context(files.new_file(b"record"))


def pool(root: Path, stack: contextlib.ExitStack) -> Write:
    return stack.enter_context(FilesystemPool(root)).backend._unfinished


@pytest.mark.parametrize("prepare", [removal, certificates, fencing, clock, registration, pool])
def test_a_write_does_not_create_it(
    tmp_path: Path, prepare: Callable[[Path, contextlib.ExitStack], Write]
) -> None:
    root = tmp_path / "volume"
    root.mkdir()
    with contextlib.ExitStack() as stack:
        write = prepare(root, stack)
        shutil.rmtree(root)
        with pytest.raises((StorageError, FileNotFoundError)):
            write()
        assert not root.exists()
