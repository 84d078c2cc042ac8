"""`laila lab check FILE` on an operator's copies of our compose files: sound edits end OK, and mistakes are named."""

from __future__ import annotations

import copy
import functools
import json
import re
import secrets
import shlex
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest

import laila
from laila.lab.drivers.compose.file import Table
from laila.promises import topologies
from laila.promises.images import NODE
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.compatibility import next_release
from tests.support.edited_deployments import (
    COMPOSE,
    SECRET,
    STATE,
    Edit,
    add_credential,
    add_shop,
    check,
    mount_at,
    shipped,
    write_secret,
)
from tests.support.effort import amount

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]


def replace_in_settings(service: Table, old: str, new: str) -> None:
    assert any(old in value for value in service["environment"].values()), f"no setting has {old}"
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
    table["secrets"]["other"] = write_secret(directory / "other.txt", laila.new_secret())
    table["services"]["node3"]["secrets"] = [{"source": "other", "target": "laila_secret"}]


def own_store(table: Table, directory: Path) -> None:
    replace_in_settings(table["services"]["node3"], "//node1:7400,node2:7400,", "//node8:7400,node9:7400,")


def renamed_store(table: Table, directory: Path) -> None:
    replace_in_settings(table["services"]["node3"], "store", "mine")


def other_user(table: Table, directory: Path) -> None:
    (directory / "share").mkdir()
    (directory / "share").chmod(0o777)
    for service in table["services"].values():
        service["volumes"] = [f"{directory}/share:/mnt/shared"]
        service["environment"]["LAILA_POOLS"] = "alpha=memory"
        service["environment"]["LAILA_STATE_DIR"] = "/tmp/state"  # noqa: S108  in a container
    table["services"]["node3"]["user"] = "1000:1000"


def without_locks(table: Table, directory: Path) -> None:
    table["volumes"]["shared"] = {
        "driver_opts": {"type": "nfs", "device": ":/never", "o": "nfsvers=3,nolock"}
    }


def weak_secret(table: Table, directory: Path) -> None:
    (directory / "secret.txt").write_text("changeme")


def private_cluster(table: Table, directory: Path) -> None:
    for service in table["services"].values():
        service["environment"] |= {"LAILA_POOLS": "cluster=memory", "LAILA_REPLICAS": ""}


def missing_secret(table: Table, directory: Path) -> None:
    (directory / "secret.txt").unlink()


def unknown_address(table: Table, directory: Path) -> None:
    add_shop(table, directory, environment={"LAILA_LOCKS": "laila://laila:7400/cluster"})


def slow_application(table: Table, directory: Path) -> None:
    """Its second health check passes, but compose has given up by then."""
    test = ["CMD-SHELL", "test -f /tmp/ready || { touch /tmp/ready; false; }"]
    add_shop(
        table, directory, healthcheck={"test": test, "interval": "1s", "retries": 1, "start_period": "1ms"}
    )


def crashing_application(table: Table, directory: Path) -> None:
    add_shop(table, directory, entrypoint=["sh", "-c", "echo Error: no database; exit 3"])


def failing_optional_one_shot(table: Table, directory: Path) -> None:
    dependency = {"condition": "service_completed_successfully", "required": False}
    add_shop(table, directory, depends_on={"migrate": dependency})
    table["services"]["migrate"] = {"image": NODE.name, "entrypoint": ["sh", "-c", "exit 4"]}


def missing_network(table: Table, directory: Path) -> None:
    table["networks"]["peers"] = {"external": True, "name": "laila-test-nobody-has-this"}


def unknown_log_driver(table: Table, directory: Path) -> None:
    table["services"]["node2"]["logging"] = {"driver": "json"}


def secret_in_a_mount(table: Table, directory: Path) -> None:
    add_shop(table, directory, volumes=[".:/app:ro"])


def secret_in_an_image(table: Table, directory: Path) -> None:
    dockerfile = f"FROM {NODE.name}\nCOPY *.txt /app/"
    add_shop(
        table, directory, image="laila-test-shop", build={"context": ".", "dockerfile_inline": dockerfile}
    )


MISTAKES = {
    missing_secret: (
        "replicated",
        "FAILED: .* node1 cannot get the secret laila_secret, .*secret.txt does not exist",
    ),
    unknown_address: (
        "replicated",
        r"FAILED .* cannot connect to laila:7400 \(LAILA_LOCKS of the service shop\)",
    ),
    slow_application: (
        "replicated",
        "FAILED: the whole deployment starts: shop became unhealthy before it was up",
    ),
    crashing_application: ("replicated", "FAILED: .* shop exited with code 3 .* Error: no database"),
    failing_optional_one_shot: ("replicated", "FAILED: .* migrate exited with code 4"),
    missing_network: (
        "replicated",
        "FAILED: .* the external network laila-test-nobody-has-this does not exist",
    ),
    unknown_log_driver: ("replicated", "FAILED: .* the log driver of node2 does not work"),
    secret_in_a_mount: (
        "replicated",
        "FAILED: .* shop can read the cluster's secret: it mounts it at /app/secret.txt",
    ),
    secret_in_an_image: ("replicated", "FAILED: .* it has it in its image"),
    private_cluster: (
        "replicated",
        "replica consistency FAILED node2 does not serve .* each node has its own",
    ),
    other_user: ("shared-volume", "file locking +FAILED +node3 cannot take a lock that node1 has used"),
    without_locks: ("shared-volume", "file locking +FAILED +the nfs volume .* is UNSAFE: .* nolock"),
    weak_secret: ("replicated", "symmetric peering +FAILED +no node accepts the secret"),
    anonymous: ("replicated", "replica consistency +FAILED +the replica of node2 is on an anonymous volume"),
    same_address: ("replicated", "symmetric peering +FAILED +node2 and node3 both advertise node2:7400"),
    on_loopback: ("replicated", "symmetric peering +FAILED +node3 listens only on loopback"),
    own_volume: ("shared-volume", "file locking +FAILED +node3 has a volume of its own at /mnt/shared"),
    nothing_shared: ("shared-volume", "file locking +FAILED +node1 has a volume of its own"),
    read_only: ("shared-volume", "file locking +FAILED +on node2, .* it is mounted read-only"),
    in_the_container: (
        "replicated",
        "replica consistency +FAILED +the replica of node2 is on the container's",
    ),
    other_secret: ("replicated", "symmetric peering +FAILED +node3 has another secret than node1, node2"),
    own_store: ("replicated", "replica consistency +FAILED .*a store of its own.*node3: node3:7400"),
    renamed_store: ("replicated", "replica consistency +FAILED .*different stores.*node3: mine"),
}


@pytest.mark.thorough(but=["own_volume", "other_user", "slow_application", "secret_in_an_image"])
@pytest.mark.parametrize("edit", MISTAKES)
def test_a_mistake_is_named_in_the_verdict(edit: Edit, tmp_path: Path) -> None:
    """tests/promises/test_deployment_steps.py checks secrets and replicas in every run, on edited inventories."""
    name, verdict = MISTAKES[edit]
    code, output = check(name, edit, tmp_path)
    assert code == 1, output
    assert re.search(verdict, " ".join(output.split())), output


@pytest.mark.thorough
def test_nodes_on_tmpfs_refuse_to_start_and_the_verdict_says_why(tmp_path: Path) -> None:
    code, output = check("replicated", on_tmpfs, tmp_path)
    assert code == 2, output
    assert re.search(r"UNKNOWN: start nodes.*\(tmpfs\) is erased .* put it on a volume", output), output


def limit_memory(mib: int) -> Edit:
    def edit(table: Table, directory: Path) -> None:
        for service in table["services"].values():
            service["deploy"]["resources"]["limits"]["memory"] = f"{mib}M"
            service["memswap_limit"] = f"{mib}M"

    return edit


def misspelled(table: Table, directory: Path) -> None:
    table["services"]["node2"]["environment"] |= {"LAILA_SECRET_FILE": "/none", "LAILA_SECRET_FIL": "/secret"}


def one_host_port(table: Table, directory: Path) -> None:
    table["networks"]["peers"]["internal"] = False
    for service in table["services"].values():
        service["ports"] = ["127.0.0.1:17480:7480"]


def one_volume(table: Table, directory: Path) -> None:
    table["volumes"]["node3"] = table["volumes"]["node2"]
    for service in table["services"].values():
        service["restart"] = "no"


def secret_in_a_variable(table: Table, directory: Path) -> None:
    (directory / ".env").write_text(f"THE_SECRET={SECRET}")
    table["secrets"]["laila_secret"] = {"environment": "THE_SECRET"}


@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (limit_memory(16), "killed for lack of memory"),
        (misspelled, "did you mean LAILA_SECRET_FILE"),
        (one_host_port, "the host port 17480 is published more than once, by node1, node2, node3"),
        (one_volume, "node2 and node3 keep their state in the same volume"),
        (secret_in_a_variable, "in read-only service node1"),
    ],
    ids=["memory", "misspelled", "port", "volume", "variable"],
)
def test_a_node_that_does_not_start_gives_its_cause(edit: Edit, cause: str, tmp_path: Path) -> None:
    code, output = check("replicated", edit, tmp_path)
    assert code == 2, output
    assert cause in " ".join(output.partition("UNKNOWN: ")[2].split())


def test_a_check_says_which_nodes_do_not_run_the_installed_package(tmp_path: Path) -> None:
    def edit(table: Table, directory: Path) -> None:
        table["services"]["node2"]["image"] = next_release.build_image()

    code, output = check(
        "replicated", edit, tmp_path, "--faults", "none", "--workloads", "peering", promises=[]
    )
    assert code == 0, output
    assert f"The laila on node2 ({next_release.NEXT_VERSION}) has other code than the installed" in " ".join(
        output.split()
    )


def own_log_collector(table: Table, directory: Path) -> None:
    """Nothing listens at its port while the real deployment is down."""
    add_shop(table, directory, networks=["peers", "default"], ports=["127.0.0.1:17514:514"])
    table["networks"]["default"] = {}
    options = {"syslog-address": "tcp://127.0.0.1:17514"}
    table["services"]["node2"]["logging"] = {"driver": "syslog", "options": options}


def credential_in_a_directory(table: Table, directory: Path) -> None:
    """The application needs the credential of the copy's secret, to become healthy."""
    (directory / "keys").mkdir()
    write_secret(directory / "keys/write.txt", credential(SECRET, Role.WRITE))
    add_shop(
        table,
        directory,
        secrets=[],
        volumes=["./keys:/keys:ro"],
        environment={"LAILA_SECRET_FILE": "/keys/write.txt", "LAILA_STATE_DIR": ""},
        healthcheck={
            "test": ["CMD", "python3", "-c", "import laila; laila.add_peer('node1:7400')"],
            "interval": "1s",
            "retries": 30,
        },
    )


def secret_in_a_directory(table: Table, directory: Path) -> None:
    (directory / "keys").mkdir()
    write_secret(directory / "keys/secret.txt", SECRET)
    for name in ("node1", "node2", "node3"):
        node = table["services"][name]
        node["secrets"] = []
        node["volumes"].append("./keys:/keys:ro")
        node["environment"] |= {"LAILA_SECRET_FILE": "/keys/secret.txt"}


@pytest.mark.thorough
@pytest.mark.parametrize("edit", [own_log_collector, credential_in_a_directory, secret_in_a_directory])
def test_a_sound_edit_passes_the_steps(edit: Edit, tmp_path: Path) -> None:
    trial = "--workloads", "peering", "--faults", "none", "--settle", "0"
    code, output = check("replicated", edit, tmp_path, *trial, promises=[])
    assert code == 0, output


@pytest.mark.long
def test_the_lab_agrees_with_compose_on_random_edits(tmp_path: Path) -> None:
    """The first edits; with --thorough, one of each kind."""
    edits = amount(2, 17)
    options = [
        "--edits",
        str(edits),
        "--jobs",
        "1",  # the other cores have tests of their own, and a lab counts a late answer as a failure
        "--out",
        tmp_path,
        "--laila",
        Path(sys.executable).with_name("laila"),
    ]
    argv = [sys.executable, COMPOSE.with_name("tools") / "compare-compose", *options]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=900 * edits)
    assert done.returncode == 0, done.stdout + done.stderr


def test_each_node_runs_the_image_that_the_file_gives_it(tmp_path: Path) -> None:
    table = copy.deepcopy(shipped("replicated"))
    table["services"]["node1"]["image"] = "pinned:1"
    (tmp_path / "mine.yaml").write_text(json.dumps(table))
    assert topologies.load(str(tmp_path / "mine.yaml")).compose_variables.get("LAILA_IMAGE") != "{image}"


def on_database(address: str, **others: str) -> Edit:
    def edit(table: Table, directory: Path) -> None:
        for node, service in table["services"].items():
            table["secrets"][node] = write_secret(directory / f"{node}.txt", others.get(node, address))
            service["secrets"] = ["laila_secret", {"source": node, "target": "laila_server"}]
        del table["secrets"]["laila_server"]

    return edit


@pytest.fixture
def databases(postgres_for_containers: str) -> list[str]:
    """The addresses of two new databases."""
    names = [f"edited_{secrets.token_hex(4)}" for _ in range(2)]
    with psycopg.connect(postgres_for_containers, autocommit=True) as connection:
        for name in names:
            connection.execute(f"CREATE DATABASE {name}")
    return [urlsplit(postgres_for_containers)._replace(path=name).geturl() for name in names]


def server_of(databases: list[str]) -> list[str]:
    return [urlsplit(databases[0]).netloc.rpartition("@")[2]]


def count_entries(database: str) -> int:
    with psycopg.connect(database) as connection:
        return connection.execute("SELECT count(*) FROM laila_records").fetchone()[0]


def test_stateless_nodes_on_two_databases_fail_without_a_write(databases: list[str], tmp_path: Path) -> None:
    code, output = check(
        "stateless", on_database(databases[0], node3=databases[1]), tmp_path, reachable=server_of(databases)
    )
    assert code == 1, output
    assert re.search(
        "replica consistency FAILED the pool cluster is not the same .* node3: ", " ".join(output.split())
    )
    assert list(map(count_entries, databases)) == [0, 0]


@pytest.mark.long
def test_nodes_whose_server_is_blocked_are_not_called_broken(databases: list[str], tmp_path: Path) -> None:
    code, output = check("stateless", on_database(databases[0]), tmp_path)
    assert code == 2, output
    assert f"\nblocked: {server_of(databases)[0]}\n" in output
    with psycopg.connect(databases[0]) as connection:
        assert connection.execute("SELECT to_regclass('laila_records')").fetchone() == (None,)


@pytest.mark.long
def test_a_server_outside_gets_workloads_only_if_that_is_allowed(
    databases: list[str], tmp_path: Path
) -> None:
    edit = on_database(databases[0])
    reachable = server_of(databases)
    code, output = check(
        "stateless", edit, tmp_path, "--faults", "none", "--settle", "0", reachable=reachable
    )
    assert (code, count_entries(databases[0])) == (2, 0), output
    assert "3 required promises were not checked" in output
    assert "not checked the server of the pool cluster is outside the copy" in " ".join(output.split())
    options = "--workloads", "register:pause=0.2", "--faults", "pause:for=1", "--use-real-storage"
    code, output = check(
        "stateless", edit, tmp_path, *options, promises=["replica consistency"], reachable=reachable
    )
    assert code == 0, output
    assert re.search("^replica consistency +OK", output, re.MULTILINE)
    assert "left behind: data in the pool cluster at" in output
    assert count_entries(databases[0])


@pytest.mark.thorough
@pytest.mark.long
@pytest.mark.parametrize("name", ["replicated", "shared-volume", "stateless"])
def test_a_shipped_file_passes_all_faults(name: str, databases: list[str], tmp_path: Path) -> None:
    edit = on_database(databases[0]) if name == "stateless" else lambda table, directory: None
    code, output = check(
        name, edit, tmp_path, "--faults", "all", "--use-real-storage", reachable=server_of(databases)
    )
    assert code == 0, output


@pytest.mark.thorough
def test_a_secret_that_the_nodes_cannot_read_is_not_hidden(tmp_path: Path) -> None:
    def private_secret(table: Table, directory: Path) -> None:
        (directory / "secret.txt").chmod(0o600)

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
    names = [f"db_{number}" for number in range(1, amount(4, 5) + 1)]  # scaled up from three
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
            "mem_limit": "96M",  # enough for a node, but not for the lab's clients too
            "memswap_limit": "96M",
            "volumes": [
                {"type": "volume", "source": "real", "target": STATE, "volume": {"subpath": name}},
                "./team:/srv/team",
                "./node.toml:/etc/node.toml:ro",
            ],
        }
        for name in names
    }
    for name in names:
        (directory / "real" / name).mkdir(parents=True)
        (directory / "real" / name).chmod(0o777)
    table["volumes"]["real"] = {
        "driver_opts": {"type": "none", "o": "bind", "device": str(directory / "real")}
    }
    table["services"]["db_3"]["user"] = "4242:0"
    table["secrets"]["alias"] = table["secrets"]["laila_secret"]
    table["services"]["db_2"]["secrets"] = [{"source": "alias", "target": "laila_secret"}]
    add_credential(table, directory)
    table["services"]["app"] = {
        **model,
        "entrypoint": shlex.join(["python", "-c", APPLICATION]),
        "environment": {"LAILA_NAME": "app", "LAILA_STATE_DIR": ""},
        "secrets": [{"source": "laila_write_credential", "target": "laila_secret"}],
        "healthcheck": {"test": ["CMD", "true"], "interval": "2s"},
    }


@pytest.mark.long
@pytest.mark.disk
def test_a_sound_deployment_keeps_all_promises_and_its_data(tmp_path: Path) -> None:
    workloads = "peering:every=0.5,lock:hold=0.3:pause=0.2,register:pause=0.4:keys=1"
    options = amount(("--workloads", workloads, "--faults", "pause:for=1"), ())
    code, output = check("replicated", make_it_ours, tmp_path, *options)
    assert code == 0, output
    assert re.search(
        "^symmetric peering +OK .*\nfile locking +OK .*\nreplica consistency +OK", output, re.MULTILINE
    )
    assert "an application can connect" in output
    (result,) = tmp_path.glob("runs/*/result.json")
    assert "the lab added db-4" in result.read_text()
    (log,) = tmp_path.glob("runs/*/logs/app*")
    assert "connected" in log.read_text()
    assert [*tmp_path.glob("team/*"), *tmp_path.glob("real/*/*")] == []


@pytest.mark.thorough
def test_a_credential_in_a_variable_is_replaced(tmp_path):
    program = "import laila, os, time; laila.connect(secret=os.environ['KEY']).keys().wait(); time.sleep(600)"
    environment = {
        "KEY": credential(SECRET, Role.WRITE),
        "LAILA_STORE": "laila://node1:7400/cluster",
        "LAILA_STATE_DIR": "/dev/shm/state",  # noqa: S108
    }
    edit = functools.partial(
        add_shop, entrypoint=["python3", "-c", program], environment=environment, secrets=[]
    )
    code, output = check("replicated", edit, tmp_path)
    assert code == 0, output
