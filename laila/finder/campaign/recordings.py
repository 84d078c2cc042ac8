"""The saved cases of a test command, in the folder `recordings` of a run. `laila lab recheck` judges them again."""

from __future__ import annotations

import stat
from pathlib import Path

from laila.errors import BadConfig
from laila.finder.effects.case import MAX_BYTES, SUFFIX, SavedCase, decode, encode
from laila.lab.report.run_folder import RECORDINGS
from laila.lab.topology.passwords import Passwords
from laila.system.input_limits import InputTooLarge


def save(directory: Path, kind: str, saved: SavedCase, passwords: Passwords) -> Path:
    """Add a case to a run's directory, and return its file."""
    file = directory / RECORDINGS / f"{kind}-{len(files(directory)) + 1}{SUFFIX}"
    file.parent.mkdir(exist_ok=True)
    file.write_bytes(encode(saved, passwords.hide))
    return file


def files(directory: Path) -> list[Path]:
    return sorted((directory / RECORDINGS).glob(f"*{SUFFIX}"))


def load(file: Path) -> SavedCase:
    """Read a saved case. Raises BadConfig and OSError."""
    try:
        status = file.stat()
        if not stat.S_ISREG(status.st_mode):
            raise BadConfig("it is not a saved recording, which is a file")
        if status.st_size > MAX_BYTES:
            raise InputTooLarge(f"it is not a saved recording, which has at most {MAX_BYTES} bytes")
        return decode(file.read_bytes())
    except BadConfig as error:
        raise type(error)(f"cannot judge {file}: {error}") from error
