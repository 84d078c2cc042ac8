"""Parsers for settings: each converts a string from the environment or a flag, or a TOML value, to a typed value.

A parser takes the value and the directory for relative paths. It returns the typed value, or raises `BadConfig`
with a clause that says what is wrong and what to write instead. Host names are not resolved, so
that a configuration can be read on any machine.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from laila.errors import BadConfig
from laila.net.limits import GIB, MIB, Limits, memory
from laila.system import units
from laila.system.files.paths import expanded, local_path
from laila.system.host_port import ListenAddress
from laila.system.name_rules import SHORT_NAME, SHORT_NAME_RULE

_SIZE_LIMITS = ("max_body", "body_budget", "outbox")


class InvalidSetting(BadConfig):
    """A wrong value in a table. `path` has the keys that lead to it."""

    def __init__(self, text: str, path: tuple[str, ...]) -> None:
        super().__init__(text)
        self.path = path


@contextmanager
def within(key: str) -> Iterator[None]:
    """Add `key` to the path of an error in the block, so that the message can name its line in the file."""
    try:
        yield
    except BadConfig as error:
        inner = error.path if isinstance(error, InvalidSetting) else ()
        raise InvalidSetting(str(error), (key, *inner)) from error


@dataclass(frozen=True, slots=True)
class PeerSource:
    """One item of `peers`: an address, or with `dns:` a name that is looked up regularly and may have many
    addresses.
    """

    address: ListenAddress
    dns: bool = False

    @classmethod
    def parse(cls, text: str) -> PeerSource:
        """Read `HOST:PORT` or `dns:NAME:PORT`."""
        dns = text.startswith("dns:")
        address = ListenAddress.parse(
            text.removeprefix("dns:"), example="dns:nodes:7400" if dns else "node2:7400"
        )
        return cls(address, dns)

    def __str__(self) -> str:
        return f"dns:{self.address}" if self.dns else str(self.address)


Parser = Callable[[Any, Path], Any]


def alternatives(items: tuple[str, ...]) -> str:
    return ", ".join(items[:-1]) + " or " + items[-1]


def text_of(value: Any, what: str) -> str:
    if not isinstance(value, str):
        raise BadConfig(f"expected {what}, not {kind_of(value)}; put it in quotes")
    return value.strip()


def kind_of(value: Any) -> str:
    names = {
        bool: "a boolean",
        int: "a number",
        float: "a number",
        str: "a string",
        list: "a list",
        dict: "a table",
    }
    return names.get(type(value), f"a {type(value).__name__}")


def checked_name(text: str, what: str) -> str:
    if not SHORT_NAME.fullmatch(text):
        raise BadConfig(f"{text!r} is not a valid {what}; use {SHORT_NAME_RULE}")
    return text


def name(value: Any, base: Path) -> str:
    return checked_name(text_of(value, "a name"), "node name")


def address(example: str, *, any_port: bool) -> Parser:
    def parse(value: Any, base: Path) -> ListenAddress:
        text = text_of(value, f"an address like {example!r}")
        return ListenAddress.parse(text, example=example, any_port=any_port)

    return parse


def path(value: Any, base: Path) -> Path:
    text = text_of(value, "a path")
    if not text or "\0" in text:
        raise BadConfig("not a valid path; expected the path of a file or directory")
    return base / expanded(text)


def paths(value: Any, base: Path) -> tuple[Path, ...]:
    return tuple(path(text, base) for text in items(value, 'a list of paths, such as ["old-secret"]'))


def absolute_paths(value: Any, base: Path) -> tuple[Path, ...]:
    """Read absolute paths: peers name volumes by them, so they must not depend on a directory."""
    paths = items(value, 'a list of absolute paths, such as ["/mnt/shared"]')
    for text in paths:
        if not local_path(text, "the value").is_absolute() or "\0" in text:
            raise BadConfig(f"{text!r} is not an absolute path; expected one like '/mnt/shared'")
    return tuple(dict.fromkeys(map(Path, paths)))


def node_ids(value: Any, base: Path) -> tuple[str, ...]:
    """Read node ids, as `laila status` shows them."""
    from laila.pools.ids import is_node_id  # `laila health` imports this module

    ids = items(value, "a list of node ids, as `laila status` shows them")
    if not ids:
        raise BadConfig("an empty list would admit every node; list their ids, or leave the setting out")
    for text in ids:
        if not is_node_id(text.lower()):
            raise BadConfig(f"{text!r} is not a valid node id; use the ids as `laila status` shows them")
    return tuple(text.lower() for text in ids)


def choice(allowed: tuple[str, ...]) -> Parser:
    def parse(value: Any, base: Path) -> str:
        text = text_of(value, alternatives(allowed)).lower()
        if text not in allowed:
            raise BadConfig(f"{text!r} is not a valid choice; use {alternatives(allowed)}")
        return text

    return parse


def seconds(low: float, high: float) -> Parser:
    def parse(value: Any, base: Path) -> float:
        number = units.seconds(value) if isinstance(value, str) else value
        if isinstance(number, bool) or not isinstance(number, int | float):
            raise BadConfig(f"expected a number of seconds from {low:g} to {high:g}, not {kind_of(value)}")
        if not (math.isfinite(number) and low <= number <= high):
            raise BadConfig(f"{number:g} seconds is out of range; expected {low:g} to {high:g}")
        return float(number)

    return parse


def items(value: Any, what: str, separator: str = ",") -> list[str]:
    """Parse a TOML list of strings, or one string with separators. Empty items are dropped."""
    if isinstance(value, str):
        value = value.split(separator)
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise BadConfig(f"expected {what}")
    return [item.strip() for item in value if item.strip()]


def named[T](value: Any, what: str, form: str, parse: Callable[[str, Any], T]) -> tuple[T, ...]:
    """Read a table, or a list of `NAME=VALUE` strings, with `parse(name, value)`. `form` describes one such string."""
    pairs = value.items() if isinstance(value, dict) else [_pair(text, form) for text in items(value, what)]
    configs = []
    for key, part in pairs:
        with within(key):
            configs.append(parse(key, part))
    return tuple(configs)


def _pair(text: str, form: str) -> tuple[str, str]:
    key, equals, part = text.partition("=")
    if not equals:
        shown = "part of it" if "@" in text else repr(text)  # the text may be the end of a password
        raise BadConfig(f"{shown} is not a valid {form}")
    return key.strip(), part.strip()


def peers(value: Any, base: Path) -> tuple[PeerSource, ...]:
    texts = items(value, 'a list of addresses, such as ["node2:7400", "dns:nodes:7400"]')
    return tuple(dict.fromkeys(map(PeerSource.parse, texts)))


def access(value: Any, base: Path) -> tuple[str, ...]:
    what = 'a list of one-line rules, such as ["deny * *", "allow * read,write durable"]'
    rules = items(value, what, ";")
    if isinstance(value, str) and not rules:
        raise BadConfig(
            "it is empty, which would allow everything; write the rules, or leave the setting out"
        )
    return tuple(rules)


def default_limits() -> Limits:
    """Return limits with which bodies, decoded requests and answers fit into memory beside full memory pools.

    Unless memory is scarce, the budget holds two bodies, so that one slow transfer does not delay all others.
    """
    budget = min(16 * GIB, memory() // 10)
    outbox = min(Limits().outbox, max(budget // 2, 16 * MIB))
    return Limits(body_budget=budget, max_body=max(budget // 2, min(budget, 128 * MIB)), outbox=outbox)


def limits(value: Any, base: Path) -> Limits:
    """Return the default limits with the given overrides, which are numbers, or strings with a unit."""
    what = 'a table like [limits], or a string like "max_links=100,max_body=64MiB"'
    given = named(value, what, "limit; expected NAME=VALUE, like 'max_links=100'", _limit)
    distinct((limit for limit, _ in given), "the limit {!r} is set twice; keep one of the values")
    return dataclasses.replace(default_limits(), **dict(given))


def _limit(limit: str, amount: Any) -> tuple[str, Any]:
    defaults = dataclasses.asdict(Limits())
    if limit not in defaults:
        raise BadConfig(f"unknown limit {limit!r}; {nearest(limit, defaults)}")
    parse: Callable[[str], float] = units.count
    if limit in _SIZE_LIMITS:
        parse = units.size
    elif isinstance(defaults[limit], float):
        parse = units.seconds
    number = quantity(amount, parse, f"limit {limit!r}")
    if number < 0:
        raise BadConfig(f"limit {limit!r} is {amount!r}; expected a positive number")
    return limit, number


def quantity[T](value: Any, parse: Callable[[str], T], what: str) -> T:
    """Parse a number, or a string that may have a unit, with a function of `units`. `what` names it in errors."""
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise BadConfig(f"{what} is {kind_of(value)}; expected a number")
    try:
        return parse(str(value))
    except BadConfig as error:
        raise BadConfig(f"{what}: {error}") from error


def nearest(wrong: str, known: Collection[str], otherwise: str = "") -> str:
    """Return a hint for a misspelled name: the closest known name, or else `otherwise`, or else all known names."""
    import difflib  # imported only after a mistake

    near = difflib.get_close_matches(wrong, known, n=1)
    return f"did you mean {near[0]!r}?" if near else otherwise or f"expected one of {', '.join(known)}"


def distinct(values: Iterable[Any], message: str) -> None:
    """Raise BadConfig if a value occurs twice. `message` has a {} placeholder for the value."""
    for value, count in Counter(values).items():
        if count > 1:
            raise BadConfig(message.format(value))
