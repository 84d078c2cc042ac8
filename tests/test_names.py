"""One word means one thing, and code and pages stay within the limits that CONTRIBUTING.md sets."""

from __future__ import annotations

import ast
import inspect
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.lab.drivers.base import Driver

ROOT = Path(__file__).parents[1]
PRIVATE_WORDS = {
    "bites", "chance", "crowd", "door", "doors", "hindrance", "lacks", "lane", "lanes", "lever", "liars", "lies",
    "patience", "player", "stamp", "stand", "stands", "strike", "strikes", "struck", "vetted", "vouch", "vouchers",
    "who",
}  # fmt: skip
"""Words that the code once used in a sense of its own. docs/reference/glossary.md has the standard terms."""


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


def code_lines(function: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    """Count the lines of a function, without its docstring."""
    first = function.body[0]
    docstring = first.end_lineno - first.lineno + 1 if ast.get_docstring(function) else 0
    return function.end_lineno - function.lineno + 1 - docstring


def test_no_function_has_over_60_lines(modules: dict[str, ast.Module]) -> None:
    assert [
        f"{file}: {node.name}"
        for file, module in modules.items()
        for node in ast.walk(module)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and code_lines(node) > 60
    ] == []


def test_no_line_of_a_page_has_over_120_characters() -> None:
    assert [
        f"{page.name}:{number}"
        for page in (*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md"))
        for number, line in enumerate(page.read_text(encoding="utf-8").splitlines(), 1)
        if len(line) > 120
    ] == []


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


def test_identifiers_have_no_private_words(modules: dict[str, ast.Module]) -> None:
    assert {
        f"{file}: {name}"
        for file, module in modules.items()
        for name in identifiers(module)
        for word in re.findall("[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)
        if word.lower() in PRIVATE_WORDS
    } == set()


def test_the_lab_has_no_special_case_for_laila(modules: dict[str, ast.Module]) -> None:
    """The import contracts cannot see these."""
    assert {
        f"{file}: {name}"
        for file, module in modules.items()
        if file.startswith("laila/lab/")
        for name in identifiers(module)
        if re.search("foreign|stranger", name, re.IGNORECASE)
    } == set()


def test_no_package_has_over_20_modules(modules: dict[str, ast.Module]) -> None:
    sizes = Counter(Path(file).parent for file in modules)
    assert {package: size for package, size in sizes.items() if size > 20} == {}


def test_drivers_replicas_and_stores_are_at_most_three_classes_deep(modules: dict[str, ast.Module]) -> None:
    classes = [
        (file, node)
        for file, module in modules.items()
        for node in module.body
        if isinstance(node, ast.ClassDef)
    ]
    bases = {
        node.name: [re.findall(r"\w+(?=\[|$)", ast.unparse(base))[0] for base in node.bases]
        for _, node in classes
    }

    def lineage(name: str) -> list[str]:
        return [name, *max((lineage(base) for base in bases[name] if base in bases), key=len, default=[])]

    assert [
        node.name
        for file, node in classes
        if file.startswith(("laila/lab/drivers/", "laila/stores/"))
        and {"LailaError", "Pool"}.isdisjoint(lineage(node.name))
        and len(lineage(node.name)) > 3
    ] == []


def test_a_driver_has_at_most_20_public_methods() -> None:
    methods = [name for name, _ in inspect.getmembers(Driver, inspect.isroutine) if not name.startswith("_")]
    assert len(methods) <= 20, methods


def test_the_top_of_tools_has_at_most_12_entries() -> None:
    entries = [entry.name for entry in (ROOT / "tools").iterdir() if entry.name != "__pycache__"]
    assert len(entries) <= 12, entries
