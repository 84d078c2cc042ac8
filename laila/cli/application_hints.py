"""What a command says instead of "none" or "not found" when the address lacks its application, or has a wrong one.

    with naming_applications(storage):       # for errors
        artifact = store.load(name)
    report_empty(arguments, storage, "no artifacts")  # for empty listings

`storage` is what the command has opened: a table, a connection, a pool or an address. A directory has no applications.
"""

from __future__ import annotations

import argparse
import contextlib
import difflib
import json
import sys
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from laila.errors import LailaError, NotFound
from laila.system.display.formatting import plain
from laila.system.runtime.activity import Abandoned, Activity

if TYPE_CHECKING:
    from laila.connection.opening import Storage
    from laila.coordination.table import Table
    from laila.trust.keyring import Secret

_PATIENCE = 5.0
"""Seconds after which a command does without the names, as in a bucket with millions of entries of no application."""
_MAX_NAMED = 10


class Hint(NamedTuple):
    """A sentence about the address's application, or "". If it `is_cause`, the application does not exist."""

    text: str = ""
    is_cause: bool = False

    def explain(self, finding: str) -> str:
        """Return what to say instead of a finding such as "no entries"."""
        if self.is_cause:
            return self.text
        return f"{finding}; {self.text}" if self.text else finding


def application_hint(storage: Storage | Table, secret: Secret | None = None) -> Hint:
    """Return what may be wrong with the application in an address. It is empty if the storage does not tell."""
    activity = Activity()
    timer = threading.Timer(_PATIENCE, activity.abandon)
    timer.start()
    try:
        return activity.run(_ask, storage, secret)
    except LailaError, Abandoned:  # as from nodes of 0.1.0; the command still has its own finding to report
        return Hint()
    finally:
        timer.cancel()
        timer.join()


def _ask(storage: Storage | Table, secret: Secret | None) -> Hint:
    from laila.connection.opening import directory_of, open_table
    from laila.coordination.table import Table
    from laila.trust.keyring import cluster_keyring

    if isinstance(storage, Table):
        return hint_of(storage, storage.application_names())
    if directory_of(storage) is not None:
        return Hint()
    with open_table(storage, cluster_keyring(secret), create=False) as table:
        return hint_of(table, table.application_names())


def hint_of(table: Table, names: list[str]) -> Hint:
    """Return the hint for a table whose pool has these applications."""
    given = table.application
    if given in names or not (given or names):
        return Hint()
    if not names:
        pool = table.address_of("")
        return Hint(
            f"nothing is stored for the application {given!r}, or any other that you may see in {pool}", True
        )
    nearest = difflib.get_close_matches(given, names, n=1, cutoff=0.0)[0] if given else names[0]
    shown = sorted([nearest, *(name for name in names if name != nearest)][:_MAX_NAMED])
    listed = ", ".join(shown)
    if len(names) > len(shown):
        listed += f" and {len(names) - len(shown)} more"
    choice = f"the pool has these: {listed}. Name one, as in {table.address_of(nearest)}"
    if given:
        return Hint(f"nothing is stored for the application {given!r}; {choice}", True)
    return Hint(f"the address names no application, and {choice}")


@contextlib.contextmanager
def naming_applications(storage: Storage | Table, secret: Secret | None = None) -> Iterator[None]:
    """Have a NotFound of the block name the applications, if a missing or mistyped one may be its cause."""
    try:
        yield
    except NotFound as error:
        error.message = application_hint(storage, secret).explain(error.message)
        raise


def report_empty(
    arguments: argparse.Namespace, storage: Storage | Table, finding: str, secret: Secret | None = None
) -> None:
    """Say on standard error that a listing is empty, and why that may be. With --json, say only the latter."""
    hint = application_hint(storage, secret)
    if not arguments.json:
        print(plain(hint.explain(finding)), file=sys.stderr)
    else:
        report_hint(arguments, hint)


def report_hint(arguments: argparse.Namespace, hint: Hint) -> None:
    """Print a hint on standard error, unless it is empty."""
    if hint.text:
        line = json.dumps({"notice": hint.text}) if arguments.json else f"laila: {plain(hint.text)}"
        print(line, file=sys.stderr)
