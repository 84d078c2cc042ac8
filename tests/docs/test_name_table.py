"""The table in docs/reference/names.md, held against the calls that take each kind of name."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

import laila
from laila import Connection, constant, errors
from laila.node.pools import PoolConfig
from laila.node.settings import checked_name
from laila.pools import MemoryPool, PostgresPool
from laila.trust.grants import NamedCredential

PAGE = Path(__file__).parents[2] / "docs/reference/names.md"


class Row(NamedTuple):
    rule: str
    valid: list[str]
    refused: list[str]
    errors: tuple[type[Exception], ...]


def rows() -> dict[str, Row]:
    found = {}
    for line in [line for line in PAGE.read_text().splitlines() if line.startswith("| ")][1:]:
        kinds, rule, *cells = line.strip("| ").split(" | ")
        valid, refused, raised = (re.findall("`(.*?)`", cell) for cell in cells)
        row = Row(re.sub(r"\\(.)", r"\1", rule), valid, refused, tuple(getattr(errors, n) for n in raised))
        found |= dict.fromkeys(kinds.split(", "), row)
    return found


def register_pool(name: str) -> None:
    with laila.Policy() as policy:
        policy.memory.extend(MemoryPool(), name)


def store_and_find(connection: Connection, entry: laila.Entry) -> None:
    connection.memorize(entry).wait()
    assert connection.exists(entry).data


USES: dict[str, Callable[[Connection, str], object]] = {
    "an application": lambda shop, name: laila.connect(f"{shop.address}?application={name}").close(),
    "a credential": lambda _, name: NamedCredential.new(name, "cluster", ["shop"]),
    "a node": lambda _, name: checked_name(name, "node name"),
    "a replica": lambda _, name: checked_name(name, "replica name"),
    "a pool of a node": lambda _, name: PoolConfig(name, "memory"),
    "a pool in a server": lambda _, name: PostgresPool("postgresql://127.0.0.1/laila", pool=name).close(),
    "an artifact": lambda shop, name: shop.artifacts.create(name, "text"),
    "a lock": lambda shop, name: shop.lock(name).holder(),
    "a task": lambda shop, name: shop.agent().pending_tasks([name]),
    "an agent": lambda shop, name: laila.DistributedAgent(name, shop).close(),
    "a capability": lambda shop, name: shop.agent(capabilities=[name]),
    "a pool in a program": lambda _, name: register_pool(name),
    "an entry (its nickname)": lambda shop, name: store_and_find(shop, constant(1, nickname=name)),
    "an entry (its id)": lambda shop, name: store_and_find(shop, constant(1, global_id=name)),
}


def test_the_table_has_every_kind() -> None:
    assert rows().keys() == USES.keys()


@pytest.mark.parametrize("kind", USES)
def test_the_code_follows_the_table(kind: str, laila_connection: Connection) -> None:
    row = rows()[kind]
    valid = list(row.valid)
    refused = [*row.refused, "", "\ud800"]
    if limit := re.search(r"to ([\d,]+) ", row.rule):
        longest = "x" * int(limit[1].replace(",", ""))
        valid.append(longest)
        refused.append(f"{longest}x")
    for name in valid:
        USES[kind](laila_connection, name)
    for name in refused:
        with pytest.raises(row.errors) as refusal:
            USES[kind](laila_connection, name)
        if row.rule.startswith("up to"):
            assert str(refusal.value).endswith(f"; use {row.rule}")


def test_the_longest_nickname_fits_on_replicas(laila_connection: Connection) -> None:
    limit = re.search(r"nicknames of up to ([\d,]+) bytes", PAGE.read_text())
    longest = "x" * int(limit[1].replace(",", ""))
    with laila.connect(f"{laila_connection.address}?application={'a' * 40}") as application:
        store_and_find(application, constant(1, nickname=longest))
        with pytest.raises(errors.LimitExceeded, match=f"use {limit[0].removeprefix('nicknames of ')}"):
            store_and_find(application, constant(1, nickname=f"{longest}x"))


def test_a_decomposed_prefix_is_refused_like_such_a_name(laila_connection):
    laila_connection.artifacts.create("\u00e9cole.1", "text")
    with pytest.raises(errors.BadName, match="decomposed"):
        laila_connection.artifacts.names("e\u0301cole.")
    with pytest.raises(errors.BadName, match="decomposed"):
        laila_connection.agent().remove_tasks(prefix="e\u0301cole.")
