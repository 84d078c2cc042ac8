"""Reads that another machine's rename gets in the way of. tests/guest has the real servers."""

from __future__ import annotations

import errno
from pathlib import Path
from unittest.mock import Mock

import pytest

from laila.system.files.revalidation import read_current


@pytest.mark.parametrize(("fstype", "number"), [("cifs", errno.EBUSY), ("nfs4", errno.ESTALE)])
def test_a_read_is_repeated_while_its_file_is_being_replaced(
    tmp_path: Path, fstype: str, number: int
) -> None:
    read = Mock(side_effect=[OSError(number, "being replaced"), b"content"])
    assert read_current(tmp_path / "file", fstype, read) == b"content"


def test_a_busy_file_on_another_file_system_is_an_error(tmp_path: Path) -> None:
    read = Mock(side_effect=[OSError(errno.EBUSY, "busy"), b"content"])
    with pytest.raises(OSError, match="busy"):
        read_current(tmp_path / "file", "nfs4", read)
