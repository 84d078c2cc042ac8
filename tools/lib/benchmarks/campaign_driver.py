"""Runs one campaign or check: `python -m benchmarks.campaign_driver CONTENDER WORK TOPOLOGY SECONDS OUT`."""

from __future__ import annotations

import json
import re
import sys
import time
from pathlib import Path
from typing import Any
from urllib.parse import quote
from urllib.request import Request, urlopen

from laila.testing import Lab, fail, ok

from . import works
from .campaign_group import BUGS, RATE
from .driver import say
from .processes import begin_child
from .works import Numbers

STANDARD_FAULTS = "pause@db,kill@worker,isolate@cache,one-way@worker,latency@api,reset@db"
"""The faults of the standard check, on nodes whose links are in use."""
SHRINK_SECONDS = 60


def campaign(work: str, topology: str, seconds: float, out: str) -> dict[str, Any]:
    """Only the bar of `early-ack` is about shrinking, so the other workloads skip it."""
    began = time.monotonic()
    with Lab.start(topology, out=out, for_campaign=True) as lab:
        startup = time.monotonic() - began
        result = lab.campaign(time=seconds, shrink=SHRINK_SECONDS if work == "early-ack" else 0)
    figures = result.result.summary.details["campaign"]
    if work == RATE:
        works.check(result.ok, result.error)
        return {f"{work}.faults": 60 * figures["faults"] / figures["seconds"]}
    if work not in BUGS:
        why = {} if result.ok else {f"failed.{work}": result.result.sentence}
        return {f"{work}.alarms": float(not result.ok), f"{work}.injected": figures["faults"], **why}
    failure, took = figures.get("failure"), startup + figures["seconds"]
    if not result.judgements or failure["schedule"] == "none" or took > seconds:
        return {
            f"{work}.found": 0.0,
            f"failed.{work}": f"after {took:.0f} s: {result.result.sentence} Points: {figures['points']}",
        }
    faults = len(re.split("[,+]", failure["schedule"]))
    return {f"{work}.found": 1.0, f"{work}.seconds": took, f"{work}.faults": faults}


class Orders:
    """The shop's orders as a set, which needs nothing that an older build lacks."""

    def __init__(self, node: Any) -> None:
        self._api = node.lab.nodes["api"]

    def invoke(self, op: Any) -> Any:
        if op.op == "remove":
            return fail("orders cannot be removed")
        path = "/".join(quote(part, safe="") for part in (op.key, op.value) if part)
        url = f"http://{self._api.address(8000)}/orders/{path}"
        method = "POST" if op.op == "add" else "GET"
        with urlopen(Request(url, method=method), timeout=2) as response:
            return ok(json.load(response))


def check(topology: str, seconds: float, out: str, duration: float | None) -> Numbers:
    """Count the faults from the first injection to the last healing. Older builds reject the shop's own topology."""
    plain = Path(out, "shop.toml")
    plain.write_text(f"compose = {json.dumps(str(Path(topology).with_name('compose.yaml')))}\n")
    with Lab.start(str(plain), out=out) as lab:
        options = {"faults": STANDARD_FAULTS, "time": seconds / 2, "duration": duration}
        faults = lab.run("set:pause=0.2", client=Orders, **options).check().faults
    return {f"{RATE}.faults": 60 * len(faults) / (faults[-1]["healed"] - faults[0]["from"])}


def measure(contender: str, work: str, topology: str, seconds: str, out: str) -> dict[str, Any]:
    if contender != "laila":
        return check(topology, float(seconds), out, 0.1)
    if hasattr(Lab, "campaign"):
        return campaign(work, topology, float(seconds), out)
    return check(topology, float(seconds), out, None) if work == RATE else {}


if __name__ == "__main__":
    begin_child()
    try:
        say(dict(measure(*sys.argv[1:])))
    except Exception as error:  # any failure is reported
        say({"error": f"{type(error).__name__}: {error}"})
