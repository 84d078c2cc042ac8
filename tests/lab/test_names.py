"""The lab tests any system, so its names know nothing of laila's own check."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

LAB = Path(__file__).parents[2] / "laila/lab"
SPECIAL = re.compile("foreign(?!_?key)|stranger", re.IGNORECASE)


def identifiers(module: ast.Module) -> Iterator[str]:
    """Yield the names that a module defines or assigns to."""
    for node in ast.walk(module):
        match node:
            case (
                ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
                | ast.arg(arg=name)
            ):
                yield name
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name


def test_the_lab_has_no_special_case_for_laila() -> None:
    """The import contracts cannot see these."""
    assert {
        f"{file.relative_to(LAB)}: {name}"
        for file in LAB.rglob("*.py")
        if SPECIAL.search(file.read_text())
        for name in identifiers(ast.parse(file.read_bytes()))
        if SPECIAL.search(name)
    } == set()
