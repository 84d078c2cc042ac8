"""The `laila` command: runs a subcommand, and prints each error as one sentence with an exit code.

The module of a subcommand is imported only when it runs, because `laila health` runs every few seconds in every
container. Exit codes: 0 success; 1 failure (not found, refused, unreachable); 2 wrong usage or configuration.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from laila.common import startup
from laila.errors import BadConfig, LailaError, WeakSecret

EPILOG = """\
examples:
  laila secret new > secret && chmod 600 secret       make the secret that all nodes share
  laila node --name n1 --secret-file secret           run a node
  laila status                                        show the state of the node on this machine
  laila memorize '{"a": 1}' --nickname greeting --secret-file secret
  laila remember --nickname greeting --secret-file secret

Every command has its own --help with examples, and --json for machines.
"""

Add = Callable[["argparse._SubParsersAction[Parser]"], None]

# command -> (module, one line of help); a module is imported only for its own command
COMMANDS = {
    "node": ("laila.cli.main", "run a node until it is stopped"),
    "secret": ("laila.cli.main", "make the secret that nodes share"),
    "status": ("laila.cli.status", "show the state of a node"),
    "peers": ("laila.cli.status", "show a node's links to its peers"),
    "health": ("laila.cli.status", "exit 0 if a node is ready, 1 if not"),
    "memorize": ("laila.cli.entries", "store a value on a node"),
    "remember": ("laila.cli.entries", "print a value that a node has"),
    "forget": ("laila.cli.entries", "remove entries from a node"),
    "ls": ("laila.cli.entries", "list the ids in a pool of a node"),
    "volume": ("laila.cli.volume", "check whether locks on a shared volume exclude"),
    "artifact": ("laila.cli.artifact", "show, verify and trace a signed artifact"),
    "agents": ("laila.cli.agents", "list the agents of a shared directory, and which are alive"),
    "results": ("laila.cli.agents", "list or print the results of agents in a shared directory"),
    "replicas": ("laila.cli.replicas", "manage the replicas of a store: status, verify, repair, members"),
    "lab": ("laila.lab.cli", "start real nodes, inject faults, judge (needs laila-kit[lab])"),
    "version": ("laila.cli.main", "print the version"),
}


class UsageError(BadConfig):
    """The command line cannot be understood."""


class Parser(argparse.ArgumentParser):
    """An argument parser that keeps line breaks in examples, allows no abbreviations, and reports errors in one
    sentence.
    """

    def __init__(self, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(allow_abbrev=False, **options)

    def runs(
        self, command: Callable[[argparse.Namespace], int], json: str = "print JSON, errors too"
    ) -> None:
        """Set the function of a command, which has the option `--json`."""
        self.add_argument("--json", action="store_true", help=json)
        self.set_defaults(run=command)

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}; see `{self.prog} --help`")


def program() -> NoReturn:
    """Run the command line of this process, and exit."""
    startup.begin()
    code = main()
    startup.end()
    sys.exit(code)


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    words = list(sys.argv[1:] if argv is None else argv)
    if words == ["--version"]:
        words = ["version"]
    try:
        return _run(words)
    except LailaError as error:
        from laila.cli.output import fail

        # Arguments after `--` belong to another program.
        ours = words[: words.index("--")] if "--" in words else words
        code = 2 if isinstance(error, BadConfig | WeakSecret) else 1
        return fail(error, code=code, as_json="--json" in ours)
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:  # the reader of the output has closed it, as in `laila ls | head`
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _run(words: list[str]) -> int:
    parser = Parser(prog="laila", description="Python processes as peers.", epilog=EPILOG)
    # Without `prog` argparse would format a usage line, and import shutil for that.
    commands = parser.add_subparsers(
        metavar="COMMAND", dest="command", title="commands", parser_class=Parser, prog="laila"
    )
    asked = next((word for word in words if not word.startswith("-")), None)
    if asked is not None and asked not in COMMANDS:
        from laila.node.settings import nearest

        hint = nearest(asked, COMMANDS, "see `laila --help`")
        raise UsageError(f"no command is called {asked!r}; {hint}")
    for command, (module, help_line) in COMMANDS.items():
        if command == asked:
            _load(command, module)(commands)
        elif asked is None:
            commands.add_parser(command, help=help_line, add_help=False)
    arguments, unknown = parser.parse_known_args(words)
    if unknown:
        prog = f"laila {arguments.command}" if arguments.command else "laila"
        raise UsageError(f"{unknown[0]!r} is not understood; see `{prog} --help`")
    if arguments.command is None:
        parser.print_help()
        return 0
    result = arguments.run(arguments)
    sys.stdout.flush()
    return int(result or 0)


def _load(command: str, module: str) -> Add:
    try:
        loaded = import_module(module)
    except ModuleNotFoundError as error:
        missing = error.name or "a module"
        if command != "lab" or missing.startswith("laila.node"):
            raise
        raise BadConfig(
            f"`laila lab` needs {missing}, which is not installed; run: pip install 'laila-kit[lab]'"
        ) from error
    adder: Add = loaded.add_parser if command == "lab" else getattr(loaded, f"add_{command}")
    return adder


def add_version(commands: argparse._SubParsersAction[Parser]) -> None:
    parser = commands.add_parser(
        "version",
        description="Print the version.",
        epilog="examples:\n  laila version\n  laila version --json",
    )
    parser.runs(_version)


def _version(arguments: argparse.Namespace) -> int:
    import platform

    from laila.cli.output import tell
    from laila.version import VERSION

    python = platform.python_version()
    tell(arguments, {"version": VERSION, "python": python}, f"laila {VERSION} (Python {python})")
    return 0


def add_secret(commands: argparse._SubParsersAction[Parser]) -> None:
    parser = commands.add_parser("secret", description="The secret that all nodes of a group share.")
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True, parser_class=Parser)
    new = actions.add_parser(
        "new",
        help="print a new random secret",
        description="Print a new random secret of 256 bits. Nodes that know it trust each other.",
        epilog="examples:\n  laila secret new > secret && chmod 600 secret\n"
        "  laila secret new | docker secret create laila_secret -",
    )
    new.runs(_new, json='print {"secret": "…"}')
    renew = actions.add_parser(
        "renew",
        help="keep artifacts signed under an old secret trusted under the new one",
        description="Certify under every secret the signers of the artifacts below a directory that are trusted "
        "under one of them. Run it before the old secret is removed, for the directories of shared stores and of "
        "agents; nodes do it by themselves for replicas that they serve. The file that it writes, "
        "DIRECTORY/.laila/vouchers, is not secret.",
        epilog="examples:\n  laila secret renew /shared --secret-file new --also-accept old\n"
        "  LAILA_SECRET_FILE=new LAILA_ALSO_ACCEPT=old laila secret renew /shared /agents",
    )
    renew.add_argument(
        "directory", nargs="+", metavar="DIRECTORY", help="of a shared store, of agents, or a replica"
    )
    renew.add_argument(
        "--secret-file", metavar="FILE", help="the secret of the cluster (or LAILA_SECRET_FILE)"
    )
    renew.add_argument(
        "--also-accept", metavar="FILE[,FILE…]", help="further secrets, as the old one (or LAILA_ALSO_ACCEPT)"
    )
    renew.runs(_renew, json="one object for each directory")


def _new(arguments: argparse.Namespace) -> int:
    from laila.cli.output import tell
    from laila.common.secret import new_secret

    secret = new_secret()
    tell(arguments, {"secret": secret}, secret)
    return 0


def _renew(arguments: argparse.Namespace) -> int:
    from dataclasses import asdict

    from laila.cli.output import tell
    from laila.stores.shared.certificate_file import renew

    secrets = _secrets(arguments)
    directories = [Path(one) for one in arguments.directory]
    if missing := next((one for one in directories if not one.is_dir()), None):
        raise BadConfig(f"{missing} is no directory; give the one that the artifacts are in")
    for directory in directories:
        done = renew(directory, secrets)
        tell(arguments, {"directory": str(directory), **asdict(done)}, f"{directory}: {done}")
    return 0


def _secrets(arguments: argparse.Namespace) -> list[str]:
    """The cluster's secret, and the other accepted secrets. Raises BadConfig."""
    from laila.common.secret import command_secret, read_further

    others = arguments.also_accept or os.environ.get("LAILA_ALSO_ACCEPT", "")
    further = [read_further(Path(path.strip())) for path in others.split(",") if path.strip()]
    found = list(
        dict.fromkeys([command_secret(arguments.secret_file), *(one for one in further if one is not None)])
    )
    if len(found) == 1:
        raise BadConfig(
            "only one secret is known, so there is nothing to renew; give the old one by --also-accept"
        )
    return found


@contextmanager
def _stop_signals() -> Iterator[threading.Event]:
    """The event that SIGTERM or SIGINT sets. The second signal ends the process at once, with the status of a killed
    process.
    """
    asked = threading.Event()

    def ask(number: int, frame: FrameType | None) -> None:
        if asked.is_set():
            os._exit(128 + number)
        asked.set()

    before = {number: signal.signal(number, ask) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield asked
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


_DESCRIPTION = """\
Run a node until SIGTERM or SIGINT; then it finishes running requests within the grace
period and exits 0.

A flag wins over its environment variable (--listen over LAILA_LISTEN), that over the
config file (TOML, same names), that over the default. A configuration that cannot be run
gives one sentence on stderr and exit code 2."""

_EPILOG = """\
examples:
  laila secret new > secret && chmod 600 secret
  laila node --name n1 --secret-file secret
  laila node --name n2 --secret-file secret --listen 127.0.0.1:7401 --status 127.0.0.1:7481 \\
             --peers 127.0.0.1:7400 --pools kept=sqlite:/var/lib/laila/kept.sqlite
  LAILA_PEERS=dns:nodes:7400 LAILA_ACCESS='deny * *; allow n1 read kept' laila node --config node.toml
  laila node --config node.toml --check        print the configuration, and exit

node.toml:
  name = "n1"
  listen = "0.0.0.0:7400"
  advertise = "n1.example.org:7400"
  secret_file = "/run/secrets/laila_secret"
  state_dir = "/var/lib/laila"
  peers = ["n2.example.org:7400", "dns:more-nodes:7400"]
  access = ["deny * *", "allow n2 read,write kept"]

  [pools.kept]
  kind = "sqlite"
  path = "/var/lib/laila/kept.sqlite"

  [limits]
  max_links = 100
  max_body = "256MiB"
"""


def add_node(commands: argparse._SubParsersAction[Parser]) -> None:
    from laila.node.config import KEYS

    parser = commands.add_parser("node", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument("--config", metavar="FILE", help="TOML file (LAILA_CONFIG)")
    for key in KEYS:
        parser.add_argument(
            key.flag,
            dest=f"key_{key.name}",
            metavar=key.metavar,
            action="append" if key.repeat else "store",
            help=f"{key.help} ({key.env})" + ("; may be repeated" if key.repeat else ""),
        )
    parser.add_argument(
        "--check", action="store_true", help="check the configuration, print it as JSON, exit"
    )
    parser.runs(_node, json="print a configuration error as JSON")


def _node(arguments: argparse.Namespace) -> int:
    from laila.cli.output import show
    from laila.node.config import KEYS, load

    flags = {key.name: getattr(arguments, f"key_{key.name}") for key in KEYS}
    config = load(flags, os.environ, config_file=arguments.config)
    if arguments.check:
        show(config.summary())
        return 0
    with _stop_signals() as asked:
        from laila.node.daemon import run

        return run(config, asked)


if __name__ == "__main__":
    program()
