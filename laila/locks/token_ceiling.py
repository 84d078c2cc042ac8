"""The file `.<name>.ceiling` beside a lock file: no token above the number in it was ever issued.

When the lock file was truncated (`open(path, "w")` does that), damaged or removed, the next token is above the ceiling,
so tokens still increase even where clocks disagree. Only holders of the lock use the file. It is never locked itself,
because on SMB a lock also keeps others from reading and writing.

A power loss takes back the last records of a lock file, which is not fsynced. A durable ceiling is, once per second of
use. A process then begins above it, because the clock may have been ahead before the power failed.
"""

from __future__ import annotations

import contextlib
import os
from dataclasses import dataclass
from pathlib import Path

from laila.locks.lockfile import LockFile, unavailable
from laila.system.files.durable_files import fdatasync, sync_directory

CEILING_MARGIN = 1_000_000
"""Microseconds by which the ceiling is raised above the current token: one write per second of use."""
_LABEL = b"laila lock; tokens up to: "
_DIGITS = 23


@dataclass(slots=True, eq=False)
class TokenCeiling:
    """The ceiling of one lock name. `value` is the last one that was read or written. Methods raise LockUnavailable."""

    _path: str
    is_durable: bool
    value: int = 0

    def read(self) -> int:
        """Return the ceiling in the file, or 0 if there is none."""
        try:
            with contextlib.closing(LockFile.open(self._path, create=False)) as file:
                self.value = _parse(file.read())
        except FileNotFoundError:
            self.value = 0
        except OSError as error:
            raise unavailable(self._path, error) from error
        return self.value

    def raise_above(self, token: int) -> None:
        """Raise the ceiling above this token and the next few. The caller must hold the exclusive lock."""
        try:
            with contextlib.closing(LockFile.open(self._path)) as file:
                self.value = _parse(file.read())
                if token <= self.value:
                    return
                if file.write_errno:
                    raise OSError(file.write_errno, os.strerror(file.write_errno))
                os.pwrite(file.fd, b"%b%0*d\n" % (_LABEL, _DIGITS, token + CEILING_MARGIN), 0)
                if (
                    file.networked or self.is_durable
                ):  # on a network, the next holder may be on another machine
                    fdatasync(file.fd)
                if self.is_durable and not file.networked and not self.value:
                    sync_directory(Path(self._path).parent)
        except OSError as error:
            raise unavailable(self._path, error) from error
        self.value = token + CEILING_MARGIN


def _parse(content: bytes) -> int:
    digits = content[len(_LABEL) : len(_LABEL) + _DIGITS]
    valid = content.startswith(_LABEL) and len(digits) == _DIGITS and digits.isdigit()
    return int(digits) if valid else 0
