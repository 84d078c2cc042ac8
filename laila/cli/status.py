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
from laila.cli.output import address_of, print_result, show
from laila.errors import BadConfig, DeadlineExceeded, LailaError, ProtocolError, Unreachable
from laila.system.display.formatting import plain, size, span, table
from laila.system.host_port import ListenAddress

MAX_RESPONSE = 16 << 20
"""Largest answer in bytes; a larger one raises ProtocolError."""
ADDRESS_HELP = """
The node's status address comes from --status or LAILA_STATUS, and defaults to 127.0.0.1:7480.
"""
STATUS_OPTION = option("--status HOST:PORT", "the node's status port")


def request(
    arguments: argparse.Namespace, path: str, method: str = "GET", authorization: str = ""
) -> HttpResponse:
    address = address_of("status", arguments.status, ["LAILA_STATUS"], "127.0.0.1:7480")
    return get(address, path, timeout=arguments.timeout, method=method, authorization=authorization)


def _snapshot(arguments: argparse.Namespace) -> dict[str, Any]:
    response = request(arguments, "/status.json")
    if response.status != 200:
        body = response.body[:200].decode("utf-8", "replace").strip()
        raise ProtocolError(f"the status port answered {response.status}: {body}")
    snapshot = response.json()
    if not isinstance(snapshot, dict) or "peers" not in snapshot:
        raise ProtocolError("the status port's answer is not a node's status; is it a laila node?")
    return snapshot


@command(
    "Health check: exit with 0 if the node is listening, its pools are usable and its replicas are voters\n"
    "that know a leader, and with 1 otherwise." + ADDRESS_HELP,
    "examples:\n  laila health\n  laila health --live    check only that the process responds\n"
    '  HEALTHCHECK CMD ["laila", "health"]    in a Dockerfile',
    STATUS_OPTION,
    timeout_option(3.0),
    option("--live", "check only that the process responds (/healthz)"),
)
def health(arguments: argparse.Namespace) -> int:
    try:
        response = request(arguments, "/healthz" if arguments.live else "/readyz")
        healthy = response.status == 200
        reasons = response.body.decode("utf-8", "replace").strip()
        if not arguments.live and response.status in (200, 503) and response.body.startswith(b"{"):
            reasons = "; ".join(map(str, response.json().get("reasons", [reasons])))
    except BadConfig:
        raise
    except LailaError as error:
        healthy = False
        reasons = str(error)
    if arguments.json:
        show({"healthy": healthy, "reasons": [] if healthy else [reasons]})
    elif not healthy:
        print(f"laila: {plain(reasons)}", file=sys.stderr)
    return 0 if healthy else 1


@command(
    "Show the state of a node: readiness, pools, replicas, links.\n" + ADDRESS_HELP,
    "examples:\n  laila status\n  laila status --status node2:7480 --json",
    STATUS_OPTION,
    timeout_option(5.0),
)
def status(arguments: argparse.Namespace) -> None:
    print_result(arguments, _snapshot(arguments), _status_lines)


@command(
    "Show a node's links to its peers, and the peers that it is still trying to reach." + ADDRESS_HELP,
    "examples:\n  laila peers\n  laila peers --status node2:7480 --json",
    STATUS_OPTION,
    timeout_option(5.0),
)
def peers(arguments: argparse.Namespace) -> None:
    node = _snapshot(arguments)
    print_result(arguments, {"peers": node["peers"], "dialers": node["dialers"]}, lambda _: _link_lines(node))


def _status_lines(node: dict[str, Any]) -> Iterator[str]:
    state = "ready" if node["ready"] else node["state"] if node["state"] != "ready" else "not ready"
    up = span(node["now"] - node["started"])
    yield f"{node['name']}: {state}, up {up}, laila {node['version']}, id {node['id']}"
    yield f"listening on {node['listen']}, advertised as {node['advertise'] or 'nothing'}"
    for reason in node["reasons"]:
        yield f"not ready: {plain(reason)}"
    # An older node reports neither its health nor its disks.
    for replica in (replica for replica in node["replicas"] if "health" in replica):
        yield plain(f"{replica['store']}: {replica['health']['text']}")
    for disk in node.get("disks", ()):
        yield f"disk of {plain(disk['path'])}: {size(disk['used'])} of {size(disk['total'])} used"
    rows = [
        [
            p["name"],
            p["kind"],
            "-" if p["count"] is None else str(p["count"]),
            size(p["bytes"]),
            plain(p["error"] or "ok"),
        ]
        for p in node["pools"]
    ]
    yield "\n" + table(["POOL", "KIND", "ENTRIES", "SIZE", "STATE"], rows) + "\n"
    if members := [
        _member_row(replica["store"], member) for replica in node["replicas"] for member in replica["members"]
    ]:
        yield table(["REPLICA", "MEMBER", "ROLE", "STATE", "LAG"], members) + "\n"
    yield from _link_lines(node)


def _member_row(store: str, member: dict[str, Any]) -> list[str]:
    role = "leader" if member["leader"] else "follower" if member["voter"] else "learner"
    return [
        store,
        plain(member["where"]),
        role,
        member["state"],
        "-" if member["lag"] is None else str(member["lag"]),
    ]


def _link_lines(node: dict[str, Any]) -> Iterator[str]:
    head = ["PEER", "STATE", "LINK", "ADDRESS", "CONTACT", "RTT", "ASKED", "SERVED", "SENT", "RECEIVED"]
    rows = [_link_row(link, node["now"]) for link in node["peers"]]
    yield table(head, rows) if rows else "no peers yet"
    for dialer in node["dialers"]:
        if dialer["state"] != "up":
            reason = f": {dialer['last_error']}" if dialer["last_error"] else ""
            yield plain(
                f"dialing {dialer['peer']} ({dialer['address'] or 'no address'}), {dialer['state']}{reason}"
            )


def _link_row(link: dict[str, Any], now: float) -> list[str]:
    contact = link["last_contact"]
    rtt = link["rtt"]
    return [
        plain(link["peer_name"] or link["peer_id"][:8]),
        link["state"],
        link["direction"],
        plain(link["address"] or "-"),
        f"{span(now - contact)} ago" if contact else "-",
        f"{rtt * 1000:.1f} ms" if rtt is not None else "-",
        str(link["requests_out"]),
        str(link["requests_in"]),
        size(link["bytes_out"]),
        size(link["bytes_in"]),
    ]


@dataclass(frozen=True)
class HttpResponse:
    """The status code and the body of an answer."""

    status: int
    body: bytes

    def json(self) -> Any:
        """The body as JSON. Raises ProtocolError if it is not JSON."""
        try:
            return json.loads(self.body)
        except ValueError as error:
            raise ProtocolError("the status port's answer is not JSON; is it a laila node?") from error


def get(
    address: ListenAddress, path: str, *, timeout: float, method: str = "GET", authorization: str = ""
) -> HttpResponse:
    """Request `path` within `timeout` seconds in total. Raises Unreachable, DeadlineExceeded or ProtocolError.

    It uses a plain socket, because `http.client` would import ssl and email, and `laila health` runs every few seconds.
    """
    target = address.reachable()
    deadline = time.monotonic() + timeout
    # Python would encode a string with IDNA, which imports large tables.
    host = target.host.encode() if target.host.isascii() else target.host
    head = f"{method} {path} HTTP/1.1\r\nHost: {target}\r\nConnection: close\r\n"
    if authorization:
        head += f"Authorization: {authorization}\r\n"
    try:
        with socket.create_connection((host, target.port), timeout) as sock:  # type: ignore[arg-type]
            sock.sendall(f"{head}\r\n".encode())
            return _receive(sock, deadline)
    except TimeoutError as error:
        raise DeadlineExceeded(f"{target} did not answer {path} within {timeout:g} s") from error
    except OSError as error:
        raise Unreachable(
            f"no node answers on status port {target} ({error.strerror or error}); "
            "is it running, and is --status correct?"
        ) from error


def _receive(sock: socket.socket, deadline: float) -> HttpResponse:
    received = bytearray()
    while True:
        remaining = deadline - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        sock.settimeout(remaining)
        data = sock.recv(65_536)
        if not data:
            break
        received += data
        if len(received) > MAX_RESPONSE:
            raise ProtocolError(f"the status port sent more than {MAX_RESPONSE} bytes; is it a laila node?")
    head, _, body = bytes(received).partition(b"\r\n\r\n")
    status_line = head.split(b"\r\n")[0].split(b" ", 2)
    if len(status_line) < 2 or not status_line[0].startswith(b"HTTP/1.") or not status_line[1].isdigit():
        raise ProtocolError("the status port does not speak HTTP; is it a laila node?")
    return HttpResponse(int(status_line[1]), body)
