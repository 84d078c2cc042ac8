"""A node's report on its secrets, which `laila secret status` prints and `laila secret rotate` waits on.

The status port says only which versions of the files the node has loaded. Their content is added here, on the node's
machine and by a user who may read them.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from laila.cli.status import get
from laila.errors import BadConfig, ProtocolError
from laila.system.host_port import ListenAddress
from laila.trust.keyring import ReloadingKeyring, file_versions

SecretReport = dict[str, Any]


def fingerprints(secrets: Iterable[str]) -> list[str]:
    return [hashlib.sha256(f"laila fingerprint\0{secret}".encode()).hexdigest()[:16] for secret in secrets]


def node_report(address: ListenAddress, timeout: float) -> SecretReport:
    """Return `/secret.json` with the `fingerprints` of the loaded secrets, or None if the files have changed since."""
    response = get(address, "/secret.json", timeout=timeout)
    report = response.json() if response.status == 200 else None
    if not isinstance(report, dict) or "versions" not in report:
        raise ProtocolError(f"the status port {address} answered {response.status}, and no report; try again")
    files = list(map(Path, report["files"]))
    versions = report.pop("versions")
    report["fingerprints"] = None
    if None in versions:
        return report | {"error": "it read its secret from a pipe; give it a file"}
    try:
        secrets = ReloadingKeyring(files).secrets
    except BadConfig as error:
        return report | {"error": str(error)}
    if file_versions(files) == versions:
        report["fingerprints"] = fingerprints(secrets)
    return report
