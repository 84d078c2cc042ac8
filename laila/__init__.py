"""laila gives Python programs authenticated peers, locks and replicated storage, and a lab to test them under faults.

Wrap a value in an entry, `memorize` it in a pool, and `remember` it by its id or nickname:

    >>> import laila
    >>> entry = laila.constant({"message": "hello"}, nickname="greeting")
    >>> with laila.guarantee:
    ...     done = laila.memorize(entry)
    >>> laila.remember(nickname="greeting").data
    {'message': 'hello'}

An application gets the entries, locks, artifacts and tasks of a cluster from `laila.connect`. To work on another
process's memory, call `laila.listen` there and `laila.add_peer` here, and pass `policy=`.

See docs/README.md and `laila --help` for more.
"""

# Importing this module does three unusual things, each for the programs that were written for the public LAILA library:
#
# 1. The module gets a class of its own, because they assign `laila.active_policy`, and a plain module has no setters.
# 2. A finder joins `sys.meta_path`, because they import modules such as `laila.data.schema.base`. It answers only for
#    five names below `laila`, after the standard finders, and saves a tree of files that would hold one import each.
# 3. It warns if that library is installed too. Both have the import name `laila`, and pip mixes their files silently.

from __future__ import annotations

import os
import sys
from importlib import import_module
from types import ModuleType

# Type checkers know this name. Importing `typing` takes most of the time of a bare Python.
TYPE_CHECKING = False

_MODULES = {
    "codec": "register",
    "pools.ids": "resolve_global_id",
    "net.limits": "Limits",
    "trust.secret": "new_secret",
    "pools.entries": "Entry constant variable",
    "errors": "LailaError",
    "net.futures": "Future FutureGroup guarantee guarantee_async",
    "macros.arguments": "args read_args",
    "peering.manifests": "Manifest manifest",
    "peering.policy": "Policy activate_policy add_peer exists forget keys listen local_policies memorize "
    "remember remote_policies terminate universe update update_async using wait_for wait_for_async watch "
    "watch_async",
    "net.transport.tcp": "Listener",
    "replication.pool": "ReplicatedPool",
    "client": "Connection connect",
    "agents": "DistributedAgent",
    "stores.replicated.store": "ReplicatedStore",
    "stores.shared": "SharedArtifactStore",
}
_MODULE_OF = {name: module for module, names in _MODULES.items() for name in names.split()}
_UNSUPPORTED = (
    "build",
    "command",
    "enable_logging",
    "get_logger",
    "logger",
    "set_default_directory",
    "TaskForce",
)
"""Names of the public LAILA library that laila does not have. Their errors say what to use instead."""
_SUBMODULES = (
    "artifacts",
    "codec",
    "data",
    "errors",
    "locks",
    "macros",
    "maif",
    "pools",
    "runtime",
    "testing",
)
"""The modules that are meant for users."""

if TYPE_CHECKING:  # for type checkers, `name as name` makes a name public
    from collections.abc import Mapping
    from typing import Any

    from laila.agents import DistributedAgent as DistributedAgent
    from laila.client import Connection as Connection
    from laila.client import connect as connect
    from laila.codec import register as register
    from laila.entries.memory_api import MemoryApi
    from laila.errors import LailaError as LailaError
    from laila.macros import data as data
    from laila.macros import runtime as runtime
    from laila.macros.arguments import args as args
    from laila.macros.arguments import read_args as read_args
    from laila.net.futures import Future as Future
    from laila.net.futures import FutureGroup as FutureGroup
    from laila.net.futures import guarantee as guarantee
    from laila.net.futures import guarantee_async as guarantee_async
    from laila.net.limits import Limits as Limits
    from laila.net.transport.tcp import Listener as Listener
    from laila.peering.communication import Communication
    from laila.peering.manifests import Manifest as Manifest
    from laila.peering.manifests import manifest as manifest
    from laila.peering.policy import Policy as Policy
    from laila.peering.policy import activate_policy as activate_policy
    from laila.peering.policy import add_peer as add_peer
    from laila.peering.policy import exists as exists
    from laila.peering.policy import forget as forget
    from laila.peering.policy import keys as keys
    from laila.peering.policy import listen as listen
    from laila.peering.policy import local_policies as local_policies
    from laila.peering.policy import memorize as memorize
    from laila.peering.policy import remember as remember
    from laila.peering.policy import remote_policies as remote_policies
    from laila.peering.policy import terminate as terminate
    from laila.peering.policy import universe as universe
    from laila.peering.policy import update as update
    from laila.peering.policy import update_async as update_async
    from laila.peering.policy import using as using
    from laila.peering.policy import wait_for as wait_for
    from laila.peering.policy import wait_for_async as wait_for_async
    from laila.peering.policy import watch as watch
    from laila.peering.policy import watch_async as watch_async
    from laila.pools.base import Pool
    from laila.pools.entries import Entry as Entry
    from laila.pools.entries import constant as constant
    from laila.pools.entries import variable as variable
    from laila.pools.ids import resolve_global_id as resolve_global_id
    from laila.pools.pool_registry import PoolRegistry
    from laila.replication.pool import ReplicatedPool as ReplicatedPool
    from laila.stores.replicated.store import ReplicatedStore as ReplicatedStore
    from laila.stores.shared import SharedArtifactStore as SharedArtifactStore
    from laila.trust.secret import new_secret as new_secret

    __version__: str
    active_policy: MemoryApi
    memory: PoolRegistry
    communication: Communication
    peers: Mapping[str, Any]
    alpha_pool: Pool
else:
    __all__ = sorted([*_MODULE_OF, "__version__"])


def __getattr__(name: str) -> Any:
    # Each name is imported on first use: short commands, such as `laila health`, need none of them.
    if name == "__version__":
        value = import_module(".version", __name__).VERSION
    elif name in _MODULE_OF:
        value = getattr(import_module(f".{_MODULE_OF[name]}", __name__), name)
    elif name in (*_SUBMODULES, "peering", "system", "version"):
        return import_module(f".{name}", __name__)
    else:
        reason = (
            import_module(".macros.modules", __name__).unsupported_reason(name)
            if name in _UNSUPPORTED
            else ""
        )
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}{reason}")
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    properties = [name for name, value in vars(_Laila).items() if isinstance(value, property)]
    return [*_MODULE_OF, *_SUBMODULES, *properties, "__version__"]


def _policy() -> Any:
    return import_module(".peering.policy", __name__)


class _Laila(ModuleType):
    """The class of this module. It makes `laila.active_policy` assignable; a plain module has no properties."""

    @property
    def active_policy(self) -> MemoryApi:
        """The policy or peer that `memorize`, `remember` and the other verbs work on. It can be assigned."""
        active: MemoryApi = _policy().get()
        return active

    @active_policy.setter
    def active_policy(self, policy: MemoryApi) -> None:
        _policy().activate_policy(policy)

    def __reduce__(self) -> tuple[object, tuple[str]]:
        # cloudpickle sends a plain module by its name, but not one with a class of its own.
        return import_module, (__name__,)

    memory = property(
        lambda _: _policy().local().memory, doc="The pools of this process's policy, by nickname."
    )
    alpha_pool = property(lambda _: _policy().local().alpha_pool, doc="The default pool.")
    communication = property(
        lambda _: _policy().local().communication, doc="The policy's listeners and links."
    )
    peers = property(lambda _: _policy().get() and _policy().local().peers, doc="The peers, by id.")


class _PublicModules:
    """Finds the modules that exist only in the public LAILA library, such as `laila.data.schema.base`."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> Any:
        if name.split(".")[:2] in (
            ["laila", top] for top in ("basics", "data", "entry", "policy", "runtime")
        ):
            return import_module(".macros.modules", __name__).find_spec(name)
        return None


sys.modules[__name__].__class__ = _Laila

if not hasattr(os, "uname"):
    raise ImportError("laila needs Linux or macOS; on Windows, install it in WSL 2")
sys.meta_path.append(_PublicModules)

# No other distribution has this file. Its package has the same import name, and pip lets both write to one directory.
_LAILA_CORE_FILE = "laila/basics/definitions/cli_capable.py"
if any(os.path.exists(f"{entry or '.'}/{_LAILA_CORE_FILE}") for entry in sys.path):  # noqa: PTH110
    import_module("warnings").warn(
        "laila-core is installed beside laila-kit, and both have the import name laila: this is laila-kit, and "
        "laila-core cannot be used. Run `pip uninstall laila-core laila-kit`, then install only one of them",
        RuntimeWarning,
        stacklevel=2,
    )
