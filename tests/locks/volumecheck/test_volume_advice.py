"""What is said about an unsafe volume: the likely culprit and what to use instead."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila.locks.volumecheck import check
from laila.locks.volumecheck.check import alternative, dead_machine_note, likely_cause
from laila.system.files.mounts import Mount, mount_of
from laila.system.files.volume_verdict import BAD, Evidence, VolumeVerdict
from tests.system.mount_samples import SAMPLES

LOCAL = Mount("ext4", "/dev/vda", (), "254:0")
LOCKS = [
    ("fuse.s3fs", (), "s3fs keeps files in an object store, which has no locks"),
    ("fuse.sshfs", (), "sshfs keeps locks on each machine"),
    ("fuse", (), "--enable-lock-forwarding"),
    ("gpfs", (), "GPFS keeps flock on each machine"),
    ("nfs4", ("local_lock=none", "vers=4.2"), ""),
    ("ext4", (), ""),
]
CACHES = [
    ("nfs4", (), "noac,lookupcache=none"),
    ("nfs", ("fsc",), "mounted with fsc, which serves stale bytes"),
    ("cifs", ("cache=strict",), "mount with nolease"),
    ("fuse.glusterfs", (), "attribute-timeout=0"),
    ("fuse.sshfs", (), "dir_cache=no"),
    ("fuse.mergerfs", (), "cache.files=off"),
    ("overlay", (), "nothing is mounted there"),
    ("ext4", (), ""),
]


@pytest.mark.parametrize(("fstype", "options", "expected_text"), LOCKS)
def test_what_may_keep_locks_from_others(fstype: str, options: tuple[str, ...], expected_text: str) -> None:
    """Of several mounts the one with a known fault is named."""
    found = likely_cause([LOCAL, Mount(fstype, "x", options, "0:1")], locks=True)
    assert expected_text in found
    assert bool(found) == bool(expected_text)


@pytest.mark.parametrize(("fstype", "options", "expected_text"), CACHES)
def test_what_may_serve_stale_bytes(fstype: str, options: tuple[str, ...], expected_text: str) -> None:
    found = likely_cause([LOCAL, Mount(fstype, "x", options, "0:1")], locks=False)
    assert expected_text in found
    assert bool(found) == bool(expected_text)


def test_a_lock_service_is_no_help_against_stale_reads() -> None:
    """It is named where it helps, and where it does not, that is said."""
    assert "use redis, etcd or postgresql locks" in alternative(stale=False)
    assert "no lock service helps" in alternative(stale=True)


def test_what_no_check_can_try_is_said() -> None:
    """How long the locks of a machine that died are kept."""
    assert "SESSION_SUSTAIN_TIME = 60" in dead_machine_note([LOCAL, Mount("fuse.mfs", "x", (), "0:1")])
    assert dead_machine_note([LOCAL]) == ""


def test_lost_counts_under_locks_that_exclude_are_stale_reads(tmp_path: Path) -> None:
    def stale(*checks: str) -> bool:
        evidence = tuple(Evidence(check, BAD, "seen") for check in checks)
        return VolumeVerdict("UNSAFE", "", evidence, mount_of(tmp_path)).stale

    assert stale("flock counter")
    assert not stale("flock", "flock counter")
    assert stale("flock", "flock counter", "fcntl counter")


def test_advice_is_only_for_types_that_a_mount_can_have() -> None:
    assert {*check._NO_LOCKS, *check._CACHES, *check._DEAD_MACHINES} <= set(SAMPLES)
