"""Real NFS and SMB servers, cgroup v2 and systemd, under kernels that tools/guest boots."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
KERNELS = {"stable": (), "newest": ("--newest",)}
IN_TURN = {kernel: pytest.mark.xdist_group(f"guest {kernel}") for kernel in KERNELS}
"""Each guest takes a whole processor. With seven at once, their clients missed every deadline."""
pytestmark = [pytest.mark.real, pytest.mark.linux, pytest.mark.long]


def run(directory: Path, *argv: str | Path, **environment: str) -> str:
    """Run a tool that needs a guest, and return its output. In CI on Debian there must be one."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
    done = subprocess.run(
        argv,
        cwd=directory,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if done.returncode == 3 and not (
        os.environ.get("CI") and platform.freedesktop_os_release()["ID"] == "debian"
    ):
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stdout[-6000:]
    return done.stdout


def in_guest(directory: Path, volume: str, options: tuple[str, ...], *arguments: str | Path) -> str:
    run(directory, ROOT / "tools/lib/debian-packages", "install", volume)
    return run(directory, ROOT / "tools/guest", *options, sys.executable, *arguments)


def pytest_in_guest(
    directory: Path, volume: str, options: tuple[str, ...], file: str, *arguments: str
) -> str:
    options_of_pytest = "-q", "--tb=short", "--noconftest", "--disable-plugin-autoload", "-pno:cacheprovider"
    return in_guest(
        directory,
        volume,
        options,
        "-m",
        "pytest",
        *options_of_pytest,
        ROOT / "tests/guest" / file,
        *arguments,
    )


@IN_TURN["stable"]
@pytest.mark.disk
def test_a_late_rename_on_nfs_is_refused(tmp_path: Path) -> None:
    output = in_guest(tmp_path, "nfs", KERNELS["stable"], "-m", "tests.guest.late_rename")
    assert "4 late writes changed nothing (4 LockLost)" in output


@IN_TURN["stable"]
@pytest.mark.disk
def test_names_on_nfs_are_current(tmp_path: Path) -> None:
    selection = "names_are_current_after_revalidation and [nfs]"
    pytest_in_guest(tmp_path, "nfs", KERNELS["stable"], "on_file_servers.py", "-k", selection)


@pytest.mark.thorough
@pytest.mark.disk
@pytest.mark.parametrize("kernel", [pytest.param(kernel, marks=IN_TURN[kernel]) for kernel in KERNELS])
@pytest.mark.parametrize("volume", ["nfs", "nfs3", "smb", "ganesha"])
class TestEveryServer:
    def test_the_lab_passes(self, tmp_path: Path, volume: str, kernel: str) -> None:
        run(tmp_path, ROOT / "tools/guest", "--build", *KERNELS[kernel])
        assert "\nOK: " in run(
            tmp_path, ROOT / "tools/lab", "shared-volume", "--volume", volume, LAILA_GUEST=kernel
        )

    def test_locks_pools_agents_replicas_and_nodes(self, tmp_path: Path, volume: str, kernel: str) -> None:
        pytest_in_guest(tmp_path, volume, KERNELS[kernel], "on_file_servers.py", "-k", f"[{volume}]")


@IN_TURN["newest"]
@pytest.mark.thorough
@pytest.mark.disk
def test_node_faults_and_the_unit_under_systemd(tmp_path: Path) -> None:
    pytest_in_guest(tmp_path, "systemd", ("--newest", "--systemd"), "under_systemd.py")
