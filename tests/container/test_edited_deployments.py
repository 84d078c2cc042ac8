"""`laila lab check FILE` on an operator's copies of our compose files: sound edits end OK, and mistakes are named."""

from __future__ import annotations

import copy
import functools
import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

import laila
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import Table
from laila.selfcheck.images import NODE
from tests.support.effort import amount
from tests.support.labs import lab

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]

COMPOSE = Path(__file__).parents[2] / "compose"
STATE = "/var/lib/laila"
Edit = Callable[[Table, Path], None]


@functools.cache
def shipped(name: str) -> Table:
    return compose_file.read([str(COMPOSE / f"{name}.yaml")], environment={"LAILA_IMAGE": NODE.name})


def check(name: str, edit: Edit, directory: Path, *options: str) -> tuple[int, str]:
    table = copy.deepcopy(shipped(name))
    edit(table, directory)
    file = directory / "mine.yaml"
    file.write_text(json.dumps(table))
    done = lab("check", str(file), "--out", str(directory / "runs"), *options)
    return done.returncode, done.stdout + done.stderr


def mount_at(target: str, service: Table) -> Table:
    return next(mount for mount in service["volumes"] if mount["target"] == target)


def replace_in_settings(service: Table, old: str, new: str) -> None:
    service["environment"] = {key: value.replace(old, new) for key, value in service["environment"].items()}


def own_volume(table: Table, directory: Path) -> None:
    del mount_at("/mnt/shared", table["services"]["node3"])["source"]


def nothing_shared(table: Table, directory: Path) -> None:
    for service in table["services"].values():
        del mount_at("/mnt/shared", service)["source"]


def read_only(table: Table, directory: Path) -> None:
    mount_at("/mnt/shared", table["services"]["node2"])["read_only"] = True


def on_tmpfs(table: Table, directory: Path) -> None:
    for service in table["services"].values():
        service["volumes"] = []
        service["tmpfs"].append(f"{STATE}:uid=10001")


def in_the_container(table: Table, directory: Path) -> None:
    table["services"]["node2"] |= {"volumes": [], "read_only": False}


def anonymous(table: Table, directory: Path) -> None:
    del mount_at(STATE, table["services"]["node2"])["source"]


def same_address(table: Table, directory: Path) -> None:
    table["services"]["node3"]["environment"]["LAILA_ADVERTISE"] = "node2:7400"


def on_loopback(table: Table, directory: Path) -> None:
    table["services"]["node3"]["environment"]["LAILA_LISTEN"] = "127.0.0.1:7400"


def other_secret(table: Table, directory: Path) -> None:
    file = directory / "other.txt"
    file.write_text(laila.new_secret())
    file.chmod(0o644)
    table["secrets"]["other"] = {"file": str(file)}
    table["services"]["node3"]["secrets"] = [{"source": "other", "target": "laila_secret"}]


def own_store(table: Table, directory: Path) -> None:
    replace_in_settings(table["services"]["node3"], "@node1:7400+node2:7400+", "@node8:7400+node9:7400+")


def renamed_store(table: Table, directory: Path) -> None:
    replace_in_settings(table["services"]["node3"], "store", "mine")


MISTAKES = {
    anonymous: ("replicated", "replica consistency +FAILED +the replica of node2 is on an anonymous volume"),
    same_address: ("replicated", "symmetric peering +FAILED +node2 and node3 both advertise node2:7400"),
    on_loopback: ("replicated", "symmetric peering +FAILED +node3 listens only on loopback"),
    own_volume: ("shared-volume", "file locking +FAILED +node3 has a volume of its own at /mnt/shared"),
    nothing_shared: ("shared-volume", "file locking +FAILED +node1 has a volume of its own"),
    read_only: ("shared-volume", "file locking +FAILED +on node2, .* it is mounted read-only"),
    on_tmpfs: ("replicated", "replica consistency +FAILED +the replica of node1 is on tmpfs"),
    in_the_container: (
        "replicated",
        "replica consistency +FAILED +the replica of node2 is on the container's",
    ),
    other_secret: ("replicated", "symmetric peering +FAILED +node3 has another secret than node1, node2"),
    own_store: ("replicated", "replica consistency +FAILED .*a store of its own.*node3: node3:7400"),
    renamed_store: ("replicated", "replica consistency +FAILED .*different stores.*node3: mine"),
}


@pytest.mark.thorough(but=["own_volume"])
@pytest.mark.parametrize("edit", MISTAKES)
def test_a_mistake_is_named_in_the_verdict(edit: Edit, tmp_path: Path) -> None:
    """tests/selfcheck/test_deployment_steps.py checks secrets and replicas in every run, on edited inventories."""
    name, verdict = MISTAKES[edit]
    code, output = check(name, edit, tmp_path)
    assert code == 1, output
    assert re.search(f"^{verdict}", output, re.MULTILINE), output


@pytest.mark.thorough
def test_a_secret_that_the_nodes_cannot_read_is_not_hidden(tmp_path: Path) -> None:
    def private_secret(table: Table, directory: Path) -> None:
        (directory / "secret.txt").touch(0o600)
        table["secrets"]["laila_secret"] = {"file": "./secret.txt"}

    code, output = check("replicated", private_secret, tmp_path)
    assert code == 2, output
    assert "/run/secrets/laila_secret" in output


APPLICATION = """
import time, laila
while True:
    try:
        laila.add_peer("db_1:7411")
        break
    except laila.errors.LailaError:
        time.sleep(1)
print("connected", flush=True)
time.sleep(3600)
"""


def make_it_ours(table: Table, directory: Path) -> None:
    """Other names, ports and paths in a configuration file, storage with real data, and an application."""
    names = [f"db_{number}" for number in range(1, amount(3, 5) + 1)]
    addresses = [f"{name}:7411" for name in names]
    (directory / "node.toml").write_text(f"""
        listen = "0.0.0.0:7411"
        peers = {json.dumps(addresses)}
        volumes = ["/srv/team"]
        replicas.main = "{STATE}/main"
        pools.kept = {{kind = "sqlite", path = "{STATE}/kept.sqlite"}}
        pools.all = {{kind = "replicated", replica = "main", initial_members = {json.dumps(addresses[:3])}}}
        """)
    (directory / "team").mkdir()
    (directory / "team").chmod(0o777)
    model = {key: table["services"]["node1"][key] for key in ("image", "read_only", "tmpfs", "secrets")}
    table["services"] = {
        name: {
            **model,
            "command": f"node --config /etc/node.toml --advertise {name}:7411",
            "environment": {"LAILA_LISTEN": ""},  # the image sets it
            "volumes": [
                {"type": "volume", "source": "real", "target": STATE, "volume": {"subpath": name}},
                "./team:/srv/team",
                "./node.toml:/etc/node.toml:ro",
            ],
        }
        for name in names
    }
    table["volumes"]["real"] = {"external": True, "name": "laila-test-never-created"}
    table["services"]["db_3"]["user"] = "4242:0"
    table["secrets"]["alias"] = table["secrets"]["laila_secret"]
    table["services"]["db_2"]["secrets"] = [{"source": "alias", "target": "laila_secret"}]
    table["secrets"]["laila_write_credential"] = {"file": "./write-credential.txt"}
    table["services"]["app"] = {
        **model,
        "entrypoint": shlex.join(["python", "-c", APPLICATION]),
        "environment": {"LAILA_NAME": "app", "LAILA_STATE_DIR": ""},
        "secrets": [{"source": "laila_write_credential", "target": "laila_secret"}],
        "healthcheck": {"disable": True},
    }


@pytest.mark.long
def test_a_sound_deployment_keeps_all_promises_and_its_data(tmp_path: Path) -> None:
    workloads = "peering:every=0.5,lock:hold=0.3:pause=0.2,register:pause=0.4:keys=1"
    options = amount(("--workloads", workloads, "--faults", "pause:for=1"), ())
    code, output = check("replicated", make_it_ours, tmp_path, *options)
    assert code == 0, output
    assert re.search(
        "^symmetric peering +OK .*\nfile locking +OK .*\nreplica consistency +OK", output, re.MULTILINE
    )
    assert "local directories stood in for these volumes: real" in output
    (log,) = tmp_path.glob("runs/*/logs/app*")
    assert "connected" in log.read_text()
    assert list((tmp_path / "team").iterdir()) == []
