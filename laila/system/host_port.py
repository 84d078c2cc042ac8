"""Addresses as strings: `HOST:PORT`, with an IPv6 address in brackets. No name is resolved here."""

from __future__ import annotations

from dataclasses import dataclass

from laila.errors import BadConfig

WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}  # noqa: S104 -- mapped away from, never bound here
"""The hosts that stand for every interface, each with its loopback address."""


def split_address(text: str, example: str = "node2:7400", *, any_port: bool = False) -> tuple[str, int]:
    """Return the host, without brackets, and the port. Port 0 requires `any_port`.

    Raises BadConfig, with the example in its message.
    """
    host, colon, port = text.rpartition(":")
    if not colon:
        raise BadConfig(f"{text!r} has no port; write it like {example!r}")
    if not port.isascii() or not port.isdigit():
        raise BadConfig(f"{port!r} is not a port number; write it like {example!r}")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    if not host:
        raise BadConfig(f"{text!r} has no host; write it like {example!r}")
    if int(port) > 65535:
        raise BadConfig(f"port {port} is outside 0..65535")
    if int(port) == 0 and not any_port:
        raise BadConfig(f"port 0 in {text!r} cannot be dialed; write it like {example!r}")
    return host, int(port)


def format_address(host: str, port: int) -> str:
    """Format a host and a port in the form that `split_address` parses."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Whether a name or an IP address means this machine wherever it is used, without a name server's say."""
    import ipaddress  # most commands do without it

    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host.lower().removesuffix(".").rpartition(".")[2] == "localhost"


def host_in(header: str) -> str:
    """Return the host in the value of HTTP's `Host`, whose port is optional."""
    if header.startswith("["):
        return header[1:].partition("]")[0]
    return header.partition(":")[0]


@dataclass(frozen=True)
class ListenAddress:
    """A host and a port; port 0 lets the system choose. `str(address)` is in the form that `parse` accepts."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, *, example: str, any_port: bool = False) -> ListenAddress:
        """Read `HOST:PORT`; port 0 only with `any_port`. Raises BadConfig with an example."""
        text = text.strip()
        if text.count(":") > 1 and not (text.startswith("[") and "]:" in text):
            raise BadConfig(f"{text!r} is ambiguous; write an IPv6 address in brackets, like '[::1]:7400'")
        host, port = split_address(text, example, any_port=any_port)
        if any(c.isspace() or not c.isprintable() or c in "/,;@" for c in host):
            raise BadConfig(
                f"{host!r} is not a valid host; expected a host name, an IPv4 or an [IPv6] address"
            )
        return cls(host, port)

    def reachable(self) -> ListenAddress:
        """The address for programs on the same machine: loopback instead of a wildcard."""
        return ListenAddress(WILDCARDS.get(self.host, self.host), self.port)

    @property
    def wildcard(self) -> bool:
        """Whether this is a wildcard for every address of the machine."""
        return self.host in WILDCARDS

    def __str__(self) -> str:
        return format_address(self.host, self.port)
