"""A Sphinx extension for the parts of the site that come from the code.

The pages hold no syntax of Sphinx, so they read well as plain Markdown. A comment `<!-- generated: KIND WORDS -->`
marks the place of a generated part. The navigation is the list in docs/README.md.
"""

from __future__ import annotations

import argparse
import functools
import inspect
import os
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

from sphinx.pycode import ModuleAnalyzer
from sphinx.search.en import SearchEnglish

from laila.cli.main import COMMANDS, make_parser
from laila.pools import Pool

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
        items = "\n".join(f"{title} <{'self' if page == 'index' else page}>" for title, page in links)
        yield f"```{{toctree}}\n:hidden:\n:caption: {section.splitlines()[0]}\n\n{items}\n```"


def commands() -> Iterator[str]:
    """The help of `laila` and of all its commands."""
    yield from _help(make_parser(None), 2)
    for name in COMMANDS:
        for parser in subcommands(_children(make_parser(name))[name]):
            yield from _help(parser, len(parser.prog.split()))


def subcommands(parser: argparse.ArgumentParser) -> Iterator[argparse.ArgumentParser]:
    """This parser and all below it."""
    yield parser
    for child in _children(parser).values():
        yield from subcommands(child)


def _children(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return next((one.choices for one in parser._actions if isinstance(one, argparse._SubParsersAction)), {})


def _help(parser: argparse.ArgumentParser, level: int) -> Iterator[str]:
    with mock.patch.dict(os.environ, COLUMNS="86", NO_COLOR="1"):  # else it depends on the builder's terminal
        text = parser.format_help()
    # argparse leaves the description of these parsers in one line.
    description = parser.description or ""
    yield f"{'#' * level} {parser.prog}"
    yield description
    yield f"```text\n{text.replace(description + 2 * chr(10), '', 1)}```"


def module(name: str, *elsewhere: str) -> Iterator[str]:
    """The docstring of a module, and its public names with their docstrings. `-NAME` leaves a name out."""
    found = import_module(name)
    yield f"```{{py:module}} {name}\n```"
    yield _markdown(found)
    yield from names(
        name, *sorted((one for one in public_names(found) if f"-{one}" not in elsewhere), key=str.lower)
    )


def public_names(found: Any) -> list[str]:
    """`__all__` and the properties of a module; without `__all__`, the classes that it defines."""
    defined = [name for name, one in vars(found).items() if getattr(one, "__module__", "") == found.__name__]
    properties = [name for name, one in vars(type(found)).items() if isinstance(one, property)]
    return [name for name in {*getattr(found, "__all__", defined), *properties} if not name.startswith("_")]


def names(within: str, *chosen: str) -> Iterator[str]:
    """These names of a module."""
    found = import_module(within)
    yield f"```{{py:currentmodule}} {within}\n```"
    # Reading a property of `laila` would make a policy.
    values = {name: vars(type(found)).get(name) or getattr(found, name) for name in chosen}
    classes = [Pool, *filter(inspect.isclass, values.values())]
    for name, value in values.items():
        if (own := getattr(value, "__name__", name)) != name and (own in chosen or inspect.isclass(value)):
            yield f"```{{py:data}} {name}\n\nAn alias of `{own}`.\n```"
        elif inspect.isclass(value):
            yield _entry("class", name, value, *_members(value, classes))
        elif not inspect.ismodule(value):
            yield _entry("function" if inspect.isroutine(value) else "data", name, value)


def _members(kind: type, listed: list[type]) -> Iterator[str]:
    """The public members that have a docstring, but not those of a base class among `listed`."""
    bases = [base for base in listed if base is not kind and issubclass(kind, base)]
    # Hide the names that tab completion hides.
    hidden = {name for base in kind.__mro__ for name in vars(base).get("_unlisted", "").split()}
    for name in sorted({*dir(kind)} - hidden):
        owner = next(base for base in kind.__mro__ if name in vars(base))
        if name.startswith("_") or not owner.__module__.startswith("laila") or owner in bases:
            continue
        value = getattr(kind, name, None)
        if lines := ModuleAnalyzer.for_module(owner.__module__).find_attr_docs().get((owner.__name__, name)):
            yield f"```{{py:attribute}} {name}\n\n{' '.join(lines)}\n```"
        elif isinstance(value, property | functools.cached_property) and value.__doc__:
            yield _entry("property", name, value)
        elif (inspect.isfunction(value) or inspect.ismethod(value)) and value.__doc__:
            yield _entry("method", name, value)


def _entry(role: str, name: str, value: Any, *members: str) -> str:
    fence = "`" * (5 if role == "class" else 4)
    signature = _signature(value) if role in ("class", "function", "method") else ""
    option = ":async:\n" if inspect.iscoroutinefunction(value) else ""
    body = "\n\n".join([_markdown(value), *members])
    return f"{fence}{{py:{role}}} {name}{signature}\n{option}\n{body}\n{fence}"


class _Source(str):
    """A string that a signature shows without quotes."""

    __repr__ = str.__str__


def _signature(value: Any) -> str:
    try:
        signature = inspect.signature(value)
    except ValueError:  # a class that inherits its constructor from a builtin one
        return ""

    def plain(annotation: Any) -> Any:
        annotation = getattr(annotation, "__forward_arg__", annotation)
        return _Source(annotation) if isinstance(annotation, str) else annotation

    def default(given: Any) -> Any:
        return _Source("...") if given is not signature.empty and "<" in repr(given) else given

    parameters = [
        one.replace(annotation=plain(one.annotation), default=default(one.default))
        for one in signature.parameters.values()
        if one.name != "self"
    ]
    returned = signature.empty if inspect.isclass(value) else plain(signature.return_annotation)
    return str(signature.replace(parameters=parameters, return_annotation=returned))


def _markdown(value: Any) -> str:
    return docstring_to_markdown(inspect.getdoc(value) or "")


def docstring_to_markdown(docstring: str) -> str:
    """Convert a docstring: Markdown, with Google-style sections such as `Args:` and `Example:`."""
    intro, *sections = SECTION.split(docstring + "\n")
    parts = [_prose(intro)]
    for title, indented, following in zip(sections[::3], sections[1::3], sections[2::3], strict=True):
        body = textwrap.dedent(indented).strip("\n")
        parts += [f"**{title}**", SECTIONS[title](body), _prose(following)]
    return "\n\n".join(filter(None, parts))


def _prose(text: str) -> str:
    """Fence doctests and tree diagrams, and escape `<placeholders>` and asterisks outside code."""
    paragraphs = []
    for one in text.strip("\n").split("\n\n"):
        if one.lstrip().startswith(">>>") or "├──" in one:
            one = f"```{'pycon' if '>>>' in one else 'text'}\n{textwrap.dedent(one)}\n```"
        elif not one.startswith("    "):
            one = re.sub(r"(`[^`]*`)|([<*])", lambda found: found[1] or "\\" + found[2], one)
            one = re.sub(r"\n(?=Raises\b)", "\n\n", one)
        paragraphs.append(one)
    return "\n\n".join(paragraphs)


def _definitions(body: str) -> str:
    """Convert `name: description` entries, whose continuation lines are indented, to a bulleted list."""
    items = []
    for entry in re.split(r"\n(?=\S)", body):
        entry = " ".join(entry.split())
        if found := re.fullmatch(r"([\w.*]+(?:, [\w.*]+)*): (.*)", entry):
            items.append(f"- `{found[1]}`: {_prose(found[2])}")
        else:
            items.append(f"- {_prose(entry)}")
    return "\n".join(items)


def _example(body: str) -> str:
    """An example is plain Python, unless it has doctests or fences, which may alternate with prose."""
    if "```" in body:
        return body
    return _prose(body) if ">>>" in body else f"```python\n{body}\n```"


SECTIONS = {
    **dict.fromkeys(("Args", "Attributes", "Raises", "Warns"), _definitions),
    **dict.fromkeys(("Example", "Examples"), _example),
    **dict.fromkeys(("Returns", "Yields", "Note", "Warning"), _prose),
}
SECTION = re.compile(rf"^({'|'.join(SECTIONS)}):\n((?:\n*    .*\n)+)", re.MULTILINE)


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


PARTS = {part.__name__: part for part in (changelog, commands, files, module, names)}
