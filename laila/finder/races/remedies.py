"""The usual fix for each kind of race, in the terms of the application's database library."""

from __future__ import annotations

from collections.abc import Mapping

from laila.finder.effects.findings import Cause, Mistake

_REMEDIES = {
    Mistake.DUPLICATE_ROW: (
        "add {unique} to {table} with the same columns and conditions as the read, and {catch}; if no constraint can "
        "say that, as for a range, {lock_parent}"
    ),
    Mistake.DUPLICATE_VALUE: (
        "take the value from a sequence; or add {unique} for it to {table}, and compute it again after a conflict; "
        "or, if the rows have a parent, {lock_parent}"
    ),
    Mistake.UNHANDLED_CONFLICT: "{catch} where the write is sent, and answer as if the read had found the row",
    Mistake.LOST_UPDATE: "{update}; or {lock}",
    Mistake.REVIVED_ROW: "{lock}, in both requests, so that it cannot be deleted before it is saved",
    Mistake.DELETED_ROW: "{lock}, in both requests, so that the later one finds it gone",
    Mistake.STALE_DECISION: "{lock}; if the decision depends on several rows or on a missing one, {lock_parent}",
    Mistake.DEADLOCK: "lock the rows in the same order in every request, or retry the transaction",
}
_TERMS: Mapping[str, Mapping[str, str]] = {
    "Django": {
        "unique": "a UniqueConstraint",
        "catch": "use get_or_create() or catch IntegrityError around transaction.atomic()",
        "update": "save only the changed fields (update_fields), and count with F()",
        "lock": "read the row with select_for_update() inside transaction.atomic()",
        "lock_parent": "first lock their parent row with select_for_update()",
    },
    "SQLAlchemy": {
        "unique": "a UniqueConstraint",
        "catch": "catch IntegrityError and roll back",
        "update": "assign an SQL expression such as Model.count + 1",
        "lock": "read the row with with_for_update(), without a join",
        "lock_parent": "first lock their parent row with with_for_update()",
    },
    "SQL": {
        "unique": "a UNIQUE constraint",
        "catch": "handle the unique violation or use an upsert",
        "update": "compute the value in the UPDATE, as in SET count = count + 1",
        "lock": "read the row with SELECT … FOR UPDATE in a transaction",
        "lock_parent": "first lock their parent row with FOR UPDATE",
    },
    "MongoDB": {
        "unique": "a unique index",
        "catch": "catch the duplicate key error (11000)",
        "update": "use an operator such as $inc or $push",
        "lock": "check and change the document in one findOneAndUpdate() or findOneAndDelete()",
        "lock_parent": "update their parent document in the same transaction",
    },
}


def remedy_for(cause: Cause, library: str) -> str:
    return _REMEDIES[cause.mistake].format(table=cause.table, **_TERMS[library])
