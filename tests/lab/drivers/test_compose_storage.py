"""What a checked compose project mounts instead of its real storage, and what is recorded about that."""

from __future__ import annotations

import json
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from laila.lab.drivers.compose import storage
from laila.lab.drivers.compose.file import Table, normalized
from laila.lab.drivers.compose.storage import ProjectStorage
from laila.lab.drivers.deployment import Storage
from laila.lab.report.result import RunResult, RunVerdict
from laila.lab.run.lab import LabController
from laila.lab.run.plan import Plan, RunOptions, plan_check
from laila.promises.topologies import load
from laila.system.files.mounts import Mount
from laila.system.files.volume_verdict import UNKNOWN
from tests.support.compose_projects import IMAGE, need_engine, write
from tests.support.lab_home import lab_home  # noqa: F401  an autouse fixture

pytestmark = pytest.mark.linux


def examined(mount: Table, volume: Table | None = None, real: Table | None = None) -> ProjectStorage:
    table = normalized(
        {"services": {"db": {"volumes": [{"target": "/data", **mount}]}}, "volumes": {"data": volume}}
    )
    project = ProjectStorage(table, lambda name: real, is_local=True)
    project.examine()
    return project


def of_volume(volume: Table | None, real: Table | None = None, **more: Any) -> ProjectStorage:
    return examined({"type": "volume", "source": "data", **more}, volume, real)


def nfs(options: str) -> Table:
    return {"driver_opts": {"type": "nfs", "device": ":/export", "o": f"addr=files,{options}"}}


def mount_in(project: ProjectStorage) -> Table:
    return project.table["services"]["db"]["volumes"][0]


@pytest.mark.parametrize(
    ("options", "is_unsafe"),
    [
        ("nfsvers=4.2", False),
        ("nfsvers=3,nolock", True),
        ("nfsvers=4.2,nolock", False),
        ("vers=4,nocto", True),
    ],
)
def test_the_options_of_a_network_volume_are_judged(options: str, is_unsafe: bool, tmp_path: Path) -> None:
    project = of_volume(nfs(options))
    real = project.storage["db"]["/data"]
    assert real.stand_in_for == "the nfs volume data"
    assert bool(real.unsafe) == is_unsafe
    project.replace_outside(tmp_path)
    assert Path(mount_in(project)["source"]).is_relative_to(tmp_path)
    assert project.table["volumes"] == {"data": {}}


def test_an_external_volume_is_judged_by_what_the_engine_says() -> None:
    real = {"Driver": "local", "Options": nfs("nolock")["driver_opts"]}
    assert "nolock" in of_volume({"external": True}, real).storage["db"]["/data"].unsafe
    assert of_volume({"external": True}).storage["db"]["/data"].stand_in_for == "the external volume data"


def test_a_local_external_volume_keeps_its_files_and_is_never_mounted(tmp_path: Path) -> None:
    real = {"Driver": "local", "Options": None, "Mountpoint": str(tmp_path)}
    empty = of_volume({"external": True}, real)
    assert (mount_in(empty)["type"], empty.table["volumes"]["data"]) == ("volume", {})
    (tmp_path / "file").touch()
    used = of_volume({"external": True}, real)
    assert (mount_in(used)["type"], mount_in(used)["source"]) == (
        "bind",
        str(tmp_path),
    )  # which gets an overlay
    assert not used.outside


def test_storage_that_no_service_writes_to_stays_real() -> None:
    project = of_volume(nfs("nolock"), read_only=True)
    assert (project.outside, project.table["volumes"]["data"]) == ([], nfs("nolock"))


def test_allowed_storage_stays_real_and_is_no_stand_in() -> None:
    project = of_volume(nfs("nfsvers=4.2"))
    assert project.keep_outside() == {"data"}
    assert (project.storage["db"]["/data"], project.table["volumes"]["data"]) == (
        Storage(),
        nfs("nfsvers=4.2"),
    )


def test_a_directory_on_a_network_file_system_is_outside(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(storage, "mount_of", lambda path: Mount("fuse.sshfs", "files:/", (), "0:1"))
    monkeypatch.setattr(storage, "assess", lambda path: SimpleNamespace(answer=UNKNOWN))
    project = examined({"type": "bind", "source": str(tmp_path)})
    assert project.storage["db"]["/data"] == Storage(stand_in_for=f"the directory {tmp_path} on fuse.sshfs")


def test_a_directory_on_a_read_only_mount_stays_read_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=os.ST_RDONLY))
    assert mount_in(examined({"type": "bind", "source": str(tmp_path)}))["read_only"]


def test_mounts_below_a_directory_are_examined_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "disk").mkdir()
    monkeypatch.setattr(
        storage, "parse", lambda text: {1: Mount("ext4", "/dev/b", (), "8:2", point=f"{tmp_path}/disk")}
    )
    project = examined({"type": "bind", "source": str(tmp_path)})
    assert project.storage["db"]["/data/disk"].directory == f"{tmp_path}/disk"


def test_a_stand_in_has_the_directories_that_variables_name(tmp_path: Path) -> None:
    project = of_volume(nfs("nfsvers=4.2"))
    project.table["services"]["db"]["environment"]["VOLUMES"] = "/data/team,/elsewhere"
    project.replace_outside(tmp_path)
    assert [path.name for path in Path(mount_in(project)["source"]).iterdir()] == ["team"]


def check_a_writer(folder: Path, source: str, volumes: Table) -> RunResult:
    """Check a system that is not laila, whose node writes a file to `source` before it becomes healthy."""
    need_engine()
    service = {
        "image": IMAGE,
        "user": "0",
        "entrypoint": ["sh", "-c", "test -e /data/real && touch /data/written && exec sleep 600"],
        "healthcheck": {"test": ["CMD", "test", "-e", "/data/written"], "interval": "1s"},
        "volumes": [f"{source}:/data"],
    }
    file = write(folder, json.dumps({"services": {"db": service}, "volumes": volumes}))
    topology, plan = plan_check(load(str(file)), Plan(trial=False))
    with LabController(topology, RunOptions(directory=folder / "runs")) as lab:
        return lab.run(plan, last=True)


@pytest.mark.container
@pytest.mark.disk
def test_the_check_of_any_system_spares_its_storage(tmp_path: Path) -> None:
    folder = tmp_path / "a$b"  # compose prints the dollar sign twice
    (folder / "data").mkdir(parents=True)
    (folder / "data/real").touch()
    assert check_a_writer(folder, "./data", {}).verdict is RunVerdict.OK
    assert [path.name for path in (folder / "data").iterdir()] == ["real"]
    refused = check_a_writer(tmp_path, "data", {"data": nfs("nfsvers=4.2")})
    assert "outlives the lab: the nfs volume" in refused.sentence
