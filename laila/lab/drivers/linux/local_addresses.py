"""The IP addresses of this process's own network namespace."""

from __future__ import annotations

import re
import socket
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

_LOCAL_ROUTE = re.compile(r"-- ([\d.]+)\n(?: +/.*\n)*? +/32 host LOCAL")
_GLOBAL_SCOPE = "00"


def assigned() -> set[str]:
    """Return the addresses of all interfaces, except for loopback and IPv6 link-local addresses."""
    routes = Path("/proc/net/fib_trie").read_text(encoding="ascii")
    addresses = [ip_address(text) for text in _LOCAL_ROUTE.findall(routes)]
    with suppress(FileNotFoundError):  # a kernel without IPv6
        for line in Path("/proc/net/if_inet6").read_text(errors="replace").splitlines():
            digits, _, _, scope, *_ = line.split()
            if scope == _GLOBAL_SCOPE:
                addresses.append(ip_address(bytes.fromhex(digits)))
    return {str(address) for address in addresses if not address.is_loopback}


def source_for(ip: str) -> str:
    """Return the address from which this process sends packets to `ip`. Raises OSError if there is no route."""
    with socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((ip, 9))  # selects a route without sending anything
        return str(probe.getsockname()[0])
