"""Keeps passwords out of a run's directory, which CI uploads.

    >>> passwords = Passwords(["client", "postgresql://app:s3cr3t-42@db/shop"])
    >>> passwords.hide("the login with s3cr3t-42 has failed")
    'the login with *** has failed'

Two things are hidden. One is whatever stands in the place of a password, as in an address or after `password=`. The
other is each password that the run's settings have, wherever it appears, since programs repeat their arguments.

A short password or a plain word, such as `test`, is *weak*. Replacing it everywhere would change the names and values
on which a verdict rests. So it is hidden behind what marks it in the settings, as in `-ptest` or `TOKEN=test`.
Elsewhere it is hidden only as a word of a sentence, and not if it has fewer than four characters, or if the settings
also have it in the open, as the name of a user or a service.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

from laila.errors import BadConfig
from laila.lab.topology import Topology
from laila.system.files.text_files import decode, read_text

HIDDEN = "***"
_MIN_LENGTH = 4
_MAX_SECRET_BYTES = 1 << 16
_ABOUT = (
    r"file|path|dir|ur[il]|endpoint|name|ref|id\b|stdin|type|mode|method|header|encryption|algorithm|policy|min|max"
    r"|len|ttl|timeout|expir|lifetime|enable|disable|require|auth|reset|store|host|port|manager|provider|through"
)
"""The words after which a name is about a password, as in POSTGRES_PASSWORD_FILE, and is not one."""
_NAME = (
    r"(?:passw(?:or)?d|passphrase|requirepass|masterauth|cli_auth|[_.-]pwd?"
    r"|(?<![a-z])(?:pass|secret|token|credentials?|(?:api|access|secret|private)[_-]?key))\d*"
    rf"(?:[_.-]\d+|[_.-](?!{_ABOUT})[a-z]+)*"
)
"""The end of the name of a variable, an option or a field whose value is a password, as in DB_PASSWORD_PROD."""
_IS_NAME = re.compile(rf"(?i){_NAME}$")
_ASSIGNMENT = re.compile(rf"(?is)({_NAME}=)(.+)")
_IN_ADDRESS = r"""(?P<login> ://[^\s/:@\["]{0,256}: ) (?! \d+[/,?] ) (?P<password> [^\s"]{1,256} ) (?=@)"""
_IN_PLACE = re.compile(
    rf"""(?ix) {_IN_ADDRESS}
    | (?P<name> passw(?:or)?d (?: = | \\?["']\s?[:=]\s?(?=\\?["']) ) | --password\ (?!-) )
      (?: (?P<quote> \\?["'] ) [^"'\\\n]+ | [^\s&;"'`<\\]+ )"""
)
_USER = r"(?: -u\ ? | --user(?:name)?[\ =] )"
_ACCOUNT = rf"{_USER} [a-zA-Z_][\w-]* (?!\S)"
_PORTS = r"[\d.:\[\],-]+ (?:/[a-z]+)? (?!\S)"
_OTHER_OPTION = r"""(?:
    (?: [a-z]+(?:[_.:-][a-z]+)* | [a-zA-Z]{1,3} | rint0 ) (?!\S)  # -progress, -pno:warnings, -pR
    | [a-z][a-zA-Z_.-]* =[^\s=] | \.{0,2}/ | =                    # -pidFile=x, -p/tmp, -p=80
)"""
_IN_COMMAND = re.compile(
    rf"""(?x) {_IN_ADDRESS}
    | (?<!\S) {_USER} (?!\d+:) [^\s:=]*: (?! // | \d+/ ) (\S+)  # not a user and a group by number, and no address
    | (?i: \b(?:password|identified\ by)\ ' ([^']+) ' | \b(?:bearer|basic)\ ([\w.+/=~-]{{8,}}) )
    | (?i: ;\ ?pwd=([^;]+) | _auth=(?:[\w.-]+/)?(\S{{6,}})$ )  # ODBC; Neo4j
    | [\w.-]: ([^\s:]\S{{0,255}}) @(?:tcp|unix)\(                # MySQL in Go
    | :thin:\w+/ ([^\s@]+) @ | :// ([\w-]{{16,}}) @               # Oracle; a token in place of a user
    | LAILA_LAB_LOGIN=[^:]*: (.+)"""
)
"""The places of passwords that have no telling name. The last group of a match is the password."""
_IN_SHORT_OPTION = re.compile(
    rf"""(?x) \b(?:mysql|mariadb)\S* (?:\ \S+){{0,20}}? \ -p (\S+)
    | \b(?:redis|valkey)-\S+ (?:\ \S+){{0,20}}? \ -a\ (\S+)
    | \b(?:sshpass|mongo\w*) (?:\ \S+){{0,20}}? \ -p\ ?(\S+)
    | (?<!\S) {_ACCOUNT} \ -p (?!{_PORTS}) (\S+)
    | \ -p (?!{_PORTS}) (\S+) (?= \ {_ACCOUNT} )
    | \ -p (?!{_PORTS}) (?!{_OTHER_OPTION}) (\S+)"""
)
"""The same for `-p`. In any program it has a password if it is next to a user, or reads as no port and no option."""
_QUOTES = r"""[\\"']*"""
_SEPARATORS = {" ": r"""[\s\\"',]+""", "=": rf"{_QUOTES}\s?[=:]\s?"}
"""How these may be written when a command or a variable is quoted for a shell, or shown as a list or a table."""
_WORD = re.compile(r"[^\W_]+")


@dataclass(frozen=True, slots=True)
class _Place:
    """A password in the settings, and the text before and after it that marks it as one."""

    before: str
    password: str
    after: str = ""

    def pattern(self) -> re.Pattern[str]:
        """Return what finds the password in this place. Its first group is the text before it."""
        before = "".join(_SEPARATORS.get(character) or re.escape(character) for character in self.before)
        if self.before.startswith("-"):
            before = rf"(?<![\w-]){before}"
        forms = "|".join(map(re.escape, sorted(_forms(self.password), key=len, reverse=True)))
        return re.compile(rf"({before}{_QUOTES})(?:{forms})(?![^\W_])(?={re.escape(self.after)})")


class Passwords:
    """The passwords in some settings, which are plain data: a topology, a compose project, manifests, or commands."""

    def __init__(self, *settings: object) -> None:
        self._found: set[str] = set()
        self._open_words = {"true", "false", "none", "null"}
        self._names: Sequence[str] = ()
        """The names of the nodes. A password that is also one of them counts as weak."""
        self._strong: Sequence[str] = ()
        self._weak: Sequence[str] = ()
        self._places: dict[_Place, re.Pattern[str]] = {}
        """Those of the weak passwords, the longest first."""
        self.learn(*settings)

    @classmethod
    def of(cls, topology: Topology) -> Passwords:
        """Return the passwords of a topology and of this process's variables."""
        passwords = cls()
        passwords._names = topology.all_names
        # Errors quote these commands, and any argument may be a password that does not look like one.
        for command in (*topology.hooks.values(), *topology.roles.values()):
            text = command if isinstance(command, str) else " ".join(command)
            if " " in text:
                passwords._found.add(text)
        passwords.learn(topology.to_dict(), os.environ)
        return passwords

    def learn(self, *settings: object) -> None:
        """Add the passwords of further settings."""
        patterns = dict(self._places)  # other threads may be reading that
        for name, words in chain.from_iterable(_values("", data) for data in settings):
            places = [place for place in _in_value(name, words) if place.password.strip("\"'")]
            weak = [place for place in places if any(map(self._is_weak, _forms(place.password)))]
            patterns |= {place: place.pattern() for place in weak}
            found = {place.password for place in places}
            self._found |= found
            text = " ".join(words)
            for password in sorted(found, key=len, reverse=True):
                text = re.sub(rf"{re.escape(password)}(?![^\W_])", " ", text)
            self._open_words.update(_WORD.findall(f"{name} {text}"))
        self._places = dict(sorted(patterns.items(), key=lambda item: -len(item[0].password)))
        forms = {form for password in self._found for form in _forms(password) if len(form) >= _MIN_LENGTH}
        longest_first = sorted(forms, key=len, reverse=True)
        self._strong = [form for form in longest_first if not self._is_weak(form)]
        in_the_open = {*self._open_words, *self._names}
        self._weak = [form for form in longest_first if self._is_weak(form) and form not in in_the_open]

    def to_dict(self) -> dict[str, Any]:
        """Return all that was learned, as plain data for `take_over`. It has the passwords themselves."""
        places = [[place.before, place.password, place.after] for place in self._places]
        return {"found": sorted(self._found), "open_words": sorted(self._open_words), "places": places}

    def take_over(self, learned: Mapping[str, Any]) -> None:
        """Add what another process has learned."""
        self._found.update(learned["found"])
        self._open_words.update(learned["open_words"])
        places = (_Place(*fields) for fields in learned["places"])
        self._places = self._places | {place: place.pattern() for place in places}
        self.learn()

    def _is_weak(self, password: str) -> bool:
        is_plain = re.fullmatch(r"[a-z]{,15}|[\d.]+", password) is not None
        return len(password) < 8 or is_plain or password in self._names

    def may_be_in(self, text: str) -> bool:
        """Return False if `hide` would change nothing. This is much faster."""
        if "://" in text or "passw" in text.lower():
            return True
        if any(map(text.__contains__, self._strong)) or any(map(text.__contains__, self._weak)):
            return True
        return any(pattern.search(text) for pattern in self._places.values())

    def hide(self, text: str) -> str:
        """Return a message or a log without passwords."""
        if not self.may_be_in(text):
            return text
        for password in self._strong:
            text = text.replace(password, HIDDEN)
        text = _IN_PLACE.sub(rf"\g<login>\g<name>\g<quote>{HIDDEN}", text)
        text = self._hide_in_places(text)
        if re.search(r"\s", text):
            for password in self._weak:
                text = re.sub(rf"(?<![^\W_]){re.escape(password)}(?![^\W_])", HIDDEN, text)
        return text

    def hide_in(self, data: Any, before: str = "") -> Any:
        """Return a copy of plain data without passwords in its values. `before` is its key or its option."""
        if isinstance(data, str):
            text = self.hide(data)
            marked = self._hide_in_places(before + text)
            return marked.removeprefix(before) if marked.startswith(before) else text
        if isinstance(data, Mapping):
            return {key: self.hide_in(value, f"{key}=") for key, value in data.items()}
        if isinstance(data, list | tuple):
            return [
                self.hide_in(item, f"{previous} " if isinstance(previous, str) else "")
                for previous, item in pairwise([None, *data])
            ]
        return data

    def _hide_in_places(self, text: str) -> str:
        for pattern in self._places.values():
            text = pattern.sub(rf"\1{HIDDEN}", text)
        return text


def _values(name: str, data: object) -> Iterator[tuple[str, Sequence[str]]]:
    """Yield each string and each list of strings in plain data, with the name of its field."""
    if isinstance(data, str):
        yield name, [data]
    elif isinstance(data, Mapping):
        if data.keys() == {"name", "value"}:  # a variable in Kubernetes
            data = {str(data["name"]): data["value"]}
        elif data.get("kind") == "Secret":
            data = _opened_secret(data)
        for key, value in data.items():
            yield from _values(str(key), value)
    elif isinstance(data, list | tuple) and all(isinstance(item, str) for item in data):
        yield name, data
    elif isinstance(data, list | tuple):
        for item in data:
            yield from _values(name, item)


def in_secret_files(project: Mapping[str, Any]) -> list[dict[str, str]]:
    """Return the lines of a compose project's secret files, as settings for `Passwords.learn`."""
    found = []
    for secret in (project.get("secrets") or {}).values():
        # Compose reports a missing file, and a binary or a large one is no password.
        with contextlib.suppress(BadConfig):
            if (file := (secret or {}).get("file")) and Path(file).is_file():
                lines = read_text(Path(file), "", _MAX_SECRET_BYTES).splitlines()
                found += [{"password" if len(lines) == 1 else "line": line.strip()} for line in lines]
    return found


def _opened_secret(secret: Mapping[str, Any]) -> dict[str, str]:
    """Return the values in a Secret of Kubernetes."""
    values = dict(secret.get("stringData") or {})
    for key, encoded in (secret.get("data") or {}).items():
        with contextlib.suppress(ValueError, TypeError):  # it is not text
            values[key] = decode(base64.b64decode(encoded)).strip()
    return values


def _in_value(name: str, words: Sequence[str]) -> Iterator[_Place]:
    """Yield the passwords in the value of a field, which may be a command."""
    if len(words) == 1 and _IS_NAME.search(name):
        yield _Place(f"{name}=", words[0])
    text = f"{name}= {' '.join(words)}" if words and words[0].startswith("-") else f"{name}={' '.join(words)}"
    for match in chain(_IN_COMMAND.finditer(text), _IN_SHORT_OPTION.finditer(text)):
        start, end = match.span(match.lastindex or 0)
        option = re.split(" (?=-)", text[match.start() : start])[-1]
        yield _Place(option, text[start:end], text[end : match.end()])
    for before, word in pairwise(["", *words]):
        if before.startswith("-") and _IS_NAME.search(before) and not word.startswith("-"):
            yield _Place(f"{before} ", word)
        if assignment := _ASSIGNMENT.search(word):
            yield _Place(assignment[1], re.split(r"[&;\s]", assignment[2])[0])
            if " " not in word[: assignment.start()]:  # the whole argument may be one assignment
                yield _Place(assignment[1], assignment[2])
        if len(parts := _shell_words(word)) > 1:
            yield from _in_value("", parts)


def _shell_words(text: str) -> list[str]:
    if " " not in text:
        return [text]
    try:
        return shlex.split(text)
    except ValueError:  # it is not meant for a shell
        return text.split()


def _forms(password: str) -> set[str]:
    """Return the ways in which a program may write a password."""
    forms = {password, password.strip("\"'"), unquote(password)}
    forms |= {quote(form, safe="", errors="replace") for form in forms}
    return forms | {json.dumps(form)[1:-1] for form in forms}
