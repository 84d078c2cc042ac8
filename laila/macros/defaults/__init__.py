"""The public LAILA library's names for `laila.Policy`, `laila.pools.MemoryPool` and `laila.Listener`.

That library has a class for each transport. Here there is only `Listener`, which uses TCP with mutual TLS.

This is a package, because Python prefers a package to the module `defaults.py` that laila-core installs in the same
place. So `import laila` still reaches the check in `errors` after laila-core has replaced `laila/__init__.py`.
"""

from __future__ import annotations

from laila.macros.modules import raise_missing
from laila.net.transport.tcp import Listener as DefaultTCPIPProtocol
from laila.peering.policy import Policy as DefaultPolicy
from laila.pools.backends.memory import MemoryPool as DefaultPool

DefaultTCPProtocol = DefaultTCPIPProtocol

__all__ = [
    "DefaultPolicy",
    "DefaultPool",
    "DefaultTCPIPProtocol",
    "DefaultTCPProtocol",
]


def __getattr__(name: str) -> None:
    raise_missing(__name__, name)


def __dir__() -> list[str]:
    return __all__
