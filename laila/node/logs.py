"""Structured log lines on stderr: one JSON object per line, or the same in human-readable form.

Fields are passed with `extra={...}`. The secret is never passed to a log call. As a second line of defense, it is
redacted from every line before it is written.
"""

from __future__ import annotations

import json
import logging
import threading
import time
import traceback
from collections import Counter, deque
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

from laila.net.events import Events
from laila.system.display.formatting import plain

log = logging.getLogger("laila.node.links")

MAX_PENDING = 1000
"""Maximum number of events kept between calls of `flush`; the oldest are dropped."""
MAX_LINKS = 20
"""The most events about the links of one named credential between calls of `flush`. Further ones are counted."""
_LINK_FIELDS = ("peer_name", "peer_id", "address", "direction", "credential", "count")


class LinkLog:
    """Writes a node's link events to the log. Call `flush` regularly.

    Between two calls, refusals of one kind and credential make one line, whose `count` says how many there were.
    """

    def __init__(self, events: Events) -> None:
        self._pending: deque[tuple[float, str, dict[str, Any]]] = deque(maxlen=MAX_PENDING)
        self._lock = threading.Lock()
        self._counts: Counter[tuple[str, ...]] = Counter()
        self._failures: dict[str, str] = {}
        events.subscribe(self._record)

    def _record(self, kind: str, fields: dict[str, Any]) -> None:
        with self._lock:
            if (group := _group_of(kind, fields)) is not None:
                self._counts[group] += 1
                if self._counts[group] > _lines_for(kind):
                    return
            self._pending.append((time.time(), kind, fields))

    def flush(self) -> None:
        """Log the events since the last call."""
        with self._lock:
            pending = list(self._pending)
            counts = self._counts
            self._pending.clear()
            self._counts = Counter()
        for at, kind, fields in pending:
            if (group := _group_of(kind, fields)) is not None and counts[group] >= _lines_for(kind):
                count = (
                    counts.pop(group) - _lines_for(kind) + 1
                )  # the first line stands for those that have none
                fields = {**fields, "count": count}
            line = self._line(kind, fields)
            if line is None:
                continue
            level, event, extra = line
            if log.isEnabledFor(level):
                record = log.makeRecord(log.name, level, __file__, 0, event, (), None, extra=extra)
                record.created = at  # the time of the event, not of the log call
                log.handle(record)

    def _line(self, kind: str, fields: dict[str, Any]) -> tuple[int, str, dict[str, Any]] | None:
        """The level, event and fields of a log line; None when the same failure was logged already."""
        if kind == "link_up":
            self._failures.pop(fields["address"], None)
            return logging.INFO, "link up", {name: fields[name] for name in _LINK_FIELDS if name in fields}
        if kind == "link_lost":
            level = logging.INFO if fields.get("reason") == "goodbye" else logging.WARNING
            return (
                level,
                "link lost",
                {name: fields[name] for name in (*_LINK_FIELDS, "error") if name in fields},
            )
        if kind == "refused":
            level = logging.DEBUG if fields["reason"] == "SelfPeer" else logging.WARNING
            return level, "refused", fields
        if kind == "denied":
            return logging.WARNING, "denied", fields
        if kind != "dial_failed":
            return logging.ERROR, kind, fields
        if self._failures.get(fields["address"]) == fields["error"]:
            return None
        self._failures[fields["address"]] = fields["error"]
        if fields["kind"] == "SelfPeer":
            return logging.INFO, "peer address is this node", {"address": fields["address"]}
        return logging.WARNING, "cannot link yet", fields


def _group_of(kind: str, fields: dict[str, Any]) -> tuple[str, ...] | None:
    """Return what the events have in common whose lines are limited together, or None for one that has no limit."""
    if kind in ("refused", "denied") or "credential" in fields:
        return kind, fields.get("reason", ""), fields.get("credential", "")
    return None


def _lines_for(kind: str) -> int:
    return 1 if kind in ("refused", "denied") else MAX_LINKS


_STANDARD = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}
REDACTED = "[secret]"
MAX_FIELD = 4096


def _fields(record: logging.LogRecord) -> dict[str, Any]:
    fields = {key: _short(value) for key, value in vars(record).items() if key not in _STANDARD}
    if record.exc_info and record.exc_info[1] is not None:
        error = record.exc_info[1]
        fields["error"] = f"{type(error).__name__}: {error}"
        fields["trace"] = "".join(traceback.format_exception(error))[-MAX_FIELD:]
    return fields


def _short(value: Any) -> Any:
    return value[:MAX_FIELD] + "…" if isinstance(value, str) and len(value) > MAX_FIELD else value


class LineFormatter(logging.Formatter):
    """Formats a record as `{"time": …, "level": "info", "event": "…", "node": NAME, field: value, …}`.

    With the "text" style, the format is `12:00:01.123 INFO  event  field=value …`.
    """

    def __init__(self, style: str, node: str, secrets: Sequence[str]) -> None:
        super().__init__()
        self._text = style == "text"
        self._node = node
        self._secrets = secrets

    def format(self, record: logging.LogRecord) -> str:
        fields = _fields(record)
        created = datetime.fromtimestamp(record.created, UTC)
        timestamp = created.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        if self._text:
            trace = fields.pop("trace", "")
            tail = "".join(f"  {key}={value}" for key, value in fields.items())
            # Peers choose their names. Only the lines of a trace are indented, so none of them passes for an event.
            line = plain(f"{timestamp[11:23]} {record.levelname:<7} {record.getMessage()}{tail}")
            line += "".join(f"\n    {plain(part)}" for part in trace.splitlines())
        else:
            own = {
                "time": timestamp,
                "level": record.levelname.lower(),
                "event": record.getMessage(),
                "node": self._node,
                "logger": record.name,
            }
            line = json.dumps(own | fields | own, default=str)
        for secret in sorted(self._secrets, key=len, reverse=True):  # one may be the start of another
            line = line.replace(secret, REDACTED)
        return line


def configure(level: str, style: str, node: str, secrets: Sequence[str]) -> None:
    """Send the logs of "laila", and the warnings of other libraries, to stderr. `secrets` may grow later."""
    handler = logging.StreamHandler()
    handler.setFormatter(LineFormatter(style, node, secrets))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.getLogger("laila").setLevel(level.upper())
    logging.captureWarnings(True)
    # With a closed stderr, logging would try to write a traceback for each line.
    logging.raiseExceptions = False
    threading.excepthook = _thread_died


def _thread_died(args: threading.ExceptHookArgs) -> None:
    if args.exc_value is not None and args.exc_type is not SystemExit:
        name = args.thread.name if args.thread is not None else "?"
        info = (args.exc_type, args.exc_value, args.exc_traceback)
        logging.getLogger("laila.node").critical("a thread died", exc_info=info, extra={"thread_name": name})
