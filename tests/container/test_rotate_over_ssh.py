"""The rotation of docs/operate/ssh.md, on hosts with sshd whose nodes run as an ordinary user."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from laila import ReplicatedStore
from laila.peering.transport.identity import Identity
from laila.system.secret import new_secret, read_secrets
from tests.node.replicated_nodes import content, text
from tests.node.writers import writing
from tests.support import pages
from tests.support.ssh_machines import Machine, machines
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.thorough]
LAILA = "/opt/laila/bin/laila"


def start_node(host: Machine, secret: str, peers: str) -> None:
    host.run("sh", "-c", f"echo {secret} | install -D -o lab -m 400 /dev/stdin /etc/laila/secret")
    settings = {
        "LAILA_SECRET_FILE": "/etc/laila/secret",
        "LAILA_LISTEN": f"{host.address}:7400",
        "LAILA_STATE_DIR": "/home/lab/state",
        "LAILA_REPLICAS": "store=/home/lab/replica",
        "LAILA_PEERS": peers,
    }
    host.container.exec_run([LAILA, "node"], user="lab", environment=settings, detach=True)


def test_every_host_and_a_writer_follow(tmp_path: Path) -> None:
    if (ssh := shutil.which("ssh")) is None:
        pytest.skip("needs the ssh command")
    copy, old = tmp_path / "cluster/secret", new_secret()
    copy.parent.mkdir()
    copy.write_text(old)
    (tmp_path / ".venv").symlink_to(Path(__file__).parents[2] / ".venv")
    (tmp_path / "ssh").write_text(f'#!/bin/sh\nexec {ssh} -i key -o UserKnownHostsFile=known_hosts "$@"\n')
    (tmp_path / "ssh").chmod(0o700)
    with machines(tmp_path) as hosts:
        addresses = [host.address for host in hosts.each]
        for host in hosts.each:
            start_node(host, old, ",".join(f"{address}:7400" for address in addresses))
        wait_until(
            lambda: all(not host.container.exec_run([LAILA, "health"])[0] for host in hosts.each), "ready"
        )
        environment = os.environ | {
            "HOSTS": " ".join(addresses),
            "PATH": f"{tmp_path}:{os.environ['PATH']}",
            "XDG_STATE_HOME": str(tmp_path),
        }
        places = [f"laila://{address}:7400/store" for address in addresses]
        with (
            ReplicatedStore(places, secret=copy) as store,
            writing(lambda name: store.save(name, text(name))) as names,
        ):
            script = pages.commands("ssh.md", "Rotate the secret")
            subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, check=True, timeout=200)

        (new,) = read_secrets(copy)
        assert new != old
        for host in hosts.each:
            found = host.run("sh", "-c", "cat /etc/laila/*; stat -c '%U %a' /etc/laila/*")
            assert found.split() == [new, "lab", "400"]
        with ReplicatedStore(places, secret=new, identity=Identity.ephemeral()) as store:
            assert [content(store.load(name)) for name in names] == names
