"""The pool that a call gets when it names none keeps what it has acknowledged."""

import json
import os
import re
import shlex
import subprocess
import sys
from contextlib import closing, nullcontext
from dataclasses import replace

import pytest

import laila
from laila.errors import BadConfig, LockRefused, UnknownPool
from laila.node import preflight
from laila.node.config import load
from laila.system.files import volume_verdict
from laila.system.files.mounts import mount_of
from laila.trust.secret import new_secret
from tests.locks.servers import DurablePostgresServer, started
from tests.support import forked, pages
from tests.support.running_nodes import LAILA, environment
from tests.support.running_nodes import laila as command
from tests.support.waiting import wait_until

SERVER = "postgres://app@db/app"


def configured(tmp_path, **flags):
    return load(flags, {"LAILA_SECRET_FILE": "secret", "XDG_STATE_HOME": str(tmp_path)})


@pytest.mark.parametrize(
    ("pools", "default", "in_file"),
    [
        (None, "alpha", True),
        ("scratch=memory", "alpha", True),
        (f"kept=sqlite:/data/kept,orders={SERVER}", "alpha", True),
        ("alpha=memory", "alpha", False),
        (f"scratch=memory,cluster={SERVER}", "cluster", False),
        (f"scratch=memory,orders={SERVER}", None, False),
    ],
)
def test_which_pool_is_the_default(tmp_path, pools, default, in_file):
    config = configured(tmp_path, pools=pools)
    assert config.default_pool == default
    files = [pool.path for pool in config.served_pools if pool.name == "alpha" and pool.path]
    assert files == ([tmp_path / "laila/node/alpha.sqlite"] if in_file else [])


def test_a_pool_in_a_server_does_not_hide_what_the_node_has_stored(tmp_path):
    (tmp_path / "laila/nodes/n1").mkdir(parents=True)
    (tmp_path / "laila/nodes/n1/alpha.sqlite").touch()
    config = configured(tmp_path, name="n1", pools="cluster=postgres://app@db/app")
    assert config.served_pools[0].path == tmp_path / "laila/nodes/n1/alpha.sqlite"


@pytest.fixture
def check(tmp_path):
    (tmp_path / "secret").write_text(new_secret())
    (tmp_path / "secret").chmod(0o600)
    return lambda **flags: preflight.check(
        configured(tmp_path, secret_file=str(tmp_path / "secret"), **flags)
    )


@pytest.mark.parametrize(
    "flags", [{"state_dir": "{}"}, {"pools": "alpha=sqlite:{}/a"}, {"pools": "alpha=filesystem:{}"}]
)
def test_the_check_refuses_an_unchecked_volume(tmp_path, monkeypatch, check, flags):
    flags = {key: value.format(tmp_path / "data") for key, value in flags.items()}
    check(**flags)
    mount = replace(mount_of(tmp_path), fstype="virtiofs")
    monkeypatch.setattr(volume_verdict, "mount_of", lambda path: mount)
    with pytest.raises(BadConfig, match="laila volume check"):
        check(**flags)


@pytest.mark.parametrize(
    ("source", "root", "parent", "is_refused"),
    [
        ("tmpfs", "/", 0, True),
        ("shm", "/", 1, True),
        ("tmpfs", "/", 77, False),  # a test or a CI job restarts the node, and not its container
        ("tmpfs", "/of/the/host", 0, False),
        ("laila-lab", "/", 0, False),
    ],
)
def test_the_default_pool_is_not_kept_in_a_new_tmpfs(monkeypatch, check, source, root, parent, is_refused):
    scratch = replace(mount_of("/"), fstype="tmpfs", source=source, root=root)
    monkeypatch.setattr(preflight, "mount_of", lambda path: scratch)
    monkeypatch.setattr(os, "getppid", lambda: parent)
    with pytest.raises(BadConfig, match="is erased when") if is_refused else nullcontext():
        check()
    check(pools="alpha=memory")


def test_the_check_refuses_paths_that_the_start_would(tmp_path, check):
    (tmp_path / "link").symlink_to(tmp_path / "absent")
    with pytest.raises(BadConfig, match="symbolic link"):
        check(state_dir=str(tmp_path / "link"))
    with pytest.raises(BadConfig, match="a pool's path too"):
        check(pools=f"files=filesystem:{tmp_path}/data", replicas=f"store={tmp_path}/data")


@pytest.mark.real
@pytest.mark.smoke
def test_the_example_of_the_readme_survives_a_killed_node(tmp_path, nodes):
    readme = (pages.ROOT / "README.md").read_text()
    make_secret, start = re.search(r"(?m)^(laila secret .*) && (laila node .*)", readme).groups()
    node = nodes.node("readme")
    program = re.search(r"```python\n(.*?)```", readme, re.DOTALL)[1].replace("127.0.0.1:7400", node.address)
    variables = environment({"HOME": str(tmp_path), "XDG_STATE_HOME": ""})
    variables["PATH"] = f"{sys.prefix}/bin:{variables['PATH']}"
    ports = {"LAILA_LISTEN": node.address, "LAILA_STATUS": f"127.0.0.1:{node.status_port}"}
    nodes.secret_file.unlink()

    def run(*argv):
        return subprocess.check_output(argv, cwd=tmp_path, env=variables, text=True, timeout=120)

    def start_node():
        node.process = forked.Forked([*LAILA, *shlex.split(start)[1:]], cwd=tmp_path, env=variables | ports)
        node.ready()

    run("sh", "-c", make_secret)
    start_node()
    assert run(sys.executable, "-c", program) == "1\n"
    node.kill()
    start_node()
    connect = program[: program.index("with cluster")]
    read = "print(cluster.remember('reports').data, cluster.artifacts.load('plan').get_content_list()[0]['text'])"
    assert run(sys.executable, "-c", connect + read) == "1 Content visible to all nodes\n"


@pytest.mark.real
def test_two_nodes_do_not_share_a_state_directory(nodes):
    first = nodes.node("first").start().ready()
    second = nodes.node("second")
    second.state = first.state
    assert second.start().wait() == 2
    assert "another node is using it" in second.log_text()


@pytest.mark.real
@pytest.mark.xdist_group("postgres")
def test_a_stateless_node_keeps_nothing_on_its_own_disk(nodes):
    with closing(started(DurablePostgresServer)) as server, laila.Policy() as client:
        url = nodes.file("url", server.url)
        named = nodes.node("named", "--pools", f"orders=postgres:{url}").start()
        usual = nodes.node("usual", "--pools", f"cluster=postgres:{url}").start()
        options = "--secret-file", str(nodes.secret_file), "--node"
        assert (
            command("memorize", "42", "--nickname", "answer", *options, usual.ready().address).returncode == 0
        )
        usual.kill()
        peer = client.peers[
            client.communication.add_tcpip_peer("127.0.0.1", named.ready().port, nodes.secret)
        ]
        assert peer.remember("answer", pool="orders").data == 42
        with pytest.raises(UnknownPool, match=r"name one of its pools \(orders\), or add alpha=memory"):
            peer.memorize(laila.constant(1)).wait()
        assert [pool["name"] for pool in named.status()["pools"]] == ["orders"]


@pytest.mark.real
def test_commands_find_the_node_of_the_config_file(nodes):
    node = nodes.node("n1").start().ready()
    settings = {"listen": node.address, "status": f"127.0.0.1:{node.status_port}", "secret_file": "secret"}
    file = nodes.file("node.toml", "".join(f'{key} = "{value}"\n' for key, value in settings.items()))
    variables = {"LAILA_CONFIG": str(file)}
    assert command("memorize", "42", env=variables).returncode == 0
    wait_until(
        lambda: json.loads(command("status", "--json", env=variables).stdout)["pools"][0]["count"] == 1
    )


@pytest.mark.real
def test_a_node_grants_no_lock_that_its_restart_would_forget(nodes):
    node = nodes.node("n1", "--pools", "alpha=memory").start().ready()
    with laila.connect(f"laila://{node.address}/alpha/shop", secret=nodes.secret) as connection:
        with pytest.raises(LockRefused, match="would forget the locks"):
            connection.lock("report").acquire()
        connection.artifacts.create("plan", "its lock only avoids conflicts")
