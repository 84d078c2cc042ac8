"""Wall clocks jump and drift; nothing else does. Healed by whoever comes, also where a node is down."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import ClassVar

import pytest

import laila.lab.drivers.linux.clock_shift as clock_shift
import laila.lab.faults.clock_faults as clock
from laila.errors import BadConfig, LabError
from laila.lab import faults
from laila.lab.drivers.base import Driver, unsupported_reason
from laila.lab.drivers.capabilities import Clocks, Pausing
from laila.lab.faults import fault_journal
from laila.lab.faults.base import Fault, FaultHadNoEffect
from laila.lab.faults.schedule import FaultSpec
from laila.lab.topology import Topology
from tests.support import fault_holder
from tests.support.effort import amount, left_out
from tests.support.fault_conformance import SEED, FaultConformance
from tests.support.tiny_labs import tiny
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SOURCE = Path(clock.__file__).with_name("clockshift.c")


class ClockFaults(FaultConformance):
    specs: ClassVar[tuple[str, ...]] = ("clock:seconds=-7200@*",)
    test_it_heals_when_its_controller_and_its_agents_are_killed = left_out("they have no agents")
    test_it_heals_when_its_controller_is_interrupted = left_out(
        "they start no program that Ctrl-C could reach"
    )

    @classmethod
    def shape(cls) -> Topology:
        return tiny(2, clocks=True)

    def fault(self, driver: Driver, text: str) -> Fault:
        return faults.make(fault_holder.context_of(driver, SEED), FaultSpec.parse(text))

    def test_the_node_itself_goes_by_it(self, driver: Driver) -> None:
        """By what it writes into its log when it is started anew; so does `date` beside it, and nobody on node2."""
        fault = self.fault(driver, "clock:seconds=86400@node1")
        entry = fault_journal.inject(fault)
        before = len(driver.logs("node1"))
        driver.stop("node1")
        driver.start("node1")
        ready = wait_until(lambda: driver.logs("node1")[before:], "node1 to say when it is ready")
        assert float(ready.split()[-1]) - time.time() == pytest.approx(86400, abs=600)
        days = [
            int(driver.exec(node, ["date", "+%s"]).stdout) - time.time() for node in driver.topology.names
        ]
        assert [round(seconds / 86400) for seconds in days] == [1, 0]
        fault_journal.heal(fault, entry)

    def test_a_clock_is_set_right_while_its_node_is_down_or_paused(self, driver: Driver) -> None:
        fault = self.fault(driver, "clock@*")
        entry = fault_journal.inject(fault)
        driver.require(Pausing).pause("node1")
        driver.kill("node2")
        fault_journal.heal(fault, entry)
        self.ready(driver)
        assert fault.prove_healed()


class TestClocksOfProcesses(ClockFaults):
    driver_name = "process"
    specs: ClassVar[tuple[str, ...]] = (*ClockFaults.specs, "clock:seconds=0:ppm=200000@node2")

    def test_a_clock_that_runs_fast_gains_all_the_time(self, driver: Driver) -> None:
        fault = self.fault(driver, "clock:seconds=10:ppm=500000@node1")
        entry = fault_journal.inject(fault)
        first = clock.ClockReading.of(driver, "node1")
        time.sleep(0.5)
        gained, passed, error = clock.ClockReading.of(driver, "node1").gained(first)
        assert gained == pytest.approx(0.5 * passed, abs=1.5 * error + 0.01)
        assert gained > 0.2
        fault_journal.heal(fault, entry)

    def test_a_jump_that_is_too_small_to_be_seen_has_no_effect(self, driver: Driver) -> None:
        fault = self.fault(driver, "clock:seconds=0.000001@node1")
        fault.context.proof_timeout = 0.1
        entry = fault_journal.inject(fault)
        with pytest.raises(FaultHadNoEffect, match="the clock of node1 to change"):
            fault.prove()
        fault_journal.heal(fault, entry)

    def test_a_node_that_has_not_loaded_the_library_has_no_effect(
        self, driver: Driver, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Programs beside it are bent, the node is not: as one that is linked statically."""
        driver.kill("node1")
        monkeypatch.setattr(clock_shift, "enabled", lambda run: False)
        driver.start("node1")
        monkeypatch.undo()
        monkeypatch.setenv("LAILA_LAB_HOME", str(driver.run.path.parent))
        self.ready(driver)
        fault = self.fault(driver, "clock@node1")
        entry = fault_journal.inject(fault)
        with pytest.raises(FaultHadNoEffect, match="no process of node1 has loaded the library"):
            fault.prove()
        fault_journal.heal(fault, entry)
        driver.kill("node1")

    @pytest.mark.parametrize(
        ("text", "complaint"),
        [
            ("clock:seconds=soon", "seconds='soon' is not a valid float"),
            ("clock:seconds=1e12", "seconds must be"),
            ("clock:ppm=2000000", "ppm must be between -1000000 and 1000000"),
        ],
    )
    def test_bad_options_are_reported_at_once(self, driver: Driver, text: str, complaint: str) -> None:
        with pytest.raises(BadConfig, match=complaint):
            self.fault(driver, text)


@pytest.mark.container
@pytest.mark.thorough
class TestClocksOfContainers(ClockFaults):
    driver_name = "docker"
    test_it_is_seen_while_it_lasts_and_only_then = left_out("in the lab of TestLifeOfContainers")


def test_nodes_that_were_not_started_for_it_have_no_such_clock(lab_home: Path) -> None:
    class Plain(ClockFaults):
        driver_name = "process"

        @classmethod
        def shape(cls) -> Topology:
            return tiny(2)

    with Plain.make() as driver:
        driver.prepare()
        assert "give the topology clocks = true" in faults.KINDS["clock"].unsupported_reason(driver)
        with pytest.raises(LabError, match="the nodes were started without the clock shift library"):
            driver.require(Clocks).shift("node1", clock_shift.pack(1.0))


def test_without_a_compiler_nodes_start_with_straight_clocks(
    lab_home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Bare(ClockFaults):
        driver_name = "process"

    monkeypatch.setattr(clock_shift, "find_compiler", lambda: None)
    clock_shift.library.cache_clear()
    with Bare.make() as driver:
        driver.prepare()
        assert "there is no C compiler here" in unsupported_reason(driver, Clocks)
        driver.start("node1")
        assert b"LD_PRELOAD" not in driver.exec("node1", ["env"]).stdout


# -- the library alone


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("clock") / clock_shift.LIBRARY
    path.write_bytes(clock_shift.library())
    return path


Run = Callable[..., list[float]]


@pytest.fixture
def run(library: Path, tmp_path: Path) -> Run:
    """Numbers that a Python program prints under a shift, given as the bytes of its file."""

    def run(program: str, shift: bytes | None) -> list[float]:
        file = tmp_path / "shift"
        if shift is not None:
            file.write_bytes(shift)
        environment = {**os.environ, **clock_shift.environment(str(library), str(file))}
        args = [sys.executable, "-ISc", f"import time, sys\n{program}", str(file)]
        done = subprocess.run(args, env=environment, capture_output=True, text=True, timeout=60, check=True)
        assert done.stderr == ""
        return [float(word) for word in done.stdout.split()]

    return run


def test_every_way_to_ask_for_the_wall_clock_is_shifted_and_no_other_clock(run: Run) -> None:
    asked = time.time(), time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME)
    reported = run(
        "import ctypes\n"
        "c = ctypes.CDLL(None)\n"
        "both = (ctypes.c_longlong * 2)()\n"
        "print(time.time(), time.clock_gettime(time.CLOCK_REALTIME), time.clock_gettime(5), c.time(None))\n"
        "c.gettimeofday(both, None); print(both[0] + both[1] / 1e6)\n"
        "c.timespec_get(both, 1); print(both[0] + both[1] / 1e9)\n"
        "print(time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), time.process_time())",
        clock_shift.pack(-1000.5),
    )
    assert [round(wall - asked[0] + 1000.5) for wall in reported[:6]] == pytest.approx([0] * 6, abs=60)
    assert reported[6:8] == pytest.approx(asked[1:], abs=60)
    assert 0 < reported[8] < 10


@pytest.mark.parametrize("file", [None, b"", b"half of it", b"\1" * 23])
def test_without_a_complete_file_the_clock_is_not_shifted(run: Run, file: bytes | None) -> None:
    assert run("print(time.time())", file)[0] == pytest.approx(time.time(), abs=60)


def test_a_program_that_runs_sees_the_file_change_and_keeps_the_last_when_it_is_gone(run: Run) -> None:
    program = (
        "import os, pathlib, struct\n"
        "file, began = pathlib.Path(sys.argv[1]), time.clock_gettime(time.CLOCK_TAI) - time.time()\n"
        "def off():\n"
        "    time.sleep(0.05)\n"
        "    return round((time.time() - start - (time.monotonic() - steady)) / 100)\n"
        "start, steady = time.time(), time.monotonic()\n"
        "print(off())\n"
        "file.write_bytes(struct.pack('=qqq', 100 * 10**9, 0, 0)); print(off())\n"
        "file.unlink(); print(off())\n"
        "file.write_bytes(struct.pack('=qqq', -300 * 10**9, 0, 0)); print(off())\n"
    )
    assert run(program, None) == [0, 1, 1, -3]


def test_threads_never_see_half_a_shift(run: Run) -> None:
    """Threads read, by calls that run beside each other, while the file goes back and forth between no shift and one
    that doubles the pace since now. Half of one and half of the other would double the time since 1970.
    """
    program = (
        "import ctypes, pathlib, struct, threading\n"
        "file, c, real = pathlib.Path(sys.argv[1]), ctypes.CDLL(None), time.time()\n"
        "both = [struct.pack('=qqq', 0, ppm, since) for ppm, since in ((0, 0), (10**6, round(real * 10**9)))]\n"
        f"turn, turns, wrong, reads = 0, {amount(100, 600)}, [], []\n"
        "def read():\n"
        "    count = 0\n"
        "    while turn < turns or count <= 1000:\n"
        "        for _ in range(200):\n"
        "            if abs((now := c.time(None)) - real) > 60: wrong.append(now)\n"
        "        count += 200\n"
        "    reads.append(count)\n"
        "c.time.restype = ctypes.c_longlong\n"
        "threads = [threading.Thread(target=read) for _ in range(4)]\n"
        "for thread in threads: thread.start()\n"
        "while turn < turns:\n"
        "    new = file.with_name('new'); new.write_bytes(both[turn % 2]); new.replace(file); turn += 1\n"
        "    time.sleep(0.002)\n"
        "for thread in threads: thread.join()\n"
        "print(len(wrong), sum(reads))\n"
    )
    wrong, reads = run(program, None)
    assert wrong == 0
    assert reads > 1000


def test_an_unknown_clock_is_refused_as_without_it(run: Run) -> None:
    program = "try: time.clock_gettime(999)\nexcept OSError as error: print(error.errno)"
    assert run(program, clock_shift.pack(5.0)) == [22]


def test_the_library_needs_nothing(library: Path) -> None:
    """No other library and no version of one: so it loads beside any."""
    reported = subprocess.run(["readelf", "-dV", library], capture_output=True, text=True, check=True).stdout
    assert "NEEDED" not in reported
    assert "No version information found" in reported


def test_the_source_compiles_without_a_warning(tmp_path: Path) -> None:
    strict = (*clock_shift._FLAGS, "-Wall", "-Wextra", "-Werror")
    args = [str(clock_shift.find_compiler()), *strict, "-o", str(tmp_path / "it"), str(SOURCE)]
    assert subprocess.run(args, capture_output=True, check=False).stderr == b""
