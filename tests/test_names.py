"""One word means one thing; code and pages keep their limits of size."""

from __future__ import annotations

import ast
from collections import defaultdict
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]


@pytest.fixture(scope="module")
def modules() -> dict[str, ast.Module]:
    files = (ROOT / "laila").rglob("*.py")
    return {str(file.relative_to(ROOT)): ast.parse(file.read_bytes()) for file in files}


def test_no_two_public_classes_have_one_name(modules: dict[str, ast.Module]) -> None:
    places = defaultdict(list)
    for file, module in modules.items():
        for node in module.body:
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places[node.name].append(file)
    assert {name: files for name, files in places.items() if len(files) > 1} == {}


def test_no_function_has_over_60_lines(modules: dict[str, ast.Module]) -> None:
    assert [
        f"{file}: {node.name}"
        for file, module in modules.items()
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.end_lineno - node.lineno >= 60
    ] == []


def test_no_line_of_a_page_has_over_120_characters() -> None:
    assert [
        f"{page.name}:{number}"
        for page in (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"))
        for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1)
        if len(line) > 120
    ] == []
