"""The `laila` command: runs a subcommand, and prints each error as one sentence with an exit code.

The module of a subcommand is imported only when it runs, because `laila health` runs every few seconds in every
container. Exit codes: 0 success; 1 failure (not found, refused, unreachable); 2 wrong usage or configuration.
"""

from __future__ import annotations

import argparse
import contextlib
import errno
import json
import os
import re
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import NoReturn

from laila.cli.command import Command, Parser, UsageError, command
from laila.cli.output import from_config_file, print_result
from laila.errors import BadConfig, LailaError, WeakSecret
from laila.system import macos, startup
from laila.system.display.formatting import plain
from laila.system.texts import common_prefix
from laila.system.variables import refuse_misspelled

SUMMARY = (
    "laila gives Python programs authenticated peers, locks and replicated storage,\n"
    "and a lab to test them under faults."
)

EPILOG = """\
examples:
  laila init                                          start a project with a cluster and a test
  laila lab check                                     check peering, locking and replicas under faults
  laila secret new > secret                           generate the secret that all nodes share
  laila node --name n1 --secret-file secret           run a node
  laila status                                        show the state of the node on this machine
  laila memorize '{"a": 1}' --nickname greeting --secret-file secret
  laila remember --nickname greeting --secret-file secret

Every command has its own --help with examples, and --json for scripts.
"""

# heading -> name -> (module.command, one line of help); a module is imported only for its own command
_GROUPS = {
    "start a project, and test it": {
        "init": ("laila.cli.init.init", "start a project: a cluster, an example service and its test"),
        "lab": ("laila.cli.lab.GROUP", "test a system under injected faults (needs laila-kit[lab])"),
    },
    "run nodes": {
        "node": ("laila.cli.node.node", "run a node until it is stopped"),
        "secret": ("laila.cli.secret.GROUP", "generate or rotate the secret of the nodes"),
        "credential": (
            "laila.cli.credentials.GROUP",
            "create, list and revoke the credentials of applications",
        ),
        "id": ("laila.cli.identity.node_id", "print the node id of a key, for access rules"),
        "status": ("laila.cli.status.status", "show the state of a node"),
        "peers": ("laila.cli.status.peers", "show a node's links to its peers"),
        "health": ("laila.cli.status.health", "exit 0 if a node is ready, 1 if not"),
        "may-stop": ("laila.cli.may_stop.may_stop", "exit 0 if the stores keep their quorum without a node"),
        "version": ("laila.cli.main.version", "print the version"),
    },
    "look after storage": {
        "replicas": ("laila.cli.replicas.GROUP", "check, repair, change and upgrade the replicas of a store"),
        "backup": ("laila.cli.backups.GROUP", "back up and restore artifacts, tasks and entries"),
        "volume": ("laila.cli.volume.GROUP", "check whether locking works on a shared volume"),
    },
    "work with data": {
        "memorize": ("laila.cli.entries.memorize", "store a value in a pool"),
        "remember": ("laila.cli.entries.remember", "print a stored value"),
        "forget": ("laila.cli.entries.forget", "remove entries from a pool"),
        "ls": ("laila.cli.entries.ls", "list the entries in a pool"),
        "applications": (
            "laila.cli.inventory.applications",
            "list the applications and what each has stored",
        ),
        "largest": ("laila.cli.inventory.largest", "list the largest things of an application"),
        "locks": ("laila.cli.inventory.locks", "list the held locks, with holders and waiters"),
        "lock": ("laila.cli.lock.lock", "run one active copy of a program, or show who holds a lock"),
        "artifact": (
            "laila.cli.artifact.GROUP",
            "list, get, put and revert stored artifacts, or verify a file",
        ),
        "agents": ("laila.cli.agents.agents", "list or clean up an application's agents and tasks"),
        "task": ("laila.cli.agents.TASK_GROUP", "remove a task, or run it again"),
        "results": ("laila.cli.agents.results", "list or print the results of tasks"),
    },
}
COMMANDS = {name: entry for commands in _GROUPS.values() for name, entry in commands.items()}


def program() -> NoReturn:
    """Run the command line of this process, and exit."""
    if os.getpid() == 1 and sys.argv[1:2] == ["lock"]:
        import signal

        # The kernel drops a signal for which PID 1 has no handler, so a stopped container would still run its job.
        signal.signal(signal.SIGTERM, lambda number, _: os._exit(128 + number))
    startup.begin()
    if macos.IS_MACOS:
        macos.raise_file_limit()
    code = main()
    startup.end()
    sys.exit(code)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    args = list(sys.argv[1:] if argv is None else argv)
    if args == ["--version"]:
        args = ["version"]
    arguments = argparse.Namespace(failures=None)
    try:
        return _run(args, arguments)
    except LailaError as error:
        # Arguments after `--` belong to another program.
        own_args = args[: args.index("--")] if "--" in args else args
        message = _without_passwords(str(error), args)
        if "--json" in own_args:
            line = json.dumps({"error": {"kind": type(error).__name__, "message": message}})
        else:
            line = "laila: " + plain(" ".join(message.split()))
            if args[:1] == ["lab"]:
                from laila.system.display import terminal

                line = terminal.fit(line, terminal.width_of(sys.stderr))
        print(line, file=sys.stderr)
        if arguments.failures is not None:
            return 1 if isinstance(error, arguments.failures) else 2
        return 2 if isinstance(error, BadConfig | WeakSecret) else 1
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            print(f"laila: the output is incomplete: {error.strerror}", file=sys.stderr)
        elif not isinstance(error, BrokenPipeError):  # the reader has closed it, as in `laila ls | head`
            raise
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _without_passwords(message: str, args: Sequence[str]) -> str:
    """Hide the password of an address that was given in the wrong place, where nothing expects to get one."""
    for word in args:
        found = re.findall(r"(://[^:/]*:)(.+)@", word) + re.findall(r"(password=)([^&]+)", word)
        found += re.findall(r"^([\w.-]+:)(?!//)(.+)@[\w.-]+:\d", word)  # an address without its scheme
        for before, password in found:
            forms = password, repr(password)[1:-1]  # a message may quote the argument, and cut it short
            message, *parts = message.split(before)
            for part in parts:
                shown = max(len(common_prefix([part, form])) for form in forms)
                message += before + (f"***{part[shown:]}" if shown else part)
    return message


def make_parser(name: str | None) -> Parser:
    """Build the parser for the command `name`, or with None one that only lists the commands. Raises UsageError."""
    parser = Parser(prog="laila", usage="laila COMMAND ...", description=_overview(), epilog=EPILOG)
    # Without `prog` argparse would format a usage line, and import shutil for that.
    commands = parser.add_subparsers(metavar="COMMAND", dest="command", prog="laila", help=argparse.SUPPRESS)
    if name is not None and name not in COMMANDS:
        from laila.node.settings import nearest

        hint = nearest(name, COMMANDS, "see `laila --help`")
        raise UsageError(f"unknown command {name!r}; {hint}")
    if name is not None:
        module, _, attribute = COMMANDS[name][0].rpartition(".")
        add_command: Command = getattr(import_module(module), attribute)
        add_command(commands)
    return parser


def _overview() -> str:
    """Return the summary, and the commands in their groups, which argparse cannot show."""
    lines = [SUMMARY]
    for heading, commands in _GROUPS.items():
        lines.append(f"\n{heading}:")
        lines += [f"  {name:<14}{help_line}" for name, (_, help_line) in commands.items()]
    return "\n".join(lines)


def _run(args: list[str], arguments: argparse.Namespace) -> int:
    """Parse `args` into `arguments`, and run the command."""
    parser = make_parser(next((word for word in args if not word.startswith("-")), None))
    _, unknown = parser.parse_known_args(args, arguments)
    if unknown:
        prog = f"laila {arguments.command}" if arguments.command else "laila"
        raise UsageError(f"unrecognized argument {unknown[0]!r}; see `{prog} --help`")
    if arguments.command is None:
        parser.print_help()
        return 0
    refuse_misspelled(os.environ)
    with contextlib.nullcontext() if arguments.command == "node" else _secret_of_config_file():
        result = arguments.run(arguments)
    if sys.stdout is not None:  # it may be closed, as after `>&-`
        sys.stdout.flush()
    return int(result or 0)


@contextlib.contextmanager
def _secret_of_config_file() -> Iterator[None]:
    """Let the secret_file in LAILA_CONFIG stand for LAILA_SECRET_FILE, where every command looks."""
    file = None if os.environ.get("LAILA_SECRET_FILE") else from_config_file("secret_file")
    if file is None:
        yield
        return
    os.environ["LAILA_SECRET_FILE"] = file
    try:
        yield
    finally:
        del os.environ["LAILA_SECRET_FILE"]


@command(
    "Print the version. That of a build which is not a release ends with its commit, as in 0.1.0+g1a2b3c4d.",
    "examples:\n  laila version\n  laila version --json",
)
def version(arguments: argparse.Namespace) -> None:
    import platform

    from laila.version import LEVEL, RELEASE, build, full_version

    python = platform.python_version()
    commit = None if build() == RELEASE else build()
    result = {"version": full_version(), "commit": commit, "level": LEVEL, "python": python}
    print_result(arguments, result, f"laila {full_version()} (Python {python})")


if __name__ == "__main__":
    program()
