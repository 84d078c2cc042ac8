"""`laila lab check FILE` takes a compose project through its life: mistakes that only time shows are named."""

from __future__ import annotations

import contextlib
import copy
import json
import re
import secrets
import shlex
import subprocess
from pathlib import Path

import pytest

from laila.lab.drivers.compose.file import Table
from laila.promises.images import NODE
from tests.support.edited_deployments import SECRET, STATE, add_shop, check, shipped, write_secret

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("engine")]

SHORT = "--workloads", "peering", "--faults", "pause:for=0.1", "--settle", "0"
COMPLETED = {"condition": "service_completed_successfully"}
ASLEEP = "exec sleep 600"


def removes_locks(table: Table, directory: Path) -> None:
    script = "import pathlib; [path.unlink(True) for path in pathlib.Path('/mnt/shared').rglob('*.lock')]"
    for service in table["services"].values():
        service["entrypoint"] = ["sh", "-c", f"python3 -c {shlex.quote(script)}; exec laila node"]


def wipes_replicas(table: Table, directory: Path) -> None:
    nodes = list(table["services"])
    for name in nodes:
        table["services"][name]["depends_on"] = {"tidy": {"condition": "service_completed_successfully"}}
    table["services"]["tidy"] = {
        "image": NODE.name,
        "entrypoint": ["sh", "-c", "rm -rf /volumes/*/replica"],
        "user": "0",
        "volumes": [
            {"type": "volume", "source": name, "target": f"/volumes/{name}", "volume": {"nocopy": True}}
            for name in nodes
        ],
        "restart": "no",
    }


def crashes_after_its_start(table: Table, directory: Path) -> None:
    """Its first run fails once the lab has written an entry, which it does only when all services are up."""
    program = """
import laila, pathlib, sys, time
if not pathlib.Path("/tmp/crashed").exists():
    next(laila.connect().watch(prefix=""))
    pathlib.Path("/tmp/crashed").touch()
    sys.exit("Error: REPORT_ADDRESS is not set")
time.sleep(600)
"""
    environment = {"LAILA_STORE": "laila://node1:7400/cluster", "LAILA_STATE_DIR": "/dev/shm/state"}  # noqa: S108
    add_shop(
        table, directory, entrypoint=["python3", "-c", program], environment=environment, restart="always"
    )


def replica_of_one_container(table: Table, directory: Path) -> None:
    """Without `hostname`, that is the id of the container."""
    for service in table["services"].values():
        service.pop("hostname", None)
        service["entrypoint"] = ["sh", "-c", f"LAILA_REPLICAS=store={STATE}/$$HOSTNAME exec laila node"]


def wipes_one_replica(table, directory):
    table["services"]["node2"]["entrypoint"] = ["sh", "-c", f"rm -rf {STATE}/replica; exec laila node"]


def pool_in_the_container(table, directory):
    node = table["services"]["node3"]
    node["read_only"] = False
    node["environment"]["LAILA_POOLS"] = node["environment"]["LAILA_POOLS"].replace(
        f"{STATE}/files", "/opt/files"
    )
    node["user"] = "0"
    node["cap_drop"] = []


def one_shot_that_runs_once(table, directory):
    add_shop(table, directory, depends_on={"migrate": COMPLETED})
    table["volumes"]["marks"] = {}
    table["services"]["migrate"] = {
        "image": NODE.name,
        "entrypoint": ["mkdir", f"{STATE}/migrated"],
        "volumes": [f"marks:{STATE}"],
    }


def stale_pid_file(table, directory):
    """It is removed at a stop, but not at a power cut."""
    script = "mkdir /tmp/pid || exit 1; trap 'rmdir /tmp/pid; exit' TERM; sleep 600 & wait"
    add_shop(table, directory, entrypoint=["sh", "-c", script], restart="always")


def gives_up_without_nodes(table, directory):
    program = "import socket, time; socket.create_connection(('node1', 7400), 1); time.sleep(600)"
    needs = {"node1": {"condition": "service_healthy"}}
    add_shop(
        table, directory, entrypoint=["python3", "-c", program], depends_on=needs, restart="on-failure:1"
    )


def node_without_a_policy(table, directory):
    del table["services"]["node2"]["restart"]


def contested_address(table, directory):
    prefix = f"10.213.{secrets.randbelow(250)}"
    table["networks"]["peers"]["ipam"] = {"config": [{"subnet": f"{prefix}.0/24"}]}
    for number, node in enumerate(table["services"].values(), 2):
        node["networks"]["peers"] = {"ipv4_address": f"{prefix}.{number}"}
    add_shop(table, directory, depends_on=["node1", "node2", "node3"], restart="always")


def add_locking_shop(table, directory, script=ASLEEP, **settings):
    defaults = {
        "entrypoint": ["sh", "-c", script],
        "environment": {"LAILA_LOCKS": "/mnt/shared/locks"},
        "volumes": ["shared:/mnt/shared"],
        "deploy": {"replicas": 2},
        "restart": "always",
    }
    add_shop(table, directory, **defaults | settings)


def service_removes_locks(table, directory):
    add_locking_shop(table, directory, f"rm -f /mnt/shared/locks/*.lock; {ASLEEP}")


def locks_of_each_copy(table, directory):
    add_locking_shop(table, directory, volumes=["/mnt/shared"])


def locks_without_a_volume(table, directory):
    add_locking_shop(table, directory, volumes=[])


def service_of_another_group(table, directory):
    add_locking_shop(table, directory, user="1000:1000")


def copies_on_a_pool_of_one_node(table, directory):
    add_shop(
        table, directory, environment={"LAILA_STORE": "laila://node1:7400/durable"}, deploy={"replicas": 2}
    )


MISTAKES = {
    crashes_after_its_start: (
        "replicated",
        "FAILED: your services kept running: .* shop exited with code 1; .* REPORT_ADDRESS is not set",
    ),
    replica_of_one_container: (
        "replicated",
        "replica consistency FAILED an acknowledged write is gone after `docker compose down` and `up`",
    ),
    wipes_replicas: (
        "replicated",
        "replica consistency FAILED an acknowledged write is gone .* the service tidy",
    ),
    wipes_one_replica: (
        "replicated",
        "replica consistency FAILED the replica of node2 was empty .* the entrypoint",
    ),
    pool_in_the_container: ("replicated", "FAILED an acknowledged write is gone .* the pool files of node3"),
    one_shot_that_runs_once: (
        "replicated",
        "FAILED: live through new containers: .* migrate exited .* File exists",
    ),
    stale_pid_file: (
        "replicated",
        "FAILED: .* after a reboot, .* shop keeps exiting.* File exists",
    ),
    gives_up_without_nodes: (
        "replicated",
        "FAILED: .* after a reboot, .* shop exited with code 1",
    ),
    node_without_a_policy: ("replicated", "FAILED: .* after a reboot, .* node2 stays down"),
    contested_address: ("replicated", "FAILED: .* after a reboot, .* Address already in use.* `ip_range`"),
    copies_on_a_pool_of_one_node: (
        "replicated",
        "file locking FAILED shop cannot take a lock .* its own sqlite",
    ),
    removes_locks: ("shared-volume", "file locking FAILED .* the entrypoint removes locks"),
    service_removes_locks: (
        "shared-volume",
        "file locking FAILED shop-2 got a lock that shop still held .* after a restart .* of the service shop",
    ),
    locks_of_each_copy: (
        "shared-volume",
        "file locking FAILED shop-2 got a lock that shop held in LAILA_LOCKS",
    ),
    locks_without_a_volume: ("shared-volume", "file locking FAILED LAILA_LOCKS .* which is on no volume"),
    service_of_another_group: ("shared-volume", "file locking FAILED shop cannot take a lock in LAILA_LOCKS"),
}


@pytest.mark.thorough(but=["wipes_one_replica", "locks_of_each_copy", "contested_address"])
@pytest.mark.parametrize("edit", MISTAKES)
def test_a_mistake_that_time_shows_is_named(edit, tmp_path):
    name, verdict = MISTAKES[edit]
    code, output = check(name, edit, tmp_path, *SHORT)
    assert code == 1, output
    assert re.search(verdict, " ".join(output.split())), output


@pytest.mark.long
def test_a_sound_project_lives_through_all_and_is_told_what_was_not_covered(tmp_path):
    def edit(table, directory):
        add_locking_shop(
            table, directory, f"rm -f /mnt/shared/*.part; {ASLEEP}", depends_on={"seed": COMPLETED}
        )
        table["services"]["shop"]["volumes"].append({"type": "tmpfs", "target": "/scratch"})
        table["services"]["seed"] = {"image": NODE.name, "entrypoint": ["true"], "volumes": ["/cache"]}
        table["services"]["tools"] = {"image": NODE.name, "profiles": ["tools"]}

    code, output = check("shared-volume", edit, tmp_path, *SHORT, promises=[])
    assert code == 0, output
    steps = json.loads(next(tmp_path.glob("runs/*/result.json")).read_text())["steps"]
    details = {step["key"]: step["detail"] for step in steps}
    assert "LAILA_LOCKS of the service shop (shop, shop-2)" in details["places"]
    assert {"recreate", "restart", "reboot"} <= details.keys()
    gaps = re.findall(r"Not covered: (.*)", output)
    assert [gap.split()[:3] for gap in gaps] == [
        ["what", "your", "services"],
        ["a", "start", "on"],
        ["what", "seed", "keeps"],
        ["the", "data", "that"],
        ["the", "services", "of"],
    ]


@contextlib.contextmanager
def deployed(directory, edit=lambda table, directory: None):
    """Start the shipped replicas for real, and yield the name of the project and a function that runs compose."""
    name = f"laila-test-{secrets.token_hex(4)}"
    table = copy.deepcopy(shipped("replicated"))
    table["secrets"]["laila_secret"] = write_secret(directory / "secret.txt", SECRET)
    edit(table, directory)
    rename(table, name)
    (directory / "real.json").write_text(json.dumps(table))

    def compose(*arguments):
        argv = ["docker", "compose", "--progress=quiet", "-f", directory / "real.json", *arguments]
        return subprocess.run(argv, check=True, capture_output=True, text=True, timeout=180).stdout

    try:
        compose("up", "--wait")
        yield name, compose
    finally:
        compose("down", "--volumes", "--timeout=0")


def rename(table, name):
    table["name"] = name
    for resource in (*table["volumes"].values(), *table["networks"].values()):
        resource.pop("name", None)


def files_of(compose):
    listing = """
import pathlib
for file in pathlib.Path().rglob("*"):
    print(file, *file.stat()[:7], file.stat().st_mtime_ns)
"""
    return sorted(
        compose("run", "--rm", "--no-deps", "--entrypoint=python3", "node1", "-c", listing).splitlines()
    )


@pytest.mark.long
def test_nodes_that_cannot_read_their_real_volumes_fail_and_change_nothing(tmp_path):
    with deployed(tmp_path) as (name, compose):
        compose("stop", "--timeout=1")
        before = files_of(compose)
        assert any(line.startswith("identity.key") for line in before)

        def edit(table, directory):
            rename(table, name)
            for node in table["services"].values():
                node["user"] = "1000:0"

        code, output = check("replicated", edit, tmp_path, *SHORT)
        assert code == 1, output
        assert re.search(f"FAILED: .* hold now \\({name}_node1, .*identity.key", " ".join(output.split())), (
            output
        )
        assert files_of(compose) == before


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("renamed", "code", "sentence"),
    [
        (
            ["node1", "node2", "node3"],
            1,
            "FAILED: .* would start empty on .* behind in NAME_node1, NAME_node2",
        ),
        (["node3"], 0, "Not covered: the data in NAME_node3, which your files no longer use"),
    ],
    ids=["all", "one"],
)
def test_data_that_a_renamed_volume_leaves_behind_is_named(renamed, code, sentence, tmp_path):
    with deployed(tmp_path) as (name, compose):
        compose("down", "--timeout=1")

        def edit(table, directory):
            rename(table, name)
            for node in renamed:
                table["volumes"][node] = {"name": f"{name}-new-{node}"}

        found, output = check("replicated", edit, tmp_path, *SHORT, promises=[])
    assert found == code, output
    assert re.search(sentence.replace("NAME", name), " ".join(output.split())), output


@pytest.mark.thorough
def test_real_data_that_needs_the_real_secret_fails_no_sound_project(tmp_path):
    program = """
import laila, pathlib, time
artifacts = laila.connect().artifacts
if not artifacts.exists("model"):
    artifacts.create("model", "weights")
artifacts.load("model")
pathlib.Path("/tmp/ready").touch()
time.sleep(600)
"""

    def with_shop(table, directory):
        environment = {"LAILA_STORE": "laila://node1:7400/cluster", "LAILA_STATE_DIR": "/dev/shm/state"}  # noqa: S108
        health = {"test": ["CMD", "test", "-f", "/tmp/ready"], "interval": "1s", "retries": 60}  # noqa: S108
        add_shop(
            table,
            directory,
            entrypoint=["python3", "-c", program],
            environment=environment,
            healthcheck=health,
        )

    with deployed(tmp_path, with_shop) as (name, _):

        def edit(table, directory):
            with_shop(table, directory)
            rename(table, name)

        code, output = check("replicated", edit, tmp_path, *SHORT, promises=[])
    assert code == 0, output
    assert "because one needs the real secret there" in " ".join(output.split())


def wrong_peers(table, directory):
    for node in table["services"].values():
        node["environment"]["LAILA_PEERS"] = "nobody:7400"
        node["environment"]["LAILA_POOLS"] = "scratch=memory"


def crash_loop(table, directory):
    add_shop(table, directory, entrypoint=["sh", "-c", "echo Error: no database; exit 3"], restart="always")


def one_shot_in_a_loop(table, directory):
    add_shop(table, directory, depends_on={"migrate": COMPLETED})
    script = "echo Error: no database; exit 3"
    table["services"]["migrate"] = {
        "image": NODE.name,
        "entrypoint": ["sh", "-c", script],
        "restart": "on-failure",
    }


@pytest.mark.thorough(but=["one_shot_in_a_loop"])
@pytest.mark.parametrize(
    ("edit", "cause"),
    [
        (wrong_peers, r"links did not come up within [1-3]\d s"),
        (crash_loop, "shop keeps exiting.* no database"),
        (one_shot_in_a_loop, "migrate keeps exiting.* no database"),
    ],
)
def test_a_start_that_has_failed_for_good_is_not_waited_for(edit, cause, tmp_path):
    code, output = check("shared-volume", edit, tmp_path, *SHORT)
    assert code != 0
    assert re.search(cause, " ".join(output.split())), output
