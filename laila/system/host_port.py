"""Addresses as strings: `HOST:PORT`, with an IPv6 address in brackets. No name is resolved here."""

from __future__ import annotations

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
