"""Secrets, backups and restored data are readable by their owner alone."""

import contextlib
import os
import stat
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

import laila
from laila.cli.main import main
from laila.errors import BadConfig
from laila.node.pools import PoolConfig, address_of
from laila.system.display.progress import is_turned_off
from laila.system.files import mounts
from laila.trust.keyring import cluster_keyring
from laila.trust.secret import new_secret, require_private
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

CREATE = ["backup", "create", "-", "--store", "store"]


@pytest.fixture(autouse=True)
def store(tmp_path, monkeypatch):
    """A store and its secret in a folder that others can read, under the usual umask."""
    monkeypatch.chdir(tmp_path)
    tmp_path.chmod(0o755)
    Path("secret").write_text(new_secret())
    Path("secret").chmod(0o600)
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "secret"))
    umask = os.umask(0o022)
    with laila.SharedArtifactStore("store") as artifacts:
        artifacts.create("plan", "confidential")
    yield
    os.umask(umask)


@pytest.fixture
def open_file(monkeypatch):
    """A secret that every user can reach and read."""
    monkeypatch.setattr(mounts, "mount_of", lambda _: mounts.Mount("ext4", "/dev/a", (), "8:1", "/", "/"))
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # tmp_path is below a private folder
        Path(folder).chmod(0o755)
        file = Path(folder, "secret")
        file.write_text(new_secret())
        yield file


def mode(path):
    return stat.S_IMODE(Path(path).stat().st_mode)


def redirected(argv, name):
    with Path(name).open("w") as file, contextlib.redirect_stdout(file):
        return main(argv)


@pytest.mark.parametrize(
    "argv",
    [["secret", "new"], ["secret", "new", "--json"], ["secret", "credential", "read"], CREATE],
    ids=" ".join,
)
def test_redirected_output_is_private(argv):
    assert redirected(argv, "output") == 0
    assert mode("output") == 0o600
    assert Path("output").stat().st_size > 40


@pytest.mark.parametrize("argv", [["secret", "new"], CREATE], ids=" ".join)
def test_nothing_is_written_to_a_file_that_stays_readable(argv, monkeypatch, capsys):
    monkeypatch.setattr(os, "fchmod", lambda *_: None)  # as on a file system without modes
    assert redirected(argv, "output") == 2
    assert "umask 077" in capsys.readouterr().err
    assert Path("output").read_bytes() == b""


@pytest.mark.parametrize(
    ("target", "modes"),
    [
        ("new/deep", {"new/deep": 0o700}),
        ("empty", {"empty": 0o700}),
        ("filesystem:disk", {"disk": 0o700}),
        ("filesystem:new", {"new": 0o700}),
        ("sqlite:new.sqlite", {"new.sqlite": 0o600}),
        ("sqlite:new.sqlite?application=shop", {"new.sqlite": 0o600}),
        ("replicas:new", {"new": 0o700}),
        ("a,b,c", dict.fromkeys("abc", 0o700)),
        ("volume/new", {"volume/new": 0o770}),
        ("store", {"store": 0o755}),
    ],
)
def test_a_restore_closes_what_it_creates(target, modes):
    Path("empty").mkdir()
    Path("disk/lost+found").mkdir(parents=True)
    Path("volume").mkdir()
    Path("volume").chmod(0o775)
    redirected(CREATE, "backup")
    assert main(["backup", "restore", "backup", "--store", target]) == 0
    assert {name: mode(name) for name in modes} == modes


@pytest.mark.real
def test_a_node_closes_the_pools_and_replicas_that_it_creates(tmp_path):
    Path("given").mkdir()
    Path("nodes").mkdir()
    pools = f"f=filesystem:{tmp_path}/new,q=sqlite:{tmp_path}/new.sqlite,g=filesystem:{tmp_path}/given"
    with closing(Nodes(tmp_path / "nodes")) as nodes:
        nodes.node("n1", "--pools", pools, "--replicas", f"store={tmp_path}/replica").start()
        wait_until(lambda: Path("replica").exists() and mode("replica") == 0o700, "a private replica")
    assert [mode(name) for name in ("new", "new.sqlite", "given")] == [0o700, 0o600, 0o755]


@pytest.mark.parametrize("flag", ["--secret-file", "--also-accept"])
def test_a_node_refuses_a_secret_that_every_user_can_read(open_file, flag, capsys):
    argv = ["node", "--check", flag, str(open_file)]
    assert main(argv) == 2
    assert f"chmod 600 {open_file}" in capsys.readouterr().err
    open_file.chmod(0o640)
    assert main(argv) == 0


def test_a_pool_refuses_an_address_that_every_user_can_read(open_file):
    open_file.write_text("redis://:abc@127.0.0.1:1/0")
    with pytest.raises(BadConfig, match="every user of this machine"):
        address_of(PoolConfig("a", "redis", url_file=open_file))


@pytest.mark.parametrize("protection", ["folder", "mount", "kubelet"])
def test_a_readable_secret_may_be_protected_from_outside(open_file, protection, monkeypatch):
    with pytest.raises(BadConfig):
        require_private(open_file)
    if protection == "folder":
        open_file.parent.chmod(0o700)
    elif protection == "mount":
        mount = mounts.Mount("ext4", "/dev/a", (), "8:1", "/home/me/private/secret", str(open_file))
        monkeypatch.setattr(mounts, "mount_of", lambda _: mount)
    else:
        version = open_file.with_name("..2026_01_01_00_00_00.1")
        version.mkdir()
        open_file.symlink_to(open_file.rename(version / "secret"))
    require_private(open_file)


@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf\r\n"])
def test_an_empty_secret_file_is_not_ignored(content):
    Path("secret").write_bytes(content)
    with pytest.raises(BadConfig, match="is empty"):
        cluster_keyring()


def test_a_misspelled_secret_file_of_a_container_is_not_ignored(monkeypatch):
    monkeypatch.setenv("LAILA_SECRET_FILE", "/run/secrets/laila_secrte")
    with pytest.raises(BadConfig, match="laila_secrte cannot be read"):
        cluster_keyring()


def test_further_secrets_without_a_first_one_are_not_ignored(monkeypatch):
    monkeypatch.delenv("LAILA_SECRET_FILE")
    monkeypatch.setenv("LAILA_ALSO_ACCEPT", "secret")
    with pytest.raises(BadConfig, match="set LAILA_SECRET_FILE too"):
        cluster_keyring()


def test_no_value_of_the_progress_variable_is_ignored(monkeypatch):
    monkeypatch.setenv("LAILA_PROGRESS", "False")
    assert is_turned_off()
    monkeypatch.setenv("LAILA_PROGRESS", "1")
    assert not is_turned_off()
