"""The reports of a run: report.html for people, and junit.xml for CI systems.

report.html is a single self-contained file that works offline. Its template, style sheet and scripts are in `page/`,
and draw the data from `evidence_page`. Both reports can be regenerated from the run directory.
"""

from __future__ import annotations

import html
import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any
from xml.etree import ElementTree as xml

from laila.lab.report.evidence_page import page_data
from laila.lab.report.finding import Status
from laila.lab.report.result import RunResult, verdict_label
from laila.lab.report.run_folder import JUNIT, REPORT, SavedRun
from laila.system.display.pages import assemble_page

PARTS = Path(__file__).with_name("page")
_NOT_XML = re.compile("[^\t\n\r\u0020-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_STATES: Mapping[str, str] = {"failed": "failure", "illegal": "failure", "error": "error", "unknown": "error"}
"""Bad states of a step, a judgement or a run, and the XML element for each."""


def publish(run: SavedRun) -> None:
    """Write junit.xml and the page into the run directory."""
    (run.path / JUNIT).write_bytes(junit(run.result))
    (run.path / REPORT).write_text(render(run), encoding="utf-8")


def render(run: SavedRun) -> str:
    """Return the page as a string."""
    result = run.result
    data = page_data(run)
    fills = {
        "TITLE": html.escape(f"{result.verdict.value}: laila lab, {result.topology}"),
        "VERDICT": result.verdict.value,
        "HEADLINE": result.verdict.value.upper(),
        "SENTENCE": html.escape(data["finding"]["sentence"]),
        "PROMISES": _promises(result),
        "PLAIN": _plain(data),
    }
    return assemble_page(PARTS / "report.html", data, fills)


def _promises(result: RunResult) -> str:
    """One paragraph with the verdict on each promise."""
    return "".join(
        f"<p><b>{html.escape(row['title'])}: {verdict_label(row['verdict'])}</b> "
        f"&ndash; {html.escape(row['reason'])}</p>"
        for row in result.promise_verdicts
    )


def _plain(data: Mapping[str, Any]) -> str:
    """Results and skipped parts as a plain list, for browsers without scripts."""
    labels = {"ok": "ok", "illegal": "FAILED", "unknown": "unknown"}
    lines = [f"{labels[row['verdict']]}: {row['check']}" for row in data["checked"]]
    lines += [
        f"{cause['title']}: {cause['kind']}: {cause['text']}; fault: {cause['fault']}"
        for cause in data["causes"]
    ]
    lines += [group["text"] for group in data["affected"]]
    lines += [f"client error: {error}" for error in data["clientErrors"]]
    lines += [": ".join(filter(None, ("not checked", row["what"], row["why"]))) for row in data["notChecked"]]
    return "".join(f"<li>{html.escape(line)}</li>" for line in lines)


# -- junit.xml --------------------------------------------------------------------------------------------


def junit(result: RunResult) -> bytes:
    """Return the contents of junit.xml, in UTF-8. Test names are stable across runs of the same steps.

    There is one test case per step, judgement and finding, and one for the verdict. That needs its own case because
    JUnit does not count a skipped step as a failure, but a run that skipped every step has proved nothing.
    """
    root = xml.Element("testsuites", {"name": "laila lab"})
    suite = xml.SubElement(root, "testsuite", {"name": f"laila lab, {result.topology}"})
    properties = xml.SubElement(suite, "properties")
    for name, value in (
        ("verdict", result.verdict.value),
        ("run", result.run_id),
        ("seed", str(result.seed)),
        ("driver", result.driver),
        ("nodes", ", ".join(result.nodes)),
        ("command", result.command),
    ):
        xml.SubElement(properties, "property", {"name": name, "value": clean(value)})
    cases = list(_cases(result))
    suite.extend(cases)
    counts = Counter(outcome.tag for case in cases for outcome in case)
    suite.attrib |= {
        "tests": str(len(cases)),
        "failures": str(counts["failure"]),
        "errors": str(counts["error"]),
        "skipped": str(counts["skipped"]),
        "time": f"{result.seconds:.3f}",
        "timestamp": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(result.started)),
    }
    if result.left_behind:
        xml.SubElement(suite, "system-err").text = clean("left behind: " + ", ".join(result.left_behind))
    xml.indent(root)
    written: bytes = xml.tostring(root, encoding="utf-8", xml_declaration=True)
    return written + b"\n"


def clean(text: str) -> str:
    """Replace the characters that XML does not allow."""
    return _NOT_XML.sub("\ufffd", text)


def _cases(result: RunResult) -> Iterator[xml.Element]:
    prefix = f"laila.lab.{result.topology}"
    for step in result.steps:
        yield _case(f"{prefix}.steps", step.title, step.state, step.detail, step.evidence, step.seconds)
    for judgement in result.judgements:
        why = judgement.get("why")
        judged = f"{judgement['operations']} operations judged"
        text = (
            f"{why.get('title', why['kind'])}: {why['text']}"
            if why
            else judgement.get("reason") or judgement.get("excuses") or judged
        )
        name = " ".join(filter(None, (judgement["check"], str(judgement["name"]))))
        group = ".".join(filter(None, (prefix, "judgements", judgement.get("workload"))))
        more: tuple[str, ...] = (f"{judged}, {judgement['violations']} violations",) if why else ()
        yield _case(group, name, judgement["verdict"], text, more, 0.0)
    for finding in result.findings:
        if not finding.key:  # a violated rule has the case of its judgement
            continue
        state = "failed" if finding.status is Status.FOUND else "skipped"
        case = _case(f"{prefix}.findings", finding.key, state, finding.headline, finding.facts(), 0.0)
        if finding.write:
            case.attrib |= {"file": clean(finding.write.file), "line": str(finding.write.line)}
        yield case
    verdict = result.verdict.value
    more = (*result.promise_lines, *result.errors.splitlines()[1:], result.command)
    yield _case(f"{prefix}.run", "verdict", verdict, result.sentence, more, result.seconds)


def _case(group: str, name: str, state: str, text: str, more: Sequence[str], took: float) -> xml.Element:
    """The test case for a step, a judgement or a run in this state."""
    element = xml.Element("testcase", {"classname": group, "name": clean(name), "time": f"{took:.3f}"})
    if state == "skipped":
        xml.SubElement(element, state, {"message": clean(text)})
    elif bad := _STATES.get(state):
        child = xml.SubElement(element, bad, {"message": clean(text), "type": bad})
        child.text = clean("\n".join((text, *more)))
    elif text:
        xml.SubElement(element, "system-out").text = clean(text)
    return element
