"""The pages of the documentation and their blocks of code. docs/internals/developing.md describes the marks of a block.

`python -m tests.support.pages` counts the blocks by the way in which the tests check them.
"""

from __future__ import annotations

import functools
import re
from collections import Counter
from dataclasses import dataclass
from pathlib import Path

from markdown_it import MarkdownIt

ROOT = Path(__file__).parents[2]
PAGES = ["README.md", *sorted(str(path.relative_to(ROOT)) for path in (ROOT / "docs").rglob("*.md"))]
GENERATED = ("docs/reference/api.md", "docs/reference/commands.md")
"""Their blocks come from docstrings and from the help, which have tests of their own."""
PROGRAMS = ("python", "sh")
CHECK_STATUS = '[ "$?" = 0 ] || exit 1\n'
"""Ends a script if the block before it failed. `set -e` ignores a failure in the middle of an && list."""
MARKS = {  # a mark, what follows it, and the languages that may have it
    "run": ("", PROGRAMS),
    "background until": (r" (.+)", ("sh",)),
    "file": (r" (\S+)", ("python", "toml", "clojure")),
    "output": ("", ("text",)),
    "thorough": ("", PROGRAMS),
    "load": (r" (node|topology|history)", ("toml", "yaml", "json")),
    "copy of": (r" (\S+, run by \S+)", ("python", "toml", "yaml")),
    "run by": (r" (\S+)", ("python", "sh", "yaml")),
    "cannot run": (r": (\S+ \S+ .+)", (*PROGRAMS, "json")),
    "no code": ("", ("text",)),
}


@dataclass(frozen=True)
class Block:
    """A block of a page. `line` is that of its fence, `section` the last heading of level 2 above it."""

    page: str
    line: int
    section: str
    language: str
    text: str
    comment: str

    def __str__(self) -> str:
        return f"{self.page}:{self.line}"

    @property
    def mark(self) -> str:
        """The key of `MARKS`; empty if no test accounts for this block."""
        return self._parsed[0]

    @property
    def argument(self) -> str:
        return self._parsed[1]

    @functools.cached_property
    def _parsed(self) -> tuple[str, str]:
        comment = self.comment or ("no code" if self.language == "text" else "run")
        for mark, (argument, languages) in MARKS.items():
            if self.language in languages and (found := re.fullmatch(mark + argument, comment)):
                return mark, "".join(found.groups())
        return "", ""


def read(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def parse(page: str, text: str) -> list[Block]:
    """All blocks of a text, also indented ones and those in lists."""
    found, section, comment, default = [], "", "", ""
    tokens = MarkdownIt().parse(text)
    for token, following in zip(tokens, [*tokens[1:], None], strict=True):
        if token.type in ("fence", "code_block"):
            comment = comment or (default if token.info == "sh" else "")
            found.append(Block(page, token.map[0] + 1, section, token.info, token.content, comment))
        elif token.type == "heading_open" and token.tag == "h2":
            section = following.content
        printed = " ".join(token.content.split()) if token.type == "html_block" else ""
        comment = "".join(re.findall(r"^<!-- test: (.*) -->$", printed))
        default = "".join(re.findall(r"^<!-- shell below: (.*) -->$", printed)) or default
    return found


@functools.cache
def blocks(page: str) -> list[Block]:
    return parse(page, read(page))


def every_block() -> list[Block]:
    return [block for page in PAGES if page not in GENERATED for block in blocks(page)]


def commands(page: str, section: str) -> str:
    """The shell of one section of a page in docs/operate, without the block that needs a registry."""
    chosen = [
        one for one in blocks(f"docs/operate/{page}") if one.section == section and one.language == "sh"
    ]
    assert chosen, f"{page} has no commands under {section!r}"
    return "\n".join(one.text for one in chosen if "REGISTRY" not in one.text)


if __name__ == "__main__":
    for (mark, language), count in sorted(Counter((one.mark, one.language) for one in every_block()).items()):
        print(f"{count:4}  {mark or 'NOT ACCOUNTED FOR':18} {language}")
