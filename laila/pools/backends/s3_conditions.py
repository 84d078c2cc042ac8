"""Finds out which conditions an S3 server keeps, before a pool relies on them.

A server may ignore `If-Match` and answer 200. So the probe writes a temporary object, and then replaces it on a wrong
ETag, which must fail. Another server checks the condition and writes in two steps, and fails only when requests
overlap. So each condition that has passed is tried again in races (s3_races.py). Uploads in parts and deletions are
other code in a server, and are probed separately, when the pool first needs them.
"""

from __future__ import annotations

import contextlib
import functools
import operator
import secrets
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from laila.errors import StorageError
from laila.pools.backends import s3_errors, s3_races
from laila.pools.backends.s3_listing import listing
from laila.pools.backends.s3_objects import S3Objects, each, is_large
from laila.pools.backends.server import ServerBackend
from laila.pools.expiry import recent_time

PROBE_LIFETIME = 3600.0
"""Seconds after which a temporary object counts as abandoned."""
RACERS = 3
MIN_PATIENCE = 0.2
"""The fewest seconds for which a request in a race waits for the others."""

_UNKNOWN = ("NotImplemented", "501")
_PROBE_PREFIX = "temporary-"
_PROBE_SUFFIX = ".probe"
_PATIENCE_FACTOR = 5
"""A request in a race waits for the others this many times as long as a write takes."""


@dataclass(frozen=True, slots=True)
class Conditions:
    """The conditions that a server supports.

    `creates`: it supports `If-None-Match`; `form`: its ETag format in `If-Match`, "" when it ignores that; `exact`:
    `If-Match` also fails when there is no object.
    """

    creates: bool = False
    form: str = ""
    exact: bool = False


@dataclass(frozen=True, slots=True)
class _Race:
    """The requests on one temporary object, with and without their common condition."""

    put: s3_races.Request
    put_if: s3_races.Request
    delete: s3_races.Request
    delete_if: s3_races.Request
    patience: float


class ConditionProbe:
    """Tests a server once for each kind of request, with temporary objects whose names begin with `prefix`."""

    def __init__(self, backend: ServerBackend, objects: S3Objects, prefix: str) -> None:
        self._backend = backend
        self._objects = objects
        self._prefix = prefix
        self._probing = threading.Lock()
        self._supported: dict[bool, Conditions] = {}
        """The conditions that the server supports, by whether objects are uploaded in parts."""
        self._conditional_deletes: bool | None = None
        self._write_seconds = 0.0
        """How long a write of the latest probe took."""

    def supported(self, pieces: Sequence[bytes | memoryview]) -> Conditions:
        """Return the conditions that this server supports for objects of this size.

        Tested once, with temporary objects.
        """
        large = is_large(pieces)
        with self._probing:
            for parts in (False, True)[: 1 + large]:
                if parts in self._supported:
                    continue
                if not parts:
                    self._require_listings()
                try:
                    supported = self._probe_races(self.probe_one_by_one(parts), large=parts)
                except StorageError as error:
                    if error.reason not in _UNKNOWN:
                        raise
                    supported = Conditions()
                if parts and not self._supported[False].creates:
                    # Swift refuses the second upload, but not one at the same moment.
                    supported = Conditions()
                self._supported[parts] = supported
            return self._supported[large]

    def deletes_conditionally(self, form: str) -> bool:
        """Whether the server honours `If-Match` in a DELETE. Tested once, with a temporary object."""
        with self._probing:
            if self._conditional_deletes is None:
                name = self._probe_name()
                with self._objects.translate_errors("delete"):
                    tag = self._objects.put(name, [b"probe"], {})
                    try:
                        refused = not self._objects.delete(name, {"IfMatch": form.format("0" * 32)})
                        self._conditional_deletes = (
                            refused
                            and self._objects.delete(name, {"IfMatch": form.format(tag)})
                            and self._deletes_atomically(form)
                        )
                    except StorageError:  # the server, or an old botocore, does not know the header
                        self._conditional_deletes = False
                    self._objects.client().delete_object(Bucket=self._objects.bucket, Key=name)
            return self._conditional_deletes

    def leave_to_parent(self) -> None:
        """Forget a probe that a thread of the parent was running at a fork."""
        self._probing = threading.Lock()

    def _require_listings(self) -> None:
        """Refuse a bucket that lists only whole directories, as AWS's directory buckets do."""
        from botocore.exceptions import ClientError

        start = self._prefix + _PROBE_PREFIX
        with self._objects.translate_errors("list"):
            try:
                self._objects.client().list_objects_v2(
                    Bucket=self._objects.bucket, Prefix=start, StartAfter=start, MaxKeys=1
                )
            except ClientError as error:  # a user who may not list can still swap
                if s3_errors.is_not_offered(error):
                    advice = "it must list names by any prefix and in order, so use a general purpose bucket"
                    raise self._backend.request_error("use", error, "EINVAL", advice) from None

    def probe_one_by_one(self, large: bool) -> Conditions:
        """Return the conditions that hold while no requests overlap."""
        name = self._probe_name()
        with self._removed_after_errors(name):
            return self._try_conditions(name, large)

    @contextlib.contextmanager
    def _removed_after_errors(self, name: str) -> Iterator[None]:
        try:
            yield
        except StorageError as error:
            if error.reason not in ("ECONNREFUSED", "ETIMEDOUT"):
                with contextlib.suppress(StorageError):  # a later probe removes it
                    self._objects.delete(name, {})
            raise

    def _try_conditions(self, name: str, large: bool) -> Conditions:
        place = {"Bucket": self._objects.bucket, "Key": name}

        def put(**condition: str) -> bool:
            upload = functools.partial(self._objects.upload, place["Key"], [b"probe"], condition, large=large)
            return self._objects.change("swap", upload, condition) is not None

        began = self._backend.clock.now()
        creates = put(IfNoneMatch="*") and not put(IfNoneMatch="*")
        self._write_seconds = (self._backend.clock.now() - began) / 2
        with self._objects.translate_errors("swap", absent_is_none=True):
            tag = self._objects.client().get_object(**place)["ETag"].strip('"')
            forms = [form for form in ('"{}"', "{}") if put(IfMatch=form.format(tag))]
            enforced = bool(forms) and not put(IfMatch=forms[0].format("0" * 32))
            self._objects.client().delete_object(**place)
            if not enforced:
                return Conditions(creates)
            if recreated := put(IfMatch=forms[0].format(tag)):
                self._objects.client().delete_object(**place)
            return Conditions(creates, forms[0], exact=not recreated)
        return Conditions()

    def _probe_races(self, supported: Conditions, *, large: bool) -> Conditions:
        """Return those of the conditions that also hold when requests overlap."""
        if supported == Conditions():
            return supported
        with contextlib.suppress(StorageError):  # a user who may not list can still swap
            self._remove_abandoned_probes()
        races: list[Callable[[], bool]] = []
        if supported.creates:
            races.append(functools.partial(self._has_one_winner, "", large=large))
        if supported.form:
            races.append(functools.partial(self._has_one_winner, supported.form, large=large))
        if not large:  # the request that completes an upload in parts has no body that could wait
            if supported.creates:
                races.append(functools.partial(self._notices_overtaking, ""))
            if supported.form:
                races.append(functools.partial(self._notices_overtaking, supported.form))
            if supported.exact:
                races.append(functools.partial(self._notices_overtaking, supported.form, by_delete=True))
        return supported if all(each(operator.call, races)) else Conditions()

    def _has_one_winner(self, form: str, *, large: bool) -> bool:
        race = self._new_race(form, large=large)
        return s3_races.has_one_winner([race.put_if] * RACERS, race.patience, race.delete)

    def _notices_overtaking(self, form: str, *, by_delete: bool = False) -> bool:
        race = self._new_race(form)
        change = race.delete if by_delete else race.put
        has_survived = s3_races.survives_overtaking(race.put_if, change, race.patience)
        race.delete()
        return not has_survived

    def _deletes_atomically(self, form: str) -> bool:
        race = self._new_race(form)
        return s3_races.has_one_winner([race.put_if, race.delete_if], race.patience, race.delete)

    def _new_race(self, form: str, *, large: bool = False) -> _Race:
        """Prepare a race to replace a temporary object on an `If-Match` of this form, or with "" to create it."""
        name = self._probe_name()

        def put(condition: dict[str, str]) -> str | None:
            body = secrets.token_bytes(16)  # an equal object would keep the ETag
            with self._removed_after_errors(name):
                return self._objects.change(
                    "swap", lambda: self._objects.upload(name, [body], condition, large=large), condition
                )

        condition = {"IfMatch": form.format(put({}))} if form else {"IfNoneMatch": "*"}
        return _Race(
            put=lambda: put({}) is not None,
            put_if=lambda: put(condition) is not None,
            delete=lambda: self._objects.delete(name, {}),
            delete_if=lambda: self._objects.delete(name, condition),
            patience=min(
                max(MIN_PATIENCE, _PATIENCE_FACTOR * self._write_seconds), self._backend.timeout / 4
            ),
        )

    def _probe_name(self) -> str:
        return f"{self._prefix}{_PROBE_PREFIX}{secrets.token_hex(8)}{_PROBE_SUFFIX}"

    def _remove_abandoned_probes(self) -> None:
        """Remove the temporary objects of programs that ended during their probe."""
        with self._objects.translate_errors("list"):
            client = self._objects.client()
            objects = listing(client, self._objects.bucket, self._prefix + _PROBE_PREFIX)
            old = (
                listed
                for listed in objects
                if listed["Key"].endswith(_PROBE_SUFFIX)
                and listed["LastModified"].timestamp() < recent_time(self._backend.clock) - PROBE_LIFETIME
            )
            names = [listed["Key"] for listed in self._objects.confirmed(old)]
        each(lambda name: self._objects.delete(name, {}), names)
