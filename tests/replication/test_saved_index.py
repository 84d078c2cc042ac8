"""After a start, a large directory replica reads only the heads of files that changed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

import pytest

from laila.artifacts import Signer, TrustSet
from laila.peering.transport.identity import Identity
from laila.stores.replicated import index, saved_index
from laila.stores.replicated.directory_replica import DirectoryReplica
from laila.stores.replicated.versions import Found, Suspect
from laila.stores.shared import store_directory
from tests.replication.versions import ME, NEW_SECRET, OLD_SECRET, STAMP, Author, bytes_of, put, trust_of

Start = Callable[..., tuple[dict[str, Found], int]]
NAMES = [f"name-{number}" for number in range(12)]


@pytest.fixture
def start(
    tmp_path: Path, trust: TrustSet, author: Author, another: Author, monkeypatch: pytest.MonkeyPatch
) -> Start:
    """Opens a replica that two writers filled. Returns the state of its names, and how many heads it read."""
    monkeypatch.setattr(index, "WORTH_SAVING", 4)
    for limit in ("SETTLED", "SETTLED_COARSE"):
        monkeypatch.setattr(store_directory, limit, 0.0)
    with contextlib.closing(DirectoryReplica(tmp_path / "replica", trust)) as replica:
        replica.mark(STAMP)
        for number, name in enumerate(NAMES):
            put(replica, (author, another)[number % 2].version(name, 1, gone=number > 9))
        replica.names(0)
    heads, read = [], index.read_head
    monkeypatch.setattr(index, "read_head", lambda path: heads.append(path) or read(path))

    def started(by: TrustSet = trust) -> tuple[dict[str, Found], int]:
        heads.clear()
        with contextlib.closing(DirectoryReplica(tmp_path / "replica", by)) as replica:
            return dict(replica.branches([""])[0].entries), len(heads)

    return started


def test_no_head_is_read_but_all_with_a_damaged_index(start: Start, state: Path) -> None:
    (saved,) = (state / "cache" / "replica-indexes").iterdir()
    written = saved.stat().st_ino
    found, heads = start()
    assert (sorted(found), heads) == (sorted(NAMES), 0)
    assert saved.stat().st_ino == written, "nothing has changed"
    saved.write_bytes(saved.read_bytes().replace(found[NAMES[0]].tag.digest.encode(), b"0" * 64))
    assert start() == (found, len(NAMES))
    assert start() == (found, 0)


def test_files_that_changed_meanwhile_are_read(start: Start, tmp_path: Path, author: Author) -> None:
    newer = {name: author.version(name, 2, "a longer text than the first one") for name in NAMES[:6]}
    for name, copy in newer.items():
        (tmp_path / "replica" / f"{name}.maif").write_bytes(bytes_of(copy))
    (tmp_path / "replica" / "name-6.maif").write_bytes(b"damaged")
    (tmp_path / "replica" / "name-7.maif").unlink()
    found, _ = start()
    assert [found[name] for name in newer] == [copy.stand for copy in newer.values()]
    assert isinstance(found["name-6"], Suspect)
    assert "name-7" not in found


def test_a_writer_that_is_no_longer_trusted_does_not_count(start: Start) -> None:
    found, _ = start(trust_of(ME))
    assert [name for name in NAMES if isinstance(found[name], Suspect)] == NAMES[1::2]


def test_trust_depends_on_the_certificate_in_each_file(start: Start, tmp_path: Path, trust: TrustSet) -> None:
    """One key wrote under the old secret and under the new one."""
    writer, key = Author(ME, trust), Identity.ephemeral()
    with contextlib.closing(DirectoryReplica(tmp_path / "replica", trust)) as replica:
        for number, name in enumerate(NAMES):
            writer.signer = Signer.of(key, (NEW_SECRET, OLD_SECRET)[number % 2])
            put(replica, writer.version(name, 2))
        replica.names(0)
    assert start()[1] == 0
    found, _ = start(TrustSet(secret=NEW_SECRET))
    assert [name for name in NAMES if isinstance(found[name], Suspect)] == NAMES[1::2]


def test_a_user_without_a_home_has_no_index(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(saved_index, "cache_home", Path("~no-such-user").expanduser)
    assert start()[1] == len(NAMES)


def test_an_index_that_others_may_write_is_not_used(start: Start, state: Path) -> None:
    (state / "cache" / "replica-indexes").chmod(0o777)
    assert start()[1] == len(NAMES)
