"""`laila artifact show|verify|log FILE`: the content of a file, its verification, and its history."""

from __future__ import annotations

import argparse
import contextlib
import os
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from laila.artifacts import Artifact, Finding, TrustSet, load_maif, storing
from laila.artifacts.items.contents import VALUE_TYPE
from laila.cli.command import Command, command, option, trust_options
from laila.cli.identity import optional_secret
from laila.cli.output import print_result, trust_set, when
from laila.cli.storages import STORE_ENV, application_in, values_on_disk
from laila.errors import ArtifactError, BadConfig, NotFound, StorageError
from laila.servers.store_argument import StoreArgument
from laila.stores.shared.certificate_file import CertificateFile
from laila.system.display.formatting import plain, quantity, size, table
from laila.system.name_rules import check_application_name
from laila.trust.secret import named_in

_EXAMPLES = """\
examples:
  laila artifact show report.maif
  laila artifact verify report.maif --secret-file /run/secrets/laila_secret
  laila artifact verify report.maif --trust 3e05741cd67cca2285c32e4c5b03efdd0dc4f79c951dff552701993ff570d2d8
  laila artifact log report.maif --json"""


def _action(name: str, text: str, view: Callable[[Artifact, bool, str], View]) -> Command:
    any_signer = option("--any-signer", "accept a file of any signer, although this command has a secret")
    application = option(
        "--application NAME",
        f"also trust the named credentials that may write it (default: that of {STORE_ENV}, or the credential's "
        "only one)",
    )
    options = option("FILE", "the artifact"), *trust_options(), application, any_signer
    declare = command(text[0].upper() + text[1:] + ".", _EXAMPLES, *options, name=name, summary=text)
    return declare(partial(_run, view))


@values_on_disk()
def _run(view: Callable[[Artifact, bool, str], View], arguments: argparse.Namespace) -> int:
    trust = _trust(arguments)
    if trust is not None:
        store = Path(arguments.file).parent
        trust = trust.for_application(_application(arguments)).with_certificate_source(
            CertificateFile(store).read, StoreArgument(str(store.absolute()))
        )
    try:
        artifact = load_maif(arguments.file)
        findings = artifact.check(trust)
    except FileNotFoundError as error:
        raise NotFound(f"{arguments.file} does not exist") from error
    except ArtifactError as error:
        return _report_unreadable(arguments, error)
    except StorageError:
        raise
    except OSError as error:
        raise StorageError(f"cannot read {arguments.file}: {error.strerror}") from error
    # Its fields are shown if it is intact, even when its signer is not trusted.
    intact = all(finding.kind in ("unsigned", "untrusted") for finding in findings)
    verdict = _verdict(artifact, findings, trust)
    extra, title, lines = view(artifact, intact, verdict)
    output = [f"{plain(arguments.file)}: {title or verdict}", *_lines(findings), *lines]
    is_untrusted = any(finding.kind == "untrusted" for finding in findings)
    if is_untrusted and trust is not None and trust.authorities and not trust.application:
        output.append("if it was signed with a named credential, name its application with --application")
    if view is _verify:
        output[0] = f"{'BAD ' if findings else 'GOOD'}  {output[0]}"
    print_result(arguments, {**_summary(artifact, findings, intact), **extra}, "\n".join(output))
    return 1 if findings else 0


def _trust(arguments: argparse.Namespace) -> TrustSet | None:
    if arguments.any_signer:
        if arguments.trust:
            raise BadConfig("specify only one of --any-signer and --trust")
        return None
    if arguments.trust:  # a secret in the environment must not widen the list
        return trust_set(arguments)
    secret = optional_secret(arguments)
    if secret is None and os.environ.get("LAILA_SECRET_FILE") == "":
        raise BadConfig(
            "LAILA_SECRET_FILE is empty, as if a variable were not set; name a file, or pass --any-signer"
        )
    return trust_set(arguments, secret)


def _application(arguments: argparse.Namespace) -> str:
    """Return the application for which a file is verified. The file itself names none."""
    if arguments.application is not None:
        return check_application_name(arguments.application)
    with contextlib.suppress(BadConfig):  # this command uses no store, so an invalid address does not stop it
        if os.environ.get(STORE_ENV) and (addressed := application_in(os.environ[STORE_ENV])):
            return addressed
    secret = optional_secret(arguments)
    named = None if secret is None else named_in(secret.own)
    return named.applications[0] if named is not None and len(named.applications) == 1 else ""


def _report_unreadable(arguments: argparse.Namespace, error: ArtifactError) -> int:
    """Report a file that cannot be parsed."""
    result = {
        "file": arguments.file,
        "good": False,
        "kind": type(error).__name__,
        "findings": [{"kind": "structure", "what": str(error)}],
    }
    print_result(arguments, result, f"BAD  {plain(arguments.file)}\n  {plain(error)}")
    return 1


def _verdict(artifact: Artifact, findings: list[Finding], trust: TrustSet | None) -> str:
    if findings:
        return quantity(len(findings), "finding")
    signer = f"{plain(artifact.signer_id)}, key {(artifact.signer or '')[:16]}…"
    return f"intact, signed by {signer}" + (", trusted" if trust is not None else " (no trust set was given)")


def _summary(artifact: Artifact, findings: list[Finding], intact: bool) -> dict[str, Any]:
    return {
        "file": artifact.path,
        "good": not findings,
        "findings": [asdict(finding) for finding in findings],
        "unusual": [{"where": f.where, "what": f.what, "offset": f.offset} for f in artifact.unusual],
        "agent_id": artifact.agent_id,
        "signer_id": artifact.signer_id,
        "signer": artifact.signer,
        "name": artifact.name if intact else None,
        "sequence": artifact.sequence if intact else 0,
        "root": artifact.root,
        "digest": artifact.digest,
        "created": artifact.created,
        "modified": artifact.modified,
    }


def _lines(findings: list[Finding]) -> list[str]:
    extra = [f"  and {len(findings) - 50} more"] if len(findings) > 50 else []
    return [f"  {plain(finding)}" for finding in findings[:50]] + extra


View = tuple[dict[str, Any], str, list[str]]
"""The part of an artifact that one command shows: JSON fields, a title unless it is the verdict, and extra lines."""


def _verify(artifact: Artifact, intact: bool, verdict: str) -> View:
    lines = ["unusual, but readable:", *_lines(artifact.unusual)] if artifact.unusual else []
    return {}, "", lines


def _show(artifact: Artifact, intact: bool, verdict: str) -> View:
    named = f", {artifact.name!r} version {artifact.sequence}" if intact and artifact.name else ""
    title = f"artifact of {plain(artifact.agent_id)}{named}\n{verdict}; saved {when(artifact.modified)}"
    if not intact:
        return {"items": []}, title, ["its content is not shown, because the artifact is damaged"]
    items = [_row(item) for item in storing.previews(artifact)]
    rows = [
        [str(item["index"]), item["type"], size(item["bytes"]), plain(item["title"]), plain(item["preview"])]
        for item in items
    ]
    text = table(["#", "type", "size", "title", "content"], rows) if rows else "no items"
    return {"items": items}, title, [text]


def _row(item: dict[str, Any]) -> dict[str, Any]:
    text = item["text"]
    if item["type"] == "value":
        text = str(item["metadata"].get(VALUE_TYPE, ""))
    preview = " ".join(text.split())[:60]
    fields = {key: item[key] for key in ("index", "type", "title", "metadata", "id", "bytes")}
    return {**fields, "preview": preview}


def _log(artifact: Artifact, intact: bool, verdict: str) -> View:
    if not intact:
        lines = ["its history is not shown, because the artifact is damaged"]
        return {"provenance": [], "versions": []}, "", lines
    entries = artifact.provenance
    versions = artifact.history
    rows = []
    for entry in entries:
        signer, what, digest = (plain(entry[key]) for key in ("agent_id", "action", "block_hash"))
        rows.append([when(entry["timestamp"] // 1_000_000), signer, what, digest[:16]])
    lines = [table(["when", "who", "what", "hash"], rows)]
    if versions:
        rows = [
            [str(v.sequence), plain(v.name), when(v.at), str(v.fence), v.root[:16], v.parent[:16] or "-"]
            for v in versions
        ]
        lines.append("\n" + table(["version", "name", "when", "fence", "root", "parent"], rows))
    fields = [
        {key: getattr(version, key) for key in ("name", "sequence", "parent", "root", "fence", "at")}
        for version in versions
    ]
    return {"provenance": entries, "versions": fields}, "", lines


ACTIONS = (
    _action("show", "show an artifact's owner, signer and items", _show),
    _action("verify", "verify the whole file, and print each problem with its location", _verify),
    _action("log", "show an artifact's signed provenance and version history", _log),
)
