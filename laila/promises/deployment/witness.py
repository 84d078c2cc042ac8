"""Uses all places of a deployment, and remembers what they have acknowledged."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, NoReturn, Protocol

from laila.lab.drivers.client_connection import OperationResult
from laila.lab.drivers.deployment import Entrance
from laila.lab.run.client import ProgramClient
from laila.lab.run.steps import CheckFailed
from laila.promises.deployment.places import LOCKS, STORE, Place, User
from laila.promises.deployment.stand_ins import LOCKING
from laila.system.runtime.concurrency import in_parallel

_BUSY = "RequestRefused"


class Clients(Protocol):
    """The programs through which a witness works. `LailaSession` has them."""

    @property
    def clients(self) -> Mapping[str, ProgramClient]: ...

    @property
    def key_prefix(self) -> str: ...

    def application(self, entrance: Entrance) -> ProgramClient: ...

    def op(self, client: ProgramClient, op: str, **fields: Any) -> OperationResult: ...


@dataclass(frozen=True, slots=True)
class _Hold:
    user: User
    program: ProgramClient
    key: str
    token: int


@dataclass(slots=True, eq=False)
class _Record:
    """What is known about one place."""

    place: Place
    values: dict[str, str] = field(default_factory=dict)
    readers: list[User] = field(default_factory=list)
    """The users that are not meant to write."""
    hold: _Hold | None = None

    @property
    def writers(self) -> list[User]:
        return [user for user in self.place.users if user not in self.readers]


class Witness:
    """Its methods raise CheckFailed. `when` ends their messages, as in ` after a reboot`."""

    def __init__(self, session: Clients, places: Iterable[Place]) -> None:
        self._session = session
        self._records = [_Record(place) for place in places]
        self._numbers = itertools.count()

    def use(self, when: str = "") -> None:
        """Let all users of each place write, read each other's values, and take turns at a lock."""
        self._for_each(lambda record: self._use(record, when))

    def refill_own_pools(self) -> None:
        """Forget what the nodes' own pools have acknowledged, and write new values there."""
        for record in self._records:
            if record.place.is_on_one_node:
                record.values.clear()
                self._use(record, " after the loss of volumes")

    def use_real_directories(self, when: str) -> None:
        """Like `use`, on other files than the copy's own. Applications must be able to use those that exist."""

        def use(record: _Record) -> None:
            fresh = _Record(record.place, readers=record.readers)
            for user in (user for user in fresh.writers if user.variable):
                outcome = self._op(user, "closed_at", path=user.own_directory)
                if path := outcome.result["path"] if outcome.ok else f"its directory: {outcome}":
                    _fail(f"{when.strip()}, the user of {user.title} may not use {path}", promise=LOCKING)
            self._use(fresh, when)

        directories = [record for record in self._records if record.place.is_directory]
        in_parallel(use, directories, wait_on_interrupt=False)

    @contextmanager
    def across(
        self, event: str, stopped: Collection[str], suspects: Callable[[Place], str]
    ) -> Iterator[None]:
        """Hold a lock in each place during an event that stops these nodes, and then look for all that was written.

        `suspects` names what may have changed a place.
        """
        self._for_each(lambda record: self._hold(record, stopped))
        yield

        def judge(record: _Record) -> None:
            when = f" after {event}"
            self._require_kept(record, when, suspects(record.place))
            self._judge_hold(record, when, suspects(record.place))
            self._use(record, when)

        self._for_each(judge)

    def _for_each(self, work: Callable[[_Record], None]) -> None:
        in_parallel(work, self._records, wait_on_interrupt=False)

    def _new_key(self) -> str:
        return f"{self._session.key_prefix}life-{next(self._numbers)}"

    def _program(self, user: User) -> ProgramClient:
        session = self._session
        return (
            session.clients[user.origin] if isinstance(user.origin, str) else session.application(user.origin)
        )

    def _op(self, user: User, op: str, **fields: Any) -> OperationResult:
        way: dict[str, Any] = {
            "address": user.address,
            "credential": user.credential,
            "is_guarded": bool(user.variable),
        }
        return self._session.op(self._program(user), op, **way, **fields)

    # -- values

    def _use(self, record: _Record, when: str) -> None:
        if record.place.has_values:
            self._exchange_values(record, when)
        if record.place.has_locks:
            writers = record.writers
            for holder, rival in zip(writers, writers[1:] + writers[:1], strict=True):
                self._take_turns(record.place, holder, rival, when)

    def _exchange_values(self, record: _Record, when: str) -> None:
        place = record.place
        authors = {}
        for user in record.writers:
            key = self._new_key()
            outcome = self._op(user, "put_at", key=key, value=user.title)
            if outcome.ok:
                authors[key] = user.title
            elif _is_read_only(outcome) and user.variable != LOCKS and not isinstance(user.origin, str):
                record.readers.append(user)
            else:
                _fail(f"{user.title} cannot write to {place.title}{when}: {outcome}", promise=place.promise)
        for user in place.users:
            if unseen := self._missing(record, user, authors, when):
                _fail(
                    f"{user.title} does not see what {authors[unseen[0]]} has written to {place.title}{when}; "
                    f"{'mount the same volume in both' if place.is_directory else 'name a pool that the nodes share'}",
                    promise=place.promise,
                )
        if place.lasts:
            record.values |= authors

    def _require_kept(self, record: _Record, when: str, suspects: str) -> None:
        place = record.place
        for user in place.users if record.values else ():
            if self._missing(record, user, record.values, when):
                _fail(
                    f"an acknowledged write is gone{when}: {user.title} does not find it in {place.title}; the storage "
                    f"is not persistent, or {suspects} removes data from it",
                    promise=place.promise,
                )

    def _missing(self, record: _Record, user: User, values: dict[str, str], when: str) -> list[str]:
        outcome = self._op(user, "get_at", keys=list(values) or [self._new_key()])
        if outcome.error == "AccessDenied" and user.variable not in ("", STORE, LOCKS):
            return []  # the application may have another credential for this address
        if not outcome.ok:
            place = record.place
            _fail(f"{user.title} cannot read {place.title}{when}: {outcome}", promise=place.promise)
        return [key for key, value in values.items() if outcome.result["values"].get(key) != value]

    # -- locks

    def _take_turns(self, place: Place, holder: User, rival: User, when: str) -> None:
        hold = self._acquire(place, holder, when)
        outcome = self._try(place, rival, hold.key, when)
        self._session.op(hold.program, "let_go", key=hold.key)
        if outcome.ok:
            _fail(
                f"{rival.title} got a lock that {holder.title} held in {place.title}{when}; mount the same "
                "volume in both",
                promise=LOCKING,
            )
        if not self._try(place, rival, hold.key, when).ok:
            _fail(
                f"{rival.title} cannot take a lock that {holder.title} has released in {place.title}{when}",
                promise=LOCKING,
            )

    def _acquire(self, place: Place, user: User, when: str) -> _Hold:
        key = self._new_key()
        outcome = self._op(user, "hold_at", key=key)
        if not outcome.ok:
            _fail(f"{user.title} cannot take a lock in {place.title}{when}: {outcome}", promise=LOCKING)
        return _Hold(user, self._program(user), key, outcome.result["token"])

    def _try(self, place: Place, user: User, key: str, when: str) -> OperationResult:
        outcome = self._op(user, "try_at", key=key)
        if not outcome.ok and outcome.error != _BUSY:
            _fail(f"{user.title} cannot try a lock in {place.title}{when}: {outcome}", promise=LOCKING)
        return outcome

    def _hold(self, record: _Record, stopped: Collection[str]) -> None:
        record.hold = None
        if record.place.has_locks and record.writers:
            survivors = [user for user in record.writers if user.origin not in list(stopped)]
            record.hold = self._acquire(record.place, (survivors or record.writers)[0], "")

    def _judge_hold(self, record: _Record, when: str, suspects: str) -> None:
        if (hold := record.hold) is None:
            return
        place = record.place
        rival = next((user for user in record.writers if user != hold.user), hold.user)
        outcome = self._try(place, rival, hold.key, when)
        end = self._session.op(hold.program, "let_go", key=hold.key)
        # The holder of a lease that is told of its loss stops. One that has a file cannot be told in time.
        if outcome.ok and end.ok and (place.is_directory or not end.result["loss"]):
            _fail(
                f"{rival.title} got a lock that {hold.user.title} still held in {place.title}{when}: {suspects} "
                "removes locks; lock files are never stale, so leave them",
                promise=LOCKING,
            )
        if outcome.ok and place.lasts and outcome.result["token"] <= hold.token:
            _fail(
                f"the token of a lock in {place.title} did not rise{when}: {suspects} removes locks; lock files are "
                "never stale, so leave them",
                promise=LOCKING,
            )


def _fail(message: str, *, promise: str) -> NoReturn:
    raise CheckFailed(message, promise=promise)


def _is_read_only(outcome: OperationResult) -> bool:
    return outcome.error == "AccessDenied" or outcome.reason == "EROFS"
