"""The calls that the relays have recorded during a trial."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from laila.lab.drivers.interception import Samples
from laila.lab.topology import Topology

_WORD = re.compile(r"(?<![\w-])[A-Za-z][A-Za-z_-]{2,23}(?![\w-])", re.ASCII)
_IGNORED = re.compile(
    r"""(?isx) (?:
        \ HTTP/1\.[01]\r\n | \?\w+=                        # headers and query strings say little about a request
        | (?<=\bauth) | (?<=pass) | (?<=token) | (?<=secret)  # a credential may follow
        | (?<=plain) | (?<=login) | (?<=mqtt)
        | \A(?-i:p)\x00                                     # PostgreSQL's password message
    ) .*"""
)


def without_credentials(head: str) -> str:
    """Return the part of a request in an unknown protocol that may be shown."""
    return _IGNORED.sub("", head)


def words_of(head: str) -> list[str]:
    return _WORD.findall(without_credentials(head))


@dataclass(frozen=True, slots=True, eq=False)
class ObservedCall:
    """A call to `target`; see `remote.protocols.base.Call`. Times are in seconds since the epoch.

    Attributes:
        source: A node, the test, or empty for a client that has no name in a schedule.
        position: Its number in its connection.
        head: The beginning of its request, if its protocol is unknown. Only then it has no name.
        end: When the last bytes of its reply came; 0 without a reply.
        digest: A checksum of its request.
        ids: Checksums of the ids in its request, and `reply_ids` of those in its reply.
        protocol: The one that has agreed on its TLS, if any did.
        fields: Checksums of the values in its reply; see `remote.recording.fields_of`.
        abandoned: Whether its client did not get the server's reply, because of a fault or because it gave up.
        effect: What a fault did to it, as the name of an interference and a side.
    """

    source: str
    target: str
    port: int = 0
    position: int = 0
    size: int = 0
    name: str = ""
    head: str = ""
    context: str = ""
    connection: int = 0
    start: float = 0.0
    end: float = 0.0
    status: str = ""
    failable: Sequence[str] = ()
    encrypted: bool = False
    pushed: bool = False
    empty: bool = False
    write: str = ""
    refused: bool = False
    uncommitted: bool = False
    rows: int | None = None
    savepoint: int = 0
    operation: int = 0
    copyable: bool = False
    protocol: str = ""
    fields: Mapping[str, int] = field(default_factory=dict)
    abandoned: bool = False
    digest: int = 0
    ids: Sequence[int] = ()
    reply_ids: Sequence[int] = ()
    effect: str = ""

    @property
    def link(self) -> str:
        return f"{self.source or 'others'}→{self.target}"

    @property
    def label(self) -> str:
        """A description without arguments."""
        return self.name or next(iter(words_of(self.head)), f"{self.size} bytes")


def calls_of(samples: Samples, topology: Topology) -> list[ObservedCall]:
    """Return the recorded calls in the order in which they began."""
    names = (*topology.names, topology.test_name)
    calls = (
        ObservedCall(**call | ({} if call["source"] in names else {"source": ""}))
        for call in samples.calls.values()
    )
    return sorted(calls, key=lambda call: call.start)
