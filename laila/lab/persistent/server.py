"""Serves the live page of a persistent lab.

Whoever can use the page can inject faults, and other users of the machine and every open web page can reach loopback.
So each request needs the token in the page's URL. `Host` must be a local name, against DNS rebinding, and an action
must come from the page's own origin.
"""

from __future__ import annotations

import hmac
import json
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, urlsplit

import msgspec

from laila.errors import BadConfig, LailaError
from laila.lab import faults
from laila.lab.drivers.base import Driver
from laila.lab.persistent import actions
from laila.lab.persistent.event_log import EventLog
from laila.lab.persistent.pages import page, timeline
from laila.lab.persistent.view import Probe, look
from laila.lab.run import persistent_labs
from laila.system.host_port import host_in, is_loopback

MAX_BODY = 4096
"""The most bytes in the request for an action."""
LAST_EVENTS = 200
_HEADERS = {
    "Cache-Control": "no-store",
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class Action(msgspec.Struct, forbid_unknown_fields=True):
    """The body of a POST. `target` is a fault, the id of one, or the name of a service."""

    target: str = ""
    seconds: float | None = None


class LiveServer:
    """Listens on a port of loopback, or with 0 on a free one. Raises BadConfig if it is taken."""

    def __init__(self, probe: Probe, port: int = 0) -> None:
        self._probe = probe
        self._run = probe.driver.run
        self._log = EventLog(self._run)
        self._looking = threading.Lock()
        self._listing = threading.Lock()
        self._acting = threading.Lock()
        self.token = secrets.token_urlsafe(24)
        self.page = page("lab.html", {}).encode()
        self.queries: dict[str, Callable[[], Any]] = {
            "/state.json": self._state,
            "/locks.json": self._locks,
            "/faults.json": self._offered_faults,
        }
        try:
            self._http = ThreadingHTTPServer(("127.0.0.1", port), lambda *args: _Handler(self, *args))
        except OSError as error:
            raise BadConfig(
                f"cannot listen on port {port}: {error.strerror}; choose another --port"
            ) from error
        self._http.timeout = 0.5
        self.url = f"http://127.0.0.1:{self._http.server_port}/?token={self.token}"

    def serve_while_lab_exists(self) -> None:
        while self._run.path.exists():
            self._http.handle_request()

    def close(self) -> None:
        """Stop listening, and let an action finish. Half of one would leave a fault that nobody has asked for."""
        self._http.server_close()
        self._acting.acquire()

    def _state(self) -> dict[str, Any]:
        with self._looking:
            view = look(self._probe)
            events = self._log.events()
            drawn = timeline(self._probe.driver.topology, self._log)
        return {**asdict(view), "timeline": drawn, "events": events[-LAST_EVENTS:]}

    def _locks(self) -> dict[str, Any]:
        with self._listing:
            locks = self._probe.locks()
        return {"locks": list(map(asdict, locks))}

    def _offered_faults(self) -> dict[str, Any]:
        with self._looking:
            driver = self._probe.driver
            usable = {
                name: kind for name, kind in faults.KINDS.items() if not kind.unsupported_reason(driver)
            }
        kinds = [{"kind": name, "breaks": kind.summary} for name, kind in usable.items()]
        return {"kinds": kinds, "targets": [*driver.topology.names, *driver.topology.roles]}

    def act(self, path: str, action: Action) -> dict[str, str]:
        """Do what a command would, with a driver of its own. Raises a LailaError."""
        with self._acting, persistent_labs.attached(persistent_labs.find(self._run.run_id)) as driver:
            return {"text": ACTIONS[path](driver, action)}


def _inject(driver: Driver, action: Action) -> str:
    entry, proof = actions.inject(driver, *actions.parse_fault(action.target, action.seconds))
    return f"{entry.spec} is in effect: {proof}"


def _heal(driver: Driver, action: Action) -> str:
    healed = actions.heal(driver, [action.target] if action.target else [])
    return f"Healed {', '.join(healed)}." if healed else "No fault is active."


def _start(driver: Driver, action: Action) -> str:
    has_started = actions.start(driver, action.target)
    return f"Started {action.target}." if has_started else f"{action.target} is already running."


ACTIONS = {"/inject": _inject, "/heal": _heal, "/start": _start}


class _Handler(BaseHTTPRequestHandler):
    timeout = 10

    def __init__(self, live: LiveServer, *args: Any) -> None:
        self._live = live
        super().__init__(*args)

    def do_GET(self) -> None:
        path = urlsplit(self.path).path
        if reason := self._refusal():
            self._send_json({"error": reason}, HTTPStatus.FORBIDDEN)
        elif path == "/":
            self._send(self._live.page, "text/html; charset=utf-8", HTTPStatus.OK)
        elif path in self._live.queries:
            self._answer(self._live.queries[path])
        else:
            self._send_json({"error": "there is no such page"}, HTTPStatus.NOT_FOUND)

    def do_POST(self) -> None:
        path = urlsplit(self.path).path
        if reason := self._refusal():
            self._send_json({"error": reason}, HTTPStatus.FORBIDDEN)
        elif path in ACTIONS:
            self._answer(lambda: self._live.act(path, self._action()))
        else:
            self._send_json({"error": "there is no such action"}, HTTPStatus.NOT_FOUND)

    def _refusal(self) -> str:
        host = self.headers.get("Host", "")
        origin = self.headers.get("Origin")
        token = parse_qs(urlsplit(self.path).query).get("token", [""])[0]
        if not is_loopback(host_in(host)):
            return "this page answers only to local names, such as localhost"
        if origin != f"http://{host}" and (origin is not None or self.command == "POST"):
            return "the request does not come from this page"
        if not hmac.compare_digest(token.encode(), self._live.token.encode()):
            return "the token is missing or wrong; open the address that `laila lab ui` has printed"
        return ""

    def _action(self) -> Action:
        try:
            length = int(self.headers.get("Content-Length", "0"))
            if not 0 <= length <= MAX_BODY:
                raise ValueError(f"it may have at most {MAX_BODY} bytes")
            return msgspec.json.decode(self.rfile.read(length), type=Action)
        except (ValueError, msgspec.DecodeError) as error:
            raise BadConfig(f"the request is not valid: {error}") from error

    def _answer(self, compute: Callable[[], Any]) -> None:
        try:
            answer = compute()
        except LailaError as error:
            status = HTTPStatus.BAD_REQUEST if isinstance(error, BadConfig) else HTTPStatus.CONFLICT
            self._send_json({"error": str(error)}, status)
        else:
            self._send_json(answer, HTTPStatus.OK)

    def _send_json(self, value: Any, status: HTTPStatus) -> None:
        self._send(json.dumps(value).encode(), "application/json", status)

    def _send(self, body: bytes, content_type: str, status: HTTPStatus) -> None:
        headers = {**_HEADERS, "Content-Type": content_type, "Content-Length": str(len(body))}
        with suppress(ConnectionError):  # the page was closed
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing: the page asks every second, and its requests have the token."""
