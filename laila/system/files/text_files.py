"""Text files that a person may have saved with an editor: settings, topologies, histories, secrets and credentials.

Their text is UTF-8. It is returned without a byte order mark, and with `\\n` at the end of each line.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from laila.errors import BadConfig
from laila.system.files.paths import local_path
from laila.system.input_limits import InputTooLarge

_CHUNK_BYTES = 1 << 20


def _as_text(file: IO[bytes], errors: str) -> IO[str]:
    return io.TextIOWrapper(file, encoding="utf-8-sig", errors=errors)


def decode(content: bytes, errors: str = "strict") -> str:
    """Return the text of a file that has these bytes."""
    return _as_text(io.BytesIO(content), errors).read()


def read_text(path: Path, advice: str, max_bytes: int) -> str:
    """Read a text file of at most `max_bytes`.

    Raises BadConfig, whose message ends with `advice` and never shows the content, which may be a secret.
    """
    try:
        with local_path(path, "the file to read").open("rb") as file:
            content = file.read(max_bytes + 1)
    except OSError as error:
        raise BadConfig(f"{path} cannot be read: {error.strerror}; {advice}") from error
    if len(content) > max_bytes:
        raise _too_long(path, advice, max_bytes)
    try:
        return decode(content)
    except UnicodeDecodeError:
        raise BadConfig(f"{path} is not a UTF-8 text file; {advice}") from None


@contextlib.contextmanager
def open_text(path: Path, advice: str, max_bytes: int, errors: str) -> Iterator[IO[str]]:
    """Open a text file that may be large. `errors` is as for `open`.

    Raises OSError, and BadConfig before any text is in memory if the file has more than `max_bytes`. A pipe tells its
    length only at its end, so it is first copied to a temporary file.
    """
    import tempfile  # short commands do not load it

    with contextlib.ExitStack() as stack:
        file: IO[bytes] = stack.enter_context(path.open("rb"))
        status = os.fstat(file.fileno())
        length = status.st_size
        if not stat.S_ISREG(status.st_mode):
            copy = stack.enter_context(tempfile.TemporaryFile())
            length = 0
            while length <= max_bytes and (chunk := file.read(_CHUNK_BYTES)):
                length += copy.write(chunk)
            copy.seek(0)
            file = copy
        if length > max_bytes:
            raise _too_long(path, advice, max_bytes)
        yield stack.enter_context(_as_text(file, errors))


def _too_long(path: Path, advice: str, max_bytes: int) -> InputTooLarge:
    return InputTooLarge(f"{path} is longer than {max_bytes} bytes; {advice}")
