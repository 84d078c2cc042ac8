"""A Sphinx extension for the parts of the site that come from other files.

The pages hold no syntax of Sphinx, so they read well as plain Markdown. A comment `<!-- generated: KIND WORDS -->`
marks the place of a generated part. The navigation is the list in docs/README.md.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from sphinx.search.en import SearchEnglish

DOCS = Path(__file__).parents[1]
LANGUAGES = {".py": "python", ".toml": "toml", ".yaml": "yaml"}


class _CachedEnglish(SearchEnglish):
    """Sphinx stems each word again on every page, which takes a fifth of the build."""

    stem = functools.cache(SearchEnglish.stem)


def setup(app: Any) -> dict[str, bool]:
    app.add_search_language(_CachedEnglish)
    app.connect("source-read", _complete)
    app.connect("html-page-context", _collapse_navigation, priority=400)  # before the theme's handler
    return {"parallel_read_safe": True}


def _collapse_navigation(app: Any, page: str, template: str, context: dict[str, Any], tree: Any) -> None:
    """The sidebar shows only titles. Unless it is collapsed, Sphinx copies all headings of the site for each page."""
    toctree = context["toctree"]
    context["toctree"] = lambda **options: toctree(**options | {"collapse": True})


def _complete(app: Any, page: str, source: list[str]) -> None:
    def part(found: re.Match[str]) -> str:
        kind, *words = found[1].split()
        return "\n\n".join(PARTS[kind](*words))

    source[0] = re.sub(r"^<!-- generated: (.*) -->$", part, source[0], flags=re.MULTILINE)
    # A link whose text is the name of its file gets the title of that page.
    source[0] = re.sub(r"\[(?:[\w./-]+\.md)\]\(([\w./-]+\.md)\)", r"[](\1)", source[0])
    if page == app.config.root_doc:
        source[0] += "\n\n" + "\n\n".join(navigation())


def navigation() -> Iterator[str]:
    """One table of contents for each section of docs/README.md, with the link that begins each item."""
    for section in re.split(r"^## ", (DOCS / "README.md").read_text(encoding="utf-8"), flags=re.MULTILINE)[
        1:
    ]:
        links = re.findall(r"^- \[(.+?)\]\((.+?)\.md\)", section, re.MULTILINE)
        items = "\n".join(f"{title} <{page}>" for title, page in links)
        yield f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{items}\n```"


def files(folder: str) -> Iterator[str]:
    """The files of a folder of docs/examples."""
    top = DOCS / "examples" / folder
    for path in (*sorted(top.iterdir()), *sorted(top.glob("*/*.yaml"))):
        if path.suffix in LANGUAGES:
            yield f"### {path.relative_to(top)}"
            yield f"```{LANGUAGES[path.suffix]}\n{path.read_text(encoding='utf-8')}```"


def changelog() -> Iterator[str]:
    """CHANGELOG.md without its title, with links that begin at docs/reference."""
    text = (DOCS.parent / "CHANGELOG.md").read_text(encoding="utf-8")
    yield text.partition("\n")[2].replace("](docs/", "](../")


PARTS = {part.__name__: part for part in (changelog, files)}
