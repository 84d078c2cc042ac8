"""Large copies let other threads run: a process that stands still for seconds is taken for dead by its peers."""

from __future__ import annotations

import mmap

import pytest

from laila.codec import Encoded
from laila.net.limits import MIB
from laila.system.memory import buffers


def test_a_large_buffer_is_copied_in_small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    pieces: list[int] = []

    class Memory:
        def __setitem__(self, place: slice, data: memoryview) -> None:
            pieces.append(data.nbytes)

    monkeypatch.setattr(buffers, "allocate", lambda size: Memory())
    buffers.copy(bytes(50 * MIB))
    assert sum(pieces) == 50 * MIB
    assert max(pieces) <= 4 * MIB


@pytest.mark.skipif(not hasattr(mmap, "MADV_HUGEPAGE"), reason="this system has no huge pages")
def test_a_map_has_whole_huge_pages_where_that_wastes_little() -> None:
    for size, mapped in ((8 * MIB - 1, 8 * MIB), (8 * MIB + 1, 8 * MIB + 1), (MIB, MIB)):
        memory = buffers.allocate(size)
        assert (memory.nbytes, len(memory.obj)) == (size, mapped)


def test_records_are_compared_to_their_end() -> None:
    data = bytes(9 * MIB)
    for other in (bytearray(data), data[:-1] + b"x", data[:-1]):
        assert buffers.same(Encoded(b"", (data,)), Encoded(b"", (other,))) is (other == data)
