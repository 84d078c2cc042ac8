"""Tests that run in a guest with systemd, cgroup v2 and swap. test_guest.py starts them."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import laila
from laila.system.runtime.concurrency import wait_until

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module", autouse=True)
def loop_devices() -> None:
    subprocess.run(["modprobe", "loop"], check=True)


def test_the_machine_is_like_those_of_our_users() -> None:
    assert Path("/proc/1/comm").read_text() == "systemd\n"
    assert Path("/sys/fs/cgroup/cgroup.controllers").exists()
    assert len(Path("/proc/swaps").read_text().splitlines()) > 1


@pytest.mark.lab(str(ROOT / "tests/guest/one-node.toml"), driver="process")
@pytest.mark.parametrize("kind", ["oom", "pids", "pause", "kill", "disk-full", "slow-fsync"])
def test_a_node_fault_has_its_effect_and_heals(faults: Any, kind: str) -> None:
    with faults(kind):
        pass


def test_the_unit_lets_a_node_write_to_its_volume() -> None:
    """Everything here is thrown away with the guest. The checkout is mounted where the unit's user can read it."""
    script = f"""
        useradd --system --user-group laila
        mkdir -p /opt/laila/bin /opt/laila/package /opt/laila/libraries /etc/laila /mnt/shared
        chown laila /mnt/shared
        mount --bind {ROOT} /opt/laila/package
        mount --bind {Path(pytest.__file__).parents[1]} /opt/laila/libraries
        cat >/opt/laila/bin/laila <<'END'
#!/bin/sh
PYTHONPATH=/opt/laila/package:/opt/laila/libraries exec {Path(sys.executable).resolve()} -m laila.cli.main "$@"
END
        chmod 755 /opt/laila/bin/laila
        echo {laila.new_secret()} | install -o laila -m 400 /dev/stdin /etc/laila/secret
        cat >/etc/laila/node.toml <<'END'
name = "node1"
listen = "127.0.0.1:7400"
status = "127.0.0.1:7480"
secret_file = "/etc/laila/secret"
state_dir = "/var/lib/laila"
volumes = ["/mnt/shared"]
END
    """
    subprocess.run(["sh", "-ec", script], check=True)
    shutil.copy(ROOT / "docs/operate/laila.service", "/etc/systemd/system")
    subprocess.run(["sh", "-ec", "systemctl daemon-reload; systemctl start laila"], check=True)
    command = "/opt/laila/bin/laila"
    healthy = wait_until(
        lambda: not subprocess.run([command, "health"], check=False).returncode, 120, interval=2
    )
    assert healthy, subprocess.run(
        ["journalctl", "-u", "laila"], capture_output=True, text=True, check=False
    ).stdout
    check = [command, "volume", "check", "/mnt/shared", "--time", "2", "--with", "127.0.0.1:7400"]
    done = subprocess.run(
        [*check, "--secret-file", "/etc/laila/secret"], capture_output=True, text=True, check=False
    )
    assert done.stdout.startswith("SAFE"), done.stdout + done.stderr
    subprocess.run(["systemctl", "stop", "laila"], check=True)
