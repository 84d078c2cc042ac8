"""Workarounds for the differences between podman's Docker API and Docker's, as seen in podman 4.3.1 and 5.8.2.

Every function takes a client from `engine.connect`, which may also be connected to Docker.
"""

from __future__ import annotations

import math
import os
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

from laila.lab.remote import supervisor

BRIDGES_ARE_FILTERED = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")
ACCEPT_RULE = "FORWARD -i podman+ -o podman+ -m physdev --physdev-is-bridged -j ACCEPT"


def version(client: Any) -> tuple[int, ...]:
    """podman's version, such as (4, 3, 1); empty for another engine."""
    for part in client.version().get("Components") or ():
        if part.get("Name") == "Podman Engine":
            return tuple(map(int, re.findall(r"\d+", part["Version"])[:3]))
    return ()


def no_updates_reason(client: Any) -> str:
    """Say why the engine cannot change the limits of a container; empty if it can."""
    if () < (release := version(client)) < (5, 1):
        return f"podman {'.'.join(map(str, release))} cannot change limits through the Docker API; use 5.1 or later"
    return ""


def health_command(client: Any, test: list[str]) -> list[str]:
    """Rewrite the `test` of a health check so that the engine runs it as Docker would.

    Before 5.8, podman splits the arguments of `CMD` at spaces, but leaves those of `CMD-SHELL` intact.
    """
    if test[:1] == ["CMD"] and " ".join(test).split() != test and () < version(client) < (5, 8):
        return ["CMD-SHELL", shlex.join(test[1:])]
    return test


def volume_options(client: Any, options: dict[str, str] | None) -> dict[str, str] | None:
    """Rewrite the `driver_opts` of a volume so that the engine accepts them.

    podman 4 mistakes the `size` of a tmpfs for a quota, and refuses the volume if its disk has no quotas. `nr_blocks`
    counts pages instead, usually of 4 KiB.
    """
    if not options or options.get("type") != "tmpfs" or not () < version(client) < (5,):
        return options

    def pages(size: re.Match[str]) -> str:
        unit = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}[size[2].lower()]
        return f"nr_blocks={math.ceil(int(size[1]) * unit / 4096)}"

    return options | {"o": re.sub(r"(?i)\bsize=(\d+)([kmg]?)(?=,|$)", pages, options.get("o", ""))}


def check_health(client: Any, container: str) -> bool:
    """Ask podman to run the health check of a container now. Returns False if the engine is not podman.

    podman relies on systemd to schedule checks, so without systemd a container stays `starting` forever.
    """
    if not version(client):
        return False
    # The SDK has no call for podman's own API. If the container has just exited, the response is an error.
    client.api._get(f"{client.api.base_url}/v4.0.0/libpod/containers/{container}/healthcheck").close()
    return True


def blocked_networks(client: Any) -> str:
    """Say why podman's internal networks pass no packets on this machine; empty if they do, or if that is unknown.

    Docker sets the FORWARD policy to DROP, and podman adds no rule for an internal network. Rootless podman
    keeps its bridges in a separate network namespace.
    """
    if not client.endpoint.socket or not version(client) or client.info().get("Rootless"):
        return ""
    rules = firewall_rules()
    if "-P FORWARD DROP" not in rules or any("podman" in rule and "-j ACCEPT" in rule for rule in rules):
        return ""
    return (
        "podman's internal networks pass no packets here, because the firewall drops forwarded packets (Docker sets "
        f"that policy); use rootless podman or Docker, or run `iptables -I {ACCEPT_RULE}`"
    )


def firewall_rules() -> list[str]:
    """The rules of iptables, if they apply to packets on bridges and this user may read them."""
    program = shutil.which("iptables", path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin")
    try:
        if program is None or BRIDGES_ARE_FILTERED.read_text(encoding="ascii").strip() != "1":
            return []
        return supervisor.run_program([program, "-w", "5", "-S"], 30).stdout.splitlines()
    except OSError, subprocess.SubprocessError:
        return []
