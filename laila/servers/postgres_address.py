"""What a PostgreSQL address means, together with libpq's variables such as PGHOST and PGDATABASE."""

from __future__ import annotations

import re
from typing import NamedTuple
from urllib.parse import quote

from laila.servers.server_address import with_options

_PLACE = ("host", "hostaddr", "port", "dbname", "service")
_FROM_VARIABLES = (*_PLACE, "user", "options")
_SECRETS = ("password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key")
_SEARCH_PATH = re.compile(r"search[_-]path=((?:\\.|\S)+)")


class PostgresAddress(NamedTuple):
    """Two URLs for a connection string, which need no variable of libpq but for the password.

    Attributes:
        database: The servers, the database and any search path. It is the same for all logins.
        without_password: That, with the user and all options.
    """

    database: str
    without_password: str

    @classmethod
    def parse(cls, url: str) -> PostgresAddress:
        """Parse a valid connection string."""
        from psycopg.conninfo import conninfo_to_dict

        given = {name: str(value) for name, value in conninfo_to_dict(url).items() if name not in _SECRETS}
        parameters = given if "service" in given else _defaults() | given  # a service overrides the variables
        user = parameters.pop("user", "")
        place = {name: parameters.pop(name, "") for name in _PLACE}
        database = place.pop("dbname") or ("" if place["service"] else user)
        hosts = place.pop("host")
        authority = _authority(hosts, place.pop("port")) if hosts else ""
        rest = with_options(f"{authority}/{quote(database, safe='')}", place)
        paths = _SEARCH_PATH.findall(parameters.get("options", ""))
        schemas = {"options": f"-csearch_path={paths[-1]}"} if paths else {}
        login = f"{quote(user, safe='')}@" if user else ""
        return cls(
            with_options(f"postgresql://{rest}", schemas),
            with_options(f"postgresql://{login}{rest}", parameters),
        )


def _defaults() -> dict[str, str]:
    from psycopg import pq

    options = {option.keyword.decode(): option.val for option in pq.Conninfo.get_defaults()}
    return {name: value.decode(errors="replace") for name in _FROM_VARIABLES if (value := options.get(name))}


def _authority(hosts: str, ports: str) -> str:
    names = [f"[{host}]" if ":" in host else quote(host, safe="") for host in hosts.split(",")]
    numbers = ports.split(",") if "," in ports else [ports] * len(names)
    return ",".join(f"{name}:{number or 5432}" for name, number in zip(names, numbers, strict=False))
