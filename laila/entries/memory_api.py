"""The verbs, such as `memorize` and `remember`, which work alike on local memory and on a peer's.

A single id, entry or nickname gives a single result in `.data`, and a list gives a list. `remember(entry_ids=x)` gives
a list even for one id, as in the public library. A list of entries is one call with one future.

`update` and `wait_for` block, unlike the other verbs. The user's function must not run in an I/O thread, and a
`wait_for` whose future was dropped would not wait.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress
from typing import TYPE_CHECKING, Any, TypedDict, Unpack, overload

from laila.codec import Encoded
from laila.entries.call_future import CallFuture, CopyFuture, FutureOf, ListingFuture
from laila.entries.pool_operations import copies
from laila.entries.series import Series
from laila.entries.versioned_calls import (
    NOT_GIVEN,
    Default,
    NotGiven,
    Steps,
    VersionedFuture,
    deadline_of,
    run,
    run_async,
    updating,
    waiting,
    watching,
    watching_async,
)
from laila.entries.versioned_operations import (
    FORGET_PREFIX,
    NEXT,
    READ,
    WAIT,
    VersionedRequest,
    check_version,
)
from laila.errors import BadValue, DeadlineExceeded, LailaError, UnsupportedType
from laila.net.futures import Future, collect
from laila.net.wire.messages import (
    EXISTS,
    FORGET,
    KEYS,
    MEMORIZE,
    REMEMBER,
    Opcode,
)
from laila.pools.backend import check_key
from laila.pools.entries import Entry, Kind
from laila.pools.ids import (
    BLUEPRINT,
    EVOLUTION,
    MEMBERS,
    checked_nickname_id,
    resolve_global_id,
    selects,
    split_reference,
)
from laila.pools.listing import check_prefix
from laila.pools.manifest_index import inner_key, list_record, manifest_reference
from laila.pools.prefixes import check_removable
from laila.system.call_log import CallLog
from laila.system.display.prompt import HtmlRepr
from laila.system.runtime.call_trace import CallTrace

if TYPE_CHECKING:
    from laila.pools.base import Pool
    from laila.pools.listing import EntryListing

Ids = str | Entry | Iterable[str | Entry]
Entries = Entry | Iterable[Entry]
_CONSTANT = Kind.CONSTANT  # looking up a member of an enum takes as long as a call


class TargetAliases(TypedDict, total=False):
    """The public library's aliases for `pool` and `policy`, and the source of a copy."""

    dst_pool: Pool | str | None
    pool_id: str | None
    dst_policy: MemoryApi | str | None
    policy_id: str | None
    src_pool: Pool | str | None
    src_policy: MemoryApi | str | None


class TargetBesidePool(TargetAliases, total=False):
    """The rest of a `Target`, for a verb whose first parameter is `pool`."""

    pool_nickname: str | None
    policy: MemoryApi | str | None


class Target(TargetBesidePool, total=False):
    """The pool and the node that a verb works on."""

    pool: Pool | str | None


class MemoryApi(HtmlRepr, ABC):
    """The operations on a memory, in this process or on another node.

    The public library's aliases are accepted too: `dst_pool`, `pool_nickname` and `pool_id` for `pool`, and
    `dst_policy` and `policy_id` for `policy`. An invalid argument raises BadValue immediately, and an unknown `policy`
    raises UnknownPeer. All other errors are raised by the future.
    """

    _call_log: CallLog | None = None
    """Only a connection has one."""

    def memorize(
        self,
        *args: Entries | Ids,
        entries: Entries | Ids | None = None,
        pool: Pool | str | None = None,
        policy: MemoryApi | str | None = None,
        pool_nickname: str | None = None,
        if_absent: bool = False,
        if_version: str | Sequence[str | None] | NotGiven = NOT_GIVEN,
        **others: Unpack[TargetAliases],
    ) -> CallFuture:
        """Store entries in a pool, replacing those with the same ids.

        With `src_pool` or `src_policy`, it takes ids instead and copies those entries from the source; `policy` is then
        a peer of the source. The copy passes through this process and is complete when the call returns. For a
        variable, it copies the versions that you name, by default the latest.

        Example:
            >>> import laila
            >>> ids = laila.memorize([laila.constant("a"), laila.constant("b")]).wait()
            >>> laila.remember(ids).data
            ['a', 'b']

        Args:
            *args: An entry, or a list of entries.
            entries: The same, as a keyword argument.
            pool: The pool's nickname or id, or a local pool object. The default is the pool "alpha".
            policy: The policy or peer to work on, or its id or name. The default is the active one.
            pool_nickname: An alias for `pool`.
            if_absent: Store the entries only if the pool has none with their ids.
            if_version: Store the entry only if the one in the pool still has this `Entry.version`. For a list of
                entries, a list of versions, with None for an entry that must be absent.

        Returns:
            A future whose `.data` is the id, or the list of ids. It may raise UnknownPool, AccessDenied, StorageError,
            LimitExceeded, PeerLost or DeadlineExceeded. With a condition, it raises ConditionFailed if nothing was
            stored because of it, and OutcomeUnknown if the answer was lost. Only a replicated pool takes a condition on
            a manifest or on several entries, which it stores in one transaction. It raises Immutable for a version of
            a variable that does not continue the stored history, and UnsupportedType if an entry would erase stored
            fields that this program's class lacks.
        """
        if if_absent or if_version is not NOT_GIVEN:
            given, plural = _entries(args, entries)
            request = _conditional_write(given, plural, if_absent, if_version)
            place = self._resolve_target(pool, policy, pool_nickname, others)
            replacing = [entry for entry in given if request.conditions[entry.global_id] is not None]
            future = self._start_versioned(request, None, place, _at_risk(replacing))
            future.named = list(request.conditions)
            future.subject = given[0].nickname
            future.plural = plural
            future.count = len(request.conditions)
            return future
        node = self
        store = pool_nickname
        if pool is not None or policy is not None or others:
            if others and (source := self._source(others)):
                wanted = _ids(args, entries, None, None, "memorize", whole=True)
                return _copy(*wanted, source, source[0]._resolve_target(pool, policy, pool_nickname, others))
            node, store = self._resolve_target(pool, policy, pool_nickname, others)
        if (
            len(args) == 1
            and entries is None
            and type(entry := args[0]) is Entry
            and entry.kind is _CONSTANT
            and entry._untraceable is None
        ):
            future = CallFuture(MEMORIZE, [entry.global_id], False)  # the most frequent case
            future.subject = entry.nickname
            return node._start(future, store, (future.ids, [entry.record]))
        given, plural = _entries(args, entries)
        ids = []
        records = []
        for entry in given:
            for key, record in entry._to_store():
                ids.append(key)
                records.append(record)
        future = CallFuture(MEMORIZE, ids, plural)
        future.at_risk = _at_risk(given)
        if given:
            future.subject = given[0].nickname
        if len(ids) != len(given):
            future.named = [entry.global_id for entry in given]
            future.count = len(given)
        return node._start(future, store, (ids, records))

    def remember(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        evolution: int | None = None,
        pool: Pool | str | None = None,
        policy: MemoryApi | str | None = None,
        pool_nickname: str | None = None,
        persist: bool = False,
        versioned: bool = False,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | Entry | None = None,
        **others: Unpack[TargetAliases],
    ) -> CallFuture:
        """Fetch entries from a pool.

        With `src_pool` or `src_policy`, it is the reverse of a copying `memorize`: the entries are copied from `pool`
        and `policy` to that place, and `.data` is their ids.

        Example:
            >>> import laila
            >>> _ = laila.memorize(laila.constant([1, 2], nickname="pair")).wait()
            >>> laila.remember("pair").data
            [1, 2]

        Args:
            *args: An id, nickname or entry, or a list of them. A manifest stands for its entries. A string may end in
                `@evolution=N` or `@creation_timestamp=…` to select a version of a variable.
            entry_ids: The same, as a keyword argument. The result is then always a list.
            nickname: A nickname, or a list of nicknames.
            evolution: The version of a variable to fetch; -1 is the highest.
            pool: The pool's nickname or id, or a local pool object. The default is the pool "alpha".
            policy: The policy or peer to work on, or its id or name. The default is the active one.
            pool_nickname: An alias for `pool`.
            persist: Also store the entries in this process's default pool.
            versioned: Fetch a single entry together with its `version`, for `memorize(…, if_version=…)`.
            prefix: Fetch the list of all entries whose nicknames begin with this, in the order of `keys`. They are
                read in pages, and others may write between two of those.
            limit: With `prefix`, fetch at most this many entries.
            after: With `prefix`, begin after this entry, or after this nickname.

        Returns:
            A future whose `.data` is the payload, or the list of payloads; `.wait()` and `await` give the entries. It
            may raise EntryNotFound, UnknownPool, AccessDenied, Corrupt, PeerLost or DeadlineExceeded.
        """
        if prefix is not None or limit is not None or after is not None:
            is_named = bool(args) or any(one is not None for one in (entry_ids, nickname, evolution))
            _require_only_prefix("remember", prefix, is_named or persist or versioned)
            place = self._resolve_target(pool, policy, pool_nickname, others)
            return self._start_pages(place, prefix, after, limit, values=True)
        if versioned:
            ids, plural = _ids(args, entry_ids, nickname, evolution, "remember", whole=False)
            if plural or persist:
                raise BadValue("versioned=True takes a single id or nickname, and no persist=")
            place = self._resolve_target(pool, policy, pool_nickname, others)
            name = nickname if isinstance(nickname, str) else None
            return self._start_versioned(VersionedRequest(READ, ids[0]), name, place)
        node = self
        store = pool_nickname
        if pool is not None or policy is not None or others:
            if others and (source := self._source(others)):
                wanted = _ids(args, entry_ids, nickname, evolution, "remember", whole=True)
                return _copy(
                    *wanted, source[0]._resolve_target(pool, policy, pool_nickname, others), source, persist
                )
            node, store = self._resolve_target(pool, policy, pool_nickname, others)
        if (
            len(args) == 1
            and type(key := args[0]) is str
            and key
            and entry_ids is nickname is None
            and evolution is None
        ):
            future = CallFuture(REMEMBER, [key], False, persist)  # the most frequent case
            return node._start(future, store, future.ids)
        future = _future(REMEMBER, args, entry_ids, nickname, evolution)
        future.persist = persist
        if isinstance(given := args[0] if args else entry_ids, Entry):
            given._remembered(future)
        return node._start(future, store, future.ids)

    def forget(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        evolution: int | None = None,
        missing_ok: bool = False,
        if_version: str | Sequence[str] | NotGiven = NOT_GIVEN,
        prefix: str | None = None,
        **target: Unpack[Target],
    ) -> CallFuture:
        """Remove entries: a variable with its history, and a manifest with the entries that no other manifest has.

        Example:
            >>> import laila
            >>> _ = laila.memorize(laila.constant("ada", nickname="owner")).wait()
            >>> seen = laila.remember("owner", versioned=True).result
            >>> laila.forget("owner", if_version=seen.version).data
            1

        Args:
            *args: An id, nickname or entry, or a list of them.
            entry_ids: The same, as a keyword argument.
            nickname: A nickname, or a list of nicknames.
            evolution: Remove only this version from a variable's history.
            missing_ok: Ignore entries that do not exist.
            if_version: Remove the entry only if it still has this `Entry.version`. For a list of entries, a list of
                versions.
            prefix: Remove all entries whose nicknames begin with this, which must not be empty. That is done in
                batches, so after an error some may be gone; repeat the call.
            **target: `pool` and `policy`, as for `remember`.

        Returns:
            A future whose `.data` is the number of entries removed. If one is missing and `missing_ok` is false, it
            raises EntryNotFound, and nothing is removed. With a condition, it raises ConditionFailed instead, as it
            does if an entry has another version, and OutcomeUnknown if the answer was lost. Only a replicated pool
            takes a condition on a manifest or on several entries, which it removes in one transaction.
        """
        node, store = self._target(target)
        if prefix is not None:
            from laila.entries.prefix_calls import RemovalFuture  # most programs do not need it

            is_named = bool(args) or any(one is not None for one in (entry_ids, nickname, evolution))
            _require_only_prefix("forget", prefix, is_named or if_version is not NOT_GIVEN)
            check_removable(prefix)
            removal = node._send(store, None, VersionedRequest(FORGET_PREFIX, str(prefix)), RemovalFuture)
            collect(removal)
            return removal
        if not isinstance(if_version, NotGiven):
            request = _conditional_forget(args, entry_ids, nickname, evolution, if_version, missing_ok)
            return self._start_versioned(request, None, (node, store))
        future = _future(FORGET, args, entry_ids, nickname, evolution)
        return node._start(future, store, [future.ids, missing_ok])

    # A string is an iterable of strings too, and the first overload that matches counts.
    @overload
    def exists(  # type: ignore[overload-overlap]
        self, entry: str | Entry, /, *, evolution: int | None = None, **target: Unpack[Target]
    ) -> FutureOf[bool]: ...

    @overload
    def exists(  # type: ignore[overload-overlap]
        self, *, nickname: str, evolution: int | None = None, **target: Unpack[Target]
    ) -> FutureOf[bool]: ...

    @overload
    def exists(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: Iterable[str] | None = None,
        evolution: int | None = None,
        **target: Unpack[Target],
    ) -> FutureOf[list[bool]]: ...

    def exists(
        self,
        *args: Ids,
        entry_ids: Ids | None = None,
        nickname: str | Iterable[str] | None = None,
        evolution: int | None = None,
        **target: Unpack[Target],
    ) -> CallFuture:
        """Check whether entries exist. Entries, `pool` and `policy` are specified as for `remember`.

        Returns:
            A future whose `.data` is a bool, or a list of bools.
        """
        node, store = self._target(target)
        future = _future(EXISTS, args, entry_ids, nickname, evolution)
        return node._start(future, store, future.ids)

    @overload
    def keys(
        self,
        pool: Pool | str | None = None,
        *,
        prefix: str,
        limit: int | None = None,
        after: str | Entry | None = None,
        **target: Unpack[TargetBesidePool],
    ) -> FutureOf[EntryListing]: ...

    @overload
    def keys(
        self,
        pool: Pool | str | None = None,
        *,
        prefix: str | None = None,
        limit: int,
        after: str | Entry | None = None,
        **target: Unpack[TargetBesidePool],
    ) -> FutureOf[EntryListing]: ...

    @overload
    def keys(
        self,
        pool: Pool | str | None = None,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | Entry,
        **target: Unpack[TargetBesidePool],
    ) -> FutureOf[EntryListing]: ...

    @overload
    def keys(
        self,
        pool: Pool | str | None = None,
        *,
        prefix: None = None,
        limit: None = None,
        after: None = None,
        **target: Unpack[TargetBesidePool],
    ) -> FutureOf[list[str]]: ...

    def keys(
        self,
        pool: Pool | str | None = None,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        after: str | Entry | None = None,
        **target: Unpack[TargetBesidePool],
    ) -> CallFuture:
        """List the entries in a pool: only their ids, or with `prefix` also their nicknames, sizes and times.

        Example:
            >>> import laila
            >>> _ = laila.memorize([laila.constant(n, nickname=f"shard-{n}") for n in range(2)]).wait()
            >>> [key.nickname for key in laila.keys(prefix="shard-").data]
            ['shard-0', 'shard-1']

        Args:
            pool: The pool's nickname or id, or a local pool object. The default is the pool "alpha".
            prefix: List the entries whose nicknames begin with this; "" lists all. An entry without a nickname matches
                by its id, unless that is random.
            limit: List at most this many entries. Fewer mean that the listing has ended.
            after: Begin after this key, which is the last of the previous page, or after this nickname.
            **target: `policy`, as for `remember`.

        Returns:
            A future whose `.data` is the sorted list of ids. With `prefix`, `limit` or `after`, each id is a
            `laila.pools.EntryKey`, and the list is sorted by nickname and prints as a table.
        """
        node, store = self._target({"pool": pool, **target})
        if limit is not None or after is not None:
            return self._start_pages(
                (node, store), "" if prefix is None else prefix, after, limit, values=False
            )
        if prefix is None:
            return node._start(CallFuture(KEYS, (), True), store, None)
        check_prefix(prefix)
        future = ListingFuture(KEYS, (), True)
        future.subject = str(prefix)
        return node._start(future, store, future.subject)

    def update(
        self,
        key: str | Entry,
        function: Callable[[Any], Any],
        *,
        default: Any = NOT_GIVEN,
        ttl: float | None = None,
        timeout: float | NotGiven | None = NOT_GIVEN,
        **target: Unpack[Target],
    ) -> Entry:
        """Replace an entry's value with `function(value)`, without losing the write of anyone else. Blocks.

        If another write comes between the read and the write, it pauses and starts again. So `function` may be called
        several times, but at most one of its results is stored.

        Example:
            >>> import laila
            >>> laila.update("visits", lambda count: count + 1, default=0).data
            1

        Args:
            key: An id, a nickname or an entry.
            function: Takes a copy of the current value, and returns the new one. If it raises, nothing is stored.
            default: The value that `function` gets if there is no entry. The result is then stored as a variable
                without a history.
            ttl: The seconds after its last write at which an entry that is created from `default` expires. One that
                exists keeps its own.
            timeout: The seconds after which no further attempt begins: by default 60, and with None no limit. On a
                connection, a number also takes the place of the connection's own timeout in an outage.
            **target: `pool` and `policy`, as for `remember`.

        Returns:
            The entry that was stored, with its `version`.

        Raises:
            EntryNotFound: There is neither an entry nor a `default`.
            ConditionFailed: Other writers won every attempt until the timeout. Nothing was stored.
            OutcomeUnknown: The answer to the write was lost, so it may have taken effect. It was not repeated.
            QuorumLost: Too few replicas answered. The write may have taken effect, and was not repeated.
            Immutable: The entry is a constant with a random id.
            UnsupportedType: The result cannot be encoded, or would lose stored fields that this program's class lacks.
            BadValue: The pool cannot make conditional writes.
        """
        return run(self._updating(key, function, default, ttl, timeout, target))

    async def update_async(
        self,
        key: str | Entry,
        function: Callable[[Any], Any],
        *,
        default: Any = NOT_GIVEN,
        ttl: float | None = None,
        timeout: float | NotGiven | None = NOT_GIVEN,
        **target: Unpack[Target],
    ) -> Entry:
        """Update an entry as `update` does, in asyncio or trio. `function` is not async, and runs in this task."""
        return await run_async(self._updating(key, function, default, ttl, timeout, target))

    def wait_for(
        self,
        key: str | Entry | None = None,
        *,
        nickname: str | None = None,
        after: str | None = None,
        timeout: float | None = None,
        **target: Unpack[Target],
    ) -> Entry:
        """Block until an entry exists, and return it with its `version`. The write wakes the caller.

        Example:
            >>> import threading
            >>> import laila
            >>> threading.Timer(0.01, laila.memorize, [laila.constant(42, nickname="result")]).start()
            >>> laila.wait_for(nickname="result", timeout=30).data
            42

        Args:
            key: An id, a nickname or an entry.
            nickname: A nickname, instead of `key`.
            after: An `Entry.version`. Wait until the entry has another one.
            timeout: How long to wait for the write, in seconds. None waits indefinitely. A read that has begun by then
                is finished.
            **target: `pool` and `policy`, as for `remember`.

        Raises:
            DeadlineExceeded: The timeout expired.
            PeerLost: The link was lost. The other errors of `remember` end the wait too.
            Closed: This policy or the peer was closed.
        """
        entry = run(self._waiting(WAIT, key, nickname, after, timeout, target)(after))
        return _in_time(entry, nickname or key, timeout)

    async def wait_for_async(
        self,
        key: str | Entry | None = None,
        *,
        nickname: str | None = None,
        after: str | None = None,
        timeout: float | None = None,
        **target: Unpack[Target],
    ) -> Entry:
        """Wait for an entry as `wait_for` does, in asyncio or trio. It needs no thread, and can be cancelled."""
        entry = await run_async(self._waiting(WAIT, key, nickname, after, timeout, target)(after))
        return _in_time(entry, nickname or key, timeout)

    def watch(
        self,
        key: str | Entry | None = None,
        *,
        nickname: str | None = None,
        prefix: str | None = None,
        after: str | None = None,
        timeout: float | None = None,
        resync: bool = False,
        values: bool = True,
        **target: Unpack[Target],
    ) -> Iterator[Entry]:
        """Yield an entry as soon as it exists, and then each new version. The iterator raises like `wait_for`.

        With `prefix`, it yields all entries whose nicknames begin with that, and then each change among them: also new
        entries, and for a removal or an expiry an entry whose `removed` is true.

        A replicated pool yields every change in order, including removals. It raises HistoryCompacted if the caller
        falls too far behind. Other pools yield only the last of the versions of an entry that are written while the
        caller is busy, and removals only with `prefix`.

        Example:
            >>> import laila
            >>> _ = laila.memorize(laila.variable(0.1, nickname="rate")).wait()
            >>> [entry.data for entry in laila.watch(nickname="rate", timeout=0.01)]
            [0.1]
            >>> _ = laila.memorize(laila.constant("idle", nickname="workers/ada")).wait()
            >>> workers = laila.watch(prefix="workers/")
            >>> next(workers).nickname
            'workers/ada'
            >>> _ = laila.forget("workers/ada").wait()
            >>> next(workers).removed
            True

        Args:
            key: An id, a nickname or an entry.
            nickname: A nickname, instead of `key`.
            prefix: Instead of one entry, watch those that `keys(prefix=…)` lists, up to 100,000.
            after: The `Entry.version` that was seen last, to continue an earlier watch. With `prefix`, only a
                replicated pool can do that, and others raise HistoryCompacted. If that version is of a transaction
                with several of the entries, they are all yielded again.
            timeout: Stop after this many seconds without a new version. By default the iterator never stops.
            resync: With `prefix`, where the watch would raise HistoryCompacted, as after a restore, yield the entries
                that differ from those it has yielded, and go on. The versions in between are skipped.
            values: With `prefix`, False yields entries that have only `global_id`, `nickname`, `version` and `removed`.
                Nodes then send no values.
            **target: `pool` and `policy`, as for `remember`.
        """
        return watching(self._watching(key, nickname, prefix, after, timeout, resync, values, target), after)

    def watch_async(
        self,
        key: str | Entry | None = None,
        *,
        nickname: str | None = None,
        prefix: str | None = None,
        after: str | None = None,
        timeout: float | None = None,
        resync: bool = False,
        values: bool = True,
        **target: Unpack[Target],
    ) -> AsyncIterator[Entry]:
        """Yield the changes of an entry or a prefix as `watch` does, for `async for` in asyncio or trio."""
        return watching_async(
            self._watching(key, nickname, prefix, after, timeout, resync, values, target), after
        )

    def _updating(
        self,
        key: str | Entry,
        function: Callable[[Any], Any],
        default: Any,
        ttl: float | None,
        timeout: float | NotGiven | None,
        target: Any,
    ) -> Steps[Entry]:
        node, pool = self._target(target)
        if isinstance(key, Entry) and key._members() is not None:
            raise BadValue("a manifest cannot be updated; memorize a new one with if_version=")
        reference = _one_key(key, None, "update")
        node = node._pinned()
        place = id(node), pool if isinstance(pool, str) else id(pool)
        trace = CallTrace()
        send = partial(node._send, pool, None, trace=trace)
        named = key if isinstance(key, Entry) else reference
        steps = updating(send, place, named, function, Default(default, ttl), timeout, trace)
        if node._call_log is None:
            return steps
        nickname = key.nickname if isinstance(key, Entry) else None
        return node._call_log.follow(trace, "update", nickname or reference, steps)

    def _watching(
        self,
        key: str | Entry | None,
        nickname: str | None,
        prefix: str | None,
        after: str | None,
        timeout: float | None,
        resync: bool,
        values: bool,
        target: Any,
    ) -> Callable[[str | None], Steps[Entry | None]]:
        """Check the arguments of a watch, and return its steps like `_waiting`."""
        if resync and (prefix is None or after is not None):
            raise BadValue("resync=True is for a watch with prefix= and without after=")
        if not values and prefix is None:
            raise BadValue("values=False is for a watch with prefix=")
        if prefix is None:
            return self._waiting(NEXT, key, nickname, after, timeout, target)
        from laila.entries.prefix_watch import (  # most programs do not need it
            PrefixFuture,
            PrefixWatcher,
        )

        if key is not None or nickname is not None:
            raise BadValue("watch takes either one entry or prefix=, not both")
        check_prefix(prefix)
        check_key(prefix)
        deadline_of(timeout)
        node, pool = self._target(target)
        send = partial(node._pinned()._send, pool, None, kind=PrefixFuture)
        watcher = PrefixWatcher(send, str(prefix), after, timeout, resync=resync, values=values)
        return lambda _: watcher.next_change()

    def _waiting(
        self,
        do: str,
        key: str | Entry | None,
        nickname: str | None,
        after: str | None,
        timeout: float | None,
        target: Any,
    ) -> Callable[[str | None], Steps[Entry | None]]:
        """Check the arguments, and return the steps of a wait as a function of the version that was seen last."""
        node, pool = self._target(target)
        request = VersionedRequest(do, _one_key(key, nickname, "a wait"), after).checked()
        deadline_of(timeout)
        return partial(
            waiting, partial(node._pinned()._send, pool, nickname), do, request.key, timeout=timeout
        )

    @staticmethod
    def _start_pages(
        place: Location, prefix: object, after: object, limit: object, *, values: bool
    ) -> CallFuture:
        from laila.entries import prefix_calls  # most programs do not need it

        request = prefix_calls.first_request(prefix, after, limit, values=values)
        start = prefix_calls.read_pages if values else prefix_calls.list_pages
        future = start(place[0]._pinned(), place[1], request)
        collect(future)
        return future

    @staticmethod
    def _start_versioned(
        request: VersionedRequest, nickname: str | None, place: Location, at_risk: Sequence[Entry] = ()
    ) -> CallFuture:
        node, pool = place
        future = node._send(pool, nickname, request, at_risk=at_risk)
        collect(future)
        return future

    def _send(
        self,
        pool: Any,
        nickname: str | None,
        request: VersionedRequest,
        kind: Callable[[VersionedRequest, str | None], VersionedFuture] = VersionedFuture,
        at_risk: Sequence[Entry] = (),
        timeout: float | None = None,
        trace: CallTrace | None = None,
    ) -> VersionedFuture:
        """Start a call that no `guarantee` block waits for, since a conflict within `update` is not a failure."""
        if pool is not None and (type(pool) is not str or not pool):
            self._check_pool(pool)
        future = kind(request, nickname)
        future.at_risk = at_risk
        future.timeout = timeout
        future.trace = trace
        try:
            self._call_versioned(future, pool)
        except LailaError as error:
            if not future.done:
                future.reject(error)
        return future

    def _call_series(self, future: CallFuture, pool: Any, steps: Steps[Any]) -> None:
        """Start a call that takes several requests."""
        Series(future, steps).start(self)

    def _pinned(self) -> MemoryApi:
        """The node for a series of calls, which must not follow a change of the active policy."""
        return self

    def _target(self, target: Any) -> Location:
        return self._resolve_target(
            target.pop("pool", None), target.pop("policy", None), target.pop("pool_nickname", None), target
        )

    def _resolve_target(self, pool: Any, policy: Any, pool_nickname: str | None, others: Any) -> Location:
        """The node and the pool that the arguments of a verb name."""
        if others or pool_nickname is not None:
            pool = _only(
                "pool", pool, pool_nickname, others.pop("dst_pool", None), others.pop("pool_id", None)
            )
            policy = _only("policy", policy, others.pop("dst_policy", None), others.pop("policy_id", None))
            if others:
                name = min(others)
                advice = "give it to laila.constant" if name == "nickname" else "it takes pool= and policy="
                raise UnsupportedType(f"this operation has no argument {name}=; {advice}")
        if policy is None:
            return self, pool
        if isinstance(policy, str):
            return self._find_node(policy), pool
        if not isinstance(policy, MemoryApi):
            raise BadValue(
                f"policy= takes a policy or a peer, or its id or name, not {type(policy).__name__}"
            )
        return policy, pool

    def _source(self, others: Any) -> Location | None:
        """The source of a copy; None if the arguments name none."""
        pool = others.pop("src_pool", None)
        policy = others.pop("src_policy", None)
        return None if pool is policy is None else self._resolve_target(pool, policy, None, None)

    def _start(self, future: CallFuture, pool: Any, arguments: Any) -> CallFuture:
        if pool is not None and (type(pool) is not str or not pool):
            self._check_pool(pool)
        collect(future)
        try:
            self._call(future, pool, arguments)
        except LailaError as error:
            if not future.done:
                future.reject(error)
        return future

    @abstractmethod
    def _find_node(self, name: str) -> MemoryApi:
        """The node with this id or name, as seen from here. Raises UnknownPeer."""

    @abstractmethod
    def _check_pool(self, pool: object) -> None:
        """Raise BadValue unless this object, which is not a nickname, can be used as a pool here."""

    @abstractmethod
    def _call(self, future: CallFuture, pool: Any, arguments: Any) -> None:
        """Start the call. Complete the future now or later, or raise the error."""

    @abstractmethod
    def _call_versioned(self, future: VersionedFuture, pool: Any) -> None:
        """Start the future's request, like `_call`."""


Location = tuple[MemoryApi, Any]
"""A node, and a pool there."""


def _copy(
    ids: list[str], plural: bool, source: Location, destination: Location, persist: bool = False
) -> CallFuture:
    manifests = dict.fromkeys(
        split_reference(entry_id)[0] for entry_id in ids if selects(entry_id, BLUEPRINT)
    )
    ids = [entry_id for entry_id in ids if not selects(entry_id, BLUEPRINT)]
    future = CopyFuture(MEMORIZE, ids, plural)
    collect(future)
    try:
        entries = source[0].remember(ids, pool=source[1], persist=persist).result
        items = copies(ids, entries)
        blueprints = dict(zip(ids, entries, strict=True))
        for manifest in manifests:
            leaves = _leaves(blueprints[manifest].data)
            nested = _nested_records(source, leaves)
            items = nested | items | {manifest + MEMBERS: list_record([*leaves, *nested])}
        stored = CallFuture(MEMORIZE, list(items), True)
        destination[0]._start(stored, destination[1], (stored.ids, list(items.values()))).wait()
        future.named = [entry.global_id for entry in entries]
    except LailaError as error:
        future.reject(error)
    else:
        future.resolve(len(ids))
    return future


def _nested_records(source: Location, leaves: list[str]) -> dict[str, Encoded]:
    """Return the records that a copy needs of the manifests among these leaves, at any depth."""
    node, pool = source

    def existing(references: list[str]) -> dict[str, Entry]:
        present = list(compress(references, node.exists(references, pool=pool).data))
        return dict(zip(present, node.remember(present, pool=pool).result, strict=True))

    records: dict[str, Encoded] = {}
    while lists := existing([key for key in map(inner_key, leaves) if key and key not in records]):
        blueprints = existing([leaf for leaf in leaves if inner_key(leaf) in lists])
        leaves = [leaf for blueprint in blueprints.values() for leaf in _leaves(blueprint.data)]
        records |= {key: entry.record for key, entry in lists.items()}
        records |= copies(leaves, node.remember(leaves, pool=pool).result)
    return records


def _entries(args: tuple[Any, ...], entries: Any) -> tuple[list[Entry], bool]:
    """Return the entries in the arguments of `memorize`, and whether its answer is a list."""
    given, plural = _one_or_many(args, entries, "memorize takes an entry, or a list of entries")
    for entry in given:
        if not isinstance(entry, Entry):
            raise _not_an_entry(entry, args[0] if args else entries, given)
    return given, plural


def _at_risk(given: Iterable[Entry]) -> list[Entry]:
    return [part for entry in given for part in entry._at_risk()]


def _conditional_write(
    given: list[Entry], plural: bool, if_absent: bool, if_version: str | Sequence[str | None] | NotGiven
) -> VersionedRequest:
    """Return the request for the arguments of `memorize`."""
    versions: Sequence[Any] = [None] * len(given)
    if not isinstance(if_version, NotGiven):
        if if_absent:
            raise BadValue("give either if_absent= or if_version=, not both")
        if not plural:
            check_version(if_version)
        versions = if_version if plural else [if_version]
    if not isinstance(versions, list | tuple) or not 0 < len({entry.global_id for entry in given}) == len(
        given
    ) == len(versions):
        raise BadValue(
            "a condition on a list needs distinct entries, and if_version= one version or None for each"
        )
    conditions = {entry.global_id: version for entry, version in zip(given, versions, strict=True)}
    return VersionedRequest.write(conditions, [item for entry in given for item in entry._to_store()])


def _conditional_forget(
    args: tuple[Any, ...],
    entry_ids: Any,
    nickname: Any,
    evolution: int | None,
    if_version: str | Sequence[str],
    missing_ok: bool,
) -> VersionedRequest:
    """Return the request for the arguments of `forget`."""
    if evolution is not None:
        raise BadValue("a condition applies to the latest version of an entry; leave out evolution=")
    if nickname is not None and (args or entry_ids is not None):
        raise BadValue("forget takes an id, entry_ids=… or nickname=…, but only one of them")
    given, plural = _one_or_many(args, entry_ids if nickname is None else nickname, "forget takes an id")
    if nickname is not None:
        given = _ids((), None, given, None, "forget", whole=False)[0]
    names = _ids((given,), None, None, None, "forget", whole=False)[0]
    versions: Any = if_version if plural else [if_version]
    are_distinct = len(set(map(resolve_global_id, names))) == len(names)
    if not (names and are_distinct and isinstance(versions, list | tuple) and len(versions) == len(names)):
        raise BadValue("a condition on a list needs distinct entries, and if_version= one version for each")
    references = _ids((given,), None, None, None, "forget", whole=True)[0]
    return VersionedRequest.forget(dict(zip(names, versions, strict=True)), references, bool(missing_ok))


def _require_only_prefix(verb: str, prefix: object, has_others: bool) -> None:
    if prefix is None:
        raise BadValue(f'{verb} takes limit= and after= only with prefix=, which may be ""')
    check_prefix(prefix)
    check_key(str(prefix))
    if has_others:
        raise BadValue(
            f"{verb} takes either prefix= or entries; with a prefix, leave out the options for entries"
        )


def _one_key(key: object, nickname: object, verb: str) -> str:
    if nickname is None and isinstance(key, Entry):
        return key.global_id
    if nickname is None and isinstance(key, str) and key:
        return str(key)
    if key is None and isinstance(nickname, str) and nickname:
        return checked_nickname_id(nickname)
    raise BadValue(f"{verb} takes a single id, nickname or entry")


def _in_time(entry: Entry | None, name: object, timeout: float | None) -> Entry:
    if entry is None:
        raise DeadlineExceeded(
            f"waited {timeout:g} s for a write of {name!r}; check that the writer uses the same pool and node"
        )
    return entry


def _leaves(tree: Any) -> list[str]:
    """The ids in a blueprint."""
    if isinstance(tree, Mapping | list):
        return [
            leaf for part in (tree.values() if isinstance(tree, Mapping) else tree) for leaf in _leaves(part)
        ]
    return [tree] if isinstance(tree, str) else []


def _only(name: str, *aliases: Any) -> Any:
    given = [alias for alias in aliases if alias is not None]
    if len(given) > 1:
        raise BadValue(f"the {name} is named twice; give only {name}=")
    return given[0] if given else None


def _not_an_entry(item: object, value: object, items: list[Any]) -> BadValue:
    if isinstance(value, Mapping) and value and all(isinstance(element, Entry) for element in value.values()):
        return BadValue("memorize takes no dict; give list(entries.values()), or laila.manifest(entries)")
    if isinstance(item, Future):
        return BadValue(
            "memorize takes entries, not a future: give its `.result`, or laila.constant(future.data)"
        )
    wrong = item if any(isinstance(element, Entry) for element in items) else value
    return BadValue(f"memorize takes entries, not {type(wrong).__name__}: wrap it, laila.constant(value)")


def _one_or_many(args: tuple[Any, ...], keyword: Any, usage: str) -> tuple[list[Any], bool]:
    if (len(args) == 1) == (keyword is not None) or len(args) > 1:
        raise BadValue(f"{usage}; several go in one list")
    value = args[0] if args else keyword
    if (
        isinstance(value, Entry | str | bytes)
        or not isinstance(value, Iterable)
        or getattr(value, "ndim", 1) != 1
    ):
        return [value], False
    return list(value), True


def _future(
    op: Opcode, args: tuple[Any, ...], entry_ids: Any, nickname: Any, evolution: int | None
) -> CallFuture:
    if isinstance(nickname, Iterable) and not isinstance(nickname, str):
        nickname = list(nickname)
    future = CallFuture(op, *_ids(args, entry_ids, nickname, evolution, op.name.lower(), whole=op is FORGET))
    if nickname is not None:
        future.named = nickname if future.plural else [nickname]
    return future


def _ids(
    args: tuple[Any, ...], entry_ids: Any, nickname: Any, evolution: int | None, verb: str, *, whole: bool
) -> tuple[list[str], bool]:
    """The references that the arguments of a verb name, and whether its answer is a list.

    With `whole`, each manifest stands for its entries and its blueprint, between two of its `manifest_reference`.
    """
    usage = f"{verb} takes an id, entry_ids=… or nickname=…"
    if nickname is not None and (args or entry_ids is not None):
        raise BadValue(f"{usage}, but only one of them")
    if evolution is not None and type(evolution) is not int:
        raise BadValue(f"evolution= must be a version number, not {evolution!r}")
    given, plural = _one_or_many(args, entry_ids if nickname is None else nickname, usage)
    ids: list[str] = []
    for entry in given:
        if isinstance(entry, Entry) and nickname is None:
            members = entry._members() if whole or (verb == "remember" and not plural) else None
            if members is None:
                ids.append(entry.global_id)
            elif evolution is not None:
                raise BadValue("a manifest has no versions; leave out evolution=")
            else:
                if whole:
                    reference = manifest_reference(entry.global_id, entry.record)
                    members = [reference, *members, entry.global_id, reference]
                ids += members
                plural = True
        elif isinstance(entry, str) and entry:
            ids.append(str(entry) if nickname is None else checked_nickname_id(entry))
        elif isinstance(entry, Future):
            raise BadValue(f"{verb} takes ids, not a future: the `.data` of a memorize is the id")
        else:
            raise BadValue(f"{entry!r} is not a valid {'id' if nickname is None else 'nickname'}; {usage}")
    if evolution is not None:
        ids = [f"{split_reference(entry_id)[0]}{EVOLUTION}{evolution}" for entry_id in ids]
    return ids, plural or entry_ids is not None
