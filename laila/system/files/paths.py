"""Paths that users give. An address in their place would become a local directory with a password in its name."""

from __future__ import annotations

import os
import re
from pathlib import Path

from laila.errors import BadConfig

_ADDRESS = re.compile(
    r"""(?ix)
    ^ \s* (?: \w+= )? ["']? (?:                        # `docker run --env-file` keeps quotes
        (?: [a-z][a-z0-9+_-]+ : )+ /                   # with one slash too, since `Path` drops the second
        | (?: postgres(?:ql)? | s3 | redis | sqlite | filesystem | memory | replicated ) :  # a pool's `place`
        | (?: \w+ /+ )? [\w.-]+ : [^/@]+ @ (?! sha256: )  # a login, with a mistyped scheme or none
        | (?: [a-z][\w.-]* | [\d.]{7,} ) : \d{4,5} (?: , | /cluster /? $ )  # nodes without laila://
    )
    | / (?: postgres(?:ql)? | s3 | laila | rediss? | etcds? | https? ) :/  # after it was joined to a directory
    | ^ (?: \w+= .* \s )? (?: password | dbname ) =    # libpq's other notation
    """
)


def local_path(path: str | os.PathLike[str], what: str) -> Path:
    """Return a user's path as a `Path`. `what` names it in the message, as in "the directory of the locks".

    Raises BadConfig for an address such as `s3://bucket`. The message shows no part of it, and so no password.
    """
    text = os.fsdecode(path)
    if (":" in text or "=" in text) and _ADDRESS.search(text):
        raise BadConfig(
            f"{what} must be a path, but it is an address; give a path on this machine or on a mounted volume"
        )
    return Path(text)


def expanded(path: str | Path, advice: str = "write the path without ~") -> Path:
    """Replace `~` or `~USER` at the beginning of a path. Raises BadConfig with the advice if there is no such home.

    A user may have none, as in a container that runs under an arbitrary user id.
    """
    try:
        return local_path(path, "the value").expanduser()
    except RuntimeError:
        raise BadConfig(f"{path} cannot be found, because the user has no home directory; {advice}") from None
