"""Runs one campaign as a user would: `python -m benchmarks.campaign_driver WORK TOPOLOGY SECONDS OUT`."""

from __future__ import annotations

import contextlib
import io
import json
import re
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any
from unittest import mock

from laila.cli.main import main

from .campaign_group import BUGS, RATE
from .driver import say
from .processes import begin_child

# The build of --against may have its campaigns in the lab.
_PACKAGE = "laila.finder" if find_spec("laila.finder") else "laila.lab"
Candidates = import_module(f"{_PACKAGE}.campaign.candidates").Candidates
Campaign = import_module(f"{_PACKAGE}.campaign.search").Campaign
SHRINK_SECONDS = "60"
_NEW_CERTIFICATE = (
    "openssl req -x509 -newkey ed25519 -nodes -keyout key.pem -out certificate.pem -subj /CN=provider "
    "-addext subjectAltName=DNS:provider"
)


def _search_until_found() -> None:
    has_time = Campaign._has_time

    def is_searching(campaign: Campaign, *arguments: Any) -> bool:
        return has_time(campaign, *arguments) and not any(
            failure.attempt.schedule for failure in campaign.failures.unexpected
        )

    mock.patch.object(Campaign, "_has_time", is_searching).start()


def measure(work: str, topology: str, seconds: str, out: str) -> dict[str, Any]:
    """Only the bar of `early-ack` is about shrinking, so the other workloads skip it."""
    shrink = SHRINK_SECONDS if work == "early-ack" else "0"
    if work == RATE:
        # End with the last systematic fault: the cheap ones come first, and would flatter a short run.
        mock.patch.object(Candidates, "random_turns", return_value=iter(())).start()
    elif work in BUGS:
        _search_until_found()
    subprocess.run(_NEW_CERTIFICATE.split(), cwd=out, capture_output=True, check=True)
    with contextlib.redirect_stdout(io.StringIO()) as output:
        main(["lab", "campaign", topology, "--time", seconds, "--shrink", shrink, "--out", out, "--json"])
    result = json.loads(output.getvalue())
    figures = result["summary"]["details"]["campaign"]
    if work == RATE:
        return {f"{work}.faults": 60 * sum(map(len, figures["covered"].values())) / figures["seconds"]}
    if work not in BUGS:
        is_alarm = result["verdict"] == "failed"
        why = {f"failed.{work}": result["sentence"]} if is_alarm else {}
        return {f"{work}.alarms": float(is_alarm), f"{work}.injected": figures["faults"], **why}
    found = [
        one
        for one in figures["failures"]
        if one["schedule"] != "none" and one["found_after"] <= float(seconds)
    ]
    if not found:
        return {f"{work}.found": 0.0, f"failed.{work}": f"{result['sentence']} Points: {figures['points']}"}
    return {
        f"{work}.found": 1.0,
        f"{work}.seconds": min(one["found_after"] for one in found),
        f"{work}.faults": len(re.split("[,+]", found[0]["schedule"])),
    }


if __name__ == "__main__":
    begin_child()
    try:
        say(dict(measure(*sys.argv[1:])))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
