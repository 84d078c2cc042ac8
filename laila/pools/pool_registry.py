"""The table of pools by nickname.

Strategy: the table is never changed in place. A writer copies it under a lock and replaces it. So `pool(nickname)`,
which every request calls, is one dict lookup without a lock, and `pools` is a snapshot that never changes.

The default pool is called "alpha", and is in memory unless another is assigned. Only a stateless node has no such pool.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import ExitStack
from types import MappingProxyType
from typing import NamedTuple

from laila.errors import BadValue, Closed, UnknownPool
from laila.pools.backends.memory import MemoryPool
from laila.pools.base import Pool
from laila.system.display.prompt import Facts, HtmlRepr
from laila.system.name_rules import is_application_name

ALPHA = "alpha"
"""Nickname of the default pool."""
MAX_NICKNAME = 255
"""Longest nickname, in characters."""
_LISTED = 20  # maximum number of nicknames in an error message


class PoolRouter(NamedTuple):
    """Pools by id, and their ids by nickname. The default pool is also called "_memory"."""

    pools: Mapping[str, Pool]
    pools_nicknames: Mapping[str, str]


class PoolRegistry(HtmlRepr):
    """The pools of a node, by nickname. `laila.memory` is the active policy's. Thread-safe.

    Example:
        >>> registry = PoolRegistry()
        >>> registry.extend(pool=MemoryPool(), pool_nickname="scratch") is registry.pool("scratch")
        True
    """

    _unlisted = "find nicknames_of replace_alpha"

    def __init__(self) -> None:
        self._changing = threading.Lock()
        self._pools: dict[str, Pool] = {ALPHA: MemoryPool()}
        self._default: str | None = ALPHA
        self._owned: dict[Pool, None] = {self.alpha_pool: None}
        """The pools to close, including those whose nicknames were taken over by others."""
        self._closed = False

    def pool(self, nickname: str | None = None) -> Pool:
        """Return the pool called `nickname`; the default pool for None. Raises UnknownPool, which lists the pools."""
        try:
            return self._pools[(self._default or ALPHA) if nickname is None else nickname]
        except KeyError, TypeError:
            raise self._unknown(nickname) from None

    def find(self, name: str | None) -> tuple[str, Pool]:
        """Return a nickname and the pool for a nickname or a pool's id. Raises UnknownPool.

        `NICKNAME/APPLICATION` gives that nickname, to which access rules apply, and the application's pool.
        """
        pools = self._pools
        nickname = name or self._default or ALPHA
        if nickname in pools:
            return nickname, pools[nickname]
        for nickname, pool in pools.items():
            if pool.global_id == name:
                return nickname, pool
        nickname, _, application = (name or "").rpartition("/")
        if nickname in pools and is_application_name(application):
            return nickname, pools[nickname].application(application)
        raise self._unknown(name)

    def nicknames_of(self, nickname: str) -> tuple[str, ...]:
        """Return all nicknames of the pool that has this one, or else only this one."""
        pools = self._pools
        if (pool := pools.get(nickname)) is None:
            return (nickname,)
        return tuple(name for name, other in pools.items() if other is pool)

    def replace_alpha(self, default: str | None) -> None:
        """Give up the pool "alpha". Calls that name no pool get the one called `default`, or with None an error."""
        with self._changing:
            self._default = default
            self._pools = {name: pool for name, pool in self._pools.items() if name != ALPHA}

    def extend(
        self, pool: Pool, pool_nickname: str | None = None, *, replace: bool = False, own: bool = True
    ) -> Pool:
        """Register a pool and return it.

        Args:
            pool: The pool.
            pool_nickname: The name to register it under. The default is the pool's own `nickname`, or else its id.
            replace: Take the nickname over if it belongs to another pool.
            own: Close the pool when the registry closes. Pass False for a pool that several registries share.

        Raises:
            BadValue: The nickname is invalid, or belongs to another pool and `replace` is false.
        """
        if not isinstance(pool, Pool):
            raise BadValue(f"pool must be a pool such as MemoryPool(), not {type(pool).__name__}")
        nickname = _checked((pool.nickname or pool.global_id) if pool_nickname is None else pool_nickname)
        with self._changing:
            if self._closed:
                raise Closed("this memory was closed; no pool can be added")
            known = self._pools.get(nickname)
            if known is not None and known is not pool and not replace:
                raise BadValue(
                    f"the nickname {nickname!r} already refers to {known!r}; choose another, or pass replace=True"
                )
            self._pools = {**self._pools, nickname: pool}
            if own:
                self._owned[pool] = None
        return pool

    def remove(self, nickname: str) -> Pool:
        """Remove the nickname and return its pool, still open. The caller closes it if it has no other nickname.

        Raises UnknownPool, and BadValue for "alpha": there is always a default pool.
        """
        if nickname == ALPHA:
            raise BadValue('the pool "alpha" is the default and cannot be removed; assign alpha_pool instead')
        with self._changing:
            pool = self.pool(nickname)
            self._pools = {name: other for name, other in self._pools.items() if name != nickname}
            if pool not in self._pools.values():
                self._owned.pop(pool, None)
        return pool

    @property
    def pools(self) -> Mapping[str, Pool]:
        """A snapshot of the pools, by nickname."""
        return MappingProxyType(self._pools)

    @property
    def pool_router(self) -> PoolRouter:
        """A snapshot of the pools, in the public library's format."""
        pools = {**self._pools, "_memory": self._pools.get("_memory", self.alpha_pool)}
        return PoolRouter(
            MappingProxyType({pool.global_id: pool for pool in pools.values()}),
            MappingProxyType({nickname: pool.global_id for nickname, pool in pools.items()}),
        )

    @property
    def alpha_pool(self) -> Pool:
        """The default pool. Assign another to replace it; the previous one stays open until `close()`."""
        return self.pool()

    @alpha_pool.setter
    def alpha_pool(self, pool: Pool) -> None:
        self.extend(pool, ALPHA, replace=True)

    def close(self) -> None:
        """Close every owned pool, even if some raise an error. It is safe to call this again."""
        with self._changing:
            self._closed = True
        with ExitStack() as stack:
            for pool in list(self._owned):
                stack.callback(pool.close)

    def _unknown(self, nickname: object) -> UnknownPool:
        from difflib import get_close_matches  # imported here, because only an unknown nickname needs it

        names = sorted(self._pools)
        if nickname in (None, "", ALPHA):
            return UnknownPool(
                f"this stateless node has no pool {ALPHA!r}, which a restart would empty; name one of its pools "
                f"({', '.join(names[:_LISTED])}), or add {ALPHA}=memory to its settings"
            )
        close = get_close_matches(nickname, names, n=3) if isinstance(nickname, str) else []
        listed = close + [name for name in names if name not in close]
        more = f" and {len(listed) - _LISTED} more" if len(listed) > _LISTED else ""
        hint = f"; did you mean {close[0]!r}?" if close else "."
        return UnknownPool(
            f"no pool is called {nickname!r}{hint} Pools here: {', '.join(listed[:_LISTED])}{more}"
        )

    def _tables(self) -> dict[str, list[Facts]]:
        return {"pools": [{"nickname": name, **pool._facts()} for name, pool in self._pools.items()]}

    __repr__ = HtmlRepr._as_table


def _checked(nickname: str) -> str:
    if not isinstance(nickname, str):
        raise BadValue(f"a pool's nickname must be a str, not {type(nickname).__name__}")
    if not 0 < len(nickname) <= MAX_NICKNAME or not nickname.isprintable() or nickname == "*":
        raise BadValue(
            f"{nickname[:80]!r} cannot be a pool's nickname: it takes 1 to {MAX_NICKNAME} printable "
            'characters, and "*" means all pools'
        )
    return nickname
