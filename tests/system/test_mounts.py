"""Which mount a path lies on, from samples of mountinfo and from the real one."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import asdict
from pathlib import Path

import pytest

from laila.errors import BadValue, StorageError
from laila.system.files import mounts as mount
from laila.system.files.mounts import Mount, mount_of, parse
from laila.system.tables import build
from tests.system.mount_samples import SAMPLES

NFS = (
    "97 27 0:52 / /mnt/a\\040b rw,relatime shared:3 - nfs4 srv:/ex\\134port "
    "rw,vers=4.2,rsize=1048576,local_lock=none,hard,lookupcache=none,addr=10.0.0.1"
)
TABLE = f"""\
27 1 254:0 / / rw,relatime - ext4 /dev/vda rw,discard
28 27 254:0 /srv/data /mnt/bind ro,relatime shared:1 master:2 - ext4 /dev/vda rw,discard
{NFS}
98 97 0:60 / /mnt/a\\040b/inner rw,nolock - nfs srv:/other rw,vers=3,nolock,local_lock=all
99 27 0:61 / /mnt/tab\\011newline\\012hash\\043 rw - tmpfs tmp\\040fs rw,size=4k
100 27 0:62 / /mnt/over rw - tmpfs lower rw
101 27 0:63 / /mnt/over rw - cifs //srv/share rw,vers=3.1.1,cache=strict,nobrl,username=someone
not a line of it
102 27 0:64 broken
103 27 0:65 / /mnt/bare rw - fuse.s3fs s3fs
"""


def test_lines_are_read_with_their_escapes() -> None:
    """Space, tab, newline, backslash and hash are octal there; only options that matter are kept."""
    found = parse(TABLE)
    assert sorted(found) == [27, 28, 97, 98, 99, 100, 101, 103]
    options = ("local_lock=none", "lookupcache=none", "vers=4.2")
    assert found[97] == Mount("nfs4", "srv:/ex\\port", options, "0:52", "/", "/mnt/a b")
    assert found[99].point == "/mnt/tab\tnewline\nhash#"
    assert found[99].source == "tmp fs"
    assert found[98].options == ("local_lock=all", "nolock", "vers=3")
    assert found[101].options == ("cache=strict", "nobrl", "vers=3.1.1"), "and no user's name"
    assert found[103] == Mount("fuse.s3fs", "s3fs", (), "0:65", "/", "/mnt/bare")


def test_file_systems_are_recognized_as_the_kernel_shows_them() -> None:
    for name, shown in SAMPLES.items():
        assert parse(f"1 0 0:1 / /mnt rw - {shown} rw")[1].fstype == name
    assert mount.NETWORK.issubset(SAMPLES)


@pytest.mark.parametrize(
    "shown", ["loose", "fscache", "cache=loose", "cache=f", "cache=0x8f", "cache=5", "mmap"]
)
def test_the_loose_cache_of_9p_is_recognized_in_each_spelling(shown: str) -> None:
    options = parse(f"1 0 0:1 / /mnt rw - 9p tag rw,{shown}")[1].options
    assert ("cache=loose" in options) == (shown not in ("cache=5", "mmap"))


def test_a_bind_mount_is_the_same_volume() -> None:
    """The place of a mount does not matter, nor that it is read-only there."""
    found = parse(TABLE)
    assert found[28].root == "/srv/data"
    assert found[28].identity == found[27].identity


def test_the_device_tells_local_file_systems_only() -> None:
    """Device numbers of network volumes are chosen anew by every machine and at every mount."""
    found = parse(TABLE)
    again = parse(
        NFS.replace("0:52", "0:99").replace("/mnt/a", "/srv").replace("addr=10.0.0.1", "addr=10.0.0.2")
    )
    assert again[97].identity == found[97].identity
    assert parse(TABLE.replace("0:62", "0:99"))[100].identity != found[100].identity
    assert parse(NFS.replace("local_lock=none", "local_lock=flock"))[97].identity != found[97].identity


def test_the_longest_prefix_is_the_mount_and_the_last_of_equals() -> None:
    found = parse(TABLE)
    for path, number in {
        "/": 27, "/mnt": 27, "/mnt/bind/x": 28, "/mnt/a b": 97, "/mnt/a b/innermost": 97, "/mnt/a b/inner/x": 98,
        "/mnt/over": 101, "/mnt/overlook": 27,
    }.items():  # fmt: skip
        assert mount._by_prefix(found, path) == found[number], path


def test_kinds_that_one_kernel_has_to_itself() -> None:
    found = parse(TABLE)
    assert {number for number, each in found.items() if each.one_kernel} == {27, 28, 99, 100}


def test_the_real_table_agrees_with_the_kernel() -> None:
    """The mount of a path has the device that the kernel gives its files."""
    for path in (Path("/"), Path("/proc"), Path("/dev/shm"), Path("/proc/self/fd")):  # noqa: S108  a mount of its own
        device = path.stat().st_dev
        assert mount_of(path).device == f"{os.major(device)}:{os.minor(device)}"
        assert path.is_relative_to(mount_of(path).point)


def test_a_path_that_is_not_there_lies_where_its_parent_does(tmp_path: Path) -> None:
    assert mount_of(tmp_path / "a" / "b") == mount_of(tmp_path)


def test_symbolic_links_are_followed(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("/proc")
    assert mount_of(tmp_path / "link").fstype == "proc"


def test_without_proc_it_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mount, "MOUNTINFO", tmp_path / "none")
    with pytest.raises(StorageError, match="/proc is needed"):
        mount_of(tmp_path)


def test_it_survives_json() -> None:
    for each in parse(TABLE).values():
        assert build(Mount, json.loads(json.dumps(asdict(each))), "it", defaults=False) == each


@pytest.mark.parametrize("value", [None, [], {}, {"options": []}, {"options": [1], "fstype": ""}])
def test_what_describes_no_mount_is_refused(value: object) -> None:
    with pytest.raises(BadValue, match="Mount"):
        build(Mount, value, "it", defaults=False)


@pytest.mark.real
def test_a_client_that_can_be_seen_tells_its_caches(tmp_path: Path) -> None:
    """GlusterFS and sshfs keep their cache options from the kernel; their command lines have them."""
    pause = "import sys; print(flush=True); sys.stdin.read()"
    argv = [
        "--attribute-timeout=0",
        "--volfile-server=n1",
        "-o",
        "dir_cache=no,allow_other",
        "--enable-lock-forwarding",
        str(tmp_path),
    ]
    process = subprocess.Popen(
        [sys.executable, "-c", pause, *argv], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        process.stdout.readline()
        assert mount._client_options(str(tmp_path)) == {
            "attribute-timeout=0",
            "dir_cache=no",
            "enable-lock-forwarding",
        }
    finally:
        process.communicate()
    assert mount._client_options(str(tmp_path)) == set()


def test_a_glusterfs_mount_tells_its_caches_as_they_are_now(tmp_path: Path) -> None:
    """`gluster volume set` and `volume reset` change them while it is mounted, so a verdict from before ends."""
    where = Mount("fuse.glusterfs", "node1:shared", (), "0:60", point=str(tmp_path))
    assert mount._translators(where) == set()
    graph = tmp_path / ".meta" / "graphs" / "active"
    for name in ("shared", "shared-client-0", "shared-dht", "shared-quick-read", "shared-md-cache"):
        (graph / name).mkdir(parents=True)
    assert mount._translators(where) == {"performance.quick-read", "performance.md-cache"}
    assert mount._translators(Mount("fuse.sshfs", "x:", (), "0:61", point=str(tmp_path))) == set()


MOUNTS = """
import os, shutil, subprocess, sys
from pathlib import Path
from laila.system.files.mounts import mount_of
from laila.locks.volumecheck.probe_directory import keep
from laila.system.files.volume_verdict import VolumeVerdict, assess, find_verdict
place = Path(sys.argv[1])
def sh(*words): subprocess.run(words, check=True)
def verdict_of(path): return (lambda v: None if v is None else v.answer)(find_verdict(path)[0])
outer, inner = place / "outer", place / "outer" / "in ner"
outer.mkdir()
sh("mount", "-t", "tmpfs", "first", str(outer))
inner.mkdir()
keep(outer, VolumeVerdict("SAFE", "as tried", (), mount_of(outer), mounts=(mount_of(outer),)))
print(verdict_of(outer), verdict_of(inner))
sh("mount", "-t", "tmpfs", "second", str(inner))
print(mount_of(inner).source, verdict_of(inner))
shutil.copytree(outer / ".laila", inner / ".laila")
print(verdict_of(inner), assess(inner).answer)
bound = place / "bound"
bound.mkdir()
sh("mount", "--bind", str(outer), str(bound))
sh("mount", "-o", "remount,bind,ro", str(bound))
print(verdict_of(bound), mount_of(bound).source)
shutil.copytree(outer / ".laila", place / "kept")
sh("mount", "-t", "tmpfs", "third", str(outer))
shutil.copytree(place / "kept", outer / ".laila")
print(mount_of(outer).source, verdict_of(outer), verdict_of(bound))
"""


@pytest.mark.real
def test_a_safe_verdict_holds_for_its_mount_only(tmp_path: Path) -> None:
    """Real mounts: below it on the same one, not on one nested in it or laid over it, again through a bind mount."""
    if os.geteuid() != 0 or subprocess.run(["unshare", "-m", "true"], capture_output=True).returncode != 0:
        if os.environ.get("CI"):
            pytest.fail("this test must run in CI: it needs root and mount namespaces")
        pytest.skip("needs root and mount namespaces")
    done = subprocess.run(
        ["unshare", "-m", sys.executable, "-c", MOUNTS, str(tmp_path)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stderr == ""
    assert done.stdout.splitlines() == [
        "SAFE SAFE",
        "second None",
        "None SAFE",
        "SAFE first",
        "third None SAFE",
    ]


@pytest.mark.real
@pytest.mark.parametrize("argument", ["{}", "{}/", "shared"])
def test_a_mount_point_may_be_written_in_several_ways(tmp_path: Path, argument: str) -> None:
    point = tmp_path / "shared"
    point.mkdir()
    argv = [
        "--enable-lock-forwarding",
        "-o",
        "kernel_cache,attr_timeout=0",
        "/srv/data",
        argument.format(point),
    ]
    pause = "import sys; print(flush=True); sys.stdin.read()"
    process = subprocess.Popen(
        [sys.executable, "-c", pause, *argv], stdin=subprocess.PIPE, stdout=subprocess.PIPE, cwd=tmp_path
    )
    try:
        assert process.stdout is not None
        process.stdout.readline()
        assert mount._client_options(str(point)) == {
            "enable-lock-forwarding",
            "kernel_cache",
            "attr_timeout=0",
        }
    finally:
        process.communicate()
