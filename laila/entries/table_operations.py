"""The calls on a pool's `Table`, as requests to the built-in service `TABLE_SERVICE`. Values travel as buffers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from laila.codec import Buffer
from laila.coordination.table import ANY_VERSION
from laila.entries.repeated_read import RepeatedRead
from laila.errors import AccessDenied, InvalidRequest, LailaError
from laila.net.long_poll import MAX_HOLD
from laila.net.stats import CallKind
from laila.net.wire.messages import ServiceAnswer, refuse_unknown_fields
from laila.pools.ids import is_entry, split_application_entry
from laila.system.name_rules import is_application_name

if TYPE_CHECKING:
    from laila.coordination.table import DirectTable, Table
    from laila.entries.keyed_executor import KeyedExecutor
    from laila.pools.base import Pool

TABLE_SERVICE = "laila/table"
MAX_KEYS = 4096
"""The most keys in one request."""
MAX_FIELD = 1024
"""The longest key, version or summary."""
MAX_OTHER_NODES = 8
"""The most nodes in a `PoolOffer`. Its client keeps a link to each."""
_WRITES = ("put", "delete")
_READS = frozenset(("get", "summary", "summaries", "status_bytes", "sized", "names", "names_from"))
OPERATIONS = {
    "offer": 0,
    "info": 0,
    "stored_info": 0,
    "time": 0,
    "entry_owners": 0,
    "application_names": 0,
    "survey": 1,
    "locks": 0,
    "names": 1,
    "names_from": 1,
    "sized": None,
    "applications": 1,
    "summary": 1,
    "put": 1,
    "delete": 1,
    "wait": 1,
    "get": None,
    "summaries": None,
    "status_bytes": None,
}
"""How many keys each operation takes. None means up to `MAX_KEYS`."""


class PoolOffer(NamedTuple):
    """The answer to "offer": what a node tells a client about one of its pools.

    Attributes:
        is_per_node: See `Pool.is_per_node`.
        has_peers: Whether the node is one of several.
        is_replicated: Whether the pool is on replicas.
        replica: The name of those, if the access rules let the client use them directly; otherwise "".
        other_nodes: The ids and addresses of peers that may serve the same pool.
    """

    is_per_node: bool
    has_peers: bool
    is_replicated: bool
    replica: str
    other_nodes: list[tuple[str, str]]


class TableRequest(NamedTuple):
    """One call. For "names" and "applications", the only key is the space; for "survey", an application or none."""

    do: str
    pool: str
    keys: Sequence[str] = ()
    version: str | None = None
    summary: bytes = b""
    limit: int | None = None
    seconds: float = 0.0
    calls: Sequence[Any] = ()
    """For "locks": the calls as plain data (lock_operations.py)."""
    several_nodes: bool = False
    """Whether the client may make the same calls at other nodes."""
    patient: bool = False
    """For "wait": as in `Table.wait`."""

    def to_wire(self) -> dict[str, Any]:
        """Return the fields that do not have their defaults, so that an older node need not know the others."""
        fields = self._asdict() | {"keys": list(self.keys), "calls": list(self.calls)}
        return {
            name: value for name, value in fields.items() if name not in _DEFAULTS or value != _DEFAULTS[name]
        }

    @classmethod
    def from_wire(cls, fields: Any, buffers: Sequence[Buffer]) -> TableRequest:
        """Return a peer's request. Raises InvalidRequest."""
        refuse_unknown_fields(TABLE_SERVICE, fields, _FIELDS)
        match _DEFAULTS | fields if type(fields) is dict else None:
            case {
                "do": str(do),
                "pool": str(pool),
                "keys": list(keys),
                "version": None | str() as version,
                "summary": bytes(summary),
                "limit": None | int() as limit,
                "seconds": float(seconds),
                "calls": list(calls),
                "several_nodes": bool(several_nodes),
                "patient": bool(patient),
            } if (
                do in OPERATIONS
                and OPERATIONS[do] in (None, len(keys))
                and len(keys) <= MAX_KEYS
                and all(type(key) is str for key in keys)
                and max(map(len, (pool, version or "", summary, *keys))) <= MAX_FIELD
                and len(buffers) <= (do == "put")
                and 0 <= (limit or 0) <= MAX_KEYS
                and seconds >= 0
                and (do == "locks" or not calls)
            ):
                seconds = min(seconds, MAX_HOLD)
                return cls(do, pool, keys, version, summary, limit, seconds, calls, several_nodes, patient)
        raise InvalidRequest.to(
            f"the service {TABLE_SERVICE}", "its operation is unknown, or its fields do not fit that"
        )

    @property
    def writes(self) -> bool:
        return self.do in _WRITES

    @property
    def kind(self) -> CallKind | None:
        """What it counts as in the latency metric. None for waits, for surveys, and for questions about the pool."""
        if self.writes:
            return CallKind.WRITE if self.version == ANY_VERSION else CallKind.TRANSACTION
        if self.do == "locks":
            return CallKind.LOCK
        return CallKind.READ if self.do in _READS else None

    @property
    def identifies_pool(self) -> bool:
        """Whether it asks only which pool this is, and nothing about its content."""
        return self.do in ("offer", "info", "stored_info")

    def answer(self, pool: Pool, buffers: Sequence[Buffer]) -> ServiceAnswer:
        """Make the call on a pool's table. A "wait" is a `TableWait` instead, and "locks" a `LockPoll`."""
        table = pool.table
        result: object = None
        values: list[Buffer] = []
        match self.do:
            case "info":
                result = list(table.info())
            case "stored_info":
                info = table.stored_info()
                # Plain writes of peers give a pool no id, and a reader needs one to notice the loss of this disk.
                if not info.id and pool.is_per_node and pool.capabilities.durable and pool.count():
                    info = table.info()
                result = list(info)
            case "time":
                result = table.time()
            case "entry_owners":
                keys = filter(is_entry, pool.backend.keys())
                result = sorted({split_application_entry(key)[0] for key in keys})
            case "get" | "summaries":
                rows = table.get(self.keys, values=self.do == "get")
                result = [row and [row.version, row.summary, len(row.value) > 0] for row in rows]
                values = [row.value for row in rows if row and len(row.value)]
            case "summary":
                result = table.summary(self.keys[0])
            case "status_bytes":
                result = table.status_bytes(self.keys)
            case "names":
                result = table.names(self.keys[0], self.limit)
            case (
                "names_from"
            ):  # the key is the space with the prefix, and the version is the name before the page
                space, _, prefix = self.keys[0].partition("/")
                result = list(table.names_from(space, prefix, self.version or ""))
            case "sized":
                result = [row and list(row) for row in table.sized(self.keys)]
            case "applications":
                result = table.applications(self.keys[0])
            case "application_names":
                result = table.application_names()
            case "survey":
                result = _survey(table, self.keys[0], self.limit or 0)
            case "put":
                result = table.put(self.keys[0], self.version, buffers[0] if buffers else b"", self.summary)
            case "delete":
                result = table.delete(self.keys[0], self.version or "")
        return ServiceAnswer({"result": result}, values)


def _survey(table: Table, application: str, largest: int) -> list[object]:
    """Return a `Survey` as plain data. Raises InvalidRequest."""
    from laila.coordination.survey import MAX_LARGEST

    if largest > MAX_LARGEST or (application and not is_application_name(application)):
        problem = f"a survey takes the name of an application, and names at most {MAX_LARGEST} items"
        raise InvalidRequest.to(f"the service {TABLE_SERVICE}", problem)
    spaces, items = table.survey(application, largest)
    return [{space: list(amount) for space, amount in spaces.items()}, list(map(list, items))]


_FIELDS = frozenset(TableRequest._fields)
_DEFAULTS: dict[str, Any] = TableRequest._field_defaults | {"keys": [], "calls": []}


class TableWait(RepeatedRead):
    """A client's `Table.wait`, which a node holds without a thread. `check_access` raises once it may not read."""

    def __init__(
        self, request: TableRequest, pool: Pool, executor: KeyedExecutor, check_access: Callable[[], None]
    ) -> None:
        super().__init__(request.seconds, pool, executor)
        self._table = cast("DirectTable", pool.table)  # only that of an application is another kind
        self._key = request.keys[0]
        self._version = request.version
        self._patient = request.patient
        self._check_access = check_access

    def start(self) -> None:
        if self.done:
            return
        try:
            self._subscription = self._table.subscribe(
                self._key, self._version, self.seconds, self._notified, patient=self._patient
            )
            self.add_done_callback(lambda _: self._subscription.cancel())
            if pause := self._next_pause():
                self._sleep(pause)
            else:
                self._submit()
        except LailaError as error:
            self.end(error)

    def _notified(self, is_certain: bool) -> None:
        if not is_certain:
            self._wake()
            return
        try:
            self._check_access()
        except AccessDenied as refusal:
            self.end(refusal)
        else:
            self.end({"result": True})

    def _read(self) -> dict[str, bool] | None:
        self._check_access()
        return {"result": True} if self._table.has_changed(self._key, self._version) else None

    def _unchanged(self) -> dict[str, bool]:
        return {"result": False}

    def _next_pause(self) -> float:
        return next(self._subscription.pauses)
