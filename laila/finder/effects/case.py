"""A case: everything that the judge needs for one trial, and the bytes in which it is saved."""

from __future__ import annotations

import dataclasses
import gzip
import io
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from laila.errors import BadConfig
from laila.finder.effects.recording import Recording
from laila.finder.effects.rows import is_field_name
from laila.finder.effects.writes import Target
from laila.lab.remote.calls import Call, Protocol
from laila.system.input_limits import InputTooLarge

FORMAT = 1
SUFFIX = ".json.gz"
MAX_BYTES = 256 << 20
"""The maximum size of a saved case, both compressed and unpacked."""


@dataclass(frozen=True)
class Setting:
    """The knowledge about a system that all its trials share.

    Attributes:
        idle: A recording without a command.
        patterns: The names of the calls that have a varying word, with `*` for that.
        late: The effects that have come after the replies of a race experiment, with their columns or "".
        strict: The keys and the subjects of the suspicions that the user counts as violations.
    """

    idle: Recording | None = None
    patterns: tuple[str, ...] = ()
    late: tuple[tuple[Target, str], ...] = ()
    strict: tuple[str, ...] = ()


@dataclass(frozen=True)
class Case:
    """A trial, and the runs that it is compared with.

    Attributes:
        references: Runs without faults; for a race, its requests alone and sequentially.
        test: The id of the test; empty for a whole command.
        replays: Further runs of a race's schedule. A finding that none of them has is only a suspicion.
    """

    trial: Recording
    references: tuple[Recording, ...]
    setting: Setting = field(default_factory=Setting)
    test: str = ""
    replays: tuple[Recording, ...] = ()


@dataclass(frozen=True)
class SavedCase:
    """A case, and the judge's answer at that time: for each key, the name of its doubt or "" for a violation."""

    case: Case
    verdicts: Mapping[str, str]


def encode(saved: SavedCase, hide: Callable[[str], str] = str) -> bytes:
    """Return a case as compressed JSON, without the test's output and without anything that could reveal a value.

    `hide` removes passwords from the names of tests and calls. In an unknown protocol, those are a request's words.
    """
    tokens: dict[int | str, int] = {}

    def token(checksum: int | str) -> int:
        """Replace a checksum with a serial number, because that of a short secret could be reversed."""
        return tokens.setdefault(checksum, len(tokens))

    def masked(call: Call, path: str) -> str:
        hidden = "" if call.protocol is Protocol.GRPC else _prefix_with_data(path)
        return f"*{token(hidden)}{path.removeprefix(hidden)}" if hidden else path

    def plain(value: Any) -> Any:
        if type(value) is str:
            return hide(value)
        if isinstance(value, Call):
            value = replace(
                value,
                head=str(value) if value.head else "",
                context=value.context if value.name else "",
                digest=token(value.digest),
                ids=tuple(map(token, value.ids)),
                reply_ids=tuple(map(token, value.reply_ids)),
                fields={masked(value, path): token(checksum) for path, checksum in value.fields.items()},
                lengths={masked(value, path): length for path, length in value.lengths.items()},
            )
        elif isinstance(value, Recording):
            error = "its message was not saved" if value.run.error else ""  # an assertion prints values
            value = replace(value, run=replace(value.run, output="", error=error))
        if dataclasses.is_dataclass(value):
            members = ((member, getattr(value, member.name)) for member in dataclasses.fields(value))
            return {member.name: plain(content) for member, content in members if content != member.default}
        return list(map(plain, value)) if type(value) is tuple else value

    return gzip.compress(msgspec.json.encode({"format": FORMAT, **plain(saved)}), 6, mtime=0)


def _prefix_with_data(path: str) -> str:
    """Return the path of a reply's field up to its last key that is data, because that key may contain dots."""
    keys = path.split(".")
    while keys and is_field_name(keys[-1].replace("*", "_")):
        keys.pop()
    return ".".join(keys)


def decode(data: bytes) -> SavedCase:
    """Read what `encode` has returned. Raises BadConfig."""
    try:
        with gzip.open(io.BytesIO(data)) as file:
            if file.seek(MAX_BYTES + 1) > MAX_BYTES:  # unpacks it without keeping anything
                raise InputTooLarge(
                    f"it unpacks to more than {MAX_BYTES} bytes, so it is not a saved recording"
                )
            file.seek(0)
            content = msgspec.json.decode(file.read(), type=dict)
        if (found := content.get("format")) != FORMAT:
            raise BadConfig(f"it has format {found}, and this version of laila reads only format {FORMAT}")
        return msgspec.convert(content, SavedCase)
    except (OSError, EOFError, zlib.error, msgspec.MsgspecError) as error:
        raise BadConfig(f"it is not a saved recording: {error}") from error
