"""How a command is declared: `@command` puts help and options above its function, and `group` joins actions.

A command's function returns its exit code; None is 0.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from laila.errors import BadConfig, LailaError

Run = Callable[[argparse.Namespace], int | None]
Option = Callable[[argparse.ArgumentParser], object]
"""Adds an option to a parser."""
Command = Callable[["argparse._SubParsersAction[Parser]"], None]
"""Adds a command to the commands of a parser."""

_TYPES = {"N": int, "SECONDS": float}


class UsageError(BadConfig):
    """The command line cannot be understood."""


class Parser(argparse.ArgumentParser):
    """An argument parser that keeps line breaks in examples, allows no abbreviations, and reports errors in one
    sentence.
    """

    def __init__(self, **options: Any) -> None:
        options.setdefault("formatter_class", argparse.RawDescriptionHelpFormatter)
        super().__init__(allow_abbrev=False, **options)

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}; see `{self.prog} --help`")


def option(usage: str, text: str, **more: Any) -> Option:
    """An option that is written as in the usage: `--keep`, `--out DIR=default`, `FILE`, `[RUN]`, `ID...`, `[ID...]`.

    N is a whole number, SECONDS a number. `text` is the help; `more` goes to `add_argument`.
    """
    usage, _, default = usage.partition("=")
    flag, _, metavar = usage.partition(" ")
    flags = [flag] if flag.startswith("--") else []
    kind: dict[str, Any]
    if not flags:
        metavar = flag.strip("[.]")
        nargs = {f"[{metavar}]": "?", f"{metavar}...": "+", f"[{metavar}...]": "*"}.get(flag)
        kind = {"dest": metavar.lower(), "metavar": metavar, "nargs": nargs, "default": default or None}
    elif metavar:
        kind = {"metavar": metavar, "type": _TYPES.get(metavar), "default": default or None}
    else:
        kind = {"action": "store_true"}
    return lambda parser: parser.add_argument(*flags, help=text or None, **(kind | more))


def command(
    description: str,
    epilog: str,
    *options: Option,
    name: str = "",
    summary: str | None = None,
    json: str = "print JSON, errors too",
    failures: tuple[type[LailaError], ...] | None = None,
) -> Callable[[Run], Command]:
    """Make a function a command; without `name` it has the name of the function.

    `summary`: its line in the help of its group. `json`: the help of `--json`; empty for a command without it.
    `failures`: only these errors give exit code 1, all others give 2.
    """

    def declare(run: Run) -> Command:
        def add(commands: argparse._SubParsersAction[Parser]) -> None:
            word = name or run.__name__
            parser = commands.add_parser(word, help=summary, description=description, epilog=epilog)
            for add_option in options:
                add_option(parser)
            if json:
                parser.add_argument("--json", action="store_true", help=json)
            parser.set_defaults(run=run, failures=failures)

        return add

    return declare


def group(
    name: str, description: str, epilog: str | None, actions: Sequence[Command], summary: str = ""
) -> Command:
    """A command that consists of these actions. `summary`: its line in the help of another group."""

    def add(commands: argparse._SubParsersAction[Parser]) -> None:
        parser = commands.add_parser(name, help=summary, description=description, epilog=epilog)
        own = parser.add_subparsers(metavar="ACTION", required=True, title="actions")
        for add_action in actions:
            add_action(own)

    return add


class _Timeout(argparse.Action):
    def __call__(
        self, parser: object, namespace: argparse.Namespace, value: Any, option: object = None
    ) -> None:
        if not 0 < value < 86_400:
            raise BadConfig(f"--timeout {value:g} is out of range; give seconds above 0")
        namespace.timeout = value


def timeout_option(default: float | None, what: str = "give up after this") -> Option:
    text = what if default is None else f"{what} (default: {default:g})"
    return option("--timeout SECONDS", text, default=default, action=_Timeout)


def trust_options(
    text: str = "trust every signer that this cluster's authority certified",
) -> tuple[Option, Option]:
    """The options `--trust` and `--secret-file`, the second with this help."""
    what = "a trusted public key, 64 hex digits; may be repeated"
    return option("--trust KEY", what, action="append", default=[]), option("--secret-file FILE", text)
