"""Every block of docs/operate/ssh.md, on hosts with sshd and systemd, and also with steps that fail."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from laila.system.files.shipped import FOLDERS
from laila.trust.secret import read_secrets
from tests.support import pages
from tests.support.ssh_machines import Machine, appended, machines

pytestmark = pytest.mark.real
NAMES = [f"node{number}" for number in range(1, 6)]
CLIENT = """
import itertools, os, pathlib
from laila import ReplicatedStore
from laila.artifacts import create_maif
from laila.trust.identity import Identity
places = [f"laila://node{number}:7400/store" for number in (1, 2, 3)]
store = ReplicatedStore(places, secret=pathlib.Path("/etc/laila/secret"), identity=Identity.ephemeral())
artifact = create_maif("writer")
artifact.add_text("kept")
"""
WRITER = """
import select, sys
print(flush=True)
for count in itertools.count(1):
    store.save(f"during-{os.getpid()}-{count}", artifact.copy())
    if select.select([sys.stdin], [], [], 0.5)[0]:
        break
for number in range(count):
    store.load(f"during-{os.getpid()}-{number + 1}")
"""


def blocks(section: str) -> list[str]:
    return [block.text for block in pages.blocks("docs/operate/ssh.md") if block.section == section]


class Operator:
    """A bash session without `set -e`, like one into which blocks are pasted. `ssh` is the script of that command."""

    def __init__(self, folder: Path, ssh: str) -> None:
        self.folder = folder
        (folder / "session").touch()
        (folder / "ssh").write_text(f"#!/bin/bash\n{ssh}\n")
        (folder / "ssh").chmod(0o700)
        for name in (".venv", "docs"):
            (folder / name).symlink_to(pages.ROOT / name)
        self.run("\n".join([*blocks("What you need"), blocks("First start")[0]]))

    def run(self, script: str, *, fails: bool = False) -> str:
        save = "{ declare -f; declare -p HOSTS PYTHON_THERE release; } >session 2>/dev/null"
        done = subprocess.run(
            ["bash", "-c", f"source ./session\n{script}\ncode=$?; {save}; exit $code"],
            cwd=self.folder,
            env=os.environ
            | {"PATH": f"{self.folder}:{os.environ['PATH']}", "XDG_STATE_HOME": str(self.folder)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=1200,
        )
        assert bool(done.returncode) == fails, f"{script}\n{done.stdout}"
        return done.stdout

    def releases(self) -> list[str]:
        return [Path(line).name for line in self.run("each on readlink /opt/laila").split()]

    def client(self, code: str) -> None:
        self.run(f"on node1 /opt/laila/bin/python <<'END'\n{CLIENT}{code}\nEND")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """No write may fail during the block."""
        argv = ["./ssh", "root@node1", f"$(readlink /opt/laila)/bin/python -c {shlex.quote(CLIENT + WRITER)}"]
        with subprocess.Popen(argv, cwd=self.folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as writer:
            assert writer.stdout is not None
            assert b"\n" in writer.stdout
            yield
        assert writer.returncode == 0


@pytest.mark.smoke
@pytest.mark.parametrize("step", ["pip install", "may-stop", "systemctl restart"])
def test_an_upgrade_stops_at_the_step_that_fails(tmp_path: Path, step: str) -> None:
    ssh = f'cat >/dev/null; echo $* >>calls; [[ $* != */complete && $* != *root@node2*"{step}"* ]]'
    operator = Operator(tmp_path, ssh)
    operator.run("mkdir cluster wheels; echo old >cluster/release; release=new")
    assert "failed on node2" in operator.run(*blocks("Upgrade"), fails=True)
    last = (tmp_path / "calls").read_text().splitlines()[-1]
    assert "root@node2" in last
    assert step in last
    assert operator.run("cat cluster/release cluster/previous").split() == ["old", "old"]


@pytest.mark.container
@pytest.mark.thorough
@pytest.mark.long
def test_the_life_of_a_cluster(tmp_path: Path) -> None:
    with machines(tmp_path, len(NAMES), systemd=True) as found:
        hosts = found.each
        addresses = dict(zip(NAMES, (host.address for host in hosts), strict=True))
        names = "\n".join(f"{address} {name}" for name, address in addresses.items())
        for host in hosts:
            host.run(
                "sh", "-c", f"rm -r /opt/laila; echo '{names}' >>/etc/hosts; echo echo Welcome >/root/.bashrc"
            )
        (tmp_path / "config").write_text(
            "IdentityFile key\nUserKnownHostsFile known_hosts\nKexAlgorithms curve25519-sha256\n"
            + "".join(f"Host {name}\nHostName {address}\n" for name, address in addresses.items())
        )
        operator = Operator(tmp_path, f'exec {shutil.which("ssh")} -F config "$@"')
        build(operator)
        for stage in (first_start, upgrade_and_roll_back, scale, back_up, rotate, restore):
            stage(operator, hosts)


@contextmanager
def closed(host: Machine) -> Iterator[None]:
    with appended(host, "/root/.bashrc", "exit 1"):
        yield


def build(operator: Operator) -> None:
    """Build in a copy of the checkout, whose environment is already set up."""
    for name in ("laila", *FOLDERS):
        shutil.copytree(
            pages.ROOT / name, operator.folder / name, ignore=shutil.ignore_patterns("__pycache__")
        )
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(pages.ROOT / name, operator.folder)
    (block,) = blocks("Build a release")
    operator.run(block.replace("tools/setup", "true"))


def first_start(operator: Operator, hosts: Sequence[Machine]) -> None:
    _, start, try_out = blocks("First start")
    with closed(hosts[1]):
        assert "install_node failed on node2" in operator.run(start, fails=True)
    hosts[2].run("test", "!", "-e", "/opt/laila-releases")
    secret = read_secrets(operator.folder / "cluster/secret")
    operator.run(start)
    assert read_secrets(operator.folder / "cluster/secret") == secret
    assert "world" in operator.run(f"set -e\n{try_out}")
    operator.client("store.save('kept', artifact)")
    operator.run(*blocks("Connect"))
    lock = "laila lock report --store laila://node1:7400/cluster/app --secret-file /root/app.txt -- echo held"
    send = "on node2 'umask 077; cat >/root/app.txt' <cluster/app.txt"
    assert "held" in operator.run(f"{send} && on node2 /opt/laila/bin/{lock}")


def upgrade_and_roll_back(operator: Operator, hosts: Sequence[Machine]) -> None:
    (upgrade,) = blocks("Upgrade")
    (roll_back,) = blocks("Roll back")
    (old,) = set(operator.releases())
    # On the second host, the new release installs and prints its version, but runs no other command.
    packages = "/opt/laila-releases/new/lib/python$PYTHON_THERE/site-packages"
    crash = "import os, sys; sys.argv[0].endswith('/laila') and '--version' not in sys.argv and os._exit(1)"
    operator.run(f'release=new; on node2 "mkdir -p {packages} && cat >{packages}/crash.pth" <<<"{crash}"')
    with operator.writing():
        assert "switch failed on node2" in operator.run(upgrade, fails=True)
        assert operator.releases() == ["new", "new", old]
        operator.run(roll_back)
        assert operator.releases() == [old] * 3
        operator.run(f"on node2 rm {packages}/crash.pth")
        operator.run(upgrade)
        assert operator.releases() == ["new"] * 3
        assert all("/new/bin/python" in host.run("pgrep", "-au", "laila") for host in hosts[:3])
        operator.run(roll_back)
        assert operator.releases() == [old] * 3
    assert "the upgrade is finished" in operator.run(*blocks("Finish the upgrade"))


def scale(operator: Operator, hosts: Sequence[Machine]) -> None:
    def members() -> list[str]:
        listing = operator.run('on node1 "$(store)" /opt/laila/bin/laila replicas members --json')
        return [name for name in NAMES if f"laila://{name}:" in listing]

    grow, shrink = blocks("Scale")
    with closed(hosts[4]):
        operator.run(grow, fails=True)
    assert members() == NAMES[:3]
    operator.run(grow)
    assert members() == NAMES
    operator.run(shrink)
    assert members() == NAMES[:3]
    operator.run("on node5 systemctl is-active laila", fails=True)


def back_up(operator: Operator, hosts: Sequence[Machine]) -> None:
    """`restore` shows that the failed backup has left the good one."""
    operator.run(*blocks("Back up"))
    with closed(hosts[0]):
        operator.run(*blocks("Back up"), fails=True)


def rotate(operator: Operator, hosts: Sequence[Machine]) -> None:
    def secret() -> str:
        (own,) = read_secrets(operator.folder / "cluster/secret")
        for host in hosts[:3]:
            found = host.run("sh", "-c", "cat /etc/laila/secret*; stat -c '%U %a' /etc/laila/secret*")
            assert found.split() == [own, "laila", "400"]
        return own

    rotation, catch_up = blocks("Rotate the secret")
    first = secret()
    with operator.writing():
        operator.run(rotation)
    second = secret()
    hosts[2].run("systemctl", "stop", "laila")
    with closed(hosts[2]):
        assert "nothing was changed" in operator.run(rotation, fails=True)
        assert "NOT confirmed on root@node3" in operator.run(f"{rotation.strip()} --force")
    hosts[2].run("systemctl", "start", "laila")
    operator.run(catch_up)
    assert len({first, second, secret()}) == 3
    operator.client("assert [row['valid'] for row in store.verify_replicas('kept').values()] == [True] * 3")


def restore(operator: Operator, hosts: Sequence[Machine]) -> None:
    def lose_disk(host: Machine) -> None:
        # Without the program, the stop does not wait for the quorum.
        host.run(
            "sh", "-ec", "rm /opt/laila; systemctl stop laila; rm -rf /var/lib/laila /etc/laila /root/.[!.b]*"
        )

    one_host, whole_cluster = blocks("Restore")
    lose_disk(hosts[1])
    operator.run(one_host)
    for host in hosts[:3]:
        lose_disk(host)
    operator.run(blocks("First start")[1])
    assert "--trust" in operator.run(whole_cluster.replace('--trust "$signer"', ""), fails=True)
    operator.run(whole_cluster)
    operator.client("assert store.load('kept').get_content_list()[0]['text'] == 'kept'")
