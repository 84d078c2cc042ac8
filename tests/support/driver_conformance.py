"""What must hold for every driver. A driver's test file subclasses DriverConformance and says how to choose it.

One lab of two nodes serves all tests of a class; each test asks for nodes in the state that it needs.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, ClassVar

import pytest

from laila.cli.status import get
from laila.errors import BadConfig, DeadlineExceeded, LabError
from laila.lab import drivers
from laila.lab.drivers import run_registry
from laila.lab.drivers.base import Driver, NodeState, unsupported_reason
from laila.lab.drivers.capabilities import Pausing, Pods
from laila.lab.drivers.process_id import ProcessId
from laila.lab.run import persistent_labs
from laila.promises.builtin_topologies import replicated
from laila.system.host_port import ListenAddress
from tests.support.fault_holder import is_ready
from tests.support.labs import secret_file
from tests.support.waiting import wait_until


class DriverConformance:
    """`driver_name` is the driver's name."""

    driver_name: ClassVar[str]

    @classmethod
    def make(cls) -> Driver:
        """A new run, registered, nothing made yet."""
        shape = replicated(2)
        controller = ProcessId.of(os.getpid())
        run = run_registry.Run(
            run_registry.new_run_id(), cls.driver_name, shape.to_dict(), "check", controller
        )
        run.save()
        return drivers.make(run, shape)

    @pytest.fixture(scope="class")
    @classmethod
    def home(cls, tmp_path_factory: pytest.TempPathFactory) -> Path:
        return tmp_path_factory.mktemp("class-home")

    @pytest.fixture(autouse=True)
    def _same_home(self, home: Path, lab_home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("LAILA_LAB_HOME", str(home))

    @pytest.fixture(scope="class")
    @classmethod
    def driver(cls, home: Path) -> Iterator[Driver]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_LAB_HOME", str(home))
            created = cls.make()
            created.prepare()
        yield created
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("LAILA_LAB_HOME", str(home))
            assert created.remove() == []
            created.close()

    @pytest.fixture
    def node(self, driver: Driver) -> str:
        """node1, healthy."""
        return self.healthy(driver, "node1")

    def healthy(self, driver: Driver, name: str) -> str:
        state = driver.state(name)
        if state is NodeState.PAUSED:
            driver.require(Pausing).resume(name)
        elif state is not NodeState.RUNNING:
            driver.start(name)

        def is_healthy() -> bool:
            assert driver.state(name) is not NodeState.EXITED, driver.logs(name)[-2000:].decode()
            return is_ready(driver, name)

        wait_until(is_healthy, f"{name} to be healthy")
        return name

    # -- a node that is not there

    def test_a_node_that_was_never_started_is_absent(self, driver: Driver) -> None:
        assert driver.state("stranger") is NodeState.ABSENT
        assert driver.logs("stranger") == b""
        for act in (driver.kill, driver.stop, driver.require(Pausing).pause, driver.require(Pausing).resume):
            with pytest.raises(LabError, match="stranger"):
                act("stranger")
        with pytest.raises(LabError, match="it is absent, not running"):
            driver.exec("stranger", ["true"])

    def test_an_unknown_node_is_answered_with_those_that_exist(self, driver: Driver) -> None:
        for act in (
            driver.state,
            driver.start,
            driver.kill,
            driver.logs,
            driver.address,
            driver.peer_address,
        ):
            with pytest.raises(BadConfig, match="it has node1, node2"):
                act("nope")

    # -- programs beside a node

    def test_a_program_beside_a_node_leaves_code_and_outputs(self, driver: Driver, node: str) -> None:
        output = driver.exec(node, ["sh", "-c", "echo out; echo err >&2; exit 3"])
        assert (output.code, output.stdout, output.stderr) == (3, b"out\n", b"err\n")

    def test_large_output_is_whole(self, driver: Driver, node: str) -> None:
        output = driver.exec(node, ["sh", "-c", "head -c 3000000 /dev/zero; head -c 1000000 /dev/zero >&2"])
        assert (len(output.stdout), len(output.stderr)) == (3_000_000, 1_000_000)

    def test_laila_is_on_its_path_and_knows_the_node(self, driver: Driver, node: str) -> None:
        status = json.loads(driver.exec(node, ["laila", "status", "--json"]).stdout)
        assert status["name"] == node

    def test_a_program_that_does_not_end_is_given_up(self, driver: Driver, node: str) -> None:
        started = time.monotonic()
        with pytest.raises(DeadlineExceeded, match=r"waited 0.5 s for `sleep 90` on node1"):
            driver.exec(node, ["sleep", "90"], timeout=0.5)
        assert time.monotonic() - started < 60

    def test_a_program_that_does_not_exist_is_an_error(self, driver: Driver, node: str) -> None:
        with pytest.raises(LabError, match="no-such-program"):
            driver.exec(node, ["no-such-program"])

    def test_a_conversation_in_lines(self, driver: Driver, node: str) -> None:
        channel = driver.open(
            node, ["sh", "-c", 'while read line; do echo "got $line"; echo "saw $line" >&2; done']
        )
        lines = channel.lines()
        for word in (b"one", b"x" * 100_000, b"three"):
            channel.send(word)
            assert next(lines) == b"got " + word
        end = threading.Thread(target=lambda: list(lines))
        end.start()
        wait_until(lambda: channel.stderr().endswith("saw three\n"), "its complaint")
        assert channel.close() == 0
        end.join(60)
        assert not end.is_alive()
        with pytest.raises(LabError, match="has exited"):
            channel.send(b"too late")

    def test_a_program_that_ignores_the_end_of_its_input_is_ended(self, driver: Driver, node: str) -> None:
        channel = driver.open(node, ["sleep", "90"])
        started = time.monotonic()
        channel.close(timeout=0.3)
        assert time.monotonic() - started < 60

    # -- life and death

    def test_a_running_node_is_not_started_again(self, driver: Driver, node: str) -> None:
        with pytest.raises(LabError, match="it is running"):
            driver.start(node)

    def test_a_killed_node_keeps_its_state_and_takes_programs_with_it(
        self, driver: Driver, node: str
    ) -> None:
        driver.files.write(node, "kept", b"bytes\0of it")
        identity = self.status(driver, node)["id"]
        channel = driver.open(node, ["sh", "-c", "while read line; do echo $line; done"])
        ended = threading.Thread(target=lambda: list(channel.lines()))
        ended.start()
        driver.kill(node)
        assert driver.state(node) is NodeState.EXITED
        ended.join(60)
        assert not ended.is_alive()
        channel.close()
        assert (
            driver.files.exec_offline(node, ["cat", f"{driver.files.state_path(node)}/kept"]).stdout
            == b"bytes\0of it"
        )
        self.healthy(driver, node)
        assert driver.files.read(node, "kept") == b"bytes\0of it"
        assert self.status(driver, node)["id"] == identity

    def test_a_stopped_node_ends_by_itself_and_keeps_its_log(self, driver: Driver, node: str) -> None:
        reached = unsupported_reason(driver, Pods) and driver.reach(node, 7400)
        assert driver.stop(node, grace=15) == 0
        assert driver.state(node) is NodeState.EXITED
        if reached:
            with pytest.raises(LabError, match="cannot reach node1: it is exited"):
                driver.reach(node, 7400)
        with pytest.raises(LabError, match="exited"):
            driver.stop(node)
        before = wait_until(lambda: driver.logs(node).count(b'"ready"'), "a ready in its log")
        self.healthy(driver, node)
        wait_until(lambda: driver.logs(node).count(b'"ready"') == before + 1, "another ready in its log")

    def test_a_paused_node_does_nothing_until_it_is_resumed(self, driver: Driver, node: str) -> None:
        channel = driver.open(node, ["cat"])
        lines = channel.lines()
        channel.send(b"before")
        assert next(lines) == b"before"
        driver.require(Pausing).pause(node)
        assert driver.state(node) is NodeState.PAUSED
        with pytest.raises(LabError, match="it is paused, not running"):
            driver.exec(node, ["true"])
        channel.send(b"meanwhile")
        with ThreadPoolExecutor(2) as pool:
            echo, status = pool.submit(next, lines), pool.submit(self.status, driver, node)
            answered, _ = wait([echo, status], 0.3)
            driver.require(Pausing).resume(node)
            assert not answered
            assert (echo.result(60), status.result(60)["name"]) == (b"meanwhile", node)
        assert driver.state(node) is NodeState.RUNNING
        channel.close()

    def test_a_paused_node_can_be_killed(self, driver: Driver, node: str) -> None:
        driver.require(Pausing).pause(node)
        reached = unsupported_reason(driver, Pods) and driver.reach(node, 7400)
        driver.kill(node)
        assert driver.state(node) is NodeState.EXITED
        if reached:
            with pytest.raises(LabError, match="cannot reach node1: it is exited"):
                driver.reach(node, 7400)

    # -- files, places, secrets

    @pytest.mark.parametrize("path", ["../outside", "/etc/passwd", "a/../../b"])
    def test_files_outside_the_state_directory_are_out_of_reach(
        self, driver: Driver, node: str, path: str
    ) -> None:
        with pytest.raises(LabError, match="not inside the state directory"):
            driver.files.write(node, path, b"")
        with pytest.raises(LabError, match="not inside the state directory"):
            driver.files.read(node, path)

    def test_a_file_that_is_not_there_is_an_error(self, driver: Driver, node: str) -> None:
        with pytest.raises(LabError, match="missing"):
            driver.files.read(node, "missing")

    def test_a_directory_is_not_read_as_its_first_file(self, driver: Driver, node: str) -> None:
        assert driver.exec(node, ["mkdir", "-p", f"{driver.files.state_path(node)}/folder"]).code == 0
        driver.files.write(node, "folder/file", b"inside")
        with pytest.raises(LabError, match="folder"):
            driver.files.read(node, "folder")

    def test_programs_beside_a_node_find_its_state_where_the_driver_says(
        self, driver: Driver, node: str
    ) -> None:
        driver.files.write(node, "found", b"here")
        assert driver.exec(node, ["cat", f"{driver.files.state_path(node)}/found"]).stdout == b"here"

    def test_the_secret_is_a_file_and_nowhere_else(self, driver: Driver, node: str) -> None:
        secret = driver.exec(node, ["cat", secret_file(driver, node)]).stdout.strip()
        assert len(secret) > 20
        assert secret not in driver.exec(node, ["env"]).stdout
        assert secret not in driver.logs(node)
        assert secret not in json.dumps(driver.describe()).encode()

    def test_nodes_reach_each_other_at_their_peer_addresses(self, driver: Driver, node: str) -> None:
        other = self.healthy(driver, "node2")

        def connected() -> list[str]:
            return [peer["peer_name"] for peer in self.status(driver, node)["peers"] if peer["state"] == "up"]

        wait_until(lambda: connected() == [other], "node1 to list node2")

    def test_another_command_finds_the_same_nodes(self, driver: Driver, node: str) -> None:
        with persistent_labs.attached(run_registry.load(driver.run.run_id)) as again:
            assert again.state(node) is NodeState.RUNNING
            assert again.address(node) == driver.address(node)
            assert again.exec(node, ["printenv", "LAILA_NAME"]).stdout.decode() == f"{node}\n"

    # -- removal

    def test_removal_takes_all_of_this_run_and_nothing_of_another(self, driver: Driver, node: str) -> None:
        with self.make() as second:
            second.prepare()
            second.start("node1")
            channel = second.open("node1", ["sleep", "30"])
            assert len(second.leftovers()) > 3
            before = driver.leftovers()
            assert second.remove() == []
            assert second.leftovers() == []
            assert driver.leftovers() == before
            assert driver.state(node) is NodeState.RUNNING
            assert second.remove() == [], "removing twice is removing once"
            channel.close(0.1)

    def status(self, driver: Driver, name: str) -> dict[str, Any]:
        address = driver.address(name)
        return json.loads(
            get(ListenAddress(address.host, address.ports["status"]), "/status.json", timeout=30).body
        )
