"""Formats a group's report: a table per workload with ratios to the references, followed by the bars."""

from __future__ import annotations

from collections.abc import Iterator

from . import older_build
from .bars import Bar, Verdict
from .group import Group, Plan, Table
from .results import Results


def report(group: Group, plan: Plan, results: Results, verdicts: list[Verdict]) -> str:
    """Return the full report as a string."""
    lines = [f"== {group.name} ==", ""]
    for work in results.works:
        for table in group.tables[work]:
            lines += _section(group, results, table)
    if group.ranking is not None:
        lines += group.ranking(plan, results)
    lines += [group.note, ""]
    lines += _bars(group, verdicts)
    lines += [*results.remarks, *(f"failed: {failure}" for failure in results.failures)]
    return "\n".join(lines)


def title(group: Group, name: str) -> str:
    """Return a contender's row heading, with an asterisk if its link is encrypted."""
    facts = group.contenders[name]
    return facts.title + (" *" if facts.encrypted else "")


def _section(group: Group, results: Results, table: Table) -> Iterator[str]:
    names = [n for n in results.contenders if any(results.all(n, metric) for metric, _, _ in table.columns)]
    if not names:
        return
    references = [one for one in group.references if table.ratios or one[0] == older_build.NAME]
    heads = [head for _, name, _ in table.columns for head in (name, *(label for _, label in references))]
    yield table.heading
    yield " " * 30 + "".join(f"{head:>12}" for head in heads)
    for name in names:
        cells = []
        for metric, _, form in table.columns:
            cells.append(_cell(results.median(results.ratios(name, metric, None)), form))
            cells += [
                _cell(results.median(results.ratios(name, metric, ref)), ".3f") for ref, _ in references
            ]
        yield f"  {title(group, name):<28}" + "".join(f"{cell:>12}" for cell in cells)
    yield ""


def _cell(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)


def _bars(group: Group, verdicts: list[Verdict]) -> Iterator[str]:
    if not verdicts:
        return
    yield f"{'bar':<62}{'needs':>10}{'median':>10}   range"
    for verdict in verdicts:
        bar = verdict.bar
        needs = f"{'≤' if bar.at_most else '≥'} {bar.bound:g}"
        status = {True: "met", False: "MISSED", None: "not measured"}[verdict.met]
        shown = "-" if verdict.value is None else f"{verdict.value:.2f}"
        spread = "" if verdict.value is None else f"{verdict.low:.2f} - {verdict.high:.2f}"
        yield f"  {describe(group, bar):<60}{needs:>10}{shown:>10}   {spread:<17} {status}"
    met = sum(verdict.met is True for verdict in verdicts)
    unknown = sum(verdict.met is None for verdict in verdicts)
    yield f"bars: {met} met, {len(verdicts) - met - unknown} missed, {unknown} not measured"
    yield ""


def describe(group: Group, bar: Bar) -> str:
    """Return a bar's label."""
    contender = f"{bar.metric}: {group.contenders[bar.contender].title}"
    return f"{contender} / {group.contenders[bar.reference].title}" if bar.reference else contender
