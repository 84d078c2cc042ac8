"""Lends shadow databases to the copies, and removes them at the end."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from functools import partial

from laila.errors import LabError
from laila.finder.races.in_process.agents import KeeperLink, Link, ProcessCopy
from laila.finder.races.in_process.messages import Database, KeeperStarted
from laila.finder.races.shadows.base import Schema
from laila.finder.races.shadows.shadow import DIALECTS, Shadow, new_name

_START_TIMEOUT = 30.0
_MAX_FAILURES = 5
"""How often a kind of shadow is attempted. Another request may connect in another way."""
_NOT_CREATED = "no temporary database could be created"
_Kind = tuple[str, str, int]
"""A protocol, a server, and the checksum of a schema. The workers of xdist share their shadows."""


class NoShadow(LabError):
    """A shadow cannot be created. The message is a clause that says why."""


class Shadows:
    """A thread-safe pool of shadow databases, of which at most `limit` are in use at a time.

    Attributes:
        errors: The reasons why shadows could not be created or removed.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._slots = threading.Semaphore(limit)
        self._lock = threading.Lock()
        self._open: dict[str, Shadow] = {}
        self._idle: dict[Shadow, _Kind] = {}
        self._starting: dict[str, Future[KeeperLink]] = {}
        self._failures = Counter[_Kind]()
        self.errors: dict[str, None] = {}

    def __getitem__(self, name: str) -> Shadow:
        if (shadow := self._open.get(name)) is None:
            raise NoShadow("its shadow database has been removed")
        return shadow

    def welcome(self, link: Link, greeting: KeeperStarted) -> None:
        """Take the link of a keeper, and return when that is no longer needed."""
        keeper = KeeperLink(link, greeting.directory)
        if source := greeting.source:
            shadow = Shadow(keeper, source.protocol, greeting.shadow)
            with self._creating(shadow):
                snapshot = DIALECTS[source.protocol]().snapshot(partial(keeper.query, source.name))
                shadow.create(snapshot.schema)
                shadow.load(snapshot)
                link.call("ready", object)
        else:
            self._starting.pop(greeting.shadow).set_result(keeper)
        link.is_closed.wait()

    @contextmanager
    def lend(self, copy: ProcessCopy, database: Database, schema: Schema) -> Iterator[Shadow]:
        """Yield a shadow with this schema, and then end the copy. After an error, the shadow is not used again."""
        kind = database.protocol, database.server, schema.checksum
        with self._slots:
            shadow = self._take_idle(kind) or self._create(copy, kind, schema)
            try:
                yield shadow
            except BaseException:
                copy.close()
                self.remove(shadow)
                raise
            copy.close()
            with self._lock:
                self._idle[shadow] = kind
                oldest = list(self._idle)[: -self._limit]
                for other in oldest:
                    del self._idle[other]
            for other in oldest:
                self.remove(other)

    def remove_all(self) -> None:
        with self._lock:
            self._idle.clear()
        for shadow in list(self._open.values()):
            self.remove(shadow)

    def _take_idle(self, kind: _Kind) -> Shadow | None:
        with self._lock:
            if shadow := next((shadow for shadow, other in self._idle.items() if other == kind), None):
                del self._idle[shadow]
            return shadow

    def _create(self, copy: ProcessCopy, kind: _Kind, schema: Schema) -> Shadow:
        if self._failures[kind] >= _MAX_FAILURES:
            raise NoShadow(_NOT_CREATED)
        name = new_name()
        started: Future[KeeperLink] = Future()
        self._starting[name] = started
        copy.start_keeper(name)
        try:
            shadow = Shadow(started.result(_START_TIMEOUT), kind[0], name)
            with self._creating(shadow):
                shadow.create(schema)
        except TimeoutError as error:
            raise NoShadow("the process for its shadow database did not start") from error
        except NoShadow:
            self._failures[kind] += 1
            raise
        return shadow

    @contextmanager
    def _creating(self, shadow: Shadow) -> Iterator[None]:
        self._open[shadow.name] = shadow
        try:
            yield
        except LabError as error:
            self.errors[f"the lab needs a temporary database, but {error}"] = None
            self.remove(shadow)
            raise NoShadow(_NOT_CREATED) from error

    def remove(self, shadow: Shadow) -> None:
        if self._open.pop(shadow.name, None):
            try:
                shadow.keeper.close()
            except LabError as error:
                self.errors[f"the temporary database {shadow.name} is left until the next run: {error}"] = (
                    None
                )
