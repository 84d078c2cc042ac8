"""The tree and the tests keep the shape that docs/internals/design.md describes."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from laila.pools.backend import Backend

ROOT = Path(__file__).parents[2]
PRIVATE = re.compile(r"(^|\.)_[A-Za-z]")


def statements_in(node: ast.AST) -> Iterator[ast.AST]:
    for block in ("body", "orelse", "finalbody", "handlers", "cases"):
        for statement in getattr(node, block, ()):
            yield statement
            yield from statements_in(statement)


def nodes_of(
    pattern: str, walk: Callable[[ast.AST], Iterator[ast.AST]] = ast.walk
) -> Iterator[tuple[str, ast.AST]]:
    for path in sorted(ROOT.glob(pattern)):
        name = str(path.relative_to(ROOT))
        for node in walk(ast.parse(path.read_bytes())):
            yield f"{name}:{getattr(node, 'lineno', 0)}", node


def test_a_newcomer_sees_few_packages_and_each_says_where_to_start() -> None:
    packages = [path for path in ROOT.glob("laila/*/__init__.py") if path.parent.name != "macros"]
    assert len(packages) <= 22
    assert len(list(ROOT.glob("laila/*.py"))) <= 5
    for path in packages:
        summary = " ".join((ast.get_docstring(ast.parse(path.read_bytes())) or "").lower().split())
        assert "start reading" in summary, path
        assert (ROOT / "tests" / path.parent.name).is_dir()


def test_no_two_folders_of_the_lab_and_the_finder_have_one_name() -> None:
    files = [*ROOT.glob("laila/lab/**/__init__.py"), *ROOT.glob("laila/finder/**/__init__.py")]
    names = [file.parent.name for file in files]
    assert sorted(names) == sorted(set(names))


def test_the_integration_suite_uses_only_what_users_have() -> None:
    public = {
        *sys.stdlib_module_names,
        "collections.abc",
        "urllib.parse",
        "pytest",
        "laila",
        "laila.errors",
        "laila.testing",
        "laila.testing.containers",
    }
    for place, node in nodes_of("tests/integration/*.py"):
        if isinstance(node, ast.ImportFrom):
            assert node.module in public, place
        elif isinstance(node, ast.Import):
            assert {alias.name for alias in node.names} <= public, place
        elif isinstance(node, ast.arg):
            assert node.arg != "monkeypatch", place


def test_a_backend_has_at_most_ten_methods() -> None:
    methods = [name for name, value in vars(Backend).items() if inspect.isfunction(value) and name[0] != "_"]
    assert len(methods) <= 10


def joins_assignments(node: ast.AST) -> bool:
    """Whether a statement is `a = b = x` or `a, b = x, y`, but no exchange such as `old, self.x = self.x, None`."""
    match node:
        case ast.Assign(targets=[ast.Tuple([_, replaced])], value=ast.Tuple([taken, _])):
            return ast.unparse(replaced) != ast.unparse(taken)
        case ast.Assign(targets=[ast.Tuple()], value=ast.Tuple()) | ast.Assign(targets=[_, _, *_]):
            return True
    return False


def test_each_assignment_has_its_own_line() -> None:
    joined = [place for place, node in nodes_of("laila/**/*.py", statements_in) if joins_assignments(node)]
    assert joined == []


def test_tests_import_no_other_tests_and_patch_no_private_names() -> None:
    wrong = []
    for place, node in nodes_of("tests/**/test_*.py"):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tests"):
            names = [*(node.module or "").split("."), *(alias.name for alias in node.names)]
            if any(name.startswith("test_") or name == "conftest" for name in names):
                wrong.append(place)
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith((".setattr", ".delattr")):
            texts = [argument.value for argument in node.args[:2] if isinstance(argument, ast.Constant)]
            if any(PRIVATE.search(str(text)) for text in texts):
                wrong.append(place)
    assert not wrong
