"""Paths that users give. laila creates missing directories, so it must notice a path that is not the one they meant.

An address would become a local directory with a password in its name. A path that a file of variables has mangled would
become a second directory beside the right one, with locks, data or a key of its own. Such a path is refused, and not
repaired: a program that still runs may be using the second directory.
"""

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
        | (?: postgres(?:ql)? | s3 | laila | rediss? | etcds? | kubernetes | https? ) //  # without its colon
        | (?: \w+ /+ )? [\w.-]* : [^/@]+ @ (?! sha256: )  # a login, with a mistyped scheme or none
        | (?: [a-z][\w.-]* | [\d.]{7,} ) : \d{4,5} (?: , | /cluster /? $ )  # nodes without laila://
    )
    | / (?: postgres(?:ql)? | s3 | laila | rediss? | etcds? | https? ) :/  # after it was joined to a directory
    | ^ (?: \w+= .* \s )? (?: password | dbname ) =    # libpq's other notation
    """
)
_MANGLED = {
    r"\A\Z": "is empty, as if a variable were not set; name a directory, or . for the current one",
    r"\r": "contains a carriage return; save the file that sets it with LF line endings",
    r"\ufeff": "contains a byte order mark; save the file that sets it as plain UTF-8",
    r"[\x00-\x1f\x7f-\x9f\u200b\u200e\u200f\u202a-\u202e\u2060]": "contains an invisible character; type it again",
    r"^\s|\s(/|$)": "has white space at its beginning or at the end of a name; remove that",
    r"""^['`\u2018\u201c]|['`\u2019\u201d]/?$|(^|/)"|"(/|$)""": "has quotes that no shell has removed; remove them",
    r"^~|/~(/|$)": "has a ~ that no shell has expanded; write the home directory in full",
    r"\$[A-Z_{(]|\{\{|(^|/)(\$\w|%\w+%)": "has a variable that nothing has expanded; write its value",
    r"\s#(?!\d)": "ends with a comment; put that on a line of its own",
    r"([,;\\]|\\[nr])$": "ends with a separator or an escape that is not part of a path; remove that",
    r"^([A-Z][A-Z_]*_[A-Z_]+)?=": "begins with the assignment of a variable; write only the value",
    r"^None(/|$)": "is None, as if a variable were not set; name a directory",
    r"\?\w+=": "has options, which only the address of a server takes; remove them",
}
"""Signs that a path has not reached laila as it was meant, each with the end of its message."""


def file_path(path: str | os.PathLike[str], what: str) -> Path:
    """Return the path of a file, whose name may be any text. `what` names it in the message.

    Raises BadConfig for an address such as `s3://bucket`. The message shows no part of it, and so no password.
    """
    text = os.fsdecode(path)
    if (":" in text or "=" in text) and _ADDRESS.search(text):
        raise BadConfig(
            f"{what} must be a path, but it is an address; give a path on this machine or on a mounted volume"
        )
    return Path(text)


def local_path(path: str | os.PathLike[str], what: str) -> Path:
    """Return a user's path as a `Path`. `what` names it in the message, as in "the directory of the locks".

    Raises BadConfig for an address, and for a path that looks mangled, such as `~/locks` or one with its quotes. An
    existing file may have any name. The message shows no part of the path, which may be a mangled address.
    """
    checked = file_path(path, what)
    text = os.fsdecode(path)
    for sign, problem in _MANGLED.items():
        if re.search(sign, text) and not os.path.isfile(text):  # noqa: PTH113  # `Path.is_file` may raise
            rename = ". If that is really the directory's name, rename it" if os.path.isdir(text) else ""  # noqa: PTH112
            raise BadConfig(f"{what} {problem}{rename}")
    return checked


def expanded(path: str | Path, advice: str = "write the path without ~") -> Path:
    """Replace `~` or `~USER` at the beginning of a path, and check the result as `local_path` does. Raises BadConfig.

    `advice` is for a user without a home, as in a container that runs under an arbitrary user id.
    """
    try:
        return local_path(file_path(path, "the value").expanduser(), "the value")
    except RuntimeError:
        raise BadConfig(f"{path} cannot be found, because the user has no home directory; {advice}") from None
