"""The engine stays small enough to be known."""

from __future__ import annotations

import importlib
import inspect
import pkgutil

from laila import replication
from laila.replication import timeouts


def test_no_class_has_more_than_twelve_public_methods() -> None:
    for found in pkgutil.walk_packages(replication.__path__, "laila.replication."):
        # Their methods are those that `Backend` and `Table` ask for.
        if found.name in ("laila.replication.pool", "laila.replication.replica_table"):
            continue
        for name, kind in inspect.getmembers(importlib.import_module(found.name), inspect.isclass):
            public = [one for one, value in vars(kind).items() if inspect.isfunction(value) and one[0] != "_"]
            assert kind.__module__ != found.name or len(public) <= 12, name


def test_there_are_at_most_ten_timeouts() -> None:
    assert len([name for name in vars(timeouts) if name.isupper()]) <= 10
