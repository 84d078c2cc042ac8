"""The timeline as a part of another page, whose data grows."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from laila.lab.report.timeline_data import fault_spans, timeline_data
from tests.lab.report import plain_runs
from tests.support.browser import Browser

pytestmark = pytest.mark.real

EVENTS: list[dict[str, Any]] = [
    {"t": 0.1, "what": "up", "text": "a started", "node": "a"},
    {"t": 0.1, "what": "up", "text": "b started", "node": "b"},
    {"t": 4.0, "what": "fault", "text": "isolate@b", "node": "b"},
]


def data_until(end: float) -> str:
    return json.dumps(
        timeline_data([one for one in EVENTS if one["t"] <= end], [], nodes=("a", "b"), end=end)
    )


@pytest.fixture
def page(browser: Browser, tmp_path: Path) -> Browser:
    """A page whose timeline has got the first two seconds of a lab."""
    browser.open(plain_runs.page(plain_runs.result("ok"), tmp_path).as_uri() + "#token=mine")
    browser.run(f"timeline.update({data_until(2.0)})")
    return browser


def test_it_follows_the_end_unless_the_user_has_zoomed(page: Browser) -> None:
    page.run(f"timeline.update({data_until(8.0)})")
    assert page.text(".span") == "all 8.00 s"
    page.press("+")
    page.run(f"timeline.update({data_until(20.0)})")
    assert page.text(".span") == "4.00 s from 2.00 s"
    page.press("0")
    page.run(f"timeline.update({data_until(30.0)})")
    assert page.text(".span") == "all 30.0 s"
    assert page.errors() == []


def test_without_operations_it_has_no_filters_and_no_charts(page: Browser) -> None:
    assert not page.run("return document.querySelector('.filters').checkVisibility()")
    assert page.run("const {top, bottom} = timeline.scene.geometry.charts; return bottom - top") == 0


def test_an_open_fault_stays_selected_while_it_grows(page: Browser) -> None:
    assert "Next fault" not in page.text(".zoom")
    page.run(f"timeline.update({data_until(8.0)})")
    page.click_on(".next-fault")
    page.run(f"timeline.update({data_until(20.0)})")
    assert page.text(".picked").splitlines() == [
        "b: isolate",
        "no proof was recorded",
        "from 4.00 s, not healed",
    ]


def test_a_fault_that_is_injected_again_is_drawn_twice() -> None:
    marks = ((1.0, "fault"), (2.0, "heal"), (5.0, "fault"))
    events = [{"t": t, "what": what, "text": "isolate@b", "node": "b"} for t, what in marks]
    spans = [(one["from"], one["to"], one["open"]) for one in fault_spans([], events, 9.0)]
    assert spans == [(1.0, 2.0, False), (5.0, 9.0, True)]
