"""Finds out which watched names the members of a store have stored, whoever wrote them (pooling/subscriptions.py).

Each node holds one `wait` request for all watched names, and a replica in this process reports its puts directly. All
members are followed, so the report of the last one in a write's quorum comes when a read is sure to find the write.
A report proves nothing by itself: the watcher reads from a quorum.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from itertools import islice

from laila.errors import BadValue, LailaError, MembershipStale
from laila.futures import Future
from laila.pooling.subscriptions import FEED_TURN, Notifications, Subscriptions
from laila.stores.replicated.members.member_connections import MemberConnections
from laila.stores.replicated.model.replica import PendingRequest, Replica
from laila.stores.replicated.model.versions import Found
from laila.stores.replicated.remote.replica_messages import MAX_NAMES

_LINGER = 2.0
"""Seconds for which a name is followed without a subscriber: a watcher has none while it handles a version."""
_RETRY, _RETRY_OLD_NODE = 0.5, 60.0
"""Seconds before a member is asked again after an error, and if it does not know the request."""


def follow_members(
    members: MemberConnections,
    check_open: Callable[[], None],
    subscriptions: Subscriptions,
    name_of: Callable[[str], str],
) -> Notifications:
    """The feed for subscriptions whose keys are stored under `name_of(key)`. It ends when `check_open` raises."""
    followers: dict[Replica, _Follower] = {}
    wanted_at: dict[str, float] = {}
    keys: dict[str, str] = {}
    """The followed keys, by name."""
    try:
        while True:
            check_open()
            subscriptions.feed_wakeup.clear()
            now = time.monotonic()
            lingering = {key: at for key, at in wanted_at.items() if now - at < _LINGER}
            before, wanted_at = wanted_at, lingering | dict.fromkeys(subscriptions.by_key.copy(), now)
            if before.keys() != wanted_at.keys():
                keys = {name_of(key): key for key in islice(wanted_at, MAX_NAMES)}
            replicas = set(members.replicas.by_id.values())
            for replica in followers.keys() - replicas:
                followers.pop(replica).follow(())
            for replica in replicas - followers.keys():
                followers[replica] = _Follower(replica, members, subscriptions.feed_wakeup)
            written = set().union(*(follower.follow(keys) for follower in followers.values()))
            yield [keys[name] for name in written if name in keys]
            subscriptions.feed_wakeup.wait(FEED_TURN)
    finally:
        for follower in followers.values():
            follower.follow(())


class _Follower:
    """Follows names on one replica without blocking, and sets `wakeup` when there is news."""

    def __init__(self, replica: Replica, members: MemberConnections, wakeup: threading.Event) -> None:
        self._replica, self._members, self._wakeup = replica, members, wakeup
        self._known: dict[str, Found] = {}
        self._subscribers: dict[str, Callable[[], None]] = {}
        self._written = deque[str]()
        self._request: PendingRequest[list[Found] | None] | None = None
        self._retry_at = 0.0

    def follow(self, names: Collection[str]) -> set[str]:
        """Follow exactly these names from now on. Return those that may have been written since the last call."""
        if self._known.keys() != set(names):
            self._replace_names(names)
        try:
            self._ask()
        except MembershipStale as error:
            with contextlib.suppress(LailaError):  # the watchers' reads report it
                self._members.stale(error)
            self._written.extend(names)
        except LailaError as error:
            self._retry_at = time.monotonic() + (_RETRY_OLD_NODE if isinstance(error, BadValue) else _RETRY)
        return {self._written.popleft() for _ in range(len(self._written))}

    def _replace_names(self, names: Collection[str]) -> None:
        request, self._request = self._request, None
        if request is not None:
            request.future.abandon()
        for name in self._known.keys() - names:
            self._replica.subscriptions.remove(name, self._subscribers.pop(name))
        for name in names - self._known.keys():
            self._subscribers[name] = partial(self._stored, name)
            self._replica.subscriptions.add(name, self._subscribers[name])
            self._written.append(name)  # it may have been written since the watcher read it
        self._known = {name: self._known.get(name) for name in names}

    def _stored(self, name: str) -> None:
        self._written.append(name)
        self._wakeup.set()

    def _ask(self) -> None:
        """Take a node's answer if it has come, and send the next request."""
        if self._request is not None and self._request.future.done:
            request, self._request = self._request, None
            if (found := request.result()) is not None:
                before, self._known = self._known, dict(zip(self._known, found, strict=True))
                self._written.extend(name for name in before if before[name] != self._known[name])
        if self._request is None and self._known and time.monotonic() >= self._retry_at:
            self._request = self._replica.begin_wait(self._known, self._members.view.number)
            if self._request is not None:
                self._request.future.add_done_callback(self._answered)
                self._request.future.detach()

    def _answered(self, future: Future) -> None:
        future.status  # noqa: B018  # an error is then not logged as unread if the request is dropped
        self._wakeup.set()
