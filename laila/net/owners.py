"""Whose links a pool, a table or a store uses. They take a `policy`, but need only its network."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Protocol, cast

if TYPE_CHECKING:
    from laila.net.network import Network


class NetworkOwner(Protocol):
    @property
    def communication(self) -> Network[Any]: ...


def network_of(owner: NetworkOwner | None) -> Network[Any]:
    """Return the network of this policy, or with None of the active one. Raises Closed."""
    return (owner or cast("NetworkOwner", sys.modules["laila"])).communication  # `laila.communication`
