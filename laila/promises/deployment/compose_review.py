"""Judges the parts of a compose project that its copy does not have: the real secret, credentials and networks.

This reads files only, and happens before anything starts. `stand_ins` lists why the copy differs.
"""

from __future__ import annotations

import re
import stat
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from laila.errors import BadConfig, WeakSecret
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.lab.topology import ComposeSpec
from laila.promises.deployment.credentials import command_for, flaw_of, holder_by_name, refusal_of
from laila.promises.inventory import FileReview
from laila.replication.addresses import SCHEME
from laila.system.files.text_files import decode
from laila.trust.keyring import Role, role_of
from laila.trust.secret import CREDENTIAL_PREFIXES, check_secret, named_in

_GENERATED_FOLDER = "laila-cluster"
"""Where `laila init` puts the secret and the credentials."""
_GENERATED_FILES = ("secret.txt", *(f"{name}-credential.txt" for name in ("read", "write", "app", "tickets")))
_IMAGE_USER = "10001:0"
_MAX_FILE_BYTES = 1 << 16
_HOST = re.compile(
    r"(?:(?<=@)|(?<=://))([A-Za-z][\w.-]*)(?=[/?,\s]|$)|(?<![\w.-])([A-Za-z][\w.-]*):\d{2,5}\b(?!\S*@)"
)
"""The host of a URL without a port, or of any address with one. A login before an @ is neither."""


def review(spec: ComposeSpec, nodes: Collection[str], secret_name: str) -> FileReview:
    """Review a project whose services `nodes` have the cluster's secret in `secret_name`.

    Raises BadConfig if the copy cannot reach an address that a node uses.
    """
    table = compose_file.read(spec.files, spec.profiles)
    for name in nodes:
        _require_reachable(table, name)
    everything = table
    with suppress(BadConfig):  # an inactive service may need a file or a variable that is missing
        everything = compose_file.read(spec.files, ["*"])
    problem, distant = _review_networks(everything, nodes, table["services"])
    definitions = {
        name: _with_content(definition, spec.files)
        for name, definition in (everything.get("secrets") or {}).items()
    }
    found = FileReview(
        start_problem=next(_unavailable_secrets(table, definitions, secret_name), ""),
        application_problem=problem,
        distant_application=distant,
        inactive_services=tuple(sorted(everything["services"].keys() - table["services"].keys())),
    )
    if (
        definition := definitions.get(secret_name)
    ) is None:  # the nodes get the real one, and judge it themselves
        return found
    where = _where(definition)
    try:
        secrets = _lines(definition)
    except OSError as error:
        if found.start_problem:
            return found
        return replace(found, why_unread=f"{where} cannot be read ({error.strerror})")
    if flaw := _flaw_of(secrets):
        return replace(found, secret_problem=f"no node accepts the secret in {where}: {flaw}")
    problem = problem or next(_wrong_credentials(definitions, secrets, where), "")
    problem = problem or next(_ungranted_addresses(table, definitions), "")
    return replace(found, application_problem=problem or next(_unreadable_credentials(everything), ""))


# -- the secret and the credentials


def _where(definition: Table) -> str:
    return str(definition.get("file") or f"${definition.get('environment')}")


def _with_content(definition: Table, files: Sequence[str]) -> Table:
    """Add the `content` of a secret that comes from a variable, if that is set."""
    if (
        "environment" not in definition
        or (value := compose_file.variable(files, definition["environment"])) is None
    ):
        return definition
    return {**definition, "content": value}


def _unavailable_secrets(table: Table, definitions: Table, secret_name: str) -> Iterator[str]:
    """Describe the secrets that compose could not give to the active services. Their stand-ins exist in any case."""
    for service, settings in table["services"].items():
        for name in (reference["source"] for reference in settings.get("secrets") or ()):
            definition = definitions[name]
            is_ours = name == secret_name or holder_by_name(name) is not None
            if "environment" in definition and "content" not in definition:
                problem = f"the variable {definition['environment']} is not set"
            elif "file" in definition and (flaw := _flaw_of_file(Path(definition["file"]), is_ours)):
                problem = f"{definition['file']} {flaw}"
            else:
                continue
            yield f"{service} cannot get the secret {name}, because {problem}{_remedy(name, definitions, secret_name)}"


def _flaw_of_file(file: Path, is_ours: bool) -> str:
    """Compose mounts a directory too, which may suit another program."""
    try:
        return "is a directory" if stat.S_ISDIR(file.stat().st_mode) and is_ours else ""
    except FileNotFoundError, NotADirectoryError:
        return "does not exist"
    except OSError:  # the engine may have more rights
        return ""


def _remedy(name: str, definitions: Table, secret_name: str) -> str:
    file = Path(definitions[name].get("file", ""))
    if file.parent.name == _GENERATED_FOLDER and file.name in _GENERATED_FILES:
        return "; in a new clone, `laila init` creates it"
    if name == secret_name:
        return "; `laila secret new` prints one"
    if holder := holder_by_name(name):
        return f"; `{command_for(holder)}` prints it"
    return ""


def _lines(definition: Table) -> list[str]:
    """Return the lines of a secret that are not empty. Raises OSError."""
    if "file" in definition:
        with Path(definition["file"]).open("rb") as file:
            text = decode(file.read(_MAX_FILE_BYTES), "replace")
    elif "content" in definition:
        text = definition["content"]
    else:
        raise OSError(0, "only compose knows its value")
    return [line.strip() for line in text.splitlines() if line.strip()]


def _flaw_of(secrets: list[str]) -> str:
    if not secrets:
        return "it is empty; fill it with `laila secret new`"
    try:
        for secret in secrets:
            check_secret(secret)
    except WeakSecret as error:
        return str(error)
    if any(role_of(secret) is not Role.NODE for secret in secrets):
        return "it is a credential, and a node needs the secret itself"
    return ""


def _wrong_credentials(definitions: Table, secrets: list[str], secret_file: str) -> Iterator[str]:
    """Describe the credentials that exist, but that the nodes would not take for what their names say."""
    for name, definition in definitions.items():
        line = _first_line(definition)
        if line is not None and (flaw := flaw_of(name, line, secrets, secret_file)):
            yield f"{_where(definition)} {flaw}"


def _ungranted_addresses(table: Table, definitions: Table) -> Iterator[str]:
    """Describe the services whose named credential does not allow their address."""
    for name, service in table["services"].items():
        lines = [_first_line(definitions[secret["source"]]) or "" for secret in service.get("secrets") or ()]
        named = [one for line in lines if (one := named_in(line))]
        has_wider = any(line.startswith(CREDENTIAL_PREFIXES) and not named_in(line) for line in lines)
        address = (service.get("environment") or {}).get("LAILA_STORE") or ""
        if not has_wider and (refusal := refusal_of(named, address)):
            yield f"in the service {name}, {refusal}"


def _first_line(definition: Table) -> str | None:
    """Return None if the secret cannot be read. An operator creates a credential only for an application."""
    try:
        return next(iter(_lines(definition)), "")
    except OSError:
        return None


def _unreadable_credentials(table: Table) -> Iterator[str]:
    """Describe the credentials whose owner and mode shut out their service, if its user is known."""
    for name, service in table["services"].items():
        default = _IMAGE_USER if "laila-node" in service.get("image", "") else ""
        uid, _, gid = str(service.get("user") or default).partition(":")
        sources = [
            secret["source"] for secret in service.get("secrets") or () if holder_by_name(secret["source"])
        ]
        for source in sources if uid.isdecimal() and int(uid) else ():
            with suppress(KeyError, OSError):
                file = Path(table["secrets"][source]["file"])
                status = file.stat()
                groups = {gid or "0", *map(str, service.get("group_add") or ())}
                needed = stat.S_IRGRP if str(status.st_gid) in groups else stat.S_IROTH
                if not status.st_mode & (stat.S_IRUSR if status.st_uid == int(uid) else needed):
                    yield (
                        f"the service {name} runs as user {uid}, and cannot read {file}; run `chmod 644` on it, "
                        "and `chmod 700` on its folder"
                    )


# -- networks


def _review_networks(table: Table, nodes: Collection[str], active: Collection[str]) -> tuple[str, str]:
    """Say which application certainly cannot reach the nodes, and which may reach them in a way that the lab cannot."""
    services = table["services"]
    networks = {network for node in nodes for network in services[node].get("networks") or ()}
    has_other_way = any(services[node].get("ports") or services[node].get("network_mode") for node in nodes)
    distant = ""
    for name, service in services.items():
        is_application = any(holder_by_name(secret["source"]) for secret in service.get("secrets") or ())
        own = set(service.get("networks") or ())
        # It may reach the nodes through a load balancer. The lab dials its address, and finds out.
        has_bridge = any(
            own.intersection(other.get("networks") or ())
            and networks.intersection(other.get("networks") or ())
            for other in services.values()
        )
        is_dialed = name in active and any(
            (value or "").startswith(SCHEME) for value in (service.get("environment") or {}).values()
        )
        if is_application and networks.isdisjoint(own) and not (has_bridge and is_dialed):
            distant = f"the service {name} shares no network with the nodes"
            if name in active and not has_other_way and not service.get("network_mode"):
                return f"{distant}; add {' or '.join(sorted(networks))} to its `networks`", ""
    return "", distant


def _require_reachable(table: Table, node: str) -> None:
    """Raise BadConfig if a node names a host by a real network, or one that only an external network has."""
    networks = {key: table["networks"][key] or {} for key in table["services"][node].get("networks") or ()}
    external = [network.get("name", key) for key, network in networks.items() if network.get("external")]
    suffixes = [f".{network.get('name', key)}" for key, network in networks.items()]
    own = {"localhost", *compose_file.own_names(table)}
    for host in _hosts(table, node):
        name, dot, _ = host.partition(".")
        if host not in own and name in own and host.removeprefix(name) in suffixes:
            raise BadConfig(
                f"{node} has the address {host}, which names the network {host.removeprefix(name + dot)}, and the copy "
                f"runs on a network of its own: write {name} instead, or `attach` to the running project"
            )
        if external and host not in own and (not dot or host.removeprefix(name) in suffixes):
            raise BadConfig(
                f"{node} has the address {host} on the external network {external[0]}, and the copy runs on a network "
                f"of its own: add {name} as a service in an override file, or `attach` to the running project"
            )


def _hosts(table: Table, node: str) -> Iterator[str]:
    """Yield the hosts in a node's settings: in its variables, its command, and the small files that it mounts."""
    service = table["services"][node]
    texts = [value or "" for name, value in service["environment"].items() if name.startswith("LAILA_")]
    texts += service.get("command") or ()
    files = [{"file": mount["source"]} for mount in service["volumes"] if mount["type"] == "bind"]
    for kind in ("secrets", "configs"):
        files += [table[kind][reference["source"]] for reference in service.get(kind) or ()]
    for definition in files:
        with suppress(OSError):
            if "file" not in definition or Path(definition["file"]).is_file():
                texts += [line for line in _lines(definition) if not line.startswith("#")]
    for text in texts:
        if not text.startswith("s3://"):
            yield from (url or other for url, other in _HOST.findall(text))
        elif "endpoint=" in text:  # the bucket takes the place of a host
            yield from (
                url or other for url, other in _HOST.findall(text.partition("endpoint=")[2].split("&")[0])
            )
