"""The results of the drills, and the table that ends the output of `./tools/test --kubernetes`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    """The result of one drill. Times are in seconds."""

    name: str
    writes: int
    failed_calls: list[str]
    lost: list[str]
    """The keys whose last acknowledged value could not be read afterwards, including those of earlier drills."""
    longest_pause: float
    """The longest time for which one of the writers completed no call."""
    seconds: float
    completed: bool


def as_markdown(rows: list[Row]) -> list[str]:
    """Return the lines of a table that is also readable in a terminal."""
    headings = ["writes", "failed calls", "lost", "longest pause", "seconds"]
    names = [row.name if row.completed else f"{row.name} (NOT COMPLETED)" for row in rows]
    width = max(map(len, names))

    def line(name: str, cells: list[object]) -> str:
        aligned = (str(cell).rjust(len(heading)) for cell, heading in zip(cells, headings, strict=True))
        return f"| {name.ljust(width)} | {' | '.join(aligned)} |"

    lines = [line("drill", headings), line("-" * width, [":".rjust(len(one), "-") for one in headings])]
    for name, row in zip(names, rows, strict=True):
        counts = row.writes, len(row.failed_calls), len(row.lost)
        lines.append(line(name, [*counts, f"{row.longest_pause:.1f} s", round(row.seconds)]))
    return lines
