"""`laila status`, `laila peers` and `laila health`: show the data of a node's status port."""

from __future__ import annotations

import argparse
import json
import socket
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from laila.cli.command import command, option, timeout_option
from laila.cli.output import address_of, show, tell
from laila.common.display.formatting import size, span, table
from laila.errors import BadConfig, DeadlineExceeded, LailaError, ProtocolError, Unreachable
from laila.node.settings import ListenAddress

MAX_ANSWER = 16 << 20
"""Largest answer in bytes; a larger one raises ProtocolError."""
_WHERE = """
The node is found by --status, else by LAILA_STATUS, else at 127.0.0.1:7480.
"""
_STATUS = option("--status HOST:PORT", "the node's status port")


def _ask(arguments: argparse.Namespace, path: str) -> HttpAnswer:
    address = address_of("status", arguments.status, ["LAILA_STATUS"], "127.0.0.1:7480")
    return get(address, path, timeout=arguments.timeout)


def _snapshot(arguments: argparse.Namespace) -> dict[str, Any]:
    answer = _ask(arguments, "/status.json")
    if answer.status != 200:
        said = answer.body[:200].decode("utf-8", "replace").strip()
        raise ProtocolError(f"the status port answered {answer.status}: {said}")
    snapshot = answer.json()
    if not isinstance(snapshot, dict) or "peers" not in snapshot:
        raise ProtocolError("the status port's answer is not a node's status; is it a laila node?")
    return snapshot


@command(
    "Exit 0 if the node listens, its pools are usable and its replicas count, 1 if not. For health checks."
    + _WHERE,
    "examples:\n  laila health\n  laila health --live    only: the process answers\n"
    '  HEALTHCHECK CMD ["laila", "health"]    in a Dockerfile',
    _STATUS,
    timeout_option(3.0),
    option("--live", "ask only whether the process answers (/healthz)"),
)
def health(arguments: argparse.Namespace) -> int:
    try:
        answer = _ask(arguments, "/healthz" if arguments.live else "/readyz")
        fit, reasons = answer.status == 200, answer.body.decode("utf-8", "replace").strip()
        if not arguments.live and answer.status in (200, 503) and answer.body.startswith(b"{"):
            reasons = "; ".join(map(str, answer.json().get("reasons", [reasons])))
    except BadConfig:
        raise
    except LailaError as error:
        fit, reasons = False, str(error)
    if arguments.json:
        show({"healthy": fit, "reasons": [] if fit else [reasons]})
    elif not fit:
        print(f"laila: {reasons}", file=sys.stderr)
    return 0 if fit else 1


@command(
    "Show the state of a node: readiness, pools, links.\n" + _WHERE,
    "examples:\n  laila status\n  laila status --status node2:7480 --json",
    _STATUS,
    timeout_option(5.0),
)
def status(arguments: argparse.Namespace) -> None:
    tell(arguments, _snapshot(arguments), _status_lines)


@command(
    "Show a node's links to its peers, and the peers that it is still trying to reach." + _WHERE,
    "examples:\n  laila peers\n  laila peers --status node2:7480 --json",
    _STATUS,
    timeout_option(5.0),
)
def peers(arguments: argparse.Namespace) -> None:
    node = _snapshot(arguments)
    tell(arguments, {"peers": node["peers"], "dialers": node["dialers"]}, lambda _: _link_lines(node))


def _status_lines(node: dict[str, Any]) -> Iterator[str]:
    state = "ready" if node["ready"] else node["state"] if node["state"] != "ready" else "not ready"
    up = span(node["now"] - node["started"])
    yield f"{node['name']}: {state}, up {up}, laila {node['version']}, id {node['id']}"
    yield f"listening on {node['listen']}, advertised as {node['advertise'] or 'nothing'}"
    for reason in node["reasons"]:
        yield f"not ready: {reason}"
    rows = [
        [p["name"], p["kind"], str(p["count"]), size(p["bytes"]), p["error"] or "ok"] for p in node["pools"]
    ]
    yield "\n" + table(["POOL", "KIND", "ENTRIES", "SIZE", "STATE"], rows) + "\n"
    yield from _link_lines(node)


def _link_lines(node: dict[str, Any]) -> Iterator[str]:
    head = ["PEER", "STATE", "LINK", "ADDRESS", "CONTACT", "RTT", "ASKED", "SERVED", "SENT", "RECEIVED"]
    rows = [_link_row(link, node["now"]) for link in node["peers"]]
    yield table(head, rows) if rows else "no peer yet"
    for dialer in node["dialers"]:
        if dialer["state"] != "up":
            reason = f": {dialer['last_error']}" if dialer["last_error"] else ""
            yield f"dialing {dialer['peer']} ({dialer['address'] or 'no address'}), {dialer['state']}{reason}"


def _link_row(link: dict[str, Any], now: float) -> list[str]:
    contact, rtt = link["last_contact"], link["rtt"]
    return [
        link["peer_name"] or link["peer_id"][:8],
        link["state"],
        link["direction"],
        link["address"] or "-",
        f"{span(now - contact)} ago" if contact else "-",
        f"{rtt * 1000:.1f} ms" if rtt is not None else "-",
        str(link["requests_out"]),
        str(link["requests_in"]),
        size(link["bytes_out"]),
        size(link["bytes_in"]),
    ]


@dataclass(frozen=True, slots=True)
class HttpAnswer:
    """The status code and the body of an answer."""

    status: int
    body: bytes

    def json(self) -> Any:
        """The body as JSON. Raises ProtocolError if it is not JSON."""
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise ProtocolError("the status port's answer is not JSON; is it a laila node?") from error


def get(address: ListenAddress, path: str, *, timeout: float) -> HttpAnswer:
    """GET `path` within `timeout` seconds in all. Raises Unreachable, DeadlineExceeded or ProtocolError.

    It uses a plain socket, because `http.client` would import ssl and email, and `laila health` runs every few seconds.
    """
    target = address.reachable()
    deadline = time.monotonic() + timeout
    # Of a text, Python makes an international name, and imports tables for that.
    host = target.host.encode() if target.host.isascii() else target.host
    try:
        with socket.create_connection((host, target.port), timeout) as sock:  # type: ignore[arg-type]
            sock.sendall(f"GET {path} HTTP/1.1\r\nHost: {target}\r\nConnection: close\r\n\r\n".encode())
            return _receive(sock, deadline)
    except TimeoutError as error:
        raise DeadlineExceeded(f"{target} did not answer {path} within {timeout:g} s") from error
    except OSError as error:
        raise Unreachable(
            f"no node answers on status port {target} ({error.strerror or error}); "
            "is it running, and is --status right?"
        ) from error


def _receive(sock: socket.socket, deadline: float) -> HttpAnswer:
    received = bytearray()
    while True:
        left = deadline - time.monotonic()
        if left <= 0:
            raise TimeoutError
        sock.settimeout(left)
        data = sock.recv(65_536)
        if not data:
            break
        received += data
        if len(received) > MAX_ANSWER:
            raise ProtocolError(f"the status port sent more than {MAX_ANSWER} bytes; is it a laila node?")
    head, _, body = bytes(received).partition(b"\r\n\r\n")
    words = head.split(b"\r\n")[0].split(b" ", 2)
    if len(words) < 2 or not words[0].startswith(b"HTTP/1.") or not words[1].isdigit():
        raise ProtocolError("the status port does not speak HTTP; is it a laila node?")
    return HttpAnswer(int(words[1]), body)
