"""A route counts as raced only if its own write was."""

from __future__ import annotations

import pytest

from laila.finder.effects.case import Setting
from laila.finder.effects.handling import Handling
from laila.finder.races.end_to_end.planning import RacePlan
from laila.finder.races.experiment import ALONE, TWICE
from laila.finder.races.own_writes import OwnWrites, Reach
from laila.lab.remote.calls import Caller, Layer, SourceLine
from tests.finder.effects.recordings import (
    LOAD,
    ORDER,
    READ,
    STORE,
    Fields,
    Run,
    insert,
    record,
    reply,
    request,
    sent,
)

NOTE = insert("zebra")
IN_MIDDLEWARE = NOTE | {"stack": (SourceLine("app.py", 1, "note"),)}
OTHER = request("POST /tags"), insert("tags")
THIRD = request("POST /pins"), insert("pins")


def in_helper(view: str) -> Fields:
    return NOTE | {"stack": (SourceLine("app.py", 1, "note"), SourceLine("views.py", 1, view))}


def why_not_raced(alone: Run, suite: Run, *second_copies: Run) -> str:
    own_writes = OwnWrites()
    footprints = RacePlan(record(*alone, *suite), Setting()).footprints
    for footprint in footprints:
        own_writes.note(footprint)
    twice = [Handling(sent([*alone, *second], TWICE), Setting()) for second in second_copies]
    return own_writes.why_not_raced(footprints[0], Reach.of(Handling(sent(alone, ALONE), Setting()), twice))


@pytest.mark.parametrize(
    ("writes", "suite", "is_incidental"),
    [
        ([NOTE], [], False),
        ([NOTE], [READ, NOTE], True),
        ([NOTE], [ORDER, NOTE, STORE], True),
        ([NOTE], [*OTHER, NOTE], False),
        ([IN_MIDDLEWARE], [*OTHER, IN_MIDDLEWARE], True),
        ([IN_MIDDLEWARE], [OTHER[0], IN_MIDDLEWARE], False),  # two routes to one view
        ([in_helper("order")], [*OTHER, in_helper("tag")], False),
        ([in_helper("order")], [*OTHER, in_helper("tag"), *THIRD, in_helper("pin")], True),
        ([NOTE, STORE], [READ, NOTE, STORE], False),
        ([NOTE | {"callers": (Caller(*IN_MIDDLEWARE["stack"], layer=Layer.MIDDLEWARE),)}], [], True),
        ([insert("visits")], [], False),
        (
            [STORE | {"stack": IN_MIDDLEWARE["stack"]}],
            [READ, STORE | {"stack": IN_MIDDLEWARE["stack"]}],
            True,
        ),
    ],
)
def test_the_suite_shows_which_writes_are_incidental(writes: Run, suite: Run, is_incidental: bool) -> None:
    assert bool(why_not_raced([ORDER, *writes], suite, [ORDER, *writes])) == is_incidental


def test_a_copy_must_get_to_the_own_write() -> None:
    alone = ORDER, NOTE, STORE
    suite = READ, NOTE
    refused = ORDER | reply(400), NOTE
    assert (
        why_not_raced(alone, suite, refused, refused)
        == "a second copy is refused with 400 before it gets to orders"
    )
    assert not why_not_raced(alone, suite, refused, [*refused, LOAD])
    assert not why_not_raced(alone, suite, alone, refused), "a lock refuses only an overlapping copy"
