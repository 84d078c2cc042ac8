"""Features of compose files, on a real engine. One project has most of them, because each start costs seconds."""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from laila.errors import BadConfig, LabError
from laila.lab.drivers.base import NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Packets
from laila.lab.drivers.compose.driver import ComposeDriver
from laila.lab.faults import probes
from laila.promises.topologies import load
from laila.testing import Lab
from tests.support.compose_projects import need_engine, project, running, write
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.container, pytest.mark.usefixtures("_engine")]
IMAGE = "laila-base:3.15"
IDLE = f'image: "{IMAGE}", init: true, command: [sleep, "1000"]'
BASE = f"""
services:
  base:
    image: {IMAGE}
    init: true
    entrypoint: [sh, -ec]
    command: [exec sleep 1000]
    volumes: ["data:/data"]
"""
SHOP = """
name: shop
include: [parts/workers.yaml]
x-base: &base {extends: {file: base.yaml, service: base}}
x-slow: &slow {start_period: 10m, start_interval: 1s, interval: 1h}
services:
  db:  # healthy only when a node runs that comes after all others, as in a cluster that needs a quorum
    <<: *base
    container_name: shop_db
    healthcheck: {<<: *slow, test: test -e /data/zebra}
  migrate:
    <<: *base
    command: [test -e /data/zebra; echo once >> /data/schema]
    network_mode: none
    depends_on: {db: {condition: service_healthy}}
  broken: {<<: *base, command: [exit 3], network_mode: none}
  unused: {<<: *base, profiles: [debug]}
  retry:
    <<: *base
    command: ["test -e /tmp/tried || { touch /tmp/tried; exit 1; }; touch /data/retried; exec sleep 1000"]
    restart: on-failure
    healthcheck: {<<: *slow, test: test -e /data/retried}
  web:
    <<: *base
    container_name: shop_web
    command: [cat /data/schema /data/retried /etc/web.conf /run/secrets/token; echo; exec sleep 1000]
    depends_on:
      migrate: {condition: service_completed_successfully}
      retry: {condition: service_healthy}
      broken: {condition: service_completed_successfully, required: false}
      unused: {condition: service_started, required: false}
    configs: [{source: web, target: /etc/web.conf}]
    secrets: [token]
    post_start: [{command: [sh, -c, echo started >> /data/hooks]}]
    pre_stop: [{command: [sh, -c, echo stopping >> /data/hooks]}]
    logging: {driver: none}
  sidecar: {<<: *base, network_mode: "container:shop_web"}
  zebra: {<<: *base, command: [touch /data/zebra; exec sleep 1000]}
configs:
  web: {content: "price=$$5\\n"}
secrets:
  token: {environment: SHOP_TOKEN}
volumes: {data: {}}
"""
FILES = {
    "base.yaml": BASE,
    "compose.override.yaml": "services: {db: {environment: {MODE: overridden}}}",
    "parts/workers.yaml": f"services: {{worker: {{{IDLE}, profiles: [work], deploy: {{replicas: 2}}}}}}",
    ".env": "COMPOSE_PROFILES=work\nSHOP_TOKEN=made-up\n",
}


@pytest.fixture(scope="module")
def _engine() -> None:
    need_engine(IMAGE)


def shop_in(folder: Path, topology: str = "") -> Path:
    (folder / "parts").mkdir()
    for name, text in FILES.items():
        (folder / name).write_text(text)
    return write(folder, SHOP, topology)


def said(driver: ComposeDriver, node: str, script: str) -> str:
    return driver.exec(node, ["sh", "-c", script]).stdout.decode()


@pytest.fixture(scope="module", autouse=True)
def lab_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """One registry for all tests, because they share a lab."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("LAILA_LAB_HOME", str(tmp_path_factory.mktemp("lab-home")))
        yield


@pytest.fixture(scope="class")
def shop(_engine: None, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ComposeDriver]:
    folder = tmp_path_factory.mktemp("shop")
    with Lab.start(str(shop_in(folder)), out=folder) as lab:
        assert isinstance(lab.driver, ComposeDriver)
        yield lab.driver


class TestShop:
    def test_one_shot_services_sidecars_and_inactive_profiles_are_no_nodes(self, shop: ComposeDriver) -> None:
        assert shop.topology.names == ("db", "retry", "web", "worker", "worker-2", "zebra")
        assert {shop.state(name) for name in shop.topology.names} == {NodeState.RUNNING}

    def test_the_only_volume_of_a_node_is_its_state_directory(self, shop: ComposeDriver) -> None:
        assert shop.files.state_path("db") == "/data"
        with pytest.raises(
            BadConfig, match="the state directory of worker is unknown: it mounts no volume; set `state`"
        ):
            shop.files.state_path("worker")

    def test_the_override_file_applies(self, shop: ComposeDriver) -> None:
        assert said(shop, "db", "echo $MODE") == "overridden\n"

    def test_files_are_there_at_the_start_and_the_log_is_kept(self, shop: ComposeDriver) -> None:
        wait_until(lambda: b"made-up" in shop.logs("web"), "the output of web")
        assert shop.logs("web").startswith(b"once\nprice=$5\nmade-up")

    @pytest.mark.parametrize(
        ("name", "nodes"),
        [("shop_db", ["db"]), ("shop-worker-2", ["worker-2"]), ("worker", ["worker", "worker-2"])],
    )
    def test_names_resolve_as_without_the_lab(self, shop: ComposeDriver, name: str, nodes: list[str]) -> None:
        found = {line.split()[0] for line in said(shop, "zebra", f"getent ahostsv4 {name}").splitlines()}
        assert found == {shop.require(Packets).ips(node)[0] for node in nodes}

    def test_a_restart_runs_the_hooks_and_takes_the_sidecar_along(self, shop: ComposeDriver) -> None:
        assert shop.stop("web") == 143
        shop.start("web")
        shop.kill("web")
        shop.start("web")
        assert said(shop, "db", "cat /data/hooks /data/schema").split() == [
            *("started", "stopping", "started", "started"),
            "once",
        ]
        sidecar = (
            shop._project.container("sidecar").exec_run(["readlink", "/proc/self/ns/net"]).output.decode()
        )
        assert sidecar == said(shop, "web", "readlink /proc/self/ns/net")

    @pytest.mark.thorough
    def test_the_start_period_counts_for_more_than_the_timeout(self, shop: ComposeDriver) -> None:
        shop.kill("db")
        shop.start("db")
        shop.wait_ready("db", 0)
        assert shop.container("db").attrs["State"]["Health"]["Status"] == "healthy"


@pytest.mark.parametrize(
    ("topology", "added", "mode"),
    [
        ('compose = "."', {"worker", "worker-2"}, True),
        ('compose = ["compose.yaml", "more.yaml"]\nprofiles = ["debug"]', {"unused", "more"}, False),
    ],
)
def test_a_directory_or_several_files(tmp_path: Path, topology: str, added: set[str], mode: bool) -> None:
    """`mode`: whether the override file applies. A list names all files."""
    file = shop_in(tmp_path)
    file.write_text(topology)
    (tmp_path / "more.yaml").write_text(f"services: {{more: {{{IDLE}}}}}")
    (tmp_path / "compose.override.yaml").write_text(f"services: {{extra: {{{IDLE}}}}}")
    assert set(load(str(file)).names) == {"db", "retry", "web", "zebra", *added, *["extra"] * mode}


def test_too_many_services(tmp_path: Path) -> None:
    with pytest.raises(
        BadConfig, match=r"129 services are too many to use as nodes: name at most 128 in \[\[nodes\]\]"
    ):
        load(str(write(tmp_path, f"services: {{many: {{{IDLE}, scale: 129}}}}")))


@pytest.mark.thorough
def test_the_second_run_moves_a_fixed_subnet_or_names_the_first(tmp_path: Path) -> None:
    subnet = f"198.18.{random.randrange(256)}.{random.randrange(32) * 8}/29"  # noqa: S311  for tests: RFC 2544
    text = f"services: {{a: {{{IDLE}}}}}\nnetworks: {{default: {{ipam: {{config: [{{subnet: {subnet}}}]}}}}}}"
    with running(file := write(tmp_path, text)) as first:
        words = f"fixed subnet {subnet}, which overlaps the network laila-{first.run.run_id}_default"
        with running(file) as second:
            second.start("a")
        write(tmp_path, text.replace("init: true", f"init: true, environment: {{ALLOW: {subnet}}}"))
        with pytest.raises(LabError, match=words), running(file):
            pass


@pytest.mark.thorough
def test_nodes_in_the_network_of_others(tmp_path: Path) -> None:
    """They have an address, and rule out network faults. A failed dependency is named, with its last output."""
    text = f"""services:
  outer: {{{IDLE}, network_mode: host, pid: host}}
  vpn: {{{IDLE}}}
  inner: {{{IDLE}, network_mode: "service:vpn"}}
  job: {{image: "{IMAGE}", command: [sh, -c, "echo no schema; exit 3"], network_mode: none}}
  late: {{{IDLE}, network_mode: none, depends_on: {{job: {{condition: service_completed_successfully}}}}}}
"""
    nodes = "".join(f'[[nodes]]\nname = "{name}"\n' for name in ("outer", "inner", "late"))
    with running(
        write(
            tmp_path,
            text,
            f'unconfined = ["outer"]\n{nodes}[client]\nargv = ["x"]\nwhere = "here"\nport = 81',
        )
    ) as driver:
        assert isinstance(driver, ComposeDriver)
        driver.start("outer")
        driver.start("inner")
        (vpn,) = driver._project.container("vpn").attrs["NetworkSettings"]["Networks"].values()
        if not driver.engine.remote_reason:
            assert [driver.reach(name, 81) for name in ("outer", "inner")] == [
                "127.0.0.1:81",
                f"{vpn['IPAddress']}:81",
            ]
        assert "outer has no network of its own (network_mode: host)" in unsupported_reason(driver, Packets)
        before = probes.incarnation(driver, "outer")
        driver.kill("outer")
        driver.start("outer")
        assert probes.incarnation(driver, "outer") not in ("", before)
        with pytest.raises(
            LabError, match="late cannot start: job exited with code 3 .* last output: no schema"
        ):
            driver.start("late")


@pytest.mark.thorough
def test_a_running_project_with_a_one_shot_service_and_without_logs(tmp_path: Path) -> None:
    text = f"""services:
  job: {{image: "{IMAGE}", command: ["true"]}}
  web: {{{IDLE}, logging: {{driver: none}}, depends_on: {{job: {{condition: service_completed_successfully}}}}}}
"""
    file = write(tmp_path, text)
    with project(tmp_path / "compose.yaml") as name:
        file.write_text(f'attach = "{name}"')
        with running(file) as driver:
            assert (driver.topology.names, driver.logs("web")) == (("web",), b"")


@pytest.mark.thorough
def test_a_ready_node_is_restarted_while_another_one_waits_for_it(tmp_path: Path) -> None:
    """Without a health check `first` is ready at once. It exits when the test says so."""
    (tmp_path / "base.yaml").write_text(BASE)
    text = """services:
  first:
    extends: {file: base.yaml, service: base}
    command: ["test -e /data/exit && touch /data/again; until rm /data/now; do sleep 0.1; done; exit 1"]
    restart: always
  second:
    extends: {file: base.yaml, service: base}
    healthcheck: {test: test -e /data/again, interval: 300ms, timeout: 10s, start_period: 30s}
volumes: {data: {}}
"""
    with running(write(tmp_path, text)) as driver:
        driver.start("first")
        driver.start("second")
        driver.wait_ready("first")
        driver.exec("second", ["touch", "/data/exit", "/data/now"])
        driver.wait_ready("second")
        assert driver.state("first") is NodeState.RUNNING


@pytest.mark.thorough
def test_network_faults_among_nodes_on_several_networks(tmp_path: Path) -> None:
    """Seven nodes have more ways than a fault probes before its injection."""
    text = f"""services:
  a: {{{IDLE}, networks: [back], scale: 3}}
  b: {{{IDLE}, networks: [back, front], scale: 2}}
  c: {{{IDLE}, networks: [front], scale: 2}}
networks: {{back: {{}}, front: {{}}}}
"""
    with Lab.start(str(write(tmp_path, text)), out=tmp_path) as lab:
        for fault in ("partition@a/b", "one-way@c/b"):
            with lab.fault(fault):
                pass
        with pytest.raises(LabError, match="no network joins the ends of a-c"), lab.fault("partition@a/c"):
            pass


def test_the_engine_restarts_the_nodes_of_a_persistent_lab_but_not_one_that_a_fault_has_killed(tmp_path):
    (tmp_path / "base.yaml").write_text(BASE)
    text = """services:
  job:
    extends: {file: base.yaml, service: base}
    command: ["echo started; until rm /data/now 2>/dev/null; do sleep 0.1; done; exit 76"]
    restart: unless-stopped
volumes: {data: {}}
"""
    with running(write(tmp_path, text)) as driver:
        driver.start("job")
        driver.hand_over()
        driver.exec("job", ["sh", "-c", "touch /data/now"])
        wait_until(lambda: driver.logs("job").count(b"started") == 2)
        driver.kill("job")
        assert driver.container("job").attrs["State"]["Status"] == "exited"  # and not "restarting"
