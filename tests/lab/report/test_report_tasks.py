"""What a person does with a report, with real keys, focus and history, on a laptop and on a phone."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from laila.lab.checkers.operations import FAIL, Op
from laila.lab.history.record import History
from laila.lab.report import operation_columns, render
from laila.lab.report.result import StepResult
from laila.lab.report.run_folder import read as read_run
from tests.support.browser import Browser
from tests.support.reports import NODES, Made, clients_at_work, run_folder, shop, with_a_stale_read
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SECONDS = 30.0
PHONE = (320, 568)
LAPTOP = (1280, 800)
ENTER = "\ue007"
ESCAPE = "\ue00c"


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Made:
    """A partition from 6 s, a stale read after 15 s, and latency from 18 s."""
    ops = with_a_stale_read(clients_at_work(2000, SECONDS), SECONDS / 2)
    judged = StepResult(
        "judge-register", "register_" * 8, "failed", "1 violation", explanation="A read must be fresh. " * 4
    )
    return run_folder(tmp_path_factory.mktemp("runs") / "run", ops, SECONDS, steps=(judged,))


@pytest.fixture
def page(each_browser: Browser, run: Made) -> Browser:
    each_browser.open(run.page)
    return each_browser


def shown(page: Browser, selector: str) -> str:
    page.settle()
    return page.text(selector)


def is_selected(page: Browser, op: Op) -> bool:
    details = shown(page, ".picked")
    return details.startswith(f"{op.client}: {op.op}") and f"{op.start:.4f} s" in details


def drag_over(page: Browser, start: float, end: float) -> None:
    """Zoom to these times with the mouse."""
    (x1, y), (x2, _) = (on_screen(page, t, "geometry.places[0].life") for t in (start, end))
    page.drag((x1, y), (x2, y))
    page.settle()


def on_screen(page: Browser, seconds: float, height: str) -> tuple[int, int]:
    """Scroll to the timeline, and return where a time and a height of its picture are in the window."""
    page.settle()
    x, y = page.run(
        "const {ctx, xOf, geometry} = timeline.scene; ctx.canvas.scrollIntoView();"
        f"const box = ctx.canvas.getBoundingClientRect(); return [box.left + xOf({seconds}), box.top + {height}]"
    )
    return round(x), round(y)


def is_uncovered(page: Browser, selector: str) -> bool:
    """Whether the whole element is in the window, with nothing in front of it."""
    found: bool = page.run(
        f"const one = document.querySelector({selector!r}), box = one.getBoundingClientRect();"
        "return [box.top + 2, box.bottom - 2].every(y => one.contains(document.elementFromPoint(box.left + 9, y)))"
    )
    return found


# -- keys


def test_keys_work_on_a_fresh_page_and_a_hint_lists_them(page: Browser, run: Made) -> None:
    visible = "[...document.querySelectorAll('kbd')].filter(one => one.checkVisibility())"
    assert {"n", "p", "f", "0"} <= set(page.run(f"return {visible}.map(one => one.innerText)"))
    page.press("n", "n", "n", "p")
    assert is_selected(page, run.ops[1])
    page.press("f")
    assert shown(page, ".picked").startswith("node2: partition")
    page.press("0")
    assert shown(page, ".span") == "all 30.0 s"
    page.press(ESCAPE)
    page.settle()
    assert not page.run("return document.querySelector('.details').checkVisibility()")


def test_keys_work_after_a_button(page: Browser, run: Made) -> None:
    page.click_on("[aria-label='zoom in']")
    page.click_on("[title^='the whole run']")
    page.press("n")
    assert is_selected(page, run.ops[0])
    page.click_on(".command button")
    page.press("n")
    assert is_selected(page, run.ops[1])
    assert is_uncovered(page, ".picked")


def test_a_key_in_a_menu_steps_and_leaves_the_menu_alone(page: Browser, run: Made) -> None:
    """Every entry of this menu begins with an n."""
    page.click_on("[name=client] [value='node3/register/0']")
    page.run("document.querySelector('[name=client]').focus()")  # Firefox's driver chooses without it
    page.press("n")
    assert is_selected(page, next(op for op in run.ops if op.client == "node3/register/0"))
    assert page.run("return document.activeElement.value") == "node3/register/0"


def test_keys_are_text_in_the_search_field_until_enter(page: Browser, run: Made) -> None:
    found = [op for op in run.ops if "1 of 5 replicas answered" in op.error]
    page.type_into("[name=search]", "1 of 5 replicas answered")
    assert shown(page, ".count").startswith(f"{len(found)} of ")
    assert page.text(".span") == "all 30.0 s"
    page.press(ENTER, "n")
    assert is_selected(page, found[1])


def test_the_plain_wheel_scrolls_the_page_even_after_a_click(page: Browser) -> None:
    at = on_screen(page, 3.0, "geometry.places[0].life")
    page.click(*at)
    assert page.run("return document.activeElement.className") == "plot"
    top = page.run("return scrollY")
    page.wheel(*at, -100)
    wait_until(lambda: page.run("return scrollY") < top, "the page to scroll")
    assert shown(page, ".span") == "all 30.0 s"


# -- going on from here


def test_f_goes_on_from_the_fault_that_is_shown(page: Browser) -> None:
    drag_over(page, 5.0, 12.0)
    page.press("f")
    assert shown(page, ".picked").startswith("node4: latency")
    page.click_on("[aria-label='show partition in the timeline']")
    page.press("f")
    assert shown(page, ".picked").startswith("node4: latency")


def test_n_goes_on_from_an_operation_that_a_filter_has_hidden(page: Browser, run: Made) -> None:
    drag_over(page, 24.0, 25.0)
    page.press("n")
    first = next(op for op in run.ops if op.start > 23.8 and is_selected(page, op))
    key = "register-1" if first.key == "register-0" else "register-0"
    page.click_on(f"[name=key] [value={key}]")
    page.press("n")
    assert is_selected(page, next(op for op in run.ops if op.start > first.start and op.key == key))


def test_n_goes_on_from_the_visible_range_once_the_selection_has_left_it(page: Browser, run: Made) -> None:
    page.press("n", "0")
    drag_over(page, 24.0, 25.0)
    start = page.run("return timeline.view.range.from")
    page.press("n")
    assert is_selected(page, next(op for op in run.ops if op.start >= start))


@pytest.mark.parametrize("button", [".first-invalid", "#causes .when button"])
def test_n_goes_on_from_the_first_invalid_operation(page: Browser, run: Made, button: str) -> None:
    offender = next(one.why.offender for one in run.judgements if one.why)
    page.press("n")
    page.click_on(button)
    page.press("n")
    assert is_selected(page, next(op for op in run.ops if op.start > offender.start))


# -- details and Back


@pytest.mark.parametrize("size", [LAPTOP, PHONE], ids=["laptop", "phone"])
def test_the_details_of_an_operation_are_in_view_with_its_log(
    page: Browser, run: Made, size: tuple[int, int]
) -> None:
    page.resize(*size)
    op = max((op for op in run.ops if op.client == "node1/register/0"), key=lambda op: op.end - op.start)
    page.open(f"{run.page}#from={op.start - 0.1}&to={op.end + 0.1}")
    page.click(*on_screen(page, (op.start + op.end) / 2, "geometry.places[0].work + 5"))
    assert is_selected(page, op)
    assert is_uncovered(page, ".picked")
    assert is_uncovered(page, ".logs a")
    page.click_on(".logs a")
    wait_until(lambda: "node1 <started>" in page.text("body"), "the log")


def test_a_step_scrolls_to_an_operation_that_the_details_would_cover(page: Browser, run: Made) -> None:
    page.resize(*PHONE)
    page.click_on("[name=client] [value='node5/register/1']")
    page.press("n")
    assert page.run(
        "const {ctx, geometry} = timeline.scene, place = geometry.places[4];"
        "const y = ctx.canvas.getBoundingClientRect().top + place.work + 1.5 * place.row;"
        "return document.elementFromPoint(150, y) === ctx.canvas"
    )


def test_back_from_a_log_shows_the_same_view(page: Browser, run: Made) -> None:
    def view() -> list[object]:
        controls = "[...document.querySelectorAll('.filters :is(select, input, button)')]"
        values = page.run(f"return {controls}.map(one => one.ariaPressed ?? one.value)")
        return [*(shown(page, part) for part in (".span", ".count", ".picked")), values]

    drag_over(page, 20.0, 24.0)
    page.click_on("[name=key] [value=register-1]")
    page.click_on(".outcomes button:last-child")
    page.type_into("[name=search]", f"write{ENTER}")
    before = view()
    left = [op for op in run.ops if (op.key, op.op) == ("register-1", "write") and op.outcome != "unknown"]
    assert str(before[1]).startswith(f"{len(left)} of ")
    page.click_on(".logs a")
    wait_until(lambda: "<started>" in page.text("body"), "the log")
    page.back()
    assert view() == before

    link = page.run("return location.href")
    page.open("about:blank")
    page.open(link)
    assert view() == before


def test_a_link_with_nonsense_shows_what_is_applied_and_keeps_other_parameters(
    page: Browser, run: Made
) -> None:
    page.open("about:blank")
    page.open(f"{run.page}#token=mine&from=9&to=x&key=<b>gone&selected=operation_1.5_77")
    assert shown(page, ".span") == "all 30.0 s"
    assert page.text(".count").startswith("0 of ")
    assert page.text("[name=key] :checked") == "<b>gone"
    page.click_on("[name=key] [value='']")
    wait_until(lambda: "key=" not in page.run("return location.hash"), "the URL to follow")
    assert "token=mine" in page.run("return location.hash")


# -- search

VALUE = "a value that is much longer than a label, " * 2 + 'with "quotes" and an é'
ERROR = "ConnectionError: " + "one cause after another; " * 8 + "and at last the reason"
ORDER = {"customer": "someone with a long name", "items": ["a book", "another book", "a lamp"]}


def open_history(page: Browser, folder: Path, *values: object) -> None:
    """Open the report of one write for each value, and of a read that fails with ERROR."""
    write = Op("a/0", "a", "write", "k", None, None, 1.0, 2.0)
    with History(folder / "history.jsonl") as history:
        for value in values:
            history.invoke("register", replace(write, value=value))
        history.invoke("register", replace(write, op="read", outcome=FAIL, error=ERROR))
    (folder / "report.html").write_text(render.render(read_run(folder)), encoding="utf-8")
    page.open((folder / "report.html").as_uri())


def search(page: Browser, text: str) -> str:
    """Paste a text into the search field, and return the count."""
    page.click_on("[name=search]")
    page.run(
        f"document.activeElement.select(); document.execCommand('insertText', false, {json.dumps(text)})"
    )
    return shown(page, ".count")


def test_whole_values_and_the_end_of_an_error_are_found(each_browser: Browser, tmp_path: Path) -> None:
    page = each_browser
    open_history(page, tmp_path, VALUE, VALUE[:-1], ORDER)
    for text in (VALUE, json.dumps(VALUE), json.dumps(ORDER), "a lamp", ERROR, "at last the reason"):
        assert search(page, text) == "1 of 4 operations", text
    page.press(ENTER)
    assert f"error: {ERROR}" in shown(page, ".picked")


def test_huge_values_lose_their_middle_but_are_still_found_whole(
    each_browser: Browser, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = each_browser
    monkeypatch.setattr(operation_columns, "MAX_ORIGINALS_SIZE", len(ERROR) + 2 * 400)
    huge = [f"first {n} {'x' * 1000} middle {'x' * 1000} last {n}" for n in range(2)]
    open_history(page, tmp_path, *huge)
    limit = "of 3 operations; of long texts, only the first and last 200 characters were searched"
    assert [search(page, text) for text in (huge[1], "last 1", ERROR, "middle")] == [
        f"{count} {limit}" for count in (1, 1, 1, 0)
    ]


# -- layout


@pytest.mark.parametrize("size", [LAPTOP, PHONE], ids=["laptop", "phone"])
def test_the_explanation_of_a_failed_step_has_room(page: Browser, size: tuple[int, int]) -> None:
    page.resize(*size)
    assert page.text("#steps small").startswith("A read must be fresh.")
    assert page.run("return document.querySelector('#steps small').offsetWidth") > size[0] / 2


def labels(page: Browser) -> list[str]:
    """The texts that the next frame draws, as far as they are whole inside the picture."""
    page.run(
        "const ctx = timeline.scene.ctx; window.drawn = [];"
        "ctx.fillText = (text, x, y, most = Infinity) => {"
        "  const width = Math.min(most, ctx.measureText(text).width);"
        "  const left = x - width * {left: 0, center: 0.5, right: 1}[ctx.textAlign];"
        "  if (left >= 0 && left + width <= ctx.canvas.clientWidth) window.drawn.push(text);"
        "}; timeline.view.change({})"
    )
    page.settle()
    found: list[str] = page.run("return window.drawn")
    return found


def test_on_a_phone_rows_and_faults_have_labels_and_nothing_scrolls_sideways(page: Browser) -> None:
    page.resize(*PHONE)
    assert {*NODES, "partition", "latency ms=200", "throughput"} <= set(labels(page))
    page.press("n")
    assert labels(page).count("register/1") == len(NODES)
    page.run("for (const one of document.querySelectorAll('details')) one.open = true")
    assert page.run("const root = document.documentElement; return root.scrollWidth - root.clientWidth") == 0


def test_on_a_phone_the_rows_of_a_role_name_their_nodes(each_browser: Browser, tmp_path: Path) -> None:
    each_browser.resize(*PHONE)
    each_browser.open(f"{shop(tmp_path)}#from=0&to=0.5")
    drawn = labels(each_browser)
    assert drawn[drawn.index("primary") + 1] == "standby"
