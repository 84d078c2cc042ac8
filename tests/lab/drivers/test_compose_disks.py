"""A power loss strikes every volume of a compose project's nodes, or says why it cannot."""

from __future__ import annotations

import os
import random
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.lab import faults
from laila.lab.drivers.capabilities import Disks
from laila.lab.drivers.compose import disks as compose_disks
from laila.lab.drivers.linux import disks
from laila.lab.faults.base import FaultContext, FaultHadNoEffect, FaultSpec
from laila.lab.faults.turn_runner import run_turn
from tests.support.compose_projects import IMAGE, need_engine, running, write


def table(volumes: dict[str, Any] | None = None, **services: str) -> dict[str, Any]:
    """Each service mounts these volumes, at their names."""
    mounts = {
        service: {"volumes": [{"type": "volume", "source": one, "target": f"/{one}"} for one in text.split()]}
        for service, text in services.items()
    }
    return {"services": mounts, "volumes": volumes or {}}


def test_the_one_volume_that_a_node_does_not_share_is_its_own_disk() -> None:
    plan = compose_disks.plan(table(a="data both", b="both", other="its"), {"a": ("east", "")})
    assert (plan.disks, plan.states, plan.why) == (
        {"data": "east", "both": "volume.both"},
        {"east": "/data"},
        "",
    )


def test_state_chooses_the_own_disk_among_several() -> None:
    two = table(a="data wal")
    assert "set `state`" in compose_disks.plan(two, {"a": ("a", "")}).why
    assert compose_disks.plan(two, {"a": ("a", "/wal")}).disks == {"data": "volume.data", "wal": "a"}
    with pytest.raises(BadConfig, match="a mounts no volume at /else"):
        compose_disks.plan(two, {"a": ("a", "/else")})


def test_a_node_whose_state_is_in_memory_has_no_disk() -> None:
    stateless = table(a="")
    stateless["services"]["a"]["tmpfs"] = ["/run:size=64m"]
    assert "a has no disk of its own" in compose_disks.plan(stateless, {"a": ("a", "/run/state")}).why


def test_only_a_node_that_cannot_write_to_any_disk_is_diskless() -> None:
    project = table(stateless="", reader="data", writer="data", writable_root="", borrower="")
    services = project["services"]
    for name in services.keys() - {"writable_root"}:
        services[name]["read_only"] = True
    services["reader"]["volumes"][0]["read_only"] = True
    services["borrower"]["volumes_from"] = ["writer"]
    plan = compose_disks.plan(project, {name: (name, "") for name in services})
    assert plan.diskless == ["stateless", "reader"]


@pytest.mark.parametrize(
    "volume", [{"external": True}, {"driver": "nfs"}, {"driver_opts": {"type": "tmpfs"}}]
)
def test_a_volume_whose_place_the_file_gives_gets_no_disk(volume: dict[str, Any]) -> None:
    plan = compose_disks.plan(table({"data": volume}, a="data"), {"a": ("a", "")})
    assert (plan.disks, plan.why.partition(":")[0]) == ({}, "a has no disk of its own")


def test_paths_that_an_image_declares_get_volumes_unless_something_is_mounted_there() -> None:
    found = table(a="data")
    found["services"]["a"]["tmpfs"] = ["/run:size=1m"]
    compose_disks.name_volumes(found, "a", ["/data/", "/run", "/logs"], {"run": "1"})
    assert [one["target"] for one in found["services"]["a"]["volumes"]] == ["/data", "/logs"]
    assert found["volumes"] == {"laila-lab-a-1": {"labels": {"run": "1"}}}


SERVICES = f"""
x-asleep: &asleep
  {{image: {IMAGE}, entrypoint: [sleep, "1000"], command: [], user: "0", healthcheck: {{disable: true}},
   network_mode: none}}
services:
  db: {{<<: *asleep, volumes: ["data:/data", /wal, "both:/both", "logs:/logs", "./here:/here", "./here:/ro:ro"]}}
  web: {{<<: *asleep, volumes: ["both:/both:ro"], tmpfs: [/var/lib/laila]}}
  backup: {{<<: *asleep, volumes: ["logs:/logs:ro"]}}
volumes: {{data: , both: , logs: }}
"""


@pytest.mark.container
@pytest.mark.skipif(
    bool(disks.unavailable_reason()) and not os.environ.get("CI"), reason=disks.unavailable_reason()
)
def test_every_volume_loses_power_or_is_named(tmp_path: Path) -> None:
    """`db` has several volumes, `web` writes to none, and `backup` is no node."""
    need_engine()
    (tmp_path / "here").mkdir()
    nodes = 'state_mib = 16\nsystem = "generic"\n[[nodes]]\nname = "db"\n[[nodes]]\nname = "web"\n'
    with running(write(tmp_path, SERVICES, nodes)) as driver:
        context = FaultContext(driver, ("db", "web"), random.Random(1))  # noqa: S311  repeatable on purpose
        for name in context.names:
            driver.start(name)
        assert faults.KINDS["power-loss"].unsupported_reason(driver) == ""
        assert "web has no disk of its own" in faults.KINDS["slow-fsync"].unsupported_reason(driver)
        alone = {one.path: one.why for one in driver.require(Disks).storage(["db"])}
        assert alone["/both"] == "is also mounted by web, whose power stays on"
        with pytest.raises(FaultHadNoEffect, match="no disk can lose power: / of web is the container's own"):
            faults.make(context, FaultSpec.parse("power-loss@web")).inject()

        for place in ("/data", "/wal", "/both"):
            with (driver.require(Disks).host_path("db", place) / "synced").open("wb", buffering=0) as file:
                file.write(b"kept")
                os.fsync(file.fileno())
        with run_turn(context, [FaultSpec.parse("power-loss")], lambda turn: None) as (turn,):
            affected, *spared = turn.proof.split("; not affected: ")
        assert all(f"volume.{name}" in affected for name in ("data", "both", "laila-lab-db-1"))
        assert spared == [
            "/here of db is a path on this machine; mount a named volume instead",
            "/logs of db is also mounted by backup, whose power stays on",
            "/ of web is the container's own file system, and the node has no writable volume",
        ]
        assert context.unaffected_volumes == [f"Not affected by the power loss: {text}" for text in spared]
        assert driver.exec("db", ["cat", "/data/synced", "/wal/synced", "/both/synced"]).stdout == b"kept" * 3
