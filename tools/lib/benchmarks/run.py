"""Runs a group's steps sequentially, each in fresh processes, interleaved by repetition."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace

from .group import Group, Plan, Step
from .older_build import NAME, OlderBuild
from .processes import ChildFailed
from .results import Results

Progress = Callable[[str], None]


def run(
    group: Group, plan: Plan, results: Results, progress: Progress, older: OlderBuild | None = None
) -> None:
    """Run every step. A failed step is recorded, and the run continues."""
    steps = list(group.steps(plan, results))
    if older is not None:
        steps = list(_doubled(steps))
        results.contenders = (*results.contenders, NAME)
    for number, (repetition, works, name) in enumerate(steps, 1):
        place = f"[{number:>{len(str(len(steps)))}}/{len(steps)}] {name} {','.join(works)}"
        try:
            if older is not None and name == NAME:
                numbers = group.do(replace(plan, build=older.folder), works, "laila")
            else:
                numbers = group.do(plan, works, name)
        except (ChildFailed, OSError) as error:
            results.failures.append(f"{name}, {','.join(works)}, repetition {repetition + 1}: {error}")
            progress(f"{place}: FAILED {error}")
            continue
        good = {metric: value for metric, value in numbers.items() if not metric.startswith("failed.")}
        results.add(name, repetition, good)
        progress(f"{place}: " + " ".join(f"{metric}={shorter(value)}" for metric, value in numbers.items()))
        for metric in numbers.keys() - good.keys():
            work = metric.removeprefix("failed.")
            results.failures.append(f"{name}, {work}, repetition {repetition + 1}: {numbers[metric]}")


def _doubled(steps: Iterable[Step]) -> Iterator[Step]:
    """Add a step for the older build to each laila step. They take turns going first, as the second has warm caches."""
    for repetition, works, name in steps:
        names = (name,) if name != "laila" else (NAME, name) if repetition % 2 else (name, NAME)
        yield from ((repetition, works, one) for one in names)


def shorter(value: float | str) -> str:
    """Format a number for the progress line. Strings are returned unchanged."""
    return value if isinstance(value, str) else f"{value:,.0f}" if value >= 100 else f"{value:.2f}"
