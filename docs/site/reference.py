"""Writes the reference of the API and the commands from the code: `./tools/docs reference`.

The pages are in the repository, so that they can be read without the site. A part stands between the comments
`<!-- reference: KIND WORDS -->` and `<!-- end -->`, and a test fails if it is out of date.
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
from types import FunctionType, MethodType
from typing import Any
from unittest import mock

from sphinx.pycode import ModuleAnalyzer

from laila.cli.main import COMMANDS, make_parser
from laila.pools import Pool
from laila.promises.images import NODE

PAGES = [Path(__file__).parents[1] / "reference" / name for name in ("api.md", "commands.md")]
_PART = re.compile(r"^(<!-- reference: ([^\n]*) -->\n).*?^(?=<!-- end -->)", re.MULTILINE | re.DOTALL)


def updated(text: str) -> str:
    """Return a page with each of its parts as the code has it now."""

    def part(found: re.Match[str]) -> str:
        kind, *words = found[2].split()
        paragraphs = (paragraph for paragraph in PARTS[kind](*words) if paragraph)
        return found[1] + "".join(f"\n{paragraph}\n" for paragraph in paragraphs) + "\n"

    return _PART.sub(part, text)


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
    yield _markdown(found)
    yield from names(
        name,
        *sorted(
            (one for one in public_names(found) if f"-{one}" not in elsewhere),
            key=lambda one: (one.lower(), one),
        ),
    )


def public_names(found: Any) -> list[str]:
    """`__all__` and the properties of a module; without `__all__`, the classes that it defines."""
    defined = [name for name, one in vars(found).items() if getattr(one, "__module__", "") == found.__name__]
    properties = [name for name, one in vars(type(found)).items() if isinstance(one, property)]
    return [name for name in {*getattr(found, "__all__", defined), *properties} if not name.startswith("_")]


def names(within: str, *chosen: str) -> Iterator[str]:
    """These names of a module."""
    found = import_module(within)
    # Reading a property of `laila` would make a policy.
    values = {name: vars(type(found)).get(name) or getattr(found, name) for name in chosen}
    classes = [Pool, *filter(inspect.isclass, values.values())]
    for name, value in values.items():
        if (own := getattr(value, "__name__", name)) != name and (own in chosen or inspect.isclass(value)):
            yield f"### {within}.{name}"
            yield f"An alias of `{own}`."
        elif not inspect.ismodule(value):
            yield from _entry(f"### {within}.{name}", name, value)
            if inspect.isclass(value):
                yield from _members(value, classes)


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
        heading = f"#### {kind.__name__}.{name}"
        is_described = isinstance(value, property | functools.cached_property | FunctionType | MethodType)
        if lines := ModuleAnalyzer.for_module(owner.__module__).find_attr_docs().get((owner.__name__, name)):
            yield heading
            yield _prose(" ".join(lines).strip())
        elif is_described and value.__doc__:
            yield from _entry(heading, name, value)


def _entry(heading: str, name: str, value: Any) -> Iterator[str]:
    yield heading
    is_callable = isinstance(value, type | FunctionType | MethodType)
    if is_callable and (signature := _signature(value)):
        yield f"`{'async ' if inspect.iscoroutinefunction(value) else ''}{name}{signature}`"
    yield _markdown(value)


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
        if isinstance(given, str) and given == NODE.name:
            return "laila-node:dev"  # whatever LAILA_IMAGE_TAG is here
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


PARTS = {part.__name__: part for part in (commands, module, names)}

if __name__ == "__main__":
    for page in PAGES:
        page.write_text(updated(page.read_text(encoding="utf-8")), encoding="utf-8")
