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
from collections.abc import Mapping, Sequence
from importlib import import_module

from laila.cli.command import Command, Option, Run, command, group, option
from laila.errors import BadConfig, LailaError
from laila.selfcheck import clients
from laila.selfcheck.clients.base import run as run_client

COMMANDS: Mapping[str, tuple[str, str]] = {
    "check": ("commands.check", "start a topology, run operations and faults on it, and judge the results"),
    "up": ("commands.up", "start a lab that stays"),
    "status": ("standing.status", "the nodes of a lab that stays, and their peers"),
    "down": ("standing.down", "end a lab that stays"),
    "logs": ("standing.logs", "the log of a node"),
    "exec": ("standing.execute", "run a command beside a node"),
    "gc": ("standing.gc", "remove the remains of killed runs, and heal the faults of killed commands"),
    "fault": ("", "break the nodes of a lab that stays, and heal them"),
    "fault inject": ("standing.inject", "inject a fault, and prove that it took effect"),
    "fault heal": ("standing.heal", "heal faults"),
    "fault list": ("standing.list_faults", "the kinds of faults, and those in effect now"),
    "recheck": ("judging.recheck", "judge the history of a run again"),
    "judge": ("judging.judge", "judge a history file of laila, Jepsen or Porcupine"),
    "report": ("judging.report", "draw the report of a run again, from its files"),
    "doctor": ("doctor.doctor", "what this machine can and cannot do, with reasons and remedies"),
    "client": ("client", "work beside a node: JSON lines in, JSON lines out (see docs/lab/guide.md)"),
    "worker": (
        "worker",
        "work on a shared volume beside a node: JSON lines in, JSON lines out (see docs/lab/guide.md)",
    ),
    "subject": (
        "subject",
        "take the operations of workloads beside a node: JSON lines in, JSON lines out (see docs/lab/clients.md)",
    ),
}
"""Each command's function, in a module of this package or in this one, and its help. A group has no function."""

EXAMPLES: Mapping[str, str] = {
    "lab": """\
  laila lab check replicated                      three nodes under faults: they peer, and their replicas agree
  laila lab check replicated --driver process     the same with plain processes
  laila lab check shared-volume                   three nodes on one volume: locks, artifacts, agents, damage
  laila lab check shared-volume --volume glusterfs  the same on a network volume, across three containers
  laila lab check replicated --faults kill,partition --time 60   one trial, faults in turns, for a minute
  laila lab check mine.toml --keep                your own topology; the nodes stay afterwards
  laila lab recheck lab-runs/RUN                  judge a run's history again
  laila lab judge history.edn --as cas            judge a history of Jepsen or Porcupine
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
  laila lab check mine.toml --faults all --time 300 --duration 20
  laila lab check mine.toml --faults isolate@leader:until=new-leader,kill@replica:for=30
  laila lab check mine.toml --workloads transactions:isolation=snapshot-isolation,bank --clients 3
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
    "judge": """\
  laila lab judge store/latest/history.edn --as cas --initial 0
  laila lab judge history.edn --as append --isolation snapshot-isolation
  laila lab judge etcd_000.log --as cas
  laila lab judge lab-runs/RUN/history.jsonl --as set --json

exit codes: 0 ok, 1 illegal, 2 unknown or error
""",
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


def _near(variable: str, otherwise: str) -> str:
    """An address of the node beside this program, from the node's own configuration. 0.0.0.0 becomes loopback."""
    return os.environ.get(variable, otherwise).replace("0.0.0.0", "127.0.0.1")  # noqa: S104  no bind


_OWN, _STATUS = _near("LAILA_LISTEN", "127.0.0.1:7400"), _near("LAILA_STATUS", "127.0.0.1:7480")
_SECRET = os.environ.get("LAILA_SECRET_FILE", "/run/secrets/laila_secret")
_RUN = option("--run RUN", "which lab (default: the only one)", dest="run_id")
_WHICH = option("[RUN]", "which lab (default: the only one)", dest="run_id")
_FOLDER = option("FOLDER", "the folder of a run")
_TOPOLOGY = (
    option("[TOPOLOGY]=replicated", "replicated, shared-volume, or a .toml file"),
    option("--driver DRIVER=auto", "auto (default), docker, process, compose, ssh, kubernetes"),
    option("--context NAME", "which cluster of the kubeconfig (default: the present one)"),
    option("--storage-class NAME", "the storage class for the nodes' state (default: the cluster's default)"),
    option("--shared-class NAME", "the cluster's storage class with ReadWriteMany, for shared volumes"),
    option(
        "--volume KIND",
        "the volume of shared-volume: docker (default, one file system of this machine), glusterfs, "
        "glusterfs-default, sshfs, s3fs",
    ),
    option("--nodes N", "how many (default: 3)"),
    option("--image NAME", "the node image for containers (default: laila-node:dev)"),
)
OPTIONS: Mapping[str, Sequence[Option]] = {
    "check": [
        *_TOPOLOGY,
        option(
            "--faults FAULTS",
            "a trial with these faults alone: KIND[:OPTION=VALUE][@NODE or ROLE][:for=SECONDS], `,` one after "
            "another, `+` at once; `all` that can be done here, or `none` (laila lab fault list shows them)",
        ),
        option("--duration SECONDS", "of each fault without for= (default: as the topology says)"),
        option("--settle SECONDS", "of work after the last fault; then every node must run (default: 5)"),
        option("--time SECONDS", "a trial for at least that long; the faults begin again"),
        option(
            "--workloads NAMES",
            "a trial with these, by commas, each as NAME[:OPTION=VALUE] (default: all that the topology offers)",
        ),
        option("--clients N", "a trial with so many of each workload beside each node (default: 1)"),
        option("--out DIR=lab-runs", "where the run's folder goes (default: lab-runs)"),
        option("--keep", "leave the nodes running afterwards; end them with `lab down`"),
        option("--fail-fast", "skip the remaining steps after the first one that failed"),
        option("--seed N", "repeat the choices of an earlier run"),
    ],
    "up": _TOPOLOGY,
    "status": [_WHICH],
    "down": [_WHICH],
    "logs": [option("NODE", ""), _RUN],
    "exec": [
        _RUN,
        option("--timeout SECONDS=60", ""),
        option("NODE", ""),
        option("ARGV", "for example: -- laila peers", nargs=argparse.REMAINDER, metavar="-- COMMAND"),
    ],
    "gc": [option("--all", "also labs that were meant to stay", dest="everything")],
    "fault inject": [
        option("FAULT", "KIND[:OPTION=VALUE][@NODE]"),
        option("--for SECONDS", "heal it by itself after that time", dest="seconds"),
        option("--seed N", "for nodes that are not named"),
        _RUN,
    ],
    "fault heal": [
        option("[ID...]", "which (default: all)", dest="ids"),
        option("--after SECONDS=0", "wait so long first"),
        _RUN,
    ],
    "fault list": [_RUN],
    "recheck": [_FOLDER, option("--write", "write the new verdicts into report and junit.xml")],
    "judge": [
        option("FILE", "laila's JSON lines, Jepsen's EDN, or log lines as in Porcupine's tests"),
        option(
            "--as MODEL",
            "register, cas, set, or append (transactions over lists)",
            dest="model",
            required=True,
        ),
        option("--initial VALUE=nil", "the value of each register at the beginning, in EDN (default: nil)"),
        option(
            "--isolation LEVEL",
            "for append: read-committed, snapshot-isolation, serializable (default), strict-serializable",
        ),
        option("--search SECONDS=20", "the most processor time for the search of one key (default: 20)"),
    ],
    "report": [_FOLDER, option("--out FILE", "where to (default: report.html in the folder)")],
    "doctor": [option("[TOPOLOGY]", "a .toml file, or a shipped topology")],
    "client": [
        option(f"--connect HOST:PORT={_OWN}", "the node (default: %(default)s)"),
        option(f"--status HOST:PORT={_STATUS}", "its status port (default: %(default)s)"),
        option(f"--secret-file FILE={_SECRET}", "its secret (default: %(default)s)"),
        option("--wait SECONDS=0", "for a node that is starting"),
    ],
    "worker": [option("--volume DIR", "the volume, as this node sees it", required=True)],
    "subject": [
        option("SUBJECT", ", ".join(clients.MODULES)),
        option("--set", "an option of the subject", action="append", default=[], metavar="NAME=VALUE"),
    ],
}


def _command(words: str) -> Command:
    """The command `laila lab WORDS`, from the tables above."""
    run, summary = COMMANDS[words]
    within, _, name = words.rpartition(" ")
    description = summary[0].upper() + summary[1:] + "."
    examples = "examples:\n" + (EXAMPLES.get(words) or EXAMPLES[within])
    if not run:
        actions = [_command(one) for one in COMMANDS if one.startswith(f"{words} ")]
        return group(name, description, examples, actions, summary)
    as_json = "one JSON object on stdout" if "." in run else ""  # programs beside nodes speak JSON anyway
    declare = command(description, examples, *OPTIONS[words], name=name, summary=summary, json=as_json)
    return declare(guarded(run))


def guarded(run: str) -> Run:
    """The function `module.function`. Errors of the lab exit with 2. Exit code 1 means that a check failed."""

    def guarded(options: argparse.Namespace) -> int:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")  # a client's texts may have lone surrogates
        module, _, function = run.rpartition(".")
        try:
            return int(getattr(import_module(f"{__name__}.{module}".strip(".")), function)(options) or 0)
        except LailaError as error:
            if getattr(options, "json", False):
                said = {"kind": type(error).__name__, "message": str(error)}
                print(json.dumps({"verdict": "unknown", "error": said}))
            print(f"laila lab: {' '.join(str(error).split())}", file=sys.stderr)
        except KeyboardInterrupt:
            print("laila lab: interrupted; all that it made is removed", file=sys.stderr)
        return 2

    return guarded


GROUP = group(
    "lab",
    "Start real nodes, run operations and faults on them, and judge the results.",
    "examples:\n" + EXAMPLES["lab"],
    [_command(words) for words in COMMANDS if " " not in words],
)


# -- programs that run beside nodes and speak JSON lines; each imports only its own packages --------------------


def client(options: argparse.Namespace) -> int:
    from laila.selfcheck.clients.node import NodeClient

    names = {"connect": options.connect, "secret": options.secret_file, "status": options.status}
    return run_client(NodeClient, {**names, "wait": str(options.wait)})


def worker(options: argparse.Namespace) -> int:
    return run_client(clients.kind("files"), {"directory": options.volume})


def subject(options: argparse.Namespace) -> int:
    pairs = [word.partition("=") for word in options.set]
    if wrong := [name for name, sign, _ in pairs if not sign or not name]:
        raise BadConfig(f"--set takes NAME=VALUE, not {wrong[0]!r}")
    return run_client(clients.kind(options.subject), {name: value for name, _, value in pairs})
