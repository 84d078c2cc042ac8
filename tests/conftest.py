"""How tests share a machine when there are several workers (pytest-xdist, `--dist loadgroup`).

The tests of a file run one after another, files run side by side. Tests marked `long` begin first, each for itself:
begun last, one of them would keep one worker busy after all others have ended. Tests marked `alone` run at the end,
when nothing else runs. Those marked `container` begin when `./tools/test`, which prepares them beside the others, has
the engine and its images.
"""

from __future__ import annotations

import contextlib
import fcntl
import gc
import os
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import hypothesis
import pytest

from laila.peering.policy import policies
from tests.support.effort import THOROUGH, slow_clients
from tests.support.memory_disk import memory_directory

if TYPE_CHECKING:
    from execnet import Gateway
    from xdist.workermanage import WorkerController

    from tests.support.browser import Browser

ALONE = "alone"
CONTAINER = "container "  # how the groups of such tests begin
WAITING = ("tests/locks/", "tests/volumecheck/", "tests/testing/", "tests/codec/test_data_types.py")
"""These tests mostly wait. They run early, while images are built; later they left the processors idle for 80 s. The
last is one file that imports torch and JAX, and would end after all others.
"""
# Held by tools/test for as long as it prepares.
PREPARING = Path(__file__).parents[1] / ".build" / "containers.lock"
_workers: list[int] = []

# Python collects after 700 new objects. Imports and histories make millions that stay.
gc.set_threshold(20_000)

# The suite runs a hundred trials, many of them in other processes. Tests of the settling time choose their own.
os.environ.setdefault("LAILA_LAB_SETTLE", "0.5")
# Many runs fail on purpose, and do not belong on the page of the job that runs this suite.
os.environ.pop("GITHUB_STEP_SUMMARY", None)

hypothesis.settings.register_profile(
    "no time limits",
    hypothesis.settings(),
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("no time limits")


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_newgateway(gateway: Gateway) -> None:
    """Give each worker a session of its own. Linux shares processor time between sessions (autogroup), and each node
    of a lab has one: all workers together got as little as one node, and a step of 5 ms took them 3 s.
    """
    _workers.append(gateway.remote_exec("import os; os.setsid(); channel.send(os.getpid())").receive())


def pytest_keyboard_interrupt() -> None:
    """Pass Ctrl-C on to the workers, which the terminal does not reach."""
    for pid in _workers:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGINT)


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if config.option.basetemp is None:  # the workers get a part of it
        directory = config.option.basetemp = memory_directory("laila-tests-")
        config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))
    # Let Ctrl-C reach the programs that tests start, which a shell's background jobs (`./tools/test &`) ignore.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """pytest's own directory, which is in memory, or one on the disk for a test that is marked `disk`."""
    if request.node.get_closest_marker("disk") is None:
        yield tmp_path
        return
    with tempfile.TemporaryDirectory(prefix="laila-test-", ignore_cleanup_errors=True) as directory:
        yield Path(directory).resolve()


@pytest.fixture(scope="module", autouse=True)
def no_policy_outlives_its_module() -> Iterator[None]:
    """Many calls create a default policy. The stores of whichever module runs next would dial through it."""
    yield
    for policy in policies():
        policy.close()


@pytest.fixture
def browser(window: Browser) -> Iterator[Browser]:
    """An empty, light window."""
    window.errors()
    yield window
    window.open("about:blank")
    window.dark(False)
    window.errors()


@pytest.fixture(scope="session")
def window(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Browser]:
    """One browser for all tests, which therefore run on one worker. In CI there must be one."""
    from tests.support.browser import Browser, missing

    if (reason := missing()) is not None:
        if os.environ.get("CI"):
            pytest.fail(reason)
        pytest.skip(reason)
    found = Browser(tmp_path_factory.mktemp("browser"))
    yield found
    found.close()


@pytest.fixture
def paced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients of trials work slowly."""
    slow_clients(monkeypatch.setattr)


@pytest.fixture
def only_collector() -> Iterator[None]:
    """No other copy of the suite runs `laila lab gc` meanwhile, which would take the killed runs of this test."""
    deadline = time.monotonic() + 1200
    with socket.socket(socket.AF_UNIX) as name:
        while True:
            with contextlib.suppress(OSError):
                name.bind("\0laila-test-gc")
                break
            assert time.monotonic() < deadline, "a test of `laila lab gc` in another process does not end"
            time.sleep(0.1)
        yield


def pytest_collection_finish(session: pytest.Session) -> None:
    """Where tests that start programs are left out, let none start one."""
    gc.freeze()  # else every full collection visits all tests and modules
    if "not real" in session.config.option.markexpr:
        subprocess.Popen.__init__ = _refuse  # type: ignore[method-assign]


def _refuse(program: subprocess.Popen[bytes], words: object, *more: object, **options: object) -> None:
    raise AssertionError(f"this test starts a program ({str(words)[:200]}): mark it `real`")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("linux") and os.uname().sysname != "Linux":
        pytest.skip("needs Linux")
    if item.get_closest_marker("container"):
        _prepared(fcntl.LOCK_SH)


def _prepared(operation: int) -> bool:
    """Wait until nobody prepares containers; with LOCK_NB, say whether that is so."""
    try:
        with PREPARING.open() as file:
            fcntl.flock(file, operation)
    except FileNotFoundError:  # nobody ever did
        return True
    except BlockingIOError:
        return False
    return True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not any("::" in word for word in config.args):  # else only some tests of a mark are here
        _require_exempted(items)
    if not THOROUGH:
        config.hook.pytest_deselected(items=[item for item in items if _repeats(item)])
        items[:] = [item for item in items if not _repeats(item)]
    if not hasattr(config, "workerinput"):
        return  # one process runs them as they stand
    for item in items:
        if item.get_closest_marker("xdist_group") is None:
            item.add_marker(pytest.mark.xdist_group(_group(item)))
    items.sort(key=_turn)  # stable: the order in a file stays


def _repeats(item: pytest.Item) -> bool:
    """Whether the test is marked `thorough`. `but` lists parts of the names of tests that the mark leaves out."""
    marks = item.iter_markers("thorough")
    return any(not any(part in item.name for part in mark.kwargs.get("but", ())) for mark in marks)


def _require_exempted(items: list[pytest.Item]) -> None:
    """Refuse a part in `but` that matches no test: a test that was renamed would leave the usual suite unnoticed."""
    matched: dict[tuple[str, str], bool] = {}
    for item in items:
        for node, mark in item.iter_markers_with_node("thorough"):
            for part in mark.kwargs.get("but", ()):
                key = node.nodeid.partition("[")[0], part
                matched[key] = matched.get(key, False) or part in item.name
    if unused := [f"{part!r} in {where}" for (where, part), found in matched.items() if not found]:
        raise pytest.UsageError(
            f"no test has this part of its name; correct `thorough(but=…)`: {', '.join(unused)}"
        )


def _group(item: pytest.Item) -> str:
    if item.get_closest_marker("alone"):
        return ALONE
    if "window" in item.fixturenames:
        return "browser"
    name = item.nodeid if item.get_closest_marker("long") else item.nodeid.partition("::")[0]
    return CONTAINER + name if item.get_closest_marker("container") else name


def _turn(item: pytest.Item) -> int:
    if item.get_closest_marker("alone"):
        return 3
    return 0 if item.get_closest_marker("long") else 1 if item.nodeid.startswith(WAITING) else 2


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Any:
    if config.getoption("dist") != "loadgroup":
        return None
    from xdist.scheduler import LoadGroupScheduling

    class InTurn(LoadGroupScheduling):
        """Gives out groups in the order of collection: those that need containers once these are there and then first,
        the group `alone` last and to the last worker that is left.
        """

        def _reschedule(self, node: WorkerController) -> None:
            others = [other for other in self.nodes if other is not node]
            if list(self.workqueue) == [ALONE] and others and not node.shutting_down:
                if not all(other.shutting_down for other in others):
                    node.shutdown()  # it runs what it has and ends
                return
            if (
                self._pending_of(self.assigned_work[node]) <= 1
            ):  # a worker runs a test when it knows the next one
                super()._reschedule(node)

        def _assign_work_unit(self, node: WorkerController) -> None:
            prepared = _prepared(fcntl.LOCK_SH | fcntl.LOCK_NB)
            turn = sorted(
                self.workqueue, key=lambda name: (name == ALONE, name.startswith(CONTAINER) != prepared)
            )
            for name in turn:  # stable: else in the order of collection
                self.workqueue.move_to_end(name)
            if turn[0] != ALONE or self.nodes == [node]:
                super()._assign_work_unit(node)

        def remove_node(self, node: WorkerController) -> str | None:
            crashed = super().remove_node(node)
            for left in self.nodes:
                self._reschedule(left)
            return crashed

    config.option.loadscopereorder = False  # it sorts by numbers of tests
    return InTurn(config, log)
