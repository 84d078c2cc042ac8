"""Which requests are raced if the agent in Node has been replaced, or a copy has not ended."""

from __future__ import annotations

from laila.finder.races.in_process import calls
from laila.finder.races.in_process.messages import Exchange, Response, Statement
from laila.finder.races.in_process.planning import InProcessRace, Planner
from laila.finder.races.shadows.base import Schema, Snapshot

UPDATE = Statement("UPDATE members SET points = 1", "PostgreSQL", writes=True, rows=1)


def races_of(planner: Planner, route: str, number: int, *, is_repeated: bool = False) -> list[InProcessRace]:
    exchange = Exchange("POST", route, {}, "", Response(200, [UPDATE]), number, is_repeated=is_repeated)
    return list(planner.races_of(1, calls.TestRequest.of(exchange, "test"), Snapshot(Schema((), ()), {})))


def test_a_repeated_request_is_only_a_partner() -> None:
    planner = Planner()
    assert not races_of(planner, "/rename", 0, is_repeated=True)
    assert list(map(str, races_of(planner, "/close", 1))) == ["POST /close", "POST /rename with POST /close"]


def test_a_request_of_an_earlier_agent_is_no_partner() -> None:
    planner = Planner()
    races_of(planner, "/rename", 0)
    assert list(map(str, races_of(planner, "/close", 0))) == ["POST /close"]


def test_a_request_whose_copy_hangs_is_no_partner() -> None:
    planner = Planner()
    (race,) = races_of(planner, "/rename", 0)
    race.kind.hangs = True
    assert list(map(str, races_of(planner, "/close", 1))) == ["POST /close"]
