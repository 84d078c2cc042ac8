"""Addresses of database and storage servers (`scheme://user:secret@host/path?options`), and their error messages.

No message, representation or cause of an error shows a password.
"""

from __future__ import annotations

import importlib.util
import re
import traceback
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any
from urllib.parse import quote, unquote_plus, unquote_to_bytes, urlsplit

from laila.errors import BadConfig, LailaError, LockRefused, LockUnavailable
from laila.system import units
from laila.system.runtime.causes import cause_chain

LOGIN_ADVICE = "check that it is running and accepts this user"
_HIDDEN = "***"
_HOST = r"(?:\[[^]@/?#]*\]|[^]:@/?#,[]*)(?::\d*)?"
_PLACE = re.compile(rf"({_HOST}(?:,{_HOST})*)((?:/[^?#]*)?)(?:\?(?:\w+=.*)?)?", re.DOTALL)
"""Hosts, path and options: what follows a login."""
_SECRET_OPTION = re.compile(r"[?&](ssl_?)?password=", re.IGNORECASE)
_MIN_SECONDS = {"ttl": 0.5, "timeout": 0.05}


def quoted(url: str) -> str:
    """Return the address with special characters in its user and password percent-encoded.

    About half of all S3 secrets contain a slash. Unquoted, it would end the host: the beginning of the secret would be
    read as the name of the bucket, and shown in messages. Raises BadConfig when the end of the password is not clear.
    """
    scheme, mark, rest = url.partition("://")
    end = _login_end(rest) if mark else 0
    if not end:
        return url
    login = (quote(unquote_to_bytes(part), safe="") for part in rest[: end - 1].split(":", 1))
    return f"{scheme}://{':'.join(login)}@{rest[end:]}"


def has_password(url: str) -> bool:
    """Return whether an address has a password, or may have one."""
    try:
        # urlsplit refuses brackets after a host name, as in `one,[::1]`.
        plain = re.sub(r"[\[\]]", "_", quoted(url))
        return bool(urlsplit(plain).password) or bool(_SECRET_OPTION.search(url))
    except ValueError:
        return True


def without_password(url: str) -> str:
    """Return an address with its user and its options, but without any password. Raises BadConfig."""
    scheme, _, rest = quoted(url).partition("://")
    end = _login_end(rest)
    user = rest[: end - 1].partition(":")[0] if end else ""
    place, _, query = rest[end:].partition("?")
    options = "&".join(option for option in query.split("&") if not _SECRET_OPTION.match(f"&{option}"))
    return f"{scheme}://{user}{'@' if user else ''}{place}{'?' if options else ''}{options}"


def with_options(url: str, options: Mapping[str, object]) -> str:
    """Return an address with those of the options that have a value."""
    for name, value in options.items():
        if value:
            url += f"{'&' if '?' in url else '?'}{name}={quote(str(value), safe=':/,')}"
    return url


def with_application(address: str, application: str) -> str:
    """Return the address of one application in the pool at this address."""
    if address.startswith("laila://"):
        return f"{address}/{application}"
    return with_options(address, {"application": application})


def _login_end(rest: str) -> int:
    """Length of `user:password@` at the beginning of an address without its scheme; 0 when it has none.

    It ends at the first @ that is followed by valid hosts, a path and options. An @ after `?name=` is part of an
    option.
    """
    if "@" not in rest:
        return 0
    for end in (0, *(match.end() for match in re.finditer("@", rest))):
        place = _PLACE.fullmatch(rest, end)
        if place is None:
            continue
        at = rest.rfind("@", *place.span(2))
        if at < 0 or ":" not in rest[:at]:
            return end
        if end or ":" not in place[1] or "[" in place[1]:
            break  # `me:a@b/c@d`: the password is a, or a@b/c
        # `KEY:7/b@bucket`: this is not a port, but the beginning of the secret
    raise BadConfig(
        "it is not clear where the password in this address ends; write @ as %40, : as %3A, / as %2F, ? as %3F, "
        "# as %23 and % as %25 in the user, the password and the path"
    )


def split(
    owner: str,
    url: str | None,
    names: tuple[str, ...],
    arguments: Mapping[str, Any],
    login: tuple[str, str] | None = None,
) -> tuple[dict[str, Any], str]:
    """Split an address into the options with these names, and the address without them. Raises BadConfig.

    `arguments` other than None take precedence over the address. `ttl` and `timeout` become seconds. `owner`, such as
    "a pool", is for messages. `login`: user and password for an address without them.
    """
    if not isinstance(url, str):
        raise BadConfig(f"a server address must be a string, not {type(url).__name__}")
    url = quoted(url)
    if login is not None:
        scheme, _, rest = url.partition("://")
        if _login_end(rest):
            raise BadConfig(
                "the address of a server already has a user; give the user and password only once"
            )
        url = f"{scheme}://{':'.join(quote(part, safe='') for part in login)}@{rest}"
    before, mark, query = url.partition("?")
    options: dict[str, Any] = {}
    kept = []
    for part in query.split("&") if mark else ():
        name, _, value = part.partition("=")
        if name in names:
            options[name] = unquote_plus(value)
            if name in _MIN_SECONDS:
                options[name] = _seconds(options[name], f"{name} of {owner}")
        else:
            kept.append(part)
    options.update({name: value for name, value in arguments.items() if value is not None})
    for name, minimum in _MIN_SECONDS.items():
        seconds = options.get(name, minimum)
        if (
            isinstance(seconds, bool)
            or not isinstance(seconds, int | float)
            or not minimum <= seconds <= 86400
        ):
            raise BadConfig(f"{name} of {owner} must be {minimum:g} to 86400 seconds, not {seconds!r}")
    return options, before + (mark + "&".join(kept) if any(kept) else "")


def _seconds(text: str, what: str) -> float:
    try:
        return units.seconds(text)
    except BadConfig as error:
        raise BadConfig(f"{what}: {error}") from None


class UnsuitableServerError(Exception):
    """The server answers, but it cannot keep laila's guarantees. Locks and pools raise an error of laila instead.

    `reason` is an errno name, and `executed` says whether the server ran the request nevertheless.
    """

    def __init__(self, problem: str, advice: str, reason: str = "ENOTSUP", *, executed: bool = False) -> None:
        super().__init__(problem)
        self.advice = advice
        self.reason = reason
        self.executed = executed

    @property
    def is_permanent(self) -> bool:
        """Whether the cause is a setting. A server that is read-only may be in the middle of a failover."""
        return self.reason != "EROFS"


@dataclass(frozen=True, slots=True)
class ServerAddress:
    """A server's address. `kind` is its display name, and `where` is the address without credentials."""

    kind: str
    where: str
    secret: str = field(default="", repr=False)

    def __str__(self) -> str:
        return f"the {self.kind} server at {self.where}"

    def hide(self, text: str) -> str:
        """Remove the password from a message: some servers repeat input that they did not understand."""
        for secret in filter(None, (self.secret, quote(self.secret, safe=""))):
            text = text.replace(secret, _HIDDEN)
        return text

    def describe_error(self, error: BaseException | str) -> str:
        """The error of the client library in one line, without a full stop."""
        return self.hide(one_line(error)).rstrip(".")

    def caused[Raised: LailaError](self, translated: Raised, error: BaseException) -> Raised:
        """Return `translated`, with the client library's error as its cause unless that would reveal a secret."""
        shown = "".join(traceback.format_exception(error))
        translated.__cause__ = error if self.hide(shown) == shown else None
        translated.__suppress_context__ = True
        return translated

    def cannot_lock(
        self, error: BaseException, reason: str = "", advice: str = LOGIN_ADVICE, *, refused: bool = False
    ) -> LockUnavailable:
        """Return the error to raise for a failed request of a lock service. `reason` replaces the error's own text.

        `refused` says that the server has rejected this client, so that trying again will not help.
        """
        text = f"{self} cannot lock now: {self.describe_error(reason or error)}; {advice}"
        if refused or _is_untrusted(error):
            return self.caused(LockRefused(text), error)
        return self.caused(LockUnavailable(text), error)


def _is_untrusted(error: BaseException) -> bool:
    """Whether the error was caused by a certificate of the server that this client does not trust."""
    import ssl

    return any(isinstance(cause, ssl.SSLCertVerificationError) for cause in causes(error))


def causes(error: BaseException) -> Iterator[BaseException]:
    """Yield the error of a request, and what has led to it, down to the first cause.

    If the program makes the request inside an `except` block of its own, Python chains that exception too. It is left
    out, because it was caught in a frame through which this error has not passed.
    """
    return cause_chain(error, _cause_in_request)


def _cause_in_request(error: BaseException) -> BaseException | None:
    if error.__cause__ is not None:
        return error.__cause__
    context = error.__context__
    frames = {frame for frame, _ in traceback.walk_tb(error.__traceback__)}
    if context is not None and context.__traceback__ and context.__traceback__.tb_frame in frames:
        return context
    return None


def one_line(error: BaseException | str) -> str:
    """Return the message in one line; the name of the error's class when it has none."""
    return " ".join(str(error).split()) or type(error).__name__


def client_library(needed_by: str, module: str, extra: str) -> ModuleType:
    """Import a client library. Raises BadConfig that names the extra to install."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise _not_installed(needed_by, module, extra) from error


def require_library(needed_by: str, module: str, extra: str) -> None:
    """Raise like `client_library`, but import nothing yet. gevent must patch `ssl` before some libraries see it."""
    if importlib.util.find_spec(module) is None:
        raise _not_installed(needed_by, module, extra)


def _not_installed(needed_by: str, module: str, extra: str) -> BadConfig:
    return BadConfig(
        f"{needed_by} needs {module.partition('.')[0]}, which is not installed; run: pip install 'laila-kit[{extra}]'"
    )
