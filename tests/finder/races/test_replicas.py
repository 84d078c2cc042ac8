"""The two requests of an end-to-end race go to different replicas."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from laila.cli.main import main
from laila.finder.effects.case import Setting
from laila.finder.races.end_to_end.planning import RacePlan
from laila.finder.races.end_to_end.replicas import Replicas
from tests.finder.effects.recordings import LOAD, ORDER, STORE, record, request
from tests.support.compose_projects import ROOT, need_engine
from tests.support.ports import free_port

ATLAS = ROOT / "tests/finder/applications/atlas"
KEYS = {
    "tag": "race-more:POST_/api/tag/*:tags@db",
    "publish": "race-more:POST_/api/publish/*:maps@db",
    "region": "race-value:POST_/api/region/*+POST_/api/region/*:regions@db",
    "pin": "race-reply:POST_/api/pin/*:POST_/api/pin/*",
}
TO_PROXY = request("POST /shop/orders", 201) | {"target": "proxy"}
FROM_PROXY = {"source": "proxy", "end": 9.0}


@pytest.mark.parametrize(
    ("steps", "nodes", "out_of_reach"),
    [
        ([ORDER], ["api", "api-2"], []),
        ([TO_PROXY, ORDER | FROM_PROXY], ["api", "api-2"], []),
        ([TO_PROXY, LOAD | FROM_PROXY, ORDER | FROM_PROXY], ["proxy", "proxy"], ["api"]),
        ([TO_PROXY, request("POST /store", 201) | FROM_PROXY], ["proxy", "proxy"], ["api"]),
    ],
)
def test_only_a_plain_proxy_is_bypassed(steps, nodes, out_of_reach):
    replicas = Replicas({"proxy": "proxy", "api": "api", "api-2": "api", "db": "db"})
    (race,) = RacePlan(record(*steps, STORE), Setting()).races
    assert [delivery.node for delivery in replicas.apart(race.requests)] == nodes
    assert replicas.out_of_reach(race.requests) == out_of_reach


def test_a_request_that_a_proxy_passes_on_under_another_path_is_no_write():
    assert not RacePlan(record(TO_PROXY, ORDER | FROM_PROXY, LOAD), Setting()).races


@pytest.mark.real
@pytest.mark.container
@pytest.mark.long
@pytest.mark.parametrize("routes", [("tag", "region", "survey", "publish"), ("pin",)], ids=["undo", "rerun"])
@pytest.mark.thorough(but=["undo"])
def test_a_lock_in_one_process_does_not_protect_two_replicas(tmp_path, monkeypatch, capsys, routes):
    need_engine()
    subprocess.run([ROOT / "tools/image", "shop"], check=True, timeout=600)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("API_PORT", port := str(free_port()))
    monkeypatch.setenv("API", f"http://127.0.0.1:{port}/api")
    options = [f"--request=POST /api/{route}/*" for route in routes]
    # The proxy takes turns, so `publish` reaches the replica of `draft`, and each run begins at another replica.
    paths = (
        "create",
        "draft/ID",
        "tag/ID",
        "publish/ID",
        "region/ID1",
        "survey/ID",
        "region/ID2",
        "pin/ID",
        "pin/ID",
    )
    command = sys.executable, "-S", str(ATLAS / "smoke.py"), *paths
    main(["lab", "races", "--json", str(ATLAS / "compose.yaml"), *options, "--", *command])
    details = json.loads(capsys.readouterr().out)["summary"]["details"]["campaign"]
    remarks = " ".join(details["remarks"])
    expected = {key for route, key in KEYS.items() if route in routes}
    assert {failure["key"] for failure in details["failures"]} == expected, remarks
    is_incomplete = "publish" in routes
    assert ("Not judged: POST /api/publish/* on two replicas, because" in remarks) == is_incomplete
    assert ("The races are complete" not in remarks) == is_incomplete
