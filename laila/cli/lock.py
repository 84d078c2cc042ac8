"""`laila lock`: run one active copy of a program, or show who holds a lock."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import json
import math
import os
import shutil
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from laila.cli.application_hints import Hint, application_hint, report_hint
from laila.cli.command import UsageError, command, option
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import print_result
from laila.cli.storages import LOCKS_ENV, STORE_ENV
from laila.connection.opening import is_store_address
from laila.errors import BadConfig, BadName, BadValue, LailaError, LockLost, LockTimeout
from laila.locks import Lock, LockService, connect
from laila.locks.addresses import lock_directory
from laila.locks.exclusive_run.guard import NOT_EXECUTABLE, NOT_FOUND
from laila.locks.exclusive_run.wrapper import Wrapper, end_like
from laila.system.display.formatting import plain
from laila.system.files.container_storage import is_hidden_from_copies
from laila.system.files.mounts import mount_of
from laila.system.files.paths import local_path

LOCK_HELD = 75
"""EX_TEMPFAIL of sysexits.h: try again later."""
LOCK_LOST = 76


def _command_after_options(parser: argparse.ArgumentParser) -> None:
    parser.set_defaults(trailing=())
    parser.usage = "%(prog)s NAME [OPTION...] -- COMMAND...\n       %(prog)s NAME [OPTION...] --show"


@command(
    "Run a command while holding a lock, so that only one copy of it is active. Other copies wait as\n"
    "standbys, also through an outage of the lock service. The command and its children have ended\n"
    "before the next copy starts. The command gets this program's signals, and the lock's fencing token\n"
    "in LAILA_LOCK_TOKEN. Copies never overlap, but a second one may repeat a job.",
    "examples:\n"
    "  export LAILA_STORE=laila://laila:7400/cluster/shop LAILA_SECRET_FILE=credential\n"
    "  laila lock scheduler -- celery -A shop beat     one copy runs, and the others stand by\n"
    "  laila lock nightly --timeout 0 -- ./report.sh   skip this run if another one is under way\n"
    "  laila lock scheduler --show                     name the holder\n"
    "  laila locks                                     list all held locks\n"
    "  laila lock backup --locks redis://cache --ttl 60 --grace 20 -- ./backup.sh\n"
    "\n"
    "It exits like the command: with its code, or by its signal. Otherwise the exit code is\n"
    "  75        another copy held the lock until the timeout\n"
    "  76        the lock was lost, and the command was stopped\n"
    "  1, 2      the lock service failed or refused; the usage or the configuration is wrong\n"
    "  126, 127  the command is not executable; it was not found",
    option("NAME", "the name of the lock"),
    option(
        "--store ADDRESS",
        f"the address of `laila.connect`: nodes, PostgreSQL, S3 or an embedded store (or {STORE_ENV})",
    ),
    option(
        "--locks ADDRESS",
        f"another lock service: a directory, redis://, etcd:// or kubernetes:// (or {LOCKS_ENV})",
    ),
    option("--secret-file FILE", "file that contains a credential for the nodes (or LAILA_SECRET_FILE)"),
    IDENTITY_OPTION,
    option("--ttl SECONDS", "time after which a server releases the lock of a dead holder (default: 10)"),
    option(
        "--timeout SECONDS", "give up waiting for the lock after this time; 0 tries once (default: never)"
    ),
    option(
        "--grace SECONDS",
        "time between SIGTERM and SIGKILL when the command or its children must be stopped; a longer one needs a "
        "longer --ttl (default: a fifth of that)",
    ),
    option("--show", "print the exclusive holder instead of running a command"),
    _command_after_options,
)
def lock(arguments: argparse.Namespace) -> int:
    _check_usage(arguments)
    if arguments.show:
        with _connect(arguments) as service:
            _show(arguments, service)
        return 0
    program = arguments.trailing[0]
    if shutil.which(program) is None:  # a standby must not find that out only when it is needed
        if "/" in program and Path(program).exists():
            _report(arguments, BadConfig(f"cannot run {program}: it is not an executable file"))
            return NOT_EXECUTABLE
        _report(arguments, BadConfig(f"cannot run {program}: it was not found; check its name and PATH"))
        return NOT_FOUND
    wrapper = Wrapper(partial(_notify, arguments))
    return end_like(_run(arguments, wrapper))


def _run(arguments: argparse.Namespace, wrapper: Wrapper) -> int:
    with _connect(arguments) as service:
        try:
            service.check_grace(arguments.grace)
        except BadValue as error:
            raise UsageError(f"--grace: {error}") from error
        if _address(arguments).startswith("laila://"):
            _require_time_to_fail_over(service.ttl, arguments.grace)
        try:
            return wrapper.run(
                _named_lock(arguments, service), arguments.trailing, arguments.timeout, arguments.grace
            )
        except LockTimeout as error:
            _report(arguments, error)
            return LOCK_HELD
        except LockLost as error:
            _report(arguments, error)
            return LOCK_LOST


def _require_time_to_fail_over(ttl: float, grace: float | None) -> None:
    from laila.locks.table_lock import min_ttl

    if ttl < (needed := min_ttl(grace)):
        raise UsageError(
            f"with a ttl of {ttl:g} s and this grace, the failure of one node could stop the command; pass "
            f"--ttl {math.ceil(needed)} or more"
        )


def _check_usage(arguments: argparse.Namespace) -> None:
    if arguments.show:
        if arguments.trailing or arguments.timeout is not None or arguments.grace is not None:
            raise UsageError("--show runs nothing, so it takes no command, --timeout or --grace")
    elif not arguments.trailing:
        raise UsageError("give a command after --, as in `laila lock NAME -- ./report.sh`, or use --show")
    if arguments.timeout is not None and not 0 <= arguments.timeout <= math.inf:
        raise UsageError(f"--timeout {arguments.timeout:g} is out of range; it must be 0 or more seconds")


def _address(arguments: argparse.Namespace) -> str:
    if arguments.locks is not None and arguments.store is not None:
        raise UsageError("specify only one of --store and --locks")
    if arguments.locks is not None:
        return _checked_locks(arguments.locks, "--locks")
    if arguments.store is not None:
        return _checked_store(arguments.store)
    store = os.environ.get(STORE_ENV, "").strip()
    locks = os.environ.get(LOCKS_ENV)
    if not locks:
        return _checked_store(store)
    if is_store_address(store) and store != locks:
        raise UsageError(
            f"{STORE_ENV} and {LOCKS_ENV} name different locks, and a copy that has only one of them would run "
            f'beside this one; unset one, or choose with --locks "${LOCKS_ENV}" or --store "${STORE_ENV}"'
        )
    directory = lock_directory(_checked_locks(locks, LOCKS_ENV))
    if directory is not None and not Path(directory).is_absolute():
        raise UsageError(
            f"{LOCKS_ENV} is a relative path, so each working directory would have its own locks; write it in full"
        )
    return locks


def _checked_locks(address: str, source: str) -> str:
    directory = lock_directory(address)
    if directory is not None:
        local_path(directory, source)
    return address


def _checked_store(address: str) -> str:
    if not is_store_address(address):
        raise UsageError(
            f"set --store or {STORE_ENV} to the address of nodes, PostgreSQL, S3 or an embedded store, such as "
            f"laila://laila:7400/cluster; or name a directory or another service with --locks or {LOCKS_ENV}"
        )
    return address


@contextlib.contextmanager
def _connect(arguments: argparse.Namespace) -> Iterator[LockService]:
    address = _address(arguments)
    directory = lock_directory(address)
    if arguments.show and directory is not None and not Path(directory).is_dir():
        raise BadConfig(f"there is no directory {directory}; name the one that the holders use")
    if arguments.ttl is not None and directory is not None:
        raise UsageError("a lock in a directory is released as soon as its holder dies; leave out --ttl")
    if not arguments.show and directory is not None and is_hidden_from_copies(mount_of(directory)):
        raise BadConfig(
            f"{directory} is in this container's own file system, so every copy would get the lock; mount a volume "
            "there that all copies share, or use a lock service"
        )
    options: dict[str, Any] = {} if arguments.ttl is None else {"ttl": arguments.ttl}
    with contextlib.ExitStack() as stack:
        if address.startswith("laila://"):
            from laila.trust.keyring import command_keyring

            options["secret"] = command_keyring(arguments.secret_file)
            stack.enter_context(command_policy(arguments))  # as the first policy, it becomes the active one
        yield stack.enter_context(connect(address, **options))


def _named_lock(arguments: argparse.Namespace, service: LockService) -> Lock:
    try:
        return service.lock(arguments.name)
    except BadName as error:
        raise UsageError(str(error)) from error


def _show(arguments: argparse.Namespace, service: LockService) -> None:
    named = _named_lock(arguments, service)
    holder = named.holder()
    if holder is None:
        hint = _hint(service)
        if arguments.json:
            report_hint(arguments, hint)
        text = hint.explain(f"{named.name} has no exclusive holder")
        print_result(arguments, {"name": named.name, "holder": None}, text)
    else:
        text = f"{named.name} is held by {holder}, with token {holder.token}"
        print_result(arguments, {"name": named.name, "holder": dataclasses.asdict(holder)}, plain(text))


def _hint(service: LockService) -> Hint:
    from laila.locks.table_lock import TableService  # the other services need no pools

    return application_hint(service.table) if isinstance(service, TableService) else Hint()


def _notify(arguments: argparse.Namespace, text: str) -> None:
    """Print a line on standard error; standard output belongs to the command."""
    _print_line(json.dumps({"notice": text}) if arguments.json else f"laila: {text}")


def _report(arguments: argparse.Namespace, error: LailaError) -> None:
    """Print an error that has an exit code of its own, in the form of all other errors."""
    fields = {"kind": type(error).__name__, "message": str(error)}
    _print_line(json.dumps({"error": fields}) if arguments.json else f"laila: {error}")


def _print_line(line: str) -> None:
    """Write to standard error without a buffer. A log on a full disk must change neither a wait nor an exit code."""
    if sys.stderr is not None:
        with contextlib.suppress(OSError):
            os.write(sys.stderr.fileno(), os.fsencode(f"{plain(line)}\n"))
