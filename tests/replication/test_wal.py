"""The log on disk tells a torn tail from damage, at every byte."""

from __future__ import annotations

import contextlib
from pathlib import Path

import pytest

from laila.replication.raft.core import HardState
from laila.replication.raft.messages import LogEntry
from laila.replication.storage.wal import StoredLog, WriteAheadLog

STATE = HardState(2, "someone")
ENTRIES = [LogEntry(1, bytes([number]) * 5) for number in range(3)]


def read(directory: Path) -> StoredLog:
    with contextlib.closing(WriteAheadLog(directory)) as wal:
        return wal.read()


@pytest.fixture(autouse=True)
def no_padding(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that every byte is part of a record. The simulator covers the padding."""
    monkeypatch.setattr("laila.replication.storage.wal.PADDING", b"")


@pytest.fixture
def segment(tmp_path: Path) -> Path:
    """The only segment of a log with three entries, each in a record of its own."""
    with contextlib.closing(WriteAheadLog(tmp_path)) as wal:
        wal.restart(STATE, 1)
        for index, entry in enumerate(ENTRIES, 1):
            wal.append(STATE, 0, index, [entry])
    return next(tmp_path.glob("0*"))


def test_every_flipped_bit_and_every_truncation_is_damage(segment: Path) -> None:
    data = segment.read_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 4]) + data[at + 1 :]):
            segment.write_bytes(damaged)
            log = read(segment.parent)
            assert log.damage, at
            assert log.entries == ENTRIES[: len(log.entries)]


def test_a_later_record_proves_damage_without_the_mark(segment: Path) -> None:
    (segment.parent / "synced").unlink()
    segment.write_bytes(segment.read_bytes().replace(ENTRIES[1].data, b"wrong"))
    assert read(segment.parent).damage


def test_a_torn_record_is_dropped_and_the_log_goes_on(segment: Path) -> None:
    directory, before, mark = segment.parent, segment.read_bytes(), (segment.parent / "synced").read_bytes()
    with contextlib.closing(WriteAheadLog(directory)) as wal:
        wal.resume(wal.read())
        wal.append(HardState(3), 0, 4, [LogEntry(3, b"never acknowledged")])
    whole = segment.read_bytes()
    for end in range(len(before), len(whole)):
        segment.write_bytes(whole[:end])
        (directory / "synced").write_bytes(mark)
        with contextlib.closing(WriteAheadLog(directory)) as wal:
            log = wal.read()
            assert log == StoredLog(STATE, 0, 0, ENTRIES)
            wal.resume(log)
            wal.append(STATE, 0, 3, [LogEntry(2, b"replacement")])
        assert read(directory).entries == [*ENTRIES[:2], LogEntry(2, b"replacement")]


@pytest.mark.parametrize("missing", [1, 2])
def test_a_missing_segment_is_damage(segment: Path, missing: int) -> None:
    with contextlib.closing(WriteAheadLog(segment.parent)) as wal:
        wal.resume(wal.read())
        for index in (4, 5):
            wal.compact(0, STATE, index - 1)
            wal.append(STATE, 0, index, [LogEntry(2)])
    assert read(segment.parent).last == 5
    sorted(segment.parent.glob("0*"))[missing].unlink()
    assert read(segment.parent).damage
