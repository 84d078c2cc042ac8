"""Tells many watchers of prefixes which of them a write concerns, with one long poll for all.

A server has a watch for each of its 1,000 users, and one of them writes `user-7/cart`. The feed's poll ends, it asks
for the labels that have changed, and wakes the watcher of `user-7/` alone. The leader has one poll to look after, and
the other 999 read nothing.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator

from laila.replication import timeouts
from laila.replication.client import Client
from laila.replication.protocol import ANY, MAX_WATCH_LAG, AwaitLabels, LabelChanges
from laila.system.runtime.subscriptions import Notifications

MAX_PREFIX_POLLS = 16
"""With this many polls waiting, a watcher of a prefix uses the feed. The leader tests each poll after every write."""


def subscription_key(start: bytes) -> str:
    """Return the key under which the watcher of the labels that begin with `start` subscribes."""
    return start.decode("latin-1")


def follow_labels(client: Client, start: bytes, end: bytes, prefixes: Collection[str]) -> Notifications:
    """A `Feed` for the labels from `start` up to before `end`. After an error, `Subscriptions` opens it again."""
    since = client.revision()
    all_woken_at = since
    yield prefixes
    while True:
        client.request(AwaitLabels(ANY, start, end, since, timeouts.LONG_POLL), allowance=timeouts.LONG_POLL)
        answer = client.label_changes(LabelChanges(ANY, start, end, since, since + 1, b"", False))
        revision, changes, has_more = answer or (0, [], True)
        since = client.revision() if has_more else revision
        # Too much has changed to name it, or a watcher that never read would fall behind the history.
        if has_more or since > all_woken_at + MAX_WATCH_LAG:
            all_woken_at = since
            yield prefixes
        else:
            yield _matching({subscription_key(change.label) for change in changes}, prefixes)
        time.sleep(timeouts.TICK / 10)  # a stream of writes is fetched in batches


def _matching(labels: set[str], prefixes: Collection[str]) -> Iterator[str]:
    """Yield the prefixes of these labels that have a subscriber."""
    for label in labels:
        yield from (label[:length] for length in range(1, len(label) + 1) if label[:length] in prefixes)
