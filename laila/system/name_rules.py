"""Rules for names. docs/reference/names.md lists all of them, in the words of their errors.

People type the names of artifacts, agents, tasks and locks, and they are file names. Such a name is one path component
on every supported file system: it cannot leave its directory, is not hidden, and has the same meaning everywhere. The
one exception is that names differing only in case may refer to the same file (`refuse_case_clash`).
"""

from __future__ import annotations

import contextlib
import re
import unicodedata
from pathlib import Path

from laila.errors import BadConfig, BadName

MAX_BYTES = 120
"""Bytes of a name. The rest of the 255 bytes of a file name is for suffixes, and for file systems that encrypt or
escape names.
"""
_PLAIN = re.compile(rf"[\w@+=,~][\w@+=,~.\-]{{0,{MAX_BYTES - 1}}}(?<!\.)", re.ASCII)
"""A fast path that matches most valid names."""
_APPLICATION = re.compile(r"[a-z0-9][a-z0-9_-]{0,39}")
SHORT_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
"""The name of a node, and of a pool or a replica that a node or a server has."""
FILE_NAME_RULE = (
    f'up to {MAX_BYTES} bytes of UTF-8 in NFC form, without ASCII control characters or any of / \\ : * ? " < > |; '
    "not beginning with '.', '-' or white space, nor ending with '.' or white space"
)
APPLICATION_RULE = "up to 40 lowercase letters (a-z), digits, '-' and '_', beginning with a letter or a digit"
SHORT_NAME_RULE = "up to 63 letters (a-z, A-Z), digits, '.', '_' and '-', beginning with a letter or a digit"
_REFUSED = re.compile(r"[/\\\0-\x1f\x7f:*?\"<>|]")


def check_name(kind: str, name: object) -> str:
    """Return the name if it is valid. `kind` is the word for messages, such as "artifact".

    Raises BadName if it is not a string, is empty or longer than 120 bytes, begins with `.` or `-`, ends with `.` or
    white space, contains a slash, a control character or one of `\\ : * ? " < > |`, or is not in Unicode's NFC form.
    """
    if type(name) is str and _PLAIN.fullmatch(name):
        return name
    if not isinstance(name, str):
        raise BadName(f"the name of {_an(kind)} must be a string, not {type(name).__name__}")
    problem = _problem(name)
    if problem:
        raise BadName(f"{name[:80]!r} cannot name {_an(kind)}: {problem}; use {FILE_NAME_RULE}")
    return name


def check_name_prefix(prefix: str) -> str:
    """Return the beginning of some names. Raises BadName if it only looks like one, and so would match nothing."""
    if not unicodedata.is_normalized("NFC", prefix):
        raise BadName(
            f"no name begins with {prefix[:80]!a}, because its letters are decomposed; convert it with "
            "unicodedata.normalize('NFC', …)"
        )
    return prefix


def is_name(text: str) -> bool:
    """Whether `check_name` accepts a name."""
    return not _problem(text)


def is_application_name(text: str) -> bool:
    return _APPLICATION.fullmatch(text) is not None


def check_application_name(text: str) -> str:
    """Return the name of an application if it is valid. Raises BadConfig."""
    if not is_application_name(text):
        raise BadConfig(f"{text[:80]!r} cannot name an application; use {APPLICATION_RULE}")
    return text


def refuse_case_clash(path: Path, name: str, other: str) -> None:
    """Raise BadName if `name` at `path` refers to the same file as `other`.

    This happens on case-insensitive file systems, which are the default on macOS.
    """
    if name == other or name.casefold() != other.casefold():
        return
    twin = path.with_name(other + path.name.removeprefix(name))
    with contextlib.suppress(OSError):
        # A directory that lists both is case-sensitive, so one is a link that someone put in the file's place.
        if path.samefile(twin) and not {path, twin} <= set(path.parent.iterdir()):
            raise BadName(
                f"{name!r} and {other!r} are one file in {path.parent}, whose file system ignores case; choose "
                "another name, or a case-sensitive volume"
            )


def _problem(name: str) -> str:
    if _PLAIN.fullmatch(name):
        return ""
    if not name:
        return "it is empty"
    try:
        size = len(name.encode())
    except UnicodeEncodeError:
        return "it contains a lone surrogate"
    if size > MAX_BYTES:
        return f"it has {size} bytes"
    if name[0] in ".-" or name[0].isspace():
        return f"it begins with {name[0]!r}"
    if name[-1] == "." or name[-1].isspace():
        return f"it ends with {name[-1]!r}"
    if match := _REFUSED.search(name):
        return f"it contains {match.group()!r}"
    if unicodedata.normalize("NFC", name) != name:
        return "its letters are decomposed"
    return ""


def _an(kind: str) -> str:
    return f"an {kind}" if kind[0] in "aeiou" else f"a {kind}"
