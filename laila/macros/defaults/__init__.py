"""The defaults: a policy, a pool in memory, a listener over TCP with mutual TLS.

The public library has a class for each transport. Those for a link between programs over IP are names for the one
listener here.

This is a package, because Python prefers a package to the module `defaults.py` that laila-core installs in the same
place. So `import laila` still reaches the check in `errors` after laila-core has replaced `laila/__init__.py`.
"""

from __future__ import annotations

from laila.macros.modules import raise_missing
from laila.peering.policy import Policy as DefaultPolicy
from laila.peering.transport.tcp import Listener as DefaultTCPIPProtocol
from laila.pools.memory import MemoryPool as DefaultPool

DefaultTCPProtocol = DefaultTLSProtocol = DefaultWebSocketProtocol = DefaultLoopbackProtocol = (
    DefaultTCPIPProtocol
)

__all__ = [
    "DefaultLoopbackProtocol",
    "DefaultPolicy",
    "DefaultPool",
    "DefaultTCPIPProtocol",
    "DefaultTCPProtocol",
    "DefaultTLSProtocol",
    "DefaultWebSocketProtocol",
]


def __getattr__(name: str) -> None:
    raise_missing(__name__, name)


def __dir__() -> list[str]:
    return __all__
