"""The order of a campaign's faults, and how later campaigns and other jobs share them."""

import random
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.errors import BadConfig, LabError
from laila.finder.campaign.agenda import Agenda, file_name
from laila.finder.campaign.candidates import DOWN_AT_START, Candidate, Candidates
from laila.finder.campaign.options import CampaignOptions
from laila.finder.campaign.outcome import Aim
from laila.finder.campaign.points import InjectionPoint, learn
from laila.finder.campaign.saved_schedules import SavedSchedules
from laila.lab.faults.schedule import schedule
from laila.lab.remote.calls import Call
from laila.lab.run.lab import LabController
from laila.lab.run.plan import RunOptions
from laila.lab.topology.passwords import Passwords
from tests.support.tiny_labs import tiny

KILLS = [Candidate(schedule(f"kill@n{number}")[0], "kill", f"n{number}") for number in range(9)]


def begun(out: Path, shard: tuple[int, int] = (1, 1)) -> Agenda:
    agenda = Agenda(out, "app", shard)
    agenda.begin(KILLS)
    return agenda


def test_the_files_of_a_campaign_have_no_password_and_the_next_one_still_continues(tmp_path: Path) -> None:
    passwords = Passwords({"A_TOKEN": "Tr0ub4dor-1", "B_TOKEN": "Tr0ub4dor-2"})
    name = file_name("app", ["pytest --dsn postgresql://app:Tr0ub4dor-1@db"], passwords)

    def fault(call: str) -> Candidate:
        turn = schedule(f"drop-reply:call=GET_/{call}@api")[0]
        return Candidate(turn, "drop-reply", f"GET /{call}", Aim((f"test[{call}]", "test")))

    calls = [fault("a/Tr0ub4dor-1"), fault("b/Tr0ub4dor-1"), fault("b/Tr0ub4dor-2")]
    first = Agenda(tmp_path, name, passwords=passwords)
    first.patterns = ["GET /Tr0ub4dor-1/*"]
    first.begin(calls)
    first.add([fault("c/Tr0ub4dor-1")])
    for candidate in calls[:2]:
        first.finish(candidate, passed=True)
    SavedSchedules(tmp_path, name, passwords).add("drop-reply:call=GET_/Tr0ub4dor-1@api\ttest[Tr0ub4dor-2]")
    for file in tmp_path.glob("*/*"):
        assert "Tr0ub4dor" not in file.name + file.read_text()
    following = Agenda(tmp_path, name, passwords=passwords)
    following.begin(calls)
    assert following.left == [*calls[1:], replace(fault("c/***"), aim=Aim(("test",)))]


def test_only_what_has_not_passed_in_the_last_complete_campaign_counts_as_changed(tmp_path: Path) -> None:
    complete = begun(tmp_path)
    while candidate := complete.take():
        complete.finish(candidate, passed=candidate is not KILLS[0])
    changed = replace(KILLS[1], aim=Aim(version="another"))
    for _ in range(2):
        following = Agenda(tmp_path, "app", only_changed=True)
        following.begin([KILLS[0], changed, *KILLS[2:]])
        assert (following.left, following.unchanged) == ([KILLS[0], changed], 7)
    assert begun(tmp_path).left == KILLS


def test_the_next_campaign_continues_and_the_one_after_a_complete_one_begins_anew(tmp_path: Path) -> None:
    first, second_fault = begun(tmp_path), Candidate(schedule("pause@a+kill@b")[0], "pause again", "a")
    first.add([second_fault])
    for has_passed in (True, False, True):
        first.finish(first.take(), passed=has_passed)
    following = begun(tmp_path)
    rest = list(iter(following.take, None))
    assert (following.inherited, rest) == (2, [KILLS[1], *KILLS[3:], second_fault])
    for candidate in rest:
        following.finish(candidate, passed=True)
    assert begun(tmp_path).left == KILLS


def test_the_places_of_second_faults_take_turns(tmp_path: Path) -> None:
    agenda = Agenda(tmp_path, "app")
    agenda.add([Candidate(KILLS[0].turn, kind, place) for place in "ab" for kind in ("drop", "fail")])
    first = agenda.take()
    agenda.add([Candidate(KILLS[0].turn, "drop", "c")])
    assert [str(candidate) for candidate in (first, *iter(agenda.take, None))] == [
        "drop at a",
        "drop at b",
        "drop at c",
        "fail at a",
        "fail at b",
    ]


def test_shards_have_each_fault_once(tmp_path: Path) -> None:
    parts = [begun(tmp_path, (number, 3)).left for number in (1, 2, 3)]
    assert all(parts)
    assert sorted((candidate for part in parts for candidate in part), key=str) == KILLS


@pytest.mark.parametrize("shard", ["0/2", "3/2", "half"])
def test_an_invalid_shard_is_refused(shard: str) -> None:
    with pytest.raises(BadConfig, match="K/N"):
        CampaignOptions(shard=shard)


def test_damaged_progress_is_refused_untouched(tmp_path: Path) -> None:
    path = Agenda(tmp_path, "app").path
    path.parent.mkdir()
    path.write_text("[]")
    with pytest.raises(LabError, match="remove it to begin again"):
        begun(tmp_path)
    assert path.read_text() == "[]"


@pytest.mark.real
def test_every_kind_comes_early_and_an_unread_link_costs_nothing() -> None:
    sides = frozenset({"request", "reply"})
    points = [InjectionPoint("node1", "node2", (("call", f"c{n}"),), failable=sides) for n in range(40)]
    unread = InjectionPoint("node2", "node1", encrypted=True)
    with LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        candidates = Candidates(lab.driver, [*points, unread], random.Random(1))  # noqa: S311
    kinds = [candidate.kind for candidate in candidates.systematic]
    assert set(kinds[:45]) == set(kinds) >= {"pause", "isolate", "restart", "fail-reply", DOWN_AT_START}
    assert str(unread) not in {candidate.place for candidate in candidates.systematic}
    assert "[tls.node1]" in candidates.left_out["the calls on node2→node1"]


@pytest.mark.real
def test_a_second_fault_whose_call_stays_away_gets_another_first_fault() -> None:
    def sweep_after(fault: str, seconds: float) -> list[Candidate]:
        attempt: Any = SimpleNamespace(
            result=SimpleNamespace(started=0.0, faults=[{"from": 0.0}]),
            calls=[Call("node1", "node2", name="SWEEP", start=seconds)],
        )
        return candidates.second_faults(Candidate(schedule(fault)[0], fault, ""), attempt)

    with LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        candidates = Candidates(lab.driver, [], random.Random(1))  # noqa: S311
    by_chance = sweep_after("pause@node2", 0.5)[0]
    assert sweep_after("isolate@node2", 1.0) == sweep_after("kill@node1", 8.0) == []
    variants = candidates.variants(by_chance)
    assert [(variant.turn[1].kind, variant.turn[0].timing.timeout) for variant in variants] == [
        ("pause", 5),
        ("kill", 12),
        ("isolate", 5),
    ]
    candidates.note_hit(variants[2])
    assert [variant.turn[1].kind for variant in candidates.variants(by_chance)] == [
        "isolate",
        "pause",
        "kill",
    ]


def calls_after(candidates: Candidates, kind: str, place: str, *calls: Call) -> list[str]:
    attempt: Any = SimpleNamespace(result=SimpleNamespace(started=0.0, faults=[{"from": 0.0}]), calls=calls)
    first = Candidate(schedule(f"{kind}:call={place}@node1/node2")[0], kind, place)
    return [str(candidate) for candidate in candidates.second_faults(first, attempt)]


@pytest.mark.real
def test_a_repair_is_dropped_behind_each_message_whose_loss_causes_it() -> None:
    """A refund after a lost payment has nothing to give back, unlike one after a lost reservation."""
    refund = Call("node1", "node2", name="REFUND", ids=(7,))
    login = Call("node1", "node2", name="LOGIN")
    with LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        candidates = Candidates(lab.driver, [], random.Random(1))  # noqa: S311
    assert "drop-request as a second fault at node1→node2 REFUND" in calls_after(
        candidates, "drop-request", "PAY", refund, login
    )
    assert calls_after(candidates, "drop-request", "SEAT", refund, login) == [
        "drop-request as a second fault at node1→node2 REFUND behind drop-request at SEAT"
    ]


@pytest.mark.real
def test_a_repair_that_a_timeout_has_caused_during_the_observation_gets_second_faults() -> None:
    refund = Call("node1", "node2", name="REFUND")
    with LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        candidates = Candidates(lab.driver, learn([[refund]]), random.Random(1))  # noqa: S311
    assert calls_after(candidates, "drop-reply", "SEAT", refund) == []
    (missed,) = (candidate for candidate in candidates.systematic if candidate.kind == "drop-request")
    assert [spec.kind for spec in candidates.after_miss(missed)[0].turn] == ["drop-request", "drop-reply"]


@pytest.mark.real
def test_sigterm_is_aimed_at_the_work_of_each_client() -> None:
    """A `restart` comes at the beginning of its trial, when a worker may still be idle."""
    points = [
        InjectionPoint("node1", "node2", (("call", "FETCH"),), polls=True),
        InjectionPoint("node1", "node2", (("call", "ACK"),), is_work=True),
        InjectionPoint("node2", "node1", (("call", "PING"),)),
        InjectionPoint("node2", "node1", (("call", "SAVE"),), is_work=True),
    ]
    with LabController(tiny(), RunOptions(driver="process")) as lab:
        lab.start()
        candidates = Candidates(lab.driver, points, random.Random(1))  # noqa: S311
    assert [str(candidate.turn[0]) for candidate in candidates.systematic if "SIGTERM" in candidate.kind] == [
        "kill-on-reply:call=FETCH:node=node1:grace=5:empty=0@node1/node2",
        "kill-on-request:call=SAVE:node=node2:grace=5@node2/node1",
    ]
