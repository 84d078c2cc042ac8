"""`laila may-stop`: ask a node whether its stores keep their quorum without it."""

from __future__ import annotations

import argparse
import math
import sys
import time
from typing import Any

from laila.cli.command import command, option, timeout_option
from laila.cli.output import print_result
from laila.cli.status import ADDRESS_HELP, STATUS_OPTION, HttpResponse, request
from laila.errors import BadConfig, DeadlineExceeded, ProtocolError, Unreachable
from laila.system.display.formatting import plain
from laila.system.runtime.jitter import jitter
from laila.trust.keyring import command_keyring

HOOK_TIMEOUTS = {"no-spare": 0.0, "shutdown": 4.0, "not-running": 0.0, "no-quorum": 10.0, "no-answer": 60.0}
"""Seconds for which a refusal must persist before a stop hook lets the node stop anyway."""
_FINAL = ("ok", "no-spare", "not-running")
_REQUEST_TIMEOUT = 10.0


@command(
    "Exit with 0 if the node's stores keep their quorum without it, and with 1 if they do not.\n"
    "With --wait or --hook, a yes also reserves the turn: for a minute, the other nodes treat this one\n"
    "as stopped. Both options need the node's secret, and work only on its host or in its container.\n"
    + ADDRESS_HELP,
    "examples:\n  laila may-stop --status node2:7480\n"
    "  laila may-stop --wait --timeout 600 && systemctl restart laila\n"
    "  laila may-stop --hook    as the preStop hook of a pod, or the ExecStop of a service",
    STATUS_OPTION,
    option("--secret-file FILE", "the node's secret, for --wait and --hook (or LAILA_SECRET_FILE)"),
    option("--wait", "wait until the node may stop"),
    option(
        "--hook",
        "like --wait, but also exit with 0 if waiting cannot help: all nodes are stopping, there is no quorum "
        "anyway, or a quorum needs every member",
    ),
    timeout_option(None, "give up waiting after this time (default: never)"),
    name="may-stop",
)
def may_stop(arguments: argparse.Namespace) -> int:
    try:
        answer = _wait(arguments, "POST") if arguments.wait or arguments.hook else _ask(arguments, "GET")
    except BadConfig as error:
        if not arguments.hook:
            raise
        # A hook that fails lets the node stop at once, even if the quorum needs it.
        print(f"waiting without reserving the turn: {error}", file=sys.stderr, flush=True)
        answer = _wait(arguments, "GET")
    print_result(arguments, answer, f"{'yes' if answer['may_stop'] else 'no'}: {plain(answer['reason'])}")
    return 0 if answer["may_stop"] else 1


def _wait(arguments: argparse.Namespace, method: str) -> dict[str, Any]:
    code = ""
    since = time.monotonic()
    deadline = since + (arguments.timeout or math.inf)
    while True:
        answer = _ask(arguments, method)
        now = time.monotonic()
        if changed := answer["code"] != code:
            code = answer["code"]
            since = now
        if arguments.hook and now - since >= HOOK_TIMEOUTS.get(code, math.inf):
            return answer | {"may_stop": True}
        if code in _FINAL or now >= deadline:
            return answer
        if changed and not arguments.json:
            print(f"waiting: {plain(answer['reason'])}", file=sys.stderr, flush=True)
        # Nodes that ask at the same moment refuse each other, so they must not stay in step.
        time.sleep(jitter.uniform(0.3, 1.5))


def _ask(arguments: argparse.Namespace, method: str) -> dict[str, Any]:
    try:
        response = _request(arguments, method)
    except Unreachable as error:
        return _refusal("not-running", str(error))
    except (DeadlineExceeded, ProtocolError) as error:
        return _refusal("no-answer", str(error))
    text = response.body[:200].decode("utf-8", "replace").strip()
    if response.status == 403:
        raise BadConfig(f"{text}; run the command there, or without --wait and --hook")
    if response.status == 401:
        raise BadConfig("the node does not accept this secret; pass the node's own with --secret-file")
    if response.status in (404, 405):
        raise ProtocolError("the status port has no /may-stop; is it a laila node?")
    answer = response.json() if text.startswith("{") else {}
    return answer if answer.keys() >= {"may_stop", "code", "reason"} else _refusal("no-answer", text)


def _request(arguments: argparse.Namespace, method: str) -> HttpResponse:
    """Send the request, and repeat it with a proof of the secret if the node answers with a challenge."""
    timeout = min(arguments.timeout or math.inf, _REQUEST_TIMEOUT)
    port = argparse.Namespace(status=arguments.status, timeout=timeout)
    response = request(port, "/may-stop", method)
    if response.status != 401:
        return response
    challenge = response.body.decode("utf-8", "replace").strip()
    proofs = command_keyring(arguments.secret_file).proofs(challenge)
    return request(port, "/may-stop", method, f"Laila {'.'.join(proofs)}")


def _refusal(code: str, reason: str) -> dict[str, Any]:
    return {"may_stop": False, "code": code, "reason": reason}
