"""The credentials among the secrets of a compose project: those of its copy, and what is wrong with the real ones."""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from laila.errors import BadConfig, LailaError
from laila.replication.addresses import DEFAULT_POOL, NodesAddress, is_node
from laila.trust.authorities import Holder, credential, holder_of
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role
from laila.trust.secret import named_in

_SECRET_NAME = re.compile(r"laila_([a-z0-9][a-z0-9_-]{0,39})_credential")
_ROLES = {"read": Role.READ, "write": Role.WRITE}


def holder_by_name(secret_name: str) -> Holder | None:
    """Return whom the shipped files mean by a secret such as `laila_app_credential`, or None for another name."""
    match = _SECRET_NAME.fullmatch(secret_name)
    if match is None:
        return None
    return _ROLES.get(match[1]) or NamedCredential.for_application(match[1])


def command_for(holder: Holder) -> str:
    """Return the command that prints a credential."""
    if isinstance(holder, Role):
        return f"laila secret credential {holder.name.lower()}"
    if not holder.is_offline:
        return f"laila credential show {holder.name}"
    grants = [f"--read {name}" for name in holder.read_only] + [
        f"--write {name}" for name in sorted(holder.writable)
    ]
    return f"laila credential create {holder.name} {' '.join(grants)} --offline"


def stand_ins(secrets: Mapping[str, str], secret_name: str, new_secret: str) -> dict[str, str]:
    """Return new contents for those of a project's secrets that hold the cluster's secret or a credential.

    `secrets` has the first line of each, or "" if it does not exist.
    """
    new = {secret_name: new_secret}
    for name, line in secrets.items():
        holder = holder_by_name(name)
        if not isinstance(holder, Role) and (named := named_in(line)):
            # The copy's registry is blank, so it knows only credentials that it can record at their first use.
            holder = NamedCredential.new(
                named.name, named.pool, named.read_only, named.writable, generation=1
            )
        if holder is not None and name != secret_name:
            new[name] = credential(new_secret, holder)
    replacements = {secrets[name]: content for name, content in new.items() if secrets[name]}
    with suppress(LailaError):  # `compose_review` says what is wrong with the real secret
        real = secrets[secret_name]
        replacements |= {credential(real, role): credential(new_secret, role) for role in _ROLES.values()}
    return {name: replacements[line] for name, line in secrets.items() if line in replacements} | new


def flaw_of(secret_name: str, line: str, secrets: Sequence[str], secret_file: str) -> str:
    """Return why nodes with these secrets would not take a project's secret for what it claims to be, or ""."""
    expected = holder_by_name(secret_name)
    if not isinstance(expected, Role):
        is_role = any(line == credential(secret, role) for secret in secrets for role in _ROLES.values())
        expected = holder_of(line) if is_role else named_in(line) or expected
    if expected is None:
        return ""
    if line not in [credential(secret, expected) for secret in secrets]:
        kind = f"the {expected.name.lower()} credential" if isinstance(expected, Role) else "a credential"
        return (
            f"is not {kind} of the nodes' secret; make it again with "
            f"`{command_for(expected)} --secret-file {secret_file}`"
        )
    if isinstance(expected, NamedCredential) and 0 < expected.expires <= time.time():
        return f"has {expected}, which has expired; create a new one"
    return ""


def refusal_of(named: Sequence[NamedCredential], address: str) -> str:
    """Return why none of a service's credentials lets it use the address in its LAILA_STORE, or ""."""
    if not named or not is_node(address):
        return ""
    try:
        nodes = NodesAddress.parse(address.partition("?")[0], DEFAULT_POOL)
    except BadConfig:  # the step that dials it reports that
        return ""
    if any(nodes.application in one.applications for one in named):
        return ""
    return str(named[0].refusal(f"use {nodes}"))
