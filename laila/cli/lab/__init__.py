"""The command `laila lab`. Exit codes: 0 ok, 1 a check failed, 2 unknown or an error, 65 a file is too large.

The subcommands are implemented in the modules of this package. Each module is imported only when its command runs,
because it needs optional dependencies that are missing from the images in which `laila lab client` runs.
"""

from __future__ import annotations

import argparse
import io
import json
import os
import sys
import traceback
from collections.abc import Mapping, Sequence
from importlib import import_module

from laila.cli.command import Command, Option, Run, command, group, option, section, trailing_command
from laila.errors import LailaError
from laila.system.display import terminal
from laila.system.input_limits import InputTooLarge

COMMANDS: Mapping[str, tuple[str, str]] = {
    "check": ("check.check", "start a topology, inject faults under load, and check the results"),
    "campaign": ("search.campaign", "search for races, and then for the faults that break your system"),
    "races": ("search.races", "run your tests once, and find the races of their writing requests"),
    "up": ("check.up", "start a persistent lab"),
    "status": (
        "watching.status",
        "show the nodes, the leader, the services and the faults of a persistent lab",
    ),
    "ui": ("watching.ui", "serve a live page of a persistent lab, on which faults can be injected"),
    "env": ("watching.environment", "print the variables with which a program connects to a persistent lab"),
    "logs": ("watching.logs", "print the logs of nodes and services"),
    "start": ("persistent.start", "start a node or a service that has stopped"),
    "down": ("persistent.down", "remove a persistent lab, and write a report of what happened in it"),
    "exec": ("persistent.execute", "run a command on a node"),
    "gc": ("persistent.gc", "remove what killed runs left behind, and heal their faults"),
    "fault": ("", "inject and heal faults in a persistent lab"),
    "fault inject": ("persistent.inject", "inject a fault and verify that it took effect"),
    "fault heal": ("persistent.heal", "heal active faults"),
    "fault list": ("persistent.list_faults", "list the kinds of fault, and the faults that are active"),
    "recheck": ("histories.recheck", "judge the saved history or recordings of a run again"),
    "judge": ("histories.judge", "check a history file from laila, Jepsen or Porcupine"),
    "image": ("image.build", "build one of the images that runs otherwise build on first use"),
    "doctor": ("doctor.doctor", "show which drivers and faults this machine supports"),
}
"""Each command's function, in a module of this package, and its help. A group has no function."""

EXAMPLES: Mapping[str, str] = {
    "lab": """\
  laila lab check                                 check peering, file locking and replicas under faults
  laila lab check --driver process                use local processes instead of containers
  laila lab check compose.yaml                    check the same promises on your deployment
  laila lab check replicated                      run the long check of peering and replicas
  laila lab check shared-volume                   run the long check of a shared volume
  laila lab check replicated --faults kill,partition --time 60
                                                  alternate two faults for a minute
  laila lab check mine.toml --keep                check your own topology and keep its nodes running
  laila lab races -- pytest                       find the races in your application
  laila lab campaign compose.yaml -- pytest       search for the faults that break your application
  laila lab recheck lab-runs/RUN                  check a saved history again
  laila lab judge history.edn --as cas            check a Jepsen or Porcupine history
  laila lab doctor                                show what this machine supports
  laila lab up && laila lab status                start a persistent lab and list its nodes
  laila lab ui                                    watch it and break it in a browser
  laila lab fault inject pause@node2              inject a fault; undo it with laila lab fault heal
  laila lab exec node1 -- laila peers             run a command on a node
  laila lab down                                  remove the persistent lab
  laila lab gc                                    clean up after killed runs

exit codes: 0 ok, 1 a check failed, 2 unknown or error, 65 a file is too large
""",
    "check": """\
  laila lab check
  laila lab check compose.yaml
  laila lab check replicated
  laila lab check replicated --faults kill,pause,partition --time 60
  laila lab check replicated --faults partition+latency:ms=200,kill@node2 --workloads register,set --seed 7
  laila lab check shared-volume --workloads lock,registrations --faults kill-holder,pause
  laila lab check mine.toml --faults all --time 300 --duration 20
  laila lab check mine.toml --faults isolate@leader:until=new-leader,kill@replica:for=30
  laila lab check mine.toml --workloads transactions:isolation=snapshot-isolation,bank --clients 3
  laila lab check compose.yaml --faults drop-reply:call=COMMIT@api/db -- pytest tests/integration

Any of --faults, --duration, --settle, --time, --workloads and --clients runs a single trial instead of the
topology's standard check.

exit codes: 0 ok, 1 a check failed, 2 unknown or error
""",
    "campaign": """\
  laila lab campaign compose.yaml -- docker compose run --rm app pytest
  laila lab campaign compose.yaml --changed -- make test
  laila lab campaign compose.yaml:compose.test.yaml -- pytest tests/integration
  laila lab campaign app.toml
  laila lab campaign app.toml --time 120 --allow-incomplete
  laila lab campaign app.toml --shard 2/4 --workloads test_shop.py:Shop --out build/lab --json
  laila lab campaign replicated --driver process --time 60 --workloads register

After -- comes the command that runs your tests. The lab first races their requests, as `laila lab races` does,
and then drops, delays and repeats the calls between your services. The command's `docker compose` reaches the
lab's services, as do the published ports.
Schedules that fail are saved in OUT/failing-schedules, and the next campaign tries them first.
An incomplete campaign leaves its progress in OUT/campaign-progress, and the next one continues it.

exit codes: 0 ok, 1 a rule was violated, 2 incomplete, unknown or error
""",
    "races": """\
  laila lab races -- pytest
  laila lab races -- python manage.py test
  laila lab races --fail-on damage -- pytest
  laila lab races --changed --known known-findings.txt -- npm test
  laila lab races compose.yaml -- docker compose run --rm app pytest
  laila lab races compose.yaml --request 'POST /orders/*' --values -- npx playwright test

The lab sends each writing request of your tests twice at once, and compares the rows and the responses with
those of the same two requests sent sequentially. It does so in a temporary database, or with a compose file
in containers of its own, so your data stays untouched.

exit codes: 0 ok, 1 a race was found, 2 incomplete, unknown or error
""",
    "up": "  laila lab up\n  laila lab up shared-volume --driver process --json",
    "status": "  laila lab status\n  laila lab status --watch\n  laila lab status RUN --json",
    "ui": "  laila lab ui\n  laila lab ui --port 7490",
    "env": '  eval "$(laila lab env)" && python app.py',
    "logs": "  laila lab logs node1\n  laila lab logs --follow node1 node2 shop\n  laila lab logs --json",
    "start": "  laila lab start node2",
    "down": "  laila lab down\n  laila lab down --out build/lab",
    "exec": "  laila lab exec node1 -- laila peers\n  laila lab exec --json node1 -- laila health",
    "gc": "  laila lab gc\n  laila lab gc --all --json",
    "fault": """\
  laila lab fault list                                  list the faults and whether they are supported
  laila lab fault inject partition@node1/node2.node3    cut off node1 until the fault is healed
  laila lab fault inject latency:ms=300@node2 --for 30  delay the traffic of node2 for 30 seconds
  laila lab fault heal                                  heal all active faults
""",
    "recheck": "  laila lab recheck lab-runs/RUN\n  laila lab recheck lab-runs/RUN --write --json",
    "judge": """\
  laila lab judge store/latest/history.edn --as cas --initial 0
  laila lab judge history.edn --as append --isolation snapshot-isolation
  laila lab judge history.json --as bank --total 100
  laila lab judge etcd_000.log --as cas
  laila lab judge lab-runs/RUN/history.jsonl --as set --json

exit codes: 0 ok, 1 illegal, 2 unknown or error, 65 the file is too large
""",
    "image": "  laila lab image faults\n  laila lab image node -- --no-cache",
    "doctor": """\
  laila lab doctor
  laila lab doctor mine.toml          examine your own topology, with its hosts and compose file
  laila lab doctor --json

exit codes: 0 at least one driver can run the topology, 2 none can
""",
}


_RUN = option("--run RUN", "id of the lab (default: the only persistent lab)", dest="run_id")
_RUN_OR_ARGUMENT = _RUN, option("[RUN]", "the same as --run", dest="run_id", default=argparse.SUPPRESS)
_TOPOLOGY = option(
    "[TOPOLOGY]=replicated",
    "a compose or .toml file, replicated (default), shared-volume, promises, postgres, redis or s3",
)
_NODES = (
    option(
        "--driver DRIVER=auto",
        "how to run the nodes: auto (default), docker, process, compose, ssh or kubernetes",
    ),
    option("--context NAME", "kubeconfig context (default: the current context)"),
    option(
        "--confirm-namespace NAME", "allow faults in the existing namespace that the topology attaches to"
    ),
    option(
        "--use-real-storage",
        "allow writes to storage that outlives the lab, such as an NFS export, retained volumes or a database outside",
    ),
    option(
        "--volume KIND",
        "volume type for shared-volume: docker (default, a local file system), nfs, nfs3, smb, ganesha, "
        "glusterfs, glusterfs-default, sshfs or s3fs",
    ),
    option("--nodes N", "number of nodes (default: 3)"),
    option("--image NAME", "container image of the nodes (default: laila-node:dev)"),
)
_OUT = option("--out DIR=lab-runs", "parent directory for the run's report and logs (default: lab-runs)")
_WORKLOADS = (
    option(
        "--workloads NAMES",
        "comma-separated workloads, each as NAME[:OPTION=VALUE] or FILE.py:CLASS (default: all that the topology "
        "supports)",
    ),
    option("--clients N", "number of clients per workload and node (default: 1, or what your workload sets)"),
)
_SEED = option("--seed N", "random seed, to reproduce an earlier run (default: random)")
_JUDGE = (
    option("--strict KEY", "treat the suspicion with this key as a violation", action="append"),
    option("--values", "show and save the values of a command's rows, which may include secrets"),
)
_SEARCH = (
    option("--time SECONDS", "how long to search (default: until everything has been tried)"),
    option("--allow-incomplete", "pass although the time has ended before everything was tried"),
    option("--changed", "try only the requests and calls that have changed since the last complete search"),
    option("--shard K/N", "try only the Kth of N parts, for one of N jobs in CI"),
)
_FINDINGS = section(
    "findings",
    option(
        "--fail-on KIND",
        "which findings fail the run: any (default), or damage for those that leave wrong data, such as a lost "
        "update; others, such as a 500 for a double click, are then warnings",
        choices=("any", "damage"),
    ),
    option("--known FILE", "accept the findings in this file, and fail only on new ones"),
    option(
        "--accept KEY", "accept the finding with this key, or those whose titles contain it", action="append"
    ),
    *_JUDGE,
    _OUT,
)
OPTIONS: Mapping[str, Sequence[Option]] = {
    "check": [
        option(
            "[TOPOLOGY]=promises",
            "a compose or .toml file, promises (default), replicated, shared-volume, postgres, redis or s3",
        ),
        *_NODES,
        option(
            "--faults FAULTS",
            "faults to inject, each as KIND[:OPTION=VALUE][@NODE or ROLE][:for=SECONDS]; `,` runs them in "
            "sequence and `+` together; or `all` supported faults, or `none` (see laila lab fault list)",
        ),
        option(
            "--duration SECONDS", "duration of each fault that has no for= (default: set by the topology)"
        ),
        option(
            "--settle SECONDS",
            "how long clients keep working after the last fault; all nodes must then be running (default: 5)",
        ),
        option("--time SECONDS", "minimum duration of the trial; the faults repeat until it has passed"),
        *_WORKLOADS,
        _OUT,
        _SEED,
        option("--test ID", "the test of a command to run (default: one that reaches the faults)"),
        *_JUDGE,
        option("--keep", "keep the nodes running afterwards; remove them with `laila lab down`"),
        trailing_command,
    ],
    "campaign": [
        _TOPOLOGY,
        section("how much to search", *_SEARCH),
        _FINDINGS,
        section(
            "faults",
            option(
                "--settle SECONDS",
                "how late a test command's write may be (default: 30), or how long clients keep working after "
                "each fault (default: 0)",
            ),
            option("--shrink SECONDS", "how long to shrink and replay the failing schedules (default: 120)"),
            _SEED,
        ),
        section(
            "workloads, if there is no test command",
            *_WORKLOADS,
            option(
                "--copies N",
                "run trials on this many copies of the system (default: two for each core and one more, up to 8)",
            ),
        ),
        section("nodes, if there is no compose file", *_NODES),
        trailing_command,
    ],
    "races": [
        option(
            "[TOPOLOGY]",
            "a compose file, or a .toml file that names one; leave it out if the tests run without containers",
        ),
        section(
            "how much to search",
            option(
                "--request NAME",
                "race only the requests with this name, such as 'POST /orders/*'",
                action="append",
            ),
            option("--test ID", "race only the requests of this test"),
            *_SEARCH,
        ),
        _FINDINGS,
        trailing_command,
    ],
    "up": [_TOPOLOGY, *_NODES],
    "status": [*_RUN_OR_ARGUMENT, option("--watch", "keep showing it, until Ctrl-C")],
    "ui": [*_RUN_OR_ARGUMENT, option("--port N=0", "the port on 127.0.0.1 (default: a free one)")],
    "env": [*_RUN_OR_ARGUMENT],
    "logs": [
        option("[NAME...]", "nodes or services, whose lines are merged by time (default: all)", dest="names"),
        lambda parser: parser.add_argument(
            "--follow", "-f", action="store_true", help="keep printing new lines, until Ctrl-C"
        ),
        _RUN,
    ],
    "start": [option("NAME...", "nodes or services", dest="names"), _RUN],
    "down": [*_RUN_OR_ARGUMENT, _OUT],
    "exec": [
        _RUN,
        option("--timeout SECONDS=60", "how long to wait for the command (default: 60)"),
        option("NODE", "name of the node"),
        option("ARGV", "the command and its arguments", nargs=argparse.REMAINDER, metavar="-- COMMAND"),
    ],
    "gc": [option("--all", "also remove persistent labs", dest="everything")],
    "fault inject": [
        option("FAULT", "the fault, as KIND[:OPTION=VALUE][@NODE]"),
        option("--for SECONDS", "heal the fault automatically after this time", dest="seconds"),
        option("--seed N", "random seed for choosing nodes when the fault names none"),
        _RUN,
    ],
    "fault heal": [
        option("[ID...]", "ids of the faults to heal (default: all)", dest="ids"),
        option("--after SECONDS=0", "wait this long before healing"),
        _RUN,
    ],
    "fault list": [_RUN],
    "recheck": [
        option("DIRECTORY", "output directory of a run, such as lab-runs/RUN, or one file of its recordings"),
        option("--write", "write report.html and junit.xml again, with the new verdicts"),
    ],
    "judge": [
        option(
            "FILE", "the history: laila's JSON lines, Jepsen's EDN or JSON, or a log of Porcupine's tests"
        ),
        option(
            "--as MODEL",
            "the model to check against: register, cas, set, append (transactions on lists), "
            "kv (strings with get, put and append), bank, lock or queue",
            dest="model",
            required=True,
        ),
        option("--initial VALUE=nil", "initial value of each register, in EDN (default: nil)"),
        option(
            "--isolation LEVEL",
            "isolation level for append: read-committed, snapshot-isolation, strong-session-snapshot-isolation, "
            "strong-snapshot-isolation, serializable (default) or strict-serializable",
        ),
        option("--total N", "the money in a bank (default: as recorded, or the total that most reads have)"),
        option("--negative-balances", "allow a bank's accounts to be overdrawn"),
        option("--redelivery", "allow a queue to deliver a message more than once"),
        option("--search SECONDS=20", "CPU time limit for the search on each key (default: 20)"),
    ],
    "image": [
        option("KIND", "node, volumes or faults"),
        option("[OPTION...]", "options for `docker build`, after --", dest="build_options"),
    ],
    "doctor": [option("[TOPOLOGY]", "a compose or .toml file, or a built-in topology (default: replicated)")],
}


def _command(path: str) -> Command:
    """Build the command `laila lab PATH` from the tables above."""
    run, summary = COMMANDS[path]
    parent, _, name = path.rpartition(" ")
    description = summary[0].upper() + summary[1:] + "."
    examples = "examples:\n" + (EXAMPLES.get(path) or EXAMPLES[parent])
    if not run:
        actions = [_command(subcommand) for subcommand in COMMANDS if subcommand.startswith(f"{path} ")]
        return group(name, description, examples, actions, summary)
    declare = command(
        description, examples, *OPTIONS[path], name=name, summary=summary, json="print the result as JSON"
    )
    return declare(guarded(run))


def guarded(run: str) -> Run:
    """Return a function that imports and calls `module.function`, and turns its errors into exit codes."""

    def guarded(options: argparse.Namespace) -> int:
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(errors="backslashreplace")  # client output may contain lone surrogates
        module, _, function = run.rpartition(".")
        try:
            return int(getattr(import_module(f"{__name__}.{module}"), function)(options) or 0)
        except InputTooLarge as error:
            _print_error(options, "BadConfig", str(error))
            return os.EX_DATAERR
        except LailaError as error:
            _print_error(options, type(error).__name__, str(error))
        except MemoryError as error:
            traceback.clear_frames(error.__traceback__)  # they hold what has filled the memory
            _print_error(
                options, "MemoryError", "there is not enough memory; allow more, or give a smaller input"
            )
        except BrokenPipeError:
            raise
        except Exception as error:  # Python would exit with 1, which says that a violation was found
            terminal.write(traceback.format_exc(), sys.stderr)
            _print_error(
                options, type(error).__name__, f"the lab has failed with {error!r}; please report this"
            )
        except KeyboardInterrupt as interrupt:
            notes = getattr(interrupt, "__notes__", ())
            print(*notes, "laila lab: interrupted; cleaned up", sep="\n", file=sys.stderr)
        return 2

    return guarded


def _print_error(options: argparse.Namespace, kind: str, message: str) -> None:
    if getattr(options, "json", False):
        print(json.dumps({"verdict": "unknown", "error": {"kind": kind, "message": message}}))
    terminal.write(f"laila lab: {' '.join(message.split())}", sys.stderr)


_CLIENT = command(
    "Run one of laila's client programs on a node: JSON lines in, JSON lines out. The lab starts this itself.",
    'examples:\n  echo \'{"op": "peers"}\' | laila lab client node\n'
    "  laila lab client locks --set service=/mnt/shared/locks",
    option("KIND", "the program, such as node, replicas or locks; an unknown one lists them all"),
    option("--set", "an option of the client", action="append", default=[], metavar="NAME=VALUE"),
    name="client",
    json="",
)(guarded("client.client"))
"""The command `laila lab client`. It has no summary, so `laila lab --help` does not list it."""

_RECORD = command(
    "Record what happens in a persistent lab, until it is removed. The lab starts this itself.",
    "examples:\n  laila lab record RUN",
    option("RUN", "id of the lab", dest="run_id"),
    name="record",
    json="",
)(guarded("watching.record"))

GROUP = group(
    "lab",
    "Start real nodes, inject faults while clients use them, and check the results.",
    "examples:\n" + EXAMPLES["lab"],
    [*(_command(path) for path in COMMANDS if " " not in path), _CLIENT, _RECORD],
)
