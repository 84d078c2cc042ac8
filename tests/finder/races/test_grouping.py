"""One finding for each cause, and the keys that accept it."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from laila.finder.campaign.failures import Failures
from laila.finder.effects.findings import Cause, Finding, Key, Mistake, Symptom
from laila.finder.races.experiment import TWICE, Result, Schedule
from laila.finder.races.findings import Sighting, by_cause, needed_keys
from laila.lab.remote.calls import SourceLine

HELPERS = SourceLine("store.py", 1, "one"), SourceLine("store.py", 2, "put")


def from_outside(symptom, table, *requests, cause=None):
    key = Key(symptom, (cause.place,) if cause else requests, table, "db" if table else "")
    finding = Finding(key, "", "", cause=cause, leaves_rows_right=symptom is Symptom.ERROR)
    return Sighting(Result(finding, Schedule(TWICE), None), requests, "", "", 0.0)


def in_source(symptom, table, function, line, mistake=Mistake.STALE_DECISION, route=""):
    read, write = (SourceLine("app.py", number, function) for number in (line, line + 1))
    cause = Cause(mistake, table, "db", write, write, read, route or function, write, HELPERS)
    return from_outside(symptom, table, function, cause=cause)


CAUSES = {
    "symptoms of one request": [
        [
            from_outside(Symptom.MORE, "lines", "add"),
            from_outside(Symptom.ERROR, "lines", "add"),
            from_outside(Symptom.ERROR, "", "add"),
        ],
        [from_outside(Symptom.VALUE, "totals", "add")],
    ],
    "a pair links no two requests": [
        [from_outside(Symptom.VALUE, "lines", "add"), from_outside(Symptom.VALUE, "lines", "add", "remove")],
        [from_outside(Symptom.VALUE, "lines", "remove")],
    ],
    "a generic view creates and updates with different code": [
        [in_source(Symptom.VALUE, "lines", "Lines", 10)],
        [in_source(Symptom.ERROR, "lines", "Lines", 10, Mistake.UNHANDLED_CONFLICT)],
    ],
    "a route whose inserts collide also collides with others": [
        [from_outside(Symptom.VALUE, "lines", first, "copy") for first in ("copy", "add")],
    ],
    "one route meets one constraint, whichever read is blamed": [
        [
            in_source(Symptom.ERROR, "lines", function, line, Mistake.UNHANDLED_CONFLICT, route="add")
            for function, line in (("add", 10), ("store", 20))
        ],
    ],
    "a helper links no two functions": [
        [in_source(Symptom.VALUE, "lines", "add", 10), in_source(Symptom.ERROR, "lines", "add", 20)],
        [in_source(Symptom.VALUE, "lines", "remove", 30)],
    ],
}


@pytest.mark.parametrize("causes", CAUSES.values(), ids=CAUSES)
def test_sightings_are_grouped_alike_in_any_order(causes):
    for sightings in itertools.permutations(itertools.chain(*causes)):
        assert by_cause(sightings) == causes


@pytest.mark.parametrize(
    ("scope", "matches"),
    [
        ("", True),
        (":POST_/add:count", True),
        (":POST_/add:amount:count", True),
        (":POST_/add", False),
        (":POST_/add:amount", False),
        (":POST_/add/more:count", False),
        (":POST_/*:count", False),
    ],
)
def test_a_known_key_covers_only_its_route_and_its_counters(scope, matches):
    key = Key(Symptom.VALUE, ("app.add",), "lines", "db", ("POST /add", "count"))
    assert key.matches(f"race-value:app.add:lines@db{scope}") == matches


@pytest.mark.parametrize(
    ("known", "is_accepted"),
    [
        ("race-more:app.add:lines@db:POST_/add", True),
        ("race-value:app.add:lines@db:POST_/add:count", True),
        ("race-more:app.add:lines@db:POST_/import", False),
        ("race-more:app.add:totals@db:POST_/add", False),
        ("race-more:app.remove:lines@db:POST_/add", False),
    ],
)
def test_only_a_harmless_error_is_accepted_with_the_damage_of_its_cause(known, is_accepted):
    key = Key(Symptom.ERROR, ("app.add",), scope=("POST /add",))
    error = replace(in_source(Symptom.ERROR, "lines", "add", 10).finding, key=key)
    failures = Failures({known: "known"})
    assert bool(failures.acceptance(error)) == is_accepted
    assert not failures.acceptance(replace(error, leaves_rows_right=False))


def test_the_keys_of_damage_are_the_same_with_and_without_a_harmless_error():
    error, more, value = (
        in_source(symptom, "lines", "add", 10) for symptom in (Symptom.ERROR, Symptom.MORE, Symptom.VALUE)
    )
    assert needed_keys([error, more, value]) == {more.finding.key, value.finding.key}
    assert needed_keys([error]) == {error.finding.key}
