"""The report in a real browser: a person sees the verdict, what was broken, what was done, and why it was wrong."""

from __future__ import annotations

import re
import statistics
from pathlib import Path

import pytest

from laila.lab.checkers.operations import FAIL, UNKNOWN, Op
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.history.record import History
from laila.lab.report import render as report
from laila.lab.report.result import RunResult, StepResult
from laila.lab.report.run_folder import SavedRun
from laila.lab.report.run_folder import read as read_run
from tests.lab.report import plain_runs, volume_runs
from tests.support.browser import Browser
from tests.support.effort import amount
from tests.support.reports import (
    CUT,
    NODES,
    Made,
    campaign,
    clients_at_work,
    run_folder,
    shop,
    with_a_stale_read,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SECONDS = 30.0
LONG = 60.0
MANY = amount(20_000, 100_000)


@pytest.fixture(scope="module")
def good(tmp_path_factory: pytest.TempPathFactory) -> Made:
    return run_folder(tmp_path_factory.mktemp("runs") / "good", clients_at_work(4000, SECONDS), SECONDS)


@pytest.fixture(scope="module")
def bad(tmp_path_factory: pytest.TempPathFactory) -> Made:
    ops = with_a_stale_read(clients_at_work(4000, SECONDS), SECONDS / 2)
    return run_folder(tmp_path_factory.mktemp("runs") / "bad", ops, SECONDS)


@pytest.fixture(scope="module")
def big_and_bad(tmp_path_factory: pytest.TempPathFactory) -> Made:
    ops = with_a_stale_read(clients_at_work(MANY, LONG), LONG / 2)
    return run_folder(tmp_path_factory.mktemp("runs") / "bigandbad", ops, LONG)


def view(window: Browser) -> tuple[float, float, str]:
    """From when to when, and whether operations are drawn one by one (bars) or counted (columns)."""
    window.settle()
    start, end, bins = window.run(
        "return [timeline.view.range.from, timeline.view.range.to, timeline.scene.bins]"
    )
    return start, end, "columns" if bins else "bars"


def place(window: Browser, node: str, seconds: float, part: str = "life") -> tuple[int, int]:
    """Where the picture is in the window: of a node's lane, at a time."""
    window.run("timeline.scene.ctx.canvas.scrollIntoView({block: 'start', behavior: 'instant'})")
    window.settle()
    script = (
        f"const at = timeline.scene.geometry.places[{NODES.index(node)}];"
        "const box = timeline.scene.ctx.canvas.getBoundingClientRect();"
        f"return [box.left + timeline.scene.xOf({seconds}), box.top + at.{part} + 4]"
    )
    x, y = window.run(script)
    return int(x), int(y)


def colour(window: Browser, node: str, seconds: float, part: str, down: int = 0) -> list[int]:
    """What is painted there: red, green, blue."""
    window.settle()
    script = (
        f"const at = timeline.scene.geometry.places[{NODES.index(node)}], pen = timeline.scene.ctx;"
        f"const x = timeline.scene.xOf({seconds}), y = (at.{part} + {down});"
        "return Array.from(pen.getImageData(x, y, 1, 1).data).slice(0, 3)"
    )
    found: list[int] = window.run(script)
    return found


def variable(window: Browser, name: str) -> list[int]:
    """A colour of the page's style sheet."""
    text: str = window.run(
        f"return getComputedStyle(document.documentElement).getPropertyValue('--{name}').trim()"
    )
    return [int(text[at : at + 2], 16) for at in (1, 3, 5)]


def test_the_verdict_comes_first_with_what_was_checked_and_the_idle_links(
    window: Browser, good: Made
) -> None:
    window.open(good.page)
    assert window.text("h1") == "OK"
    assert window.text("header p") == good.result.sentence
    shown = window.text("#checked")
    assert "linearizable register" in shown
    assert "register-0, register-1, register-2, register-3" in shown
    assert window.run("return document.getElementById('causes').children.length") == 0
    assert "latency on node2-node4\nnot covered" in window.text("#not-checked")
    assert "56 on node1-node4, none on node2-node4" in window.text("#faults")
    assert window.errors() == []


def test_what_was_not_checked_is_reported_with_its_reason(window: Browser, tmp_path: Path) -> None:
    skipped = {"oom": "no memory controller"}
    window.open(
        run_folder(
            tmp_path / "run",
            clients_at_work(200, 4.0),
            4.0,
            skipped_faults=skipped,
            judgements=(),
            faults=(),
            idle_links={},
        ).page
    )
    assert window.text("#not-checked").split("\n") == ["–", "the fault oom", "no memory controller"]  # noqa: RUF001


def test_each_node_has_a_lane_and_faults_are_shaded_in_theirs(window: Browser, good: Made) -> None:
    window.open(good.page)
    assert "5 nodes from 0.00 s to 30.0 s" in window.run(
        "return timeline.scene.ctx.canvas.getAttribute('aria-label')"
    )
    for node in NODES:
        assert colour(window, node, 15.0, "life", 4) == variable(window, "alive"), node
    calm, broken = (
        {tuple(colour(window, "node2", seconds + step * 0.05, "bottom", -1)) for step in range(8)}
        for seconds in (15.0, (CUT[0] + CUT[1]) / 2 * SECONDS)
    )
    assert calm == {tuple(variable(window, "card"))}, "nothing is broken then"
    assert not calm & broken
    elsewhere = colour(window, "node1", (CUT[0] + CUT[1]) / 2 * SECONDS, "bottom", -1)
    assert elsewhere == variable(window, "card"), "another node's lane is not shaded"


def test_a_fault_says_how_it_is_known(window: Browser, good: Made) -> None:
    window.open(good.page)
    window.point(*place(window, "node2", CUT[0] * SECONDS + 1, "top"))
    window.settle()
    tip = window.text(".tip")
    assert tip.startswith("node2: partition\nproof: cut\nhealed: whole\n")
    window.click(*place(window, "node4", 0.65 * SECONDS, "top"))
    window.settle()
    assert "latency ms=200" in window.text(".picked")
    assert "proof: 203 ms" in window.text(".picked")
    table = window.text("#faults")
    assert "partition" in table
    assert "Healed: 1 ms" in table


def test_wheel_drag_buttons_and_keys_look_closer(window: Browser, good: Made) -> None:
    window.open(good.page)
    assert view(window) == (0, pytest.approx(SECONDS + 0.1, abs=0.2), "columns")
    at = place(window, "node3", 15.0)

    window.wheel(*at, -600, "\ue009")  # with Ctrl
    start, end, _ = view(window)
    assert end - start < SECONDS / 2
    assert start < 15.0 < end, "it zooms to where the mouse is"

    window.run("timeline.view.showAll()")
    window.drag(place(window, "node3", 10.0), place(window, "node3", 12.0))
    start, end, mode = view(window)
    assert (start, end) == (pytest.approx(10.0, abs=0.1), pytest.approx(12.0, abs=0.1))
    assert mode == "bars", "so few are drawn one by one"

    window.run("timeline.scene.ctx.canvas.focus()")
    window.press("\ue014")  # right
    moved = view(window)
    assert moved[0] == pytest.approx(start + (end - start) / 10, abs=0.01)
    window.press("-")
    assert view(window)[1] - view(window)[0] == pytest.approx(2 * (end - start), rel=0.01)
    window.press("0")
    assert view(window)[0] == 0
    window.run("document.querySelector('.zoom [aria-label=\"zoom in\"]').click()")
    start, end, _ = view(window)
    assert end - start == pytest.approx((SECONDS + 0.1) / 2, abs=0.2)


def test_without_ctrl_the_wheel_moves_the_page(window: Browser, good: Made) -> None:
    window.open(good.page)
    at = place(window, "node1", 15.0)
    before = view(window)
    top = window.run("return scrollY")
    window.wheel(*at, 200)
    assert view(window) == before
    wait_until(lambda: window.run("return scrollY") != top, "the page to move")


def test_an_operation_is_a_bar_in_its_clients_row_and_says_what_it_was(window: Browser, good: Made) -> None:
    window.open(good.page)
    op = max((op for op in good.ops if op.ok and op.op == "write" and op.node == "node3"), key=length)
    middle = (op.start + op.end) / 2
    window.run(f"timeline.view.show({op.start - 0.3}, {op.end + 0.3})")
    row = int(op.client[-1])
    script = f"const at = timeline.scene.geometry.places[2]; return [at.work + at.row * ({row} + .5) - at.life - 4]"
    down = int(window.run(script)[0])
    assert colour(window, "node3", op.end - 0.002, "life", 4 + down) == variable(window, "op")
    x, y = place(window, "node3", middle)
    window.point(x, y + down)
    window.settle()
    tip = window.text(".tip")
    assert tip.startswith(f"{op.client}: write {op.value[:20]}")
    assert f"{op.start:.4f} s to {op.end:.4f} s" in tip


def length(op: Op) -> float:
    return op.end - op.start


def test_filters_count_what_they_leave(window: Browser, good: Made) -> None:
    window.open(good.page)
    ops = good.ops

    def choose(name: str, value: str) -> str:
        window.click_on(f"[name={name}] [value='{value}']")
        window.settle()
        return window.text(".count")

    assert window.text(".count") == f"{len(ops):,} operations"
    one = [op for op in ops if op.key == "register-1"]
    assert choose("key", "register-1") == f"{len(one):,} of {len(ops):,} operations"
    two = [op for op in one if op.client.partition("#")[0] == "node2/register/0"]
    assert choose("client", "node2/register/0") == f"{len(two):,} of {len(ops):,} operations"
    choose("key", "")
    choose("client", "")
    for number, outcome in ((1, FAIL), (2, UNKNOWN)):
        window.run(f"document.querySelectorAll('.outcomes button')[{number}].click()")
        assert any(op.outcome == outcome for op in ops)
    left = [op for op in ops if op.ok]
    window.settle()
    assert window.text(".count") == f"{len(left):,} of {len(ops):,} operations"
    for number in (1, 2):
        window.run(f"document.querySelectorAll('.outcomes button')[{number}].click()")
    window.run(
        "const s = document.querySelector('[name=search]'); s.value = 'quorumlost'; s.dispatchEvent(new Event('input'))"
    )
    found = [op for op in ops if "QuorumLost" in op.error]
    expected = f"{len(found):,} of {len(ops):,} operations"
    wait_until(lambda: window.text(".count") == expected, f"{expected} to be found")


def test_a_filter_takes_operations_out_of_the_picture(window: Browser, good: Made) -> None:
    window.open(good.page)

    def painted() -> int:
        blue = variable(window, "op")
        script = (
            "const at = timeline.scene.geometry.places[0], pen = timeline.scene.ctx;"
            "const d = pen.getImageData(0, at.work, timeline.scene.ctx.canvas.width, at.height).data, want = "
            f"{blue}; let n = 0;"
            "for (let i = 0; i < d.length; i += 4) n += want.every((part, at) => d[i + at] === part);"
            "return n"
        )
        window.settle()
        count: int = window.run(script)
        return count

    before = painted()
    window.run("document.querySelectorAll('.outcomes button')[0].click()")
    assert before > 1000
    assert painted() == 0


def test_the_errors_of_clients_are_listed(window: Browser, tmp_path: Path) -> None:
    with History(tmp_path / "history.jsonl") as history:
        history.invoke(
            "register", Op("node1/0", "node1", "read", "k", None, None, 1.0, 2.0, FAIL, "no <b>leader")
        )
    (page := tmp_path / "report.html").write_text(report.render(read_run(tmp_path)), encoding="utf-8")
    window.open(page.as_uri())
    assert window.text("#errors li") == "once (read at node1): no <b>leader"


def test_the_first_bad_operation_is_explained_and_found_in_the_picture(window: Browser, bad: Made) -> None:
    window.open(bad.page)
    why = next(one.why for one in bad.judgements if one.why is not None)
    assert window.text("h1") == "FAILED"
    rows = window.run(
        "return [...document.querySelectorAll('#causes .operations .description')].map(one => one.textContent)"
    )
    assert len(rows) == len(why.operations)
    offender = window.text("#causes .operations .bad .description")
    assert offender.startswith(f"{why.offender.client} reads {why.offender.result[:20]}")
    assert window.text("#causes .card p") == f"{why.text}."
    assert window.text("header p").startswith(f"stale read ({why.kind})")
    facts = window.text("#causes dl")
    assert f"{why.offender.node} answered client {why.offender.client}" in facts
    assert "none was active; partition@node2/node1 (6.00 to 10.50 s) was healed" in facts
    window.run("document.querySelector('#causes dl summary').click()")
    assert window.text("#causes pre") == f"0.01 s  {why.offender.node} <started>"
    lefts = window.run(
        "return [...document.querySelectorAll('#causes .bar')].map(one => one.getBoundingClientRect().left)"
    )
    starts = [op.start for op in why.operations]
    assert sorted(range(len(lefts)), key=lambda n: lefts[n]) == sorted(
        range(len(starts)), key=lambda n: starts[n]
    )

    at = why.offender
    beside = at.end + 0.004 * SECONDS
    assert colour(window, at.node, beside, "life", 4) == variable(window, "failed"), (
        "it is marked in its lane"
    )
    window.run("document.querySelector('#causes .card button').click()")
    start, end, _ = view(window)
    first = min(op.start for op in why.operations)
    assert start < first
    assert end > at.end
    window.run("timeline.view.showAll()")
    window.run(
        "[...document.querySelectorAll('.zoom button')].find(one => one.textContent.startsWith('First')).click()"
    )
    assert view(window)[0] > 0
    assert why.text in window.text(".picked")
    assert window.errors() == []


def test_the_finding_is_stated_once_with_the_timeline_below_it(window: Browser, bad: Made) -> None:
    window.open(bad.page)
    why = next(one.why for one in bad.judgements if one.why is not None)
    assert [window.text("main").count(text) for text in (why.kind, why.text)] == [1, 1]
    assert window.text("#problems") == window.text("#finding") == ""
    assert window.run("return $('timeline').offsetTop") < 600


def test_another_failure_is_not_hidden_by_the_finding(window: Browser, bad: Made, tmp_path: Path) -> None:
    stuck = StepResult("trial", "trial", "failed", "no recovery", evidence=("node1 exited",))
    left = StepResult("remove", "remove", "error", "a volume is left", evidence=("it is busy",))
    window.open(run_folder(tmp_path / "run", bad.ops, SECONDS, steps=(stuck, bad.result.steps[1], left)).page)
    for text in ("no recovery", "node1 exited", "stale read", "a volume is left", "it is busy"):
        assert window.text("main").count(text) == 1, text


def pixel(window: Browser, seconds: float, y: str) -> list[int]:
    """The colour of the timeline at this time, and at the height that the expression `y` gives."""
    window.settle()
    data = f"timeline.scene.ctx.getImageData(timeline.scene.xOf({seconds}), ({y}), 1, 1).data"
    return list(window.run(f"return Array.from({data})")[:3])


def tooltip(window: Browser, seconds: float, y: str) -> str:
    window.run("timeline.scene.ctx.canvas.scrollIntoView({block: 'start', behavior: 'instant'})")
    window.settle()
    at = window.run(
        f"const box = timeline.scene.ctx.canvas.getBoundingClientRect();"
        f"return [box.left + timeline.scene.xOf({seconds}), box.top + {y}]"
    )
    window.point(*map(int, at))
    window.settle()
    return window.text(".tip")


def test_every_affected_operation_is_marked(window: Browser, tmp_path: Path) -> None:
    window.open(shop(tmp_path))
    assert "50 affected operations, sent between 4.00 and 4.98 s" in window.text("#causes")
    lost, row = variable(window, "lost"), "timeline.scene.geometry.places[0].marks + 4"
    assert [t for t in (3.9, 4.001, 4.501, 4.981, 5.1) if pixel(window, t, row) == lost] == [
        4.001,
        4.501,
        4.981,
    ]
    assert "test/shop/0: place() at 4." in tooltip(window, 4.5, row)


def test_the_tests_process_has_a_lane_with_the_users_operations(window: Browser, tmp_path: Path) -> None:
    window.open(shop(tmp_path))
    faults = window.run("return timeline.scene.lanes.map(one => [one.name, one.faults.length])")
    assert faults == [["test", 1], ["db", 1], ["standby", 0]]
    assert 'test/shop/0 calls place(order=200, item=book) → {"paid":5}' in window.text("#causes")
    assert "test/rules checks charged() (always) → false" in window.text("#causes")
    assert "answered" not in window.text("#causes")
    window.run("timeline.view.show(3.95, 4.1)")
    lines = tooltip(window, 4.01, "timeline.scene.geometry.places[0].work + 35").splitlines()
    assert lines[:2] == ["test/shop/0: place(order=200, item=book)", '{"paid":5} (affected operation)']
    assert window.errors() == []


def test_a_lane_shows_the_holders_of_a_role(window: Browser, tmp_path: Path) -> None:
    window.open(shop(tmp_path))
    rows, held = (
        [f"timeline.scene.geometry.roles.rows[{n}].top + 1" for n in (0, 1)],
        variable(window, "role"),
    )
    assert [[t for t in (0.5, 3, 6.5, 8) if pixel(window, t, row) == held] for row in rows] == [
        [3, 6.5],
        [6.5, 8],
    ]
    assert tooltip(window, 3, f"{rows[0]} + 5").startswith("db was primary from about 1.00 s to 7.00 s")


def test_latency_and_throughput_count_requests_but_not_rules(window: Browser, tmp_path: Path) -> None:
    window.open(shop(tmp_path))
    chart, rates = (
        "timeline.scene.geometry.charts.latency + 5",
        "50/s succeeded, 0/s refused, 0/s without a response",
    )
    assert tooltip(window, 2.05, chart).splitlines()[1:] == [rates, "median 2 ms, p99 2 ms"]
    assert tooltip(window, 5.05, chart).splitlines()[1:] == [
        rates,
        "median 16 ms, p99 16 ms",
        "during latency@test/db",
    ]
    assert pixel(window, 2.5, chart) == variable(window, "card") != pixel(window, 5.5, chart)
    assert pixel(window, 2.05, "timeline.scene.geometry.charts.throughput + 30") == variable(window, "op")
    window.run("document.querySelector('.outcomes button').click()")
    assert "median" not in tooltip(window, 2.05, chart)


@pytest.mark.parametrize("state", ["ok", "failed"])
def test_a_run_without_operations_shows_the_evidence_of_its_steps(
    window: Browser, tmp_path: Path, state: str
) -> None:
    result = campaign(tmp_path, state)
    window.open((tmp_path / "report.html").as_uri())
    page = window.text("main")
    for step in result.steps:
        assert {page.count(text) for text in (step.detail, *step.evidence)} == {1}
    assert "client operations" not in page
    assert (
        window.run("return timeline.scene.geometry.charts.bottom - timeline.scene.geometry.charts.top") == 0
    )
    assert window.errors() == []


def test_keys_go_from_one_operation_to_the_next(window: Browser, good: Made) -> None:
    window.open(good.page)
    window.run("timeline.view.show(5, 6); timeline.scene.ctx.canvas.focus()")
    window.press("n")
    window.settle()
    first = window.text(".picked")
    window.press("n")
    window.settle()
    second = window.text(".picked")
    expected = [op for op in good.ops if op.start >= 5][:2]
    assert [first.split(":")[0], second.split(":")[0]] == [op.client for op in expected]


def test_a_check_without_a_trial_has_the_same_picture(window: Browser, tmp_path: Path) -> None:
    """Steps, nodes that were killed, operations on memory, and who saw whom."""
    step = StepResult("crash", "kill -9 under load, and heal", "failed", "a wrong value", 1.0, 8.0)
    run = RunResult("r", "replicated", "process", "", NODES, 7, "again", 1.8e9, 10.0, (step,))
    with History(tmp_path / "history.jsonl") as history:
        began = history.began
        history.event("up", "started", node="node1", at=began + 0.1)
        history.event("link", "node1 sees node2", node="node1", peer="node2", at=began + 0.5)
        history.event("kill", "killed", node="node1", at=began + 4)
        history.event("up", "started", node="node1", at=began + 6)
        history.event("bad", "a wrong value was read", node="node1", at=began + 3)
        for number in range(40):
            outcome = OperationResult(began + 1 + number / 20, began + 1.02 + number / 20)
            history.op("remember", outcome, client="node2", at="node1", phase="before", pool="durable")
        report.publish(SavedRun(tmp_path, run, history, {}))
    window.open((tmp_path / "report.html").as_uri())
    assert window.text(".count") == "40 operations"
    assert window.text("header p") == "kill -9 under load, and heal: a wrong value"
    window.point(*place(window, "node1", 5.0))
    window.settle()
    assert re.fullmatch(r"node1 was down at (4\.9|5\.0)\d s: killed at 4\.00 s", window.text(".tip"))
    window.point(*place(window, "node1", 3.0))
    window.settle()
    assert window.text(".tip").startswith("a wrong value was read")
    assert "connected" in window.text("#links")
    assert window.errors() == []


@pytest.mark.thorough
def test_a_hundred_thousand_operations_stay_fluent(window: Browser, big_and_bad: Made) -> None:
    """Bounds are generous: a busy machine is no failure, a page that counts in the wrong way is."""
    assert (big_and_bad.path / "report.html").stat().st_size < 60 * len(big_and_bad.ops) + 200_000
    window.open(big_and_bad.page)
    assert window.text(".count") == f"{len(big_and_bad.ops):,} operations"
    paints = window.run("return performance.getEntriesByType('paint').map(one => one.startTime)")
    assert paints[0] < 60_000, "milliseconds until there is something to see"
    zoom = (
        "const took = [];"
        "for (const share of [1, .5, .2, .1, .05, .02, .01, .001]) {"
        "  const half = data.end * share / 2, middle = data.end / 2;"
        "  timeline.view.show(middle - half, middle + half);"
        "  const began = performance.now(); "
        "  drawScene(makeScene(timeline.scene.ctx, {...timeline.scene, view: timeline.view, theme: timeline.scene}));"
        "  took.push(performance.now() - began);"
        "} return took"
    )
    wait_until(lambda: statistics.median(window.run(zoom)) < 200, "zoom steps of less than 200 ms")
    assert view(window)[2] == "bars"
    assert window.errors() == []


def test_what_is_wrong_among_many_operations_stands_first_and_is_found(
    window: Browser, big_and_bad: Made
) -> None:
    """The few operations that contradict each other are told before anything else; one click shows them."""
    why = next(one.why for one in big_and_bad.judgements if one.why is not None)
    assert len(big_and_bad.ops) >= 0.95 * MANY
    window.open(big_and_bad.page)
    assert window.text("h1") == "FAILED"
    assert window.text(".count") == f"{len(big_and_bad.ops):,} operations"
    paints = window.run("return performance.getEntriesByType('paint').map(one => one.startTime)")
    assert paints[0] < 60_000, "milliseconds until there is something to see"
    rows = window.run("return document.querySelectorAll('#causes .operations .description').length")
    assert rows == len(why.operations)
    assert why.offender.client in window.text("#causes .operations .bad")
    places = "return ['#causes', '.plot'].map(one => document.querySelector(one).getBoundingClientRect().top)"
    assert sorted(tops := window.run(places)) == tops
    assert view(window) == (0, pytest.approx(LONG + 0.1, abs=0.2), "columns")
    window.run(
        "[...document.querySelectorAll('.zoom button')].find(one => /First invalid/.test(one.textContent)).click()"
    )
    start, end, mode = view(window)
    assert (mode, start <= why.offender.start <= why.offender.end <= end) == ("bars", True)
    assert window.errors() == []


def test_dark_is_dark_and_paper_is_white(window: Browser, good: Made) -> None:
    window.open(good.page)
    light = colour(window, "node1", 15.0, "top", -3)
    window.dark(True)
    try:
        wait_until(lambda: sum(colour(window, "node1", 15.0, "top", -3)) < 200, "the picture to become dark")
    finally:
        window.dark(False)
    wait_until(lambda: colour(window, "node1", 15.0, "top", -3) == light, "the picture to become light again")
    assert sum(light) > 700


def test_only_the_pages_own_scripts_run(window: Browser, good: Made) -> None:
    """Data must not run as a script, should it ever get into the page."""
    window.open(good.page)
    window.run(
        "const s = document.createElement('script'); s.textContent = 'window.intruder = true'; document.body.append(s)"
    )
    assert window.run("return window.intruder === undefined")
    assert any("Content Security Policy" in line for line in window.errors())


def test_the_command_can_be_copied_and_what_the_run_left_is_linked(window: Browser, good: Made) -> None:
    window.open(good.page)
    assert window.text("#command").startswith(good.result.command)
    window.run("document.querySelector('.command button').click()")
    wait_until(
        lambda: window.text(".command button") in ("Copied", "Press Ctrl+C"), "the command to be copied"
    )
    links = window.run(
        "return [...document.querySelectorAll('#files a')].map(one => one.getAttribute('href'))"
    )
    assert {"history.jsonl", "result.json", "junit.xml", "logs/node1.log"} <= set(links)
    assert all((good.path / link).is_file() for link in links)


def drawn_html(window: Browser, path: Path) -> str:
    """What a page has drawn, without the scripts that draw it."""
    window.open(path.as_uri())
    return re.sub(r"<script.*?</script>", "", window.run("return document.body.outerHTML"), flags=re.DOTALL)


@pytest.mark.parametrize(("state", "headline"), [("ok", "OK"), ("failed", "FAILED"), ("error", "UNKNOWN")])
def test_steps_and_links_are_drawn(window: Browser, tmp_path: Path, state: str, headline: str) -> None:
    result = plain_runs.result("ok", "ok", state, detail="said <so>", evidence=("because",))
    drawn = drawn_html(window, plain_runs.page(result, tmp_path))
    assert f"<h1>{headline}</h1>" in drawn
    assert drawn.count("<b>connected</b>") == 2
    for problem in ("error", "failed"):
        assert (f"card problem {problem}" in drawn) == (state == problem)
    assert "said &lt;so&gt;" in drawn
    assert 'href="logs/a.log"' in drawn


def test_the_findings_about_a_volume_are_drawn(window: Browser, tmp_path: Path) -> None:
    facts = {**volume_runs.FACTS, "damage": {"cases": [volume_runs.CASE], "wrong": 1}}
    with History(tmp_path / "history.jsonl") as history:
        page = report.render(SavedRun(tmp_path, volume_runs.result(**facts), history, {}))
    assert not re.search(r'(src|href)="', page)
    (tmp_path / "report.html").write_text(page, encoding="utf-8")
    drawn = drawn_html(window, tmp_path / "report.html")
    assert '<span class="chip SAFE">SAFE</span>' in drawn
    assert "refused &lt;while&gt; held" in drawn
    assert '<div class="bad"><small>load</small><b>served: other content</b></div>' in drawn
