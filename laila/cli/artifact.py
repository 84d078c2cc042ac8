"""`laila artifact show|verify|log FILE`: the content of an artifact, its verification, and its history."""

from __future__ import annotations

import argparse
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from laila.artifacts import Artifact, Finding, TrustSet, load_maif
from laila.cli.command import Command, command, group, option, trust_options
from laila.cli.output import tell, trust_set, when
from laila.common.display.formatting import plain, size, table
from laila.errors import ArtifactError, NotFound, StorageError
from laila.stores.shared.certificate_file import CertificateFile

_ABOUT = """\
Look at a MAIF 2.1 artifact. Without --trust and --secret-file a file passes when it is undamaged and signed by the key
that it names itself; with one of them its signer must also be trusted.

exit codes: 0 good; 1 bad (damaged, unsigned, signed by an untrusted key, missing); 2 wrong arguments."""

_EXAMPLES = """\
examples:
  laila artifact show report.maif
  laila artifact verify report.maif --secret-file /run/secrets/laila_secret
  laila artifact verify report.maif --trust 3e05741cd67cca2285c32e4c5b03efdd0dc4f79c951dff552701993ff570d2d8
  laila artifact log report.maif --json"""


def _action(name: str, text: str, view: Callable[[Artifact, bool, str], View]) -> Command:
    options = option("FILE", "the artifact"), *trust_options()
    declare = command(text[0].upper() + text[1:] + ".", _EXAMPLES, *options, name=name, summary=text)
    return declare(partial(_run, view))


def _run(view: Callable[[Artifact, bool, str], View], arguments: argparse.Namespace) -> int:
    trust = trust_set(arguments)
    if trust is not None:
        trust = trust.reading(CertificateFile(Path(arguments.file).parent).read)
    try:
        artifact = load_maif(arguments.file)
        findings = artifact.check(trust)
    except FileNotFoundError as error:
        raise NotFound(f"there is no file {arguments.file}") from error
    except ArtifactError as error:
        return _broken(arguments, error)
    except OSError as error:
        raise StorageError(f"cannot read {arguments.file}: {error.strerror}") from error
    # Its fields are shown if it is undamaged, also when its signer is not trusted.
    whole = all(finding.kind in ("unsigned", "untrusted") for finding in findings)
    verdict = _verdict(artifact, findings, trust)
    more, title, lines = view(artifact, whole, verdict)
    said = [f"{arguments.file}: {title or verdict}", *_lines(findings), *lines]
    if view is _verify:
        said[0] = f"{'BAD ' if findings else 'GOOD'}  {said[0]}"
    tell(arguments, {**_facts(artifact, findings, whole), **more}, "\n".join(said))
    return 1 if findings else 0


def _broken(arguments: argparse.Namespace, error: ArtifactError) -> int:
    """Report a file that cannot be parsed."""
    said = {
        "file": arguments.file,
        "good": False,
        "kind": type(error).__name__,
        "findings": [{"kind": "structure", "what": str(error)}],
    }
    tell(arguments, said, f"BAD  {arguments.file}\n  {error}")
    return 1


def _verdict(artifact: Artifact, findings: list[Finding], trust: TrustSet | None) -> str:
    if findings:
        return f"{len(findings)} finding{'s' if len(findings) > 1 else ''}"
    who = f"{plain(artifact.signer_id)}, key {(artifact.signer or '')[:16]}…"
    return f"whole, signed by {who}" + (", trusted" if trust is not None else " (no trust set was given)")


def _facts(artifact: Artifact, findings: list[Finding], whole: bool) -> dict[str, Any]:
    return {
        "file": artifact.path,
        "good": not findings,
        "findings": [asdict(finding) for finding in findings],
        "unusual": [{"where": f.where, "what": f.what, "offset": f.offset} for f in artifact.unusual],
        "agent_id": artifact.agent_id,
        "signer_id": artifact.signer_id,
        "signer": artifact.signer,
        "name": artifact.name if whole else None,
        "sequence": artifact.sequence if whole else 0,
        "root": artifact.root,
        "digest": artifact.digest,
        "created": artifact.created,
        "modified": artifact.modified,
    }


def _lines(findings: list[Finding]) -> list[str]:
    more = [f"  and {len(findings) - 50} more"] if len(findings) > 50 else []
    return [f"  {plain(finding)}" for finding in findings[:50]] + more


View = tuple[dict[str, Any], str, list[str]]
"""The part of an artifact that one command shows: fields for JSON, a title if it is not the verdict, and more lines."""


def _verify(artifact: Artifact, whole: bool, verdict: str) -> View:
    lines = ["unusual, but readable:", *_lines(artifact.unusual)] if artifact.unusual else []
    return {}, "", lines


def _show(artifact: Artifact, whole: bool, verdict: str) -> View:
    named = f", {artifact.name!r} version {artifact.sequence}" if whole and artifact.name else ""
    title = f"artifact of {plain(artifact.agent_id)}{named}\n{verdict}; saved {when(artifact.modified)}"
    if not whole:
        return {"items": []}, title, ["its content is not shown, because the artifact is damaged"]
    items = [_row(item) for item in artifact.get_content_list(decrypt=False)]
    rows = [
        [str(item["index"]), item["type"], size(item["bytes"]), plain(item["title"]), plain(item["preview"])]
        for item in items
    ]
    text = table(["#", "type", "size", "title", "content"], rows) if rows else "no items"
    return {"items": items}, title, [text]


def _row(item: dict[str, Any]) -> dict[str, Any]:
    content, text = item["content"], item["text"]
    count = len(text.encode("utf-8", "replace"))
    if isinstance(content, bytes | memoryview):
        count = memoryview(content).nbytes
    preview = " ".join(text.split())[:60]
    kept = {key: item[key] for key in ("index", "type", "title", "metadata", "id")}
    return {**kept, "bytes": count, "preview": preview}


def _log(artifact: Artifact, whole: bool, verdict: str) -> View:
    if not whole:
        lines = ["its history is not shown, because the artifact is damaged"]
        return {"provenance": [], "versions": []}, "", lines
    entries, versions = artifact.provenance, artifact.history
    rows = []
    for entry in entries:
        who, what, digest = (plain(entry[key]) for key in ("agent_id", "action", "block_hash"))
        rows.append([when(entry["timestamp"] // 1_000_000), who, what, digest[:16]])
    lines = [table(["when", "who", "what", "hash"], rows)]
    if versions:
        rows = [
            [str(v.sequence), plain(v.name), when(v.at), str(v.fence), v.root[:16], v.parent[:16] or "-"]
            for v in versions
        ]
        lines.append("\n" + table(["version", "name", "when", "fence", "root", "parent"], rows))
    kept = [
        {key: getattr(version, key) for key in ("name", "sequence", "parent", "root", "fence", "at")}
        for version in versions
    ]
    return {"provenance": entries, "versions": kept}, "", lines


_ACTIONS = (
    _action("show", "show its owner, its signer and its items", _show),
    _action("verify", "check all of it; print each problem and its place", _verify),
    _action("log", "show its signed provenance, and the versions of its name", _log),
)
GROUP = group("artifact", _ABOUT, _EXAMPLES, _ACTIONS)
