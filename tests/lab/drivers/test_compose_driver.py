"""Services of compose projects keep every promise of a driver; and what is theirs alone."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import ClassVar

import pytest

from laila.errors import BadConfig, LabError
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState
from laila.lab.drivers.capabilities import Packets
from laila.lab.drivers.compose.driver import ComposeDriver
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.containers import copy_files
from laila.lab.run import persistent_labs
from laila.lab.run.system import system_of
from laila.promises.builtin_topologies import replicated, shared_volume
from laila.promises.system import LailaSystem
from laila.promises.topologies import load
from tests.support.compose_projects import IMAGE, ROOT, need_engine, new_run, running, write
from tests.support.driver_conformance import DriverConformance
from tests.support.effort import left_out
from tests.support.labs import collects, only, run_check
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("_engine")]
WELL = "healthcheck: {disable: true}"
ASLEEP = f'command: ["-c", "echo awake; exec sleep 1000"], entrypoint: [sh], {WELL}'
PLACE = "/tmp/laila-lab"  # noqa: S108  in a container
FOREIGN = '[client]\nargv = ["cat"]\n'


@pytest.fixture(scope="module")
def _engine() -> None:
    need_engine()


@pytest.mark.thorough(
    but=[
        "file_says",
        "health_check",
        "absent",
        "peer_addresses",
        "another_command",
        "secret",
    ]
)
class TestComposeDriver(DriverConformance):
    """The shipped file of replicated."""

    driver_name: ClassVar[str] = "compose"
    # These use the docker driver's code. TestShop stops and kills a service, and test_redis_check.py needs its state.
    test_a_killed_node_keeps_its_state_and_takes_programs_with_it = left_out(
        "it would test the docker driver's code again"
    )
    test_a_stopped_node_ends_by_itself_and_keeps_its_log = left_out(
        "it would test the docker driver's code again"
    )
    test_removal_takes_all_of_this_run_and_nothing_of_another = left_out(
        "it would test the docker driver's code again"
    )

    @pytest.fixture(autouse=True)
    def _needs_engine(self, _engine: None) -> None:
        """Before the lab is made."""

    def test_a_node_is_what_the_file_says(self, driver: Driver, node: str) -> None:
        assert isinstance(driver, ComposeDriver)
        host = driver.container(node).attrs["HostConfig"]
        assert (host["ReadonlyRootfs"], host["CapDrop"]) == (True, ["ALL"])
        assert (host["Memory"], host["PidsLimit"]) == (512 << 20, 256)
        assert host["RestartPolicy"]["Name"] in ("", "no")
        assert driver.exec(node, ["sh", "-c", "echo x > /x"]).code != 0

    def test_a_node_is_ready_when_its_health_check_says_so(self, driver: Driver, node: str) -> None:
        driver.wait_ready(node, 90)
        driver.kill(node)
        with pytest.raises(
            LabError, match=r"node1 exited with code 137 before it was ready; its last output: \{.*"
        ):
            driver.wait_ready(node, 5)


@pytest.mark.thorough
def test_the_same_check_as_everywhere(tmp_path: Path) -> None:
    """Nodes of the shipped file see each other, refuse the stranger, and leave nothing."""
    result, _ = run_check(replicated(2), "compose", tmp_path, steps=only("stranger"))
    assert not [step for step in result.steps if str(step.state) != "ok"]


@pytest.mark.thorough
def test_volumes_that_a_check_adds_are_mounted_in_the_services() -> None:
    """One of a given size, and one that nobody may write, beside the one that the file says."""
    from laila.promises.system import READ_ONLY, SMALL

    shape = LailaSystem().for_check(shared_volume(2))
    driver = drivers.make(new_run(shape), shape)
    try:
        driver.prepare()
        for name in shape.names:
            driver.start(name)
        at = driver.files.volume_path("node1", "shared")
        assert driver.exec("node1", ["sh", "-c", f"echo hello > {at}/note"]).code == 0
        again = driver.exec("node2", ["cat", f"{driver.files.volume_path('node2', READ_ONLY)}/note"])
        assert again.stdout == b"hello\n"
        refused = driver.exec(
            "node2", ["sh", "-c", f"echo x > {driver.files.volume_path('node2', READ_ONLY)}/x"]
        )
        assert b"ead-only" in refused.stderr
        small = driver.files.volume_path("node1", SMALL)
        full = driver.exec("node1", ["sh", "-c", f"head -c 20000000 /dev/zero > {small}/x"])
        assert b"No space left" in full.stderr
    finally:
        assert driver.remove() == []
        driver.close()


def test_network_volumes_are_for_the_docker_driver() -> None:
    with pytest.raises(
        BadConfig, match="the compose driver does not support sshfs volumes, because .*; use --driver docker"
    ):
        drivers.choose("compose", shared_volume(3, "sshfs"))


def test_services_of_somebody_are_somebodys() -> None:
    """The example for users of pytest has no client program: its test is the client."""
    shape = load(str(ROOT / "docs" / "examples" / "keyvalue" / "app.toml"))
    assert (shape.client, system_of(shape).name) == (None, "generic")


def test_more_nodes_than_the_file_has() -> None:
    with pytest.raises(BadConfig, match=r"replicated.yaml has no service node4; it has node1, node2, node3"):
        drivers.choose("compose", replicated(4))


# -- bad input


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("services: [", "compose rejects .*compose.yaml: .*did not find expected node content"),
        ("services: {web: {image: x, depends_on: [db]}}", "depends on undefined service"),
        ("services: {}", "compose.yaml"),
    ],
)
def test_a_file_that_is_none_is_told_in_composes_own_words(tmp_path: Path, text: str, words: str) -> None:
    with pytest.raises(BadConfig, match=words):
        load(str(write(tmp_path, text, FOREIGN)))


def test_a_file_that_is_not_there(tmp_path: Path) -> None:
    file = write(tmp_path, "", FOREIGN)
    (tmp_path / "compose.yaml").unlink()
    with pytest.raises(BadConfig, match=f"there is no compose file {tmp_path}/compose.yaml"):
        load(str(file))


def test_a_service_that_does_not_exist_is_answered_with_those_that_do(tmp_path: Path) -> None:
    file = write(
        tmp_path, "services: {web: {image: x}, db: {image: x}}", f'[[nodes]]\nname = "cache"\n{FOREIGN}'
    )
    with pytest.raises(BadConfig, match="compose.yaml has no service cache; it has db, web"):
        drivers.choose("auto", load(str(file)))


def test_an_image_that_nobody_has_is_told(tmp_path: Path) -> None:
    file = write(
        tmp_path,
        "services: {web: {image: 'laila-lab-nobody:none', pull_policy: never, network_mode: none}}",
        FOREIGN,
    )
    with pytest.raises(
        LabError, match=r"compose could not create the project laila-.*lacks the image laila-lab-nobody:none"
    ):
        with running(file):
            pass


# -- other people's projects

SHOP = f"""
services:
  web:
    image: {IMAGE}
    entrypoint: [sh]
    command: ["-c", "echo awake; exec sleep 1000"]
    {WELL}
    depends_on: {{db: {{condition: service_healthy}}, schema: {{condition: service_completed_successfully}}}}
    ports: ["80:80"]
    container_name: everybodys-web
  schema:
    image: {IMAGE}
    entrypoint: [sh]
    command: ["-c", "echo made"]
    {WELL}
    depends_on: [db]
    network_mode: none
  db:
    image: {IMAGE}
    entrypoint: [sh]
    command: ["-c", "sleep 0.2; touch /tmp/ready; exec sleep 1000"]
    healthcheck: {{test: "test -e /tmp/ready", interval: 1h, start_period: 10m, start_interval: 200ms}}
    volumes: ["data:/data"]
  front:
    image: {IMAGE}
    entrypoint: [sh]
    command: ["-c", "exec sleep 1000"]
    {WELL}
    depends_on: [web]
volumes:
  data: {{name: everybodys-data}}
"""


def up(driver: Driver, service: str) -> bool:
    assert isinstance(driver, ComposeDriver)
    return str(driver._project.container(service).status) == "running"


def test_nodes_come_in_the_order_in_which_they_can_start(tmp_path: Path) -> None:
    assert load(str(write(tmp_path, SHOP, FOREIGN))).names == ("db", "web", "front")


@pytest.mark.thorough
def test_two_runs_of_one_file_start_their_own_services_in_order(tmp_path: Path) -> None:
    """The file fixes a host port, a container's name and a volume's name. Only web is a node."""
    file = write(tmp_path, SHOP, f'[[nodes]]\nname = "web"\n{FOREIGN}')
    with running(file) as first, running(file) as second:
        for driver in (first, second):
            assert (up(driver, "db"), up(driver, "front"), driver.state("web")) == (
                True,
                False,
                NodeState.ABSENT,
            )
            driver.start("web")
            assert up(driver, "front")
        wait_until(lambda: first.logs("web"), "its first output")
        first.kill("web")
        first.start("web")
        wait_until(lambda: first.logs("web").count(b"awake") == 2, "its output of both starts")
        assert len(re.findall(rb"(?m)^\d{4}-\d\d-\d\dT\S+ awake", first.logs("web", timestamps=True))) == 2
        assert first.require(Packets).ips("web") != second.require(Packets).ips("web")
        assert {one.partition(" ")[2] for one in first.leftovers()}.isdisjoint(
            one.partition(" ")[2] for one in second.leftovers()
        )


@pytest.mark.thorough
def test_a_node_that_does_not_get_ready_is_told_with_its_last_words(tmp_path: Path) -> None:
    ill = ASLEEP.replace(WELL, 'healthcheck: {test: "echo no heart; exit 1", interval: 200ms}')
    text = f"""services:
  ill: {{image: "{IMAGE}", {ill}}}
  dead: {{image: "{IMAGE}", entrypoint: [sh], command: ["-c", "echo cannot go on; exit 7"]}}
"""
    with running(write(tmp_path, text, FOREIGN)) as driver:
        driver.start("ill")
        driver.start("dead")
        assert isinstance(driver, ComposeDriver)
        wait_until(lambda: driver.container("ill").attrs["State"]["Health"]["Log"], "its first health check")
        waited = r"waited \d+ s for ill to be ready: it is running and unhealthy"
        with pytest.raises(
            LabError, match=f"{waited}; its health check said: no heart; its last output: awake"
        ):
            driver.wait_ready("ill", 0.5)
        wait_until(lambda: driver.state("dead") is NodeState.EXITED, "its end")
        with pytest.raises(
            LabError, match="dead exited with code 7 before it was ready; its last output: cannot go on"
        ):
            driver.wait_ready("dead", 5)


@pytest.mark.thorough
def test_files_go_also_where_the_root_is_read_only(tmp_path: Path) -> None:
    """A place in memory is written by a program in the container, as the engine cannot reach it."""
    text = f"""services:
  plain: {{image: "{IMAGE}", {ASLEEP}, user: "0"}}
  walled: {{image: "{IMAGE}", {ASLEEP}, read_only: true, tmpfs: ["/tmp"]}}
  sealed: {{image: "{IMAGE}", {ASLEEP}, read_only: true}}
"""
    data = bytes(range(256)) * 1000
    with running(write(tmp_path, text, FOREIGN)) as driver:
        assert isinstance(driver, ComposeDriver)
        for name in driver.topology.names:
            driver.start(name)
        for name in ("plain", "walled"):
            copy_files(driver.engine.client, driver.container(name), PLACE, {"a file": data, "b": b""})
            assert driver.exec(name, ["cat", f"{PLACE}/a file"]).stdout == data
            assert driver.exec(name, ["cat", f"{PLACE}/b"]).code == 0
        with pytest.raises(
            LabError, match="cannot copy b to /tmp/laila-lab of .*give it a writable tmpfs at /tmp"
        ):
            copy_files(driver.engine.client, driver.container("sealed"), PLACE, {"b": b"x"})


@collects
@pytest.mark.thorough
def test_what_a_killed_controller_left_is_collected(tmp_path: Path) -> None:
    """By its record, and by its labels where that is lost too."""
    file = write(tmp_path, f'services: {{db: {{image: "{IMAGE}", {ASLEEP}}}}}', FOREIGN)
    program = (
        "import sys, os, signal; sys.path.insert(0, sys.argv[1]); "
        "from tests.support import compose_projects as support\n"
        "from pathlib import Path\n"
        "with support.running(Path(sys.argv[2])) as driver:\n"
        "    driver.start('db'); print(driver.run.run_id, flush=True); os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    words = [sys.executable, "-c", program, str(Path(__file__).parents[3]), str(file)]
    ids = []
    for _ in range(2):
        done = subprocess.run(words, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == -9, done.stderr
        ids.append(done.stdout.strip())
    run_registry.load(ids[1]).forget()
    collected = {one.run_id: one.left for one in persistent_labs.collect()}
    assert {run_id: collected.get(run_id) for run_id in ids} == {ids[0]: (), ids[1]: ()}
    client = engine.connect()
    try:
        left = [run_id for run_id, _, _ in engine.labelled_runs(client) if run_id in ids]
    finally:
        client.close()
    assert left == []


# -- projects that run already


def test_a_project_that_does_not_run_is_answered_with_those_that_do(tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(f'attach = "nobodys"\n{FOREIGN}')
    with pytest.raises(BadConfig, match="no compose project 'nobodys' on this engine; existing projects: "):
        load(str(tmp_path / "mine.toml"))
