"""The command line of the fault agent, and its test of what this kernel can do."""

from __future__ import annotations

import argparse
import ctypes
import json
import os
import sys
from pathlib import Path
from typing import Any

from laila.lab.remote.fault_agent.agent import Agent, serve
from laila.lab.remote.fault_agent.mounts import mount
from laila.lab.remote.fault_agent.packet_queue import HOLD, hold
from laila.lab.remote.fault_agent.system import (
    CLONE_NEWNET,
    AgentError,
    enter,
)
from laila.lab.remote.fault_agent.tables import Tables
from laila.lab.remote.program import FAULT_AGENT

PEER = "192.0.2.1"
_COUNT = f"-s {PEER} -p tcp -m multiport ! --ports 1:2 -m comment --comment counted"
FEATURES: dict[str, dict[str, Any]] = {
    "drop": {"op": "filter", "rules": [_COUNT, f"-s {PEER} -j DROP"]},
    "reject": {"op": "filter", "rules": [f"-s {PEER} -p tcp -j REJECT --reject-with tcp-reset"]},
    "chance": {"op": "filter", "rules": [f"-s {PEER} -m statistic --mode random --probability 0.5 -j DROP"]},
    "delay": {"op": "hold", "rules": [f"-s {PEER} {HOLD}"], "ms": 1},
    "shape": {"op": "hold", "rules": [f"-d {PEER} {HOLD}"], "kbit": 1000},
}
"""For each feature that faults need, a request that must succeed."""


def probe_features() -> dict[str, str]:
    """Test each feature in a new network namespace, and return why it cannot be used, or "" if it can."""
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.unshare(CLONE_NEWNET):
        message = os.strerror(ctypes.get_errno())
        return dict.fromkeys(FEATURES, f"no permission to change the network: {message}")
    agent = Agent(0, 0.0, Tables())
    reasons = dict[str, str]()
    for feature, request in FEATURES.items():
        try:
            agent.execute({**request, "fault": f"try{feature}"})
            reasons[feature] = ""
        except (AgentError, OSError) as error:
            reasons[feature] = str(error)
    for held in agent.holds.values():
        held.end()
    return reasons


def main(arguments: list[str]) -> int:
    """Run the agent. Exit code 0: everything is undone; 1: something could not be undone; 2: it cannot work here."""
    try:
        return _run(_parse(arguments))
    except AgentError as refusal:
        print(f"fault agent: {refusal}", file=sys.stderr)
        return 2


def _parse(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=FAULT_AGENT, description="the fault agent of laila lab")
    for name, default, text in (
        ("--pid", 0, "work in the namespaces of this process"),
        ("--lease", 0.0, "seconds after which all faults are undone unless renewed"),
        ("--book", "", "record the names of all faults in this directory"),
        ("--child", "", argparse.SUPPRESS),
    ):
        parser.add_argument(name, type=type(default), default=default, help=text)
    parser.add_argument(
        "--try", dest="probe", action="store_true", help="print the faults that work here, and exit"
    )
    parser.add_argument(
        "--spare", action="append", default=[], help="CLIENT,SERVER,PORT: no fault affects these connections"
    )
    parser.add_argument("--clear", action="store_true", help="undo the recorded faults and exit")
    parser.add_argument("--measure-only", action="store_true", help="change nothing; this needs no root")
    return parser.parse_args(arguments)


def _run(args: argparse.Namespace) -> int:
    if args.child:
        action, *rest = json.loads(args.child)
        (hold if action == "hold" else mount)(*rest)
        return 0
    if args.probe:
        print(json.dumps(probe_features()))
        return 0
    if args.clear:
        tables = Tables()
        for name in tables.names():
            if Path(args.book, name).exists():
                tables.remove(name)
        return 0
    if args.pid:
        enter(args.pid, "net", CLONE_NEWNET)
    agent = Agent(args.pid, args.lease, Tables(args.spare, args.book, disabled=args.measure_only))
    serve(agent)
    failed = agent.undo_all()
    for failure in failed:
        print(f"fault agent: could not undo {failure}", file=sys.stderr)
    sys.stderr.flush()
    os._exit(1 if failed else 0)  # does not wait for threads that still measure
