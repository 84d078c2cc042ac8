"""`laila credential`: create, list and revoke the credentials of applications and people."""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import sys
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from laila.cli.command import UsageError, command, group, option, seconds_argument
from laila.cli.identity import command_connection, command_policy
from laila.cli.output import address_of, print_result, when
from laila.cli.storages import NODES_OPTIONS, STORE_ENV, named_store, store_option
from laila.connection.opening import open_table
from laila.coordination.credential_registry import CredentialRecord, CredentialRegistry
from laila.coordination.lock_queue import REVOCATION_GRACE
from laila.coordination.table import Table
from laila.errors import BadConfig, NotFound
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
from laila.replication.served_names import pools_at
from laila.system.display import formatting
from laila.system.files.privacy import make_private
from laila.trust import authorities
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role, command_keyring, role_of
from laila.trust.secret import named_in, read_secret

_MAX_LIFETIME = 100 * 365 * 86_400
_MAX_GENERATION = 999_999_999
_OPTIONS = (
    store_option(
        "the nodes and their pool, as in laila://node1:7400/cluster; by default the node on this machine"
    ),
    option("--secret-file FILE", "the secret of the cluster (or LAILA_SECRET_FILE)"),
    *NODES_OPTIONS,
)
_PRINTS = 'print {"name": …, "id": …, "credentials": ["…"]}'


@command(
    "Create a credential that may use only the given applications of a pool, and print it. A program takes its\n"
    "file in LAILA_SECRET_FILE. If the output is redirected to a file, only its owner can read that.\n"
    "During a rotation there is one line for each secret.",
    "examples:\n  laila credential create reporting --read shop --write reports > reporting.txt\n"
    "  laila credential create ann --read shop --expires 30d > ann.txt\n"
    "  laila credential create shop --write shop --offline --secret-file secret > shop.txt",
    option("NAME", "whose it is: up to 40 lowercase letters, digits, '-' and '_'"),
    option(
        "--read APPLICATION", "let it read this application; may be repeated", action="append", default=[]
    ),
    option(
        "--write APPLICATION",
        "let it read, write and lock there; may be repeated",
        action="append",
        default=[],
    ),
    option("--expires DURATION", "end it after this time, such as 12h or 90d", type=seconds_argument),
    option("--additional", "create it although a valid one has this name, as when its grants change"),
    option(
        "--offline",
        "do not contact the nodes, which may not run yet; they record the credential when it is first used. "
        f"It is for the pool {DEFAULT_POOL!r}, or for that of --store",
    ),
    option(
        "--generation N",
        "with --offline, the same arguments give the same credential; raise this number to replace a revoked one "
        "(default: 1)",
    ),
    *_OPTIONS,
    summary="create a credential for an application or a person",
    json=_PRINTS,
)
def create(arguments: argparse.Namespace) -> None:
    _check_numbers(arguments)
    secrets = _cluster_secrets(arguments)
    if arguments.offline:
        pool = _address(arguments).name if arguments.store else DEFAULT_POOL
        named = _described(arguments, pool, time.time())
    else:
        _described(arguments, _address(arguments).name, 0.0)  # report a mistake before any node is needed
        with _open_pool(arguments) as (pool, table):
            named = _described(arguments, pool, table.time())
            # Its failure must not leave a credential that nobody has.
            make_private(sys.stdout, "standard output")
            CredentialRegistry(table).create(named, additional=arguments.additional)
    _print_credential(arguments, named, secrets)


def _check_numbers(arguments: argparse.Namespace) -> None:
    if arguments.expires is not None and not 1 <= arguments.expires <= _MAX_LIFETIME:
        raise UsageError("--expires must be between one second and 100 years, such as 12h or 90d")
    if arguments.generation is None:
        return
    if not arguments.offline:
        raise UsageError("--generation works only with --offline")
    if not 1 <= arguments.generation <= _MAX_GENERATION:
        raise UsageError(f"--generation must be a number from 1 to {_MAX_GENERATION:,}")


def _described(arguments: argparse.Namespace, pool: str, now: float) -> NamedCredential:
    if not (arguments.read or arguments.write):
        raise UsageError("say what it may do: pass --read APPLICATION or --write APPLICATION")
    return NamedCredential.new(
        arguments.name,
        pool,
        _listed(arguments.read),
        _listed(arguments.write),
        expires=0 if arguments.expires is None else math.ceil(now + arguments.expires),
        generation=(arguments.generation or 1) if arguments.offline else None,
    )


def _listed(values: Iterable[str]) -> list[str]:
    return [name.strip() for value in values for name in value.split(",")]


@command(
    "Print a valid credential again, as it follows from the current secret. After a rotation, this gives those\n"
    "holders a new copy whose files the rotation has not rewritten.",
    "example:\n  laila credential show reporting > reporting.txt",
    option("NAME", "its name, or its id"),
    *_OPTIONS,
    summary="print a credential again, as after a rotation of the secret",
    json=_PRINTS,
)
def show(arguments: argparse.Namespace) -> None:
    secrets = _cluster_secrets(arguments)
    with _open_pool(arguments) as (_, table):
        now = table.time()
        records = _matching(CredentialRegistry(table).read()[1], arguments.name)
    valid = [record for record in records if record.state(now) == "valid"]
    if not valid:
        raise NotFound(f"{records[-1].named} is {records[-1].state(now)}; create a new one")
    if len(valid) > 1:
        ids = ", ".join(record.named.id for record in valid)
        raise BadConfig(f"several credentials are called {arguments.name!r}; give the id of one: {ids}")
    _print_credential(arguments, valid[0].named, secrets)


@command(
    "List the named credentials of a pool, with their grants and their state. An offline one appears once it\n"
    "has been used. No credential is printed.",
    "example:\n  laila credential list --store laila://node1:7400/cluster",
    *_OPTIONS,
    name="list",
    summary="list the credentials, with their grants",
    json="print a list of objects",
)
def list_credentials(arguments: argparse.Namespace) -> None:
    with _open_pool(arguments) as (pool, table):
        now = table.time()
        listed = [_fields(record, now) for record in CredentialRegistry(table).read()[1]]
    print_result(arguments, listed, _lines if listed else f"the pool {pool} has no named credentials")


@command(
    "Revoke a credential for good. Within about two seconds, all nodes close its links, which ends its calls and\n"
    f"watches. Its locks end {REVOCATION_GRACE:g} seconds later, so that their holders can stop.\n"
    "What it has written and signed stays. A name stands for all credentials that have it.",
    "examples:\n  laila credential revoke reporting\n  laila credential revoke --file leaked.txt",
    option("[NAME]", "its name, or its id"),
    option("--file FILE", "revoke the credential in this file, even an offline one that was never used"),
    *_OPTIONS,
    summary="end a credential on all nodes",
    json="print a list of the revoked credentials",
)
def revoke(arguments: argparse.Namespace) -> None:
    if (arguments.name is None) == (arguments.file is None):
        raise UsageError("give the credential's name or id, or else --file")
    with _open_pool(arguments) as (pool, table):
        registry = CredentialRegistry(table)
        now = table.time()
        if arguments.file is None:
            texts = [record.text for record in _matching(registry.read()[1], arguments.name)]
        else:
            texts = [_credential_in(Path(arguments.file), pool).text]
        records = registry.merge(CredentialRecord(text, now, now) for text in texts)
    revoked = [_fields(record, now) for record in records if record.text in texts]
    print_result(arguments, revoked, _lines)


def _credential_in(file: Path, pool: str) -> NamedCredential:
    named = named_in(read_secret(file))
    if named is None:
        raise BadConfig(f"{file} has no named credential; to end any other, run `laila secret rotate`")
    if named.pool != pool:
        raise BadConfig(f"{named} is for the pool {named.pool!r}; name that in --store")
    return named


def _matching(records: Sequence[CredentialRecord], name_or_id: str) -> list[CredentialRecord]:
    """Return the records that a user means. Raises NotFound."""
    if matching := [record for record in records if name_or_id in (record.named.name, record.named.id)]:
        return matching
    names = sorted({record.named.name for record in records if record.revoked is None})
    known = f"there are: {formatting.first_few(names, 20)}" if names else "there are no valid ones"
    raise NotFound(
        f"no credential has the name or the id {name_or_id[:80]!r}; {known}. An offline one that was never used is "
        "known only by its file"
    )


def _address(arguments: argparse.Namespace) -> NodesAddress:
    if not arguments.store and not is_node(
        os.environ.get(STORE_ENV, "")
    ):  # as in a stateless node's container
        node = address_of("node", None, ["LAILA_NODE", "LAILA_LISTEN"], "127.0.0.1:7400")
        return NodesAddress.parse(f"laila://{node.reachable()}", DEFAULT_POOL)
    store = named_store(arguments)
    if not is_node(store):
        raise BadConfig(
            "only nodes have credentials; pass their address, as in --store laila://HOST:PORT/cluster"
        )
    return replace(NodesAddress.parse(store, DEFAULT_POOL), application="")


@contextlib.contextmanager
def _open_pool(arguments: argparse.Namespace) -> Iterator[tuple[str, Table]]:
    """Yield the name and the whole table of the pool in `--store`."""
    if named := named_in(command_keyring(arguments.secret_file).own):
        raise BadConfig(f"{named} cannot manage credentials; name the cluster's secret with --secret-file")
    address = _pool_at(arguments, _address(arguments))
    with (
        command_connection(arguments, str(address)) as connection,
        open_table(connection, create=False) as table,
    ):
        yield address.name, table


def _pool_at(arguments: argparse.Namespace, address: NodesAddress) -> NodesAddress:
    """Return the address of the pool on a replica, since LAILA_STORE names that in a node's container."""
    with command_policy(arguments) as policy:
        pools = pools_at(
            address, command_keyring(arguments.secret_file), policy.communication, arguments.timeout
        )
    on_replica = [name for name, pool in pools.items() if pool.replica == address.name]
    return replace(address, name=on_replica[0]) if on_replica else address


def _cluster_secrets(arguments: argparse.Namespace) -> Sequence[str]:
    secrets = command_keyring(arguments.secret_file).secrets
    if any(role_of(secret) is not Role.NODE for secret in secrets):
        raise BadConfig("a credential cannot make another one; name the cluster's secret with --secret-file")
    return secrets


def _print_credential(arguments: argparse.Namespace, named: NamedCredential, secrets: Sequence[str]) -> None:
    lines = [authorities.credential(secret, named) for secret in secrets]
    make_private(sys.stdout, "standard output")
    print_result(arguments, {"name": named.name, "id": named.id, "credentials": lines}, "\n".join(lines))


def _fields(record: CredentialRecord, now: float) -> dict[str, Any]:
    named = record.named
    return {
        "name": named.name,
        "id": named.id,
        "state": record.state(now),
        "read": named.read_only,
        "write": sorted(named.writable),
        "created": record.created,
        "expires": named.expires or None,
        "revoked": record.revoked,
    }


def _lines(listed: Sequence[dict[str, Any]]) -> Iterable[str]:
    rows = [
        (
            one["name"],
            one["id"],
            one["state"],
            ",".join(one["read"]) or "-",
            ",".join(one["write"]) or "-",
            when(one["revoked"] or one["expires"]) if one["revoked"] or one["expires"] else "-",
        )
        for one in listed
    ]
    return [formatting.table(("NAME", "ID", "STATE", "READ", "WRITE", "UNTIL"), rows)]


GROUP = group(
    "credential",
    "Give each application or person a credential of its own, which allows only what it names.",
    "examples:\n  export LAILA_STORE=laila://node1:7400/cluster\n"
    "  laila credential create reporting --read shop --write reports > reporting.txt\n"
    "  laila credential list\n  laila credential revoke reporting",
    [create, list_credentials, show, revoke],
)
