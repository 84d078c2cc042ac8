"""The command `laila lab`. Exit codes: 0 ok, 1 a check failed, 2 unknown or an error.

The functions behind the commands are in the modules of this package. Each is imported when its command runs, because
they need the package's extras, and `laila lab client` runs in images without these.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from laila.cli.command import option
from laila.errors import BadConfig, LailaError
from laila.lab import clients
from laila.lab.clients.base import run as run_client

COMMANDS: Mapping[str, tuple[str, str]] = {
    "check": ("commands.check", "start a topology, run operations and faults on it, and judge the results"),
    "up": ("commands.up", "start a lab that stays"),
    "status": ("commands.status", "the nodes of a lab that stays, and their peers"),
    "down": ("commands.down", "end a lab that stays"),
    "logs": ("commands.logs", "the log of a node"),
    "exec": ("commands.execute", "run a command beside a node"),
    "gc": ("commands.gc", "remove the remains of killed runs, and heal the faults of killed commands"),
    "fault": ("", "break the nodes of a lab that stays, and heal them"),
    "fault inject": ("commands.inject", "inject a fault, and prove that it took effect"),
    "fault heal": ("commands.heal", "heal faults"),
    "fault list": ("commands.list_faults", "the kinds of faults, and those in effect now"),
    "recheck": ("commands.recheck", "judge the history of a run again"),
    "report": ("commands.report", "draw the report of a run again, from its files"),
    "doctor": ("doctor.doctor", "what this machine can and cannot do, with reasons and remedies"),
    "client": ("client", "work beside a node: JSON lines in, JSON lines out (see docs/lab.md)"),
    "worker": (
        "worker",
        "work on a shared volume beside a node: JSON lines in, JSON lines out (see docs/lab.md)",
    ),
    "subject": (
        "subject",
        "take the operations of workloads beside a node: JSON lines in, JSON lines out (see docs/lab-clients.md)",
    ),
}
"""Each command's function, in a module of this package or in this one, and its help."""

EXAMPLES: Mapping[str, str] = {
    "": """\
  laila lab check replicated                      three nodes under faults: they peer, and their replicas agree
  laila lab check replicated --driver process     the same with plain processes
  laila lab check shared-volume                   three nodes on one volume: locks, artifacts, agents, damage
  laila lab check shared-volume --volume glusterfs  the same on a network volume, across three containers
  laila lab check replicated --faults kill,partition --time 60   one trial, faults in turns, for a minute
  laila lab check mine.toml --keep                your own topology; the nodes stay afterwards
  laila lab recheck lab-runs/RUN                  judge a run's history again
  laila lab doctor                                what this machine can and cannot do
  laila lab up && laila lab status                a lab that stays
  laila lab fault inject pause@node2              break it by hand; laila lab fault heal heals it
  laila lab exec node1 -- laila peers             a command beside a node
  laila lab down
  laila lab gc                                    remove what killed runs left

exit codes: 0 ok, 1 a check failed, 2 unknown or error
""",
    "check": """\
  laila lab check replicated
  laila lab check replicated --faults kill,pause,partition --time 60
  laila lab check replicated --faults partition+latency:ms=200,kill@node2 --workloads register,set --seed 7
  laila lab check shared-volume --workloads lock,registrations --faults kill-holder,pause
  laila lab check mine.toml --faults all --time 300
""",
    "up": "  laila lab up\n  laila lab up shared-volume --driver process --json",
    "status": "  laila lab status\n  laila lab status RUN --json",
    "down": "  laila lab down",
    "logs": "  laila lab logs node1\n  laila lab logs node1 --json",
    "exec": "  laila lab exec node1 -- laila peers\n  laila lab exec --json node1 -- laila health",
    "gc": "  laila lab gc\n  laila lab gc --all --json",
    "fault": """\
  laila lab fault list                               what can be broken, and what this machine cannot do
  laila lab fault inject partition@node1/node2.node3  until it is healed
  laila lab fault inject latency:ms=300@node2 --for 30
  laila lab fault heal                               all that is broken
""",
    "recheck": "  laila lab recheck lab-runs/RUN\n  laila lab recheck lab-runs/RUN --write --json",
    "report": "  laila lab report lab-runs/RUN\n  laila lab report lab-runs/RUN --out report.html",
    "doctor": """\
  laila lab doctor
  laila lab doctor mine.toml          the same for your own topology, its hosts and its compose file
  laila lab doctor --json

exit codes: 0 a driver can have these nodes here, 2 none can
""",
    "client": '  echo \'{"op": "peers"}\' | laila lab client',
    "worker": '  echo \'{"op": "names", "path": "."}\' | laila lab worker --volume /mnt/shared',
    "subject": '  echo \'{"id": 1, "op": "acquire", "key": "a", "wait": 1}\' | '
    "laila lab subject locks --set service=/mnt/shared/locks",
}

_WHICH = "which lab (default: the only one)"
_TOPOLOGY = {
    "[TOPOLOGY]=replicated": "replicated, shared-volume, or a .toml file",
    "--driver DRIVER=auto": "auto (default), docker, process, compose, ssh, kubernetes",
    "--context NAME": "which cluster of the kubeconfig (default: the present one)",
    "--storage-class NAME": "the cluster's storage class for the nodes' state (default: the cluster's default class)",
    "--shared-class NAME": "the cluster's storage class with ReadWriteMany, for shared volumes",
    "--volume KIND": "the volume of shared-volume: docker (default, one file system of this machine), glusterfs, "
    "glusterfs-default, sshfs, s3fs",
    "--nodes N": "how many (default: 3)",
    "--image NAME": "the node image for containers (default: laila-node:dev)",
}
OPTIONS: Mapping[str, Mapping[str, str]] = {
    "check": {
        **_TOPOLOGY,
        "--faults FAULTS": "a trial with these faults alone: KIND[:OPTION=VALUE][@NODE], `,` one after another, `+` at "
        "once; `all` that can be done here, or `none` (laila lab fault list shows them)",
        "--time SECONDS": "a trial for at least that long; the faults begin again",
        "--workloads NAMES": "a trial with these, by commas (default: all that the topology offers)",
        "--clients N": "of each workload beside each node (default: 1)",
        "--out DIR=lab-runs": "where the run's folder goes (default: lab-runs)",
        "--keep": "leave the nodes running afterwards; end them with `lab down`",
        "--fail-fast": "skip the remaining steps after the first one that failed",
        "--seed N": "repeat the choices of an earlier run",
    },
    "up": _TOPOLOGY,
    "status": {"[RUN]": _WHICH},
    "down": {"[RUN]": _WHICH},
    "logs": {"NODE": "", "--run RUN": _WHICH},
    "exec": {"--run RUN": _WHICH, "--timeout SECONDS=60": "", "NODE": ""},
    "gc": {"--all": "also labs that were meant to stay"},
    "fault inject": {
        "FAULT": "KIND[:OPTION=VALUE][@NODE]",
        "--for SECONDS": "heal it by itself after that time",
        "--seed N": "for nodes that are not named",
        "--run RUN": _WHICH,
    },
    "fault heal": {
        "[ID...]": "which (default: all)",
        "--after SECONDS=0": "wait so long first",
        "--run RUN": _WHICH,
    },
    "fault list": {"--run RUN": _WHICH},
    "recheck": {
        "FOLDER": "the folder of a run",
        "--write": "write the new verdicts into report and junit.xml",
    },
    "report": {
        "FOLDER": "the folder of a run",
        "--out FILE": "where to (default: report.html in the folder)",
    },
    "doctor": {"[TOPOLOGY]": "a .toml file, or a shipped topology"},
    "subject": {"SUBJECT": ", ".join(clients.names())},
}
"""The options of each command as the usage shows them, with defaults."""

_NAMES = {"--run": "run_id", "[RUN]": "run_id", "--for": "seconds", "--all": "everything", "[ID...]": "ids"}
"""The attributes of options whose own names are taken or are Python's."""


def add_parser(commands: Any) -> None:
    """Add `lab` and its subcommands."""
    text = "start real nodes, run operations and faults on them, and judge the results"
    groups = {
        "": _parser(commands, "lab", text, EXAMPLES[""]).add_subparsers(metavar="COMMAND", required=True)
    }
    parsers: dict[str, Any] = {}
    for words, (run, text) in COMMANDS.items():
        group, _, name = words.rpartition(" ")
        parser = parsers[words] = _parser(groups[group], name, text, EXAMPLES.get(words) or EXAMPLES[group])
        if not run:
            groups[words] = parser.add_subparsers(metavar="COMMAND", required=True)
            continue
        parser.set_defaults(run=guarded(run))
        for usage, what in OPTIONS.get(words, {}).items():
            _option(parser, usage, what)
        if "." in run:  # programs beside nodes speak JSON anyway
            parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    what = "for example: -- laila peers"
    parsers["exec"].add_argument("argv", nargs=argparse.REMAINDER, metavar="-- COMMAND", help=what)
    what = "the volume, as this node sees it"
    parsers["worker"].add_argument("--volume", required=True, metavar="DIR", help=what)
    what = "an option of the subject"
    parsers["subject"].add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help=what)
    own, status = _near("LAILA_LISTEN", "127.0.0.1:7400"), _near("LAILA_STATUS", "127.0.0.1:7480")
    secret = os.environ.get("LAILA_SECRET_FILE", "/run/secrets/laila_secret")
    _option(parsers["client"], f"--connect HOST:PORT={own}", f"the node (default: {own})")
    _option(parsers["client"], f"--status HOST:PORT={status}", f"its status port (default: {status})")
    _option(parsers["client"], f"--secret-file FILE={secret}", f"its secret (default: {secret})")
    _option(parsers["client"], "--wait SECONDS=0", "for a node that is starting")


def _parser(subs: Any, name: str, text: str, examples: str) -> Any:
    """A subcommand whose help ends with examples."""
    description = text[0].upper() + text[1:] + "."
    return subs.add_parser(name, help=text, description=description, epilog="examples:\n" + examples)


def _option(parser: Any, usage: str, text: str) -> None:
    name = _NAMES.get(usage.partition(" ")[0])
    option(usage, text, **({"dest": name} if name else {}))(parser)


def _near(variable: str, otherwise: str) -> str:
    """An address of the node beside this program, from the node's own configuration. 0.0.0.0 becomes loopback."""
    return os.environ.get(variable, otherwise).replace("0.0.0.0", "127.0.0.1")  # noqa: S104  no bind


def guarded(run: str) -> Callable[[argparse.Namespace], int]:
    """The function `module.function`. Errors of the lab exit with 2. Exit code 1 means that a check failed."""

    def guarded(options: argparse.Namespace) -> int:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")  # a client's texts may have lone surrogates
        module, _, function = run.rpartition(".")
        try:
            return int(getattr(import_module(f"{__name__}.{module}".strip(".")), function)(options))
        except LailaError as error:
            if getattr(options, "json", False):
                said = {"kind": type(error).__name__, "message": str(error)}
                print(json.dumps({"verdict": "unknown", "error": said}))
            print(f"laila lab: {' '.join(str(error).split())}", file=sys.stderr)
        except KeyboardInterrupt:
            print("laila lab: interrupted; all that it made is removed", file=sys.stderr)
        return 2

    return guarded


# -- programs that run beside nodes and speak JSON lines; each imports only its own packages --------------------


def client(options: argparse.Namespace) -> int:
    from laila.lab.clients.node import NodeClient

    names = {"connect": options.connect, "secret": options.secret_file, "status": options.status}
    return run_client(NodeClient, {**names, "wait": str(options.wait)})


def worker(options: argparse.Namespace) -> int:
    return run_client(clients.kind("files"), {"directory": options.volume})


def subject(options: argparse.Namespace) -> int:
    pairs = [word.partition("=") for word in options.set]
    if wrong := [name for name, sign, _ in pairs if not sign or not name]:
        raise BadConfig(f"--set takes NAME=VALUE, not {wrong[0]!r}")
    return run_client(clients.kind(options.subject), {name: value for name, _, value in pairs})
