"""The accounts that a compose project gives its own database servers, the most privileged first."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from urllib.parse import parse_qs, unquote, urlsplit

from laila.errors import LabError
from laila.finder.databases.endpoint import Login

LOGIN_VARIABLE = "LAILA_LAB_LOGIN"


@dataclass(frozen=True, slots=True, repr=False)
class Settings:
    """The environment, the files and the log of a service."""

    environment: Mapping[str, str]
    read_file: Callable[[str], bytes]
    read_log: Callable[[], bytes]

    def get(self, *names: str) -> str:
        """Return the first of these variables that is set, directly or in its `_FILE` form."""
        for name in names:
            if value := self.environment.get(name):
                return value
            if path := self.environment.get(f"{name}_FILE"):
                with contextlib.suppress(LabError):  # another account may still work
                    return self.read_file(path).decode(errors="replace").rstrip("\n")
        return ""


def explicit_logins(settings: Settings) -> Iterator[Login]:
    """Yield the account that the user has named for the lab."""
    if value := settings.get(LOGIN_VARIABLE):
        user, _, password = value.partition(":")
        yield Login(user, password)


def postgres_logins(settings: Settings) -> Iterator[Login]:
    """Yield the accounts of PostgreSQL's official and Bitnami images."""
    user = settings.get(
        "POSTGRES_USER", "POSTGRESQL_USERNAME", "POSTGRESQL_USER", "POSTGRES_USERNAME", "PGUSER"
    )
    password = settings.get("POSTGRES_PASSWORD", "POSTGRESQL_PASSWORD", "PGPASSWORD")
    if admin_password := settings.get("POSTGRESQL_POSTGRES_PASSWORD", "POSTGRES_POSTGRES_PASSWORD"):
        yield Login("postgres", admin_password)
    yield Login(user or "postgres", password)
    yield Login("postgres", password)


def mysql_logins(settings: Settings) -> Iterator[Login]:
    """Yield the accounts of the official and Bitnami images of MySQL and MariaDB."""

    def get(suffix: str) -> str:
        return settings.get(f"MARIADB_{suffix}", f"MYSQL_{suffix}")

    yield Login(get("ROOT_USER") or "root", get("ROOT_PASSWORD"))
    for password in re.findall(rb"GENERATED ROOT PASSWORD: (\S+)", settings.read_log())[-1:]:
        yield Login("root", password.decode(errors="replace"))
    yield Login("root")
    if user := get("USER"):
        yield Login(user, get("PASSWORD"))


def mongodb_logins(settings: Settings) -> Iterator[Login]:
    """Yield the accounts of MongoDB's official and Bitnami images."""
    for prefix in ("MONGO_INITDB_ROOT", "MONGODB_INITDB_ROOT", "MONGODB_ROOT"):
        if password := settings.get(f"{prefix}_PASSWORD"):
            yield Login(settings.get(f"{prefix}_USERNAME", f"{prefix}_USER") or "root", password)
    yield Login()
    if user := settings.get("MONGODB_USERNAME"):
        yield Login(user, settings.get("MONGODB_PASSWORD"), settings.get("MONGODB_DATABASE"))


def client_logins(settings: Settings, hosts: Collection[str]) -> Iterator[Login]:
    """Yield the accounts with which another service connects to these hosts: in URLs, or beside a `…HOST`."""
    for name, value in settings.environment.items():
        with contextlib.suppress(ValueError):  # most values are not URLs
            url = urlsplit(value.removeprefix("jdbc:"))
            if url.hostname in hosts and url.username:
                database = parse_qs(url.query).get("authSource", [url.path.lstrip("/")])[0]
                yield Login(unquote(url.username), unquote(url.password or ""), database)
        prefix = re.sub("(HOST|HOSTNAME|SERVER)$", "", name)
        if value.partition(":")[0] in hosts and (user := settings.get(f"{prefix}USER", f"{prefix}USERNAME")):
            yield Login(user, settings.get(f"{prefix}PASSWORD", f"{prefix}PASSWD", f"{prefix}PASS"))
