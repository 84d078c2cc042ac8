"""The site builds strictly and needs no other host; its reference is complete; its error messages are real."""

from __future__ import annotations

import ast
import functools
import os
import re
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

import pytest

from laila import errors
from laila.cli import lab as lab_cli
from laila.cli.main import COMMANDS, SUMMARY
from tests.support import pages
from tests.support.pages import ROOT

PUBLIC = ("laila", "laila.pools", "laila.locks", "laila.maif", "laila.testing", "laila.macros.defaults")


@functools.cache
def reference():
    return runpy.run_path(str(ROOT / "docs/site/reference.py"))


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    offline = os.environ | dict.fromkeys(("http_proxy", "https_proxy"), "http://127.0.0.1:1")
    argv = [ROOT / "tools/docs", "build", folder]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=900, env=offline)
    assert done.returncode == 0, done.stderr
    return folder


@pytest.mark.real
def test_the_site_loads_nothing_from_another_host(site: Path) -> None:
    loads = r"""(?:\bsrc=|<link\b[^>]*\bhref=|url\(|@import\s)["']?((?:https?:)?//[^"')\s]*)"""
    files = [*site.rglob("*.html"), *site.rglob("*.css"), *site.rglob("*.svg")]
    assert len(files) > len(pages.PAGES)
    assert (site / "index.html").exists()
    assert [(file.name, url) for file in files for url in re.findall(loads, file.read_text("utf-8"))] == []


@pytest.mark.parametrize("page", pages.GENERATED)
def test_the_reference_is_up_to_date(page):
    is_current = reference()["updated"](pages.read(page)) == pages.read(page)
    assert is_current, "run ./tools/docs reference"


@pytest.mark.real
def test_the_reference_does_not_depend_on_the_tag_of_the_images():
    code = "from reference import names; print(*names('laila.testing.containers', 'LailaCluster'))"
    environment = os.environ | {"LAILA_IMAGE_TAG": "other", "PYTHONPATH": str(ROOT / "docs/site")}
    text = subprocess.check_output([sys.executable, "-Bc", code], env=environment, text=True, timeout=120)
    assert "image: str = 'laila-node:dev'" in text


def test_the_reference_has_every_public_name_and_every_command() -> None:
    text = "".join(map(pages.read, pages.GENERATED))
    headings = set(re.findall(r"^#+ (.*)", text, re.MULTILINE))
    names = {
        f"{module}.{name}" for module in PUBLIC for name in import_module(module).__all__ if name[0] != "_"
    }
    names |= {f"laila.errors.{name}" for name in reference()["public_names"](errors)}
    names |= {f"laila {name}" for name in COMMANDS} | {"laila replicas members", "ReplicatedStore.save"}
    names |= {f"laila lab {name}" for name in lab_cli.COMMANDS}
    assert "Future.resolve" not in headings, "only other parts of laila use it"
    assert names - headings == {"laila.LailaError"}, "that one is listed with the errors"


def test_the_manual_is_short():
    apart = ("docs/internals/", "docs/examples/", *pages.GENERATED)
    assert sum(len(pages.read(page).split()) for page in pages.PAGES if not page.startswith(apart)) <= 45_000
    gains = pages.read("CHANGELOG.md").partition("### Upgrading")[0]
    assert len(gains.split()) <= 700


@pytest.mark.real
def test_every_page_that_the_code_names_exists():
    files = subprocess.check_output(["git", "ls-files", "-z"], cwd=ROOT, text=True).split("\0")
    sources = [ROOT / file for file in files if file.startswith(("laila/", "compose/", "k8s/", "images/"))]
    named = {
        path
        for source in sources
        for path in re.findall(r"docs/[\w/-]+\.(?:md|sh)", source.read_text("utf-8", "replace"))
    }
    assert len(named) > 20
    assert [path for path in named if not (ROOT / path).exists()] == []


@pytest.mark.real
@pytest.mark.thorough
def test_a_broken_link_a_broken_anchor_and_an_unlisted_page_fail_the_build(tmp_path: Path) -> None:
    docs = tmp_path / "docs"
    shutil.copytree(ROOT / "docs/site", docs / "site")
    shutil.copy(ROOT / "docs/conf.py", docs)
    (tmp_path / "tools/lib").mkdir(parents=True)
    for name in ("tools/docs", "tools/lib/steps.sh"):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (docs / "README.md").write_text("# All\n\n## Pages\n\n- [Start](start.md)\n")
    (docs / "start.md").write_text(
        "# Start\n\n[a](gone.md) [b](README.md#nowhere) [c](#lost) [d](README.md#pages)\n"
    )
    (docs / "unlisted.md").write_text("# Unlisted\n")
    done = subprocess.run([tmp_path / "tools/docs", "build"], capture_output=True, text=True, timeout=300)
    assert done.returncode == 1
    assert sorted(re.findall("gone|nowhere|lost|unlisted.md|pages'", done.stderr)) == [
        "gone",
        "lost",
        "nowhere",
        "unlisted.md",
    ]


def test_the_readme_fits_two_screens_and_has_an_example_and_a_test() -> None:
    text = pages.read("README.md")
    assert len(text.splitlines()) <= 80 + 24, "and one more screen for the output of ./tools/lab"
    assert "`laila-core`" in text
    marks = [block.mark for block in pages.blocks("README.md") if block.language == "python"]
    assert marks == ["run", "run by"]
    first_screen = "\n".join(text.splitlines()[:40])
    for part in ("(images/)", "(compose/)", "(k8s/)", "(tests/integration/)", "laila.connect("):
        assert part in first_screen


def test_one_sentence_says_what_laila_is() -> None:
    sentence = " ".join(SUMMARY.split())
    for file in ("README.md", "docs/README.md", "pyproject.toml", "laila/__init__.py"):
        assert sentence in pages.read(file), file


@pytest.mark.real
def test_each_script_of_the_evidence_is_cited():
    argv = ["git", "grep", "--only-matching", "-h", "-E", r"evidence/[a-z0-9-]+\.sh"]
    cited = set(subprocess.check_output(argv, cwd=ROOT, text=True).split())
    assert cited == {f"evidence/{path.name}" for path in ROOT.glob("docs/evidence/*.sh")}


def test_the_readme_of_the_tests_lists_every_folder() -> None:
    listed = re.findall(r"^\| \[?`(\w+)/`", pages.read("tests/README.md"), re.MULTILINE)
    assert listed[0] == "integration"
    assert set(listed) == {path.name for path in ROOT.glob("tests/[a-z]*") if path.is_dir()}


def test_pages_for_users_name_no_commit_and_no_missed_bar() -> None:
    diary = re.compile(r"(?i)\b(at|against)\s+commit\s+`?[0-9a-f]{7}|\bbar\s+of\b")
    assert [page for page in pages.PAGES if "internals" not in page and diary.search(pages.read(page))] == []


@pytest.mark.parametrize(
    "page",
    [
        "README.md",
        "CONTRIBUTING.md",
        "SECURITY.md",
        "CHANGELOG.md",
        *(f"{top}/README.md" for top in ("compose", "images", "k8s", "tests")),
    ],
)
def test_the_links_of_a_page_outside_the_site_lead_somewhere(page: str) -> None:
    for link, anchor in re.findall(r"\]\(([^)#]+)#?([^)]*)\)", pages.read(page)):
        path = str(Path(page).parent / link)
        assert (ROOT / path).exists(), path
        if anchor:
            headings = re.findall(r"^#+ (.*)", pages.read(path), re.MULTILINE)
            assert anchor in [heading.lower().replace(",", "").replace(" ", "-") for heading in headings], (
                path
            )


def test_only_the_page_for_users_of_the_public_library_imports_its_macros() -> None:
    examples = [path for top in ("docs/examples", "k8s", "compose") for path in (ROOT / top).rglob("*")]
    files = {
        *(page for page in pages.PAGES if page not in pages.GENERATED),
        *(str(one.relative_to(ROOT)) for one in examples if one.suffix in (".py", ".yaml")),
    }
    imports = re.compile(r"(from|import) laila\.macros|from laila import .*\bmacros")
    assert [file for file in files if imports.search(pages.read(file))] == ["docs/reference/coming-from.md"]


def test_the_reference_renders_google_style_sections() -> None:
    docstring = """Connect to <host>.

Example:
    link = connect("a")

    link.close()

Args:
    host: The name, such as
        `a`.
    *ports: The ports.

Returns:
    The link.

It reconnects."""
    convert = reference()["docstring_to_markdown"]
    assert convert(docstring).split("\n\n") == [
        "Connect to \\<host>.",
        "**Example**",
        '```python\nlink = connect("a")',
        "link.close()\n```",
        "**Args**",
        "- `host`: The name, such as `a`.\n- `*ports`: The ports.",
        "**Returns**",
        "The link.",
        "It reconnects.",
    ]


def test_the_pages_hold_no_syntax_that_only_the_site_shows() -> None:
    syntax = re.compile(r"^ *(```\{|:::|\(\S+\)=$)|\{\w+\}`\w", re.MULTILINE)
    assert [page for page in pages.PAGES if syntax.search(pages.read(page))] == []


# -- docs/reference/troubleshooting.md


def texts(module: ast.AST) -> Iterator[str]:
    """The texts in this code, with `…` for each field of an f-string. Docstrings do not count."""
    pending = [module]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.JoinedStr):
            yield "".join(part.value if isinstance(part, ast.Constant) else "…" for part in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if not is_docstring and not isinstance(node, ast.Name):
            pending.extend(ast.iter_child_nodes(node))


@pytest.fixture(scope="module")
def code() -> str:
    """All texts of the package, one on each line."""
    return "\n".join(
        text for file in (ROOT / "laila").rglob("*.py") for text in texts(ast.parse(file.read_bytes()))
    )


def test_no_message_needs_a_clone(code: str) -> None:
    assert re.findall(r"tools/.*|(?:clone|checkout) of laila.*", code) == []


def test_every_quoted_message_is_in_the_code(code: str) -> None:
    page = pages.read("docs/reference/troubleshooting.md").partition("\n## ")[2]
    items = re.findall(r"^- (.*(?:\n  .*)*)", page, re.MULTILINE)
    assert len(items) > 25
    for item in items:
        quoted = re.match(r"\*\*`(.{10,}?)`\*\*", " ".join(item.split()))
        assert quoted, f"an item begins with a message: {item}"
        assert re.search(".*".join(map(re.escape, quoted[1].split("…"))), code), quoted[1]
