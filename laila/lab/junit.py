"""junit.xml, for CI systems. One case for each step, one for each judgement, and one for the verdict.

The verdict needs its own case: a skipped step is not a failure in these files, but a run that skipped all its steps has
shown nothing.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from xml.etree import ElementTree as xml

from laila.lab.result import RunResult

_NOT_XML = re.compile("[^\t\n\r\u0020-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
_STATES: Mapping[str, str] = {"failed": "failure", "illegal": "failure", "error": "error", "unknown": "error"}
"""Bad states of a step, a judgement or a run, and the XML element for each."""


def render(result: RunResult) -> bytes:
    """The file's bytes, in UTF-8. Names are the same in every run of the same steps."""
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
    for one in result.facts.get("judgements", ()):
        why, judged = one.get("why"), f"{one['operations']} operations judged"
        text = f"{why['kind']}: {why['text']}" if why else one.get("reason") or judged
        name = " ".join(filter(None, (one["check"], str(one["name"]))))
        group = ".".join(filter(None, (prefix, "judgements", one.get("workload"))))
        more = (f"{judged}, {one['faults']} contradictions",) if why else ()
        yield _case(group, name, one["verdict"], text, more, 0.0)
    verdict = result.verdict.value
    yield _case(f"{prefix}.run", "verdict", verdict, result.sentence, (result.command,), result.seconds)


def _case(group: str, name: str, state: str, text: str, more: Sequence[str], took: float) -> xml.Element:
    """The test case for a step, a judgement or a run in this state."""
    element = xml.Element("testcase", {"classname": group, "name": clean(name), "time": f"{took:.3f}"})
    if state == "skipped":
        xml.SubElement(element, state, {"message": clean(text)})
    elif bad := _STATES.get(state):
        found = xml.SubElement(element, bad, {"message": clean(text), "type": bad})
        found.text = clean("\n".join((text, *more)))
    elif text:
        xml.SubElement(element, "system-out").text = clean(text)
    return element
