"""The pytest plugin: the fixtures `lab`, `nodes`, `cluster`, `faults` and `history`, two markers, and `--lab-*`.

For unit tests it also has `laila_connection` and `laila_clock`, which need no lab.

pytest loads it wherever laila-kit is installed, so it imports nothing else until a test requests a lab. Consecutive
tests that need the same lab share it: it is restored between them, and replaced after a failure. Under pytest-xdist
each worker has its own labs, and sends its summary lines and its part of the job summary to the controller.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import logging
import os
import re
import shutil
import traceback
from collections.abc import Callable, Generator, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import pytest

if TYPE_CHECKING:
    from laila.client import Connection
    from laila.connection.embedded.clock import StoreClock
    from laila.lab.checkers.operations import Op
    from laila.lab.report.result import RunResult
    from laila.lab.run.node import Node
    from laila.lab.run.plan import Plan
    from laila.testing.cluster import Cluster
    from laila.testing.lab import Lab

_FAILED = pytest.StashKey[str]()
"""The error with which the test failed; empty if it has not."""
_ATTEMPTS = pytest.StashKey[list["_Attempt"]]()
"""The failed attempts of a test. A plugin such as pytest-rerunfailures runs the same item again."""
_LABS = pytest.StashKey["Labs"]()
_ERROR_MARGIN = re.compile(r"E +")
_WORKER_OUTPUT = "laila_labs"
_WORKER_SECTIONS = "laila_job_summary"


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("laila", "fault-injection labs (laila)")
    group.addoption(
        "--lab-driver",
        metavar="DRIVER",
        help="run the nodes with this driver instead of the one in the tests' markers, e.g. --lab-driver=process",
    )
    group.addoption(
        "--lab-out",
        default="lab-runs",
        metavar="DIR",
        help="directory for the reports, histories and logs of runs (default: lab-runs)",
    )
    group.addoption(
        "--lab-evidence",
        choices=("failed", "all"),
        default="failed",
        help="with --lab-evidence=all, also keep the reports, histories and logs of the runs of tests that pass "
        "(default: failed)",
    )
    group.addoption(
        "--lab-keep",
        choices=("never", "failed"),
        default="never",
        help="with --lab-keep=failed, keep the nodes of a failed test running, to inspect them with "
        "`laila lab status`, `exec` and `logs` (default: never)",
    )
    group.addoption(
        "--lab-campaign",
        type=_seconds,
        metavar="SECONDS",
        help="turn each lab.run into a campaign, which searches this long for the faults that make it fail; with "
        "--lab-campaign=inf, until every systematic fault has been tried",
    )
    group.addoption(
        "--lab-allow-incomplete",
        action="store_true",
        help="let a campaign pass although its time has ended before every systematic fault was tried",
    )
    group.addoption(
        "--lab-shard",
        default="1/1",
        metavar="K/N",
        help="let each campaign try only the Kth of N parts of its faults",
    )
    group.addoption(
        "--lab-seed",
        type=int,
        metavar="N",
        help="reproduce the operations and faults of an earlier run, e.g. --lab-seed=164842157 (default: random)",
    )


def _seconds(text: str) -> float:
    from laila.system import units

    with contextlib.suppress(ValueError):
        if (seconds := units.seconds(text)) > 0:
            return seconds
    raise argparse.ArgumentTypeError(f"must be a positive number of seconds, not {text!r}")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "lab(topology='replicated', driver='auto', nodes=None): the topology for the `lab` fixture:\n"
        "  a compose or .toml file relative to the test file, or a built-in topology: @pytest.mark.lab('app.toml')",
    )
    config.addinivalue_line(
        "markers",
        "faults(*schedule, time=0.0, duration=0.0, settle=5.0, clients=None, roles={}, hooks={}): defaults for\n"
        "  `lab.run`: the faults to inject, the minimum duration of the trial, the duration of each fault, the\n"
        "  settling time (all in seconds), the clients per workload and node, and functions for the schedule's\n"
        "  roles and hooks. Example: @pytest.mark.faults('kill,partition', time=30)",
    )
    config.stash[_LABS] = Labs()
    _show_image_builds(config)


def _show_image_builds(config: pytest.Config) -> None:
    """Send the progress of image builds to the real stderr, which pytest does not capture at this point."""
    stderr = os.fdopen(os.dup(2), "w", encoding="utf-8")
    logger = logging.getLogger("laila.lab.images")
    handler = logging.StreamHandler(stderr)
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    config.add_cleanup(stderr.close)
    config.add_cleanup(lambda: logger.removeHandler(handler))


@dataclass(slots=True)
class Labs:
    """The running lab of this process, a key for its settings, and the lines for the terminal summary."""

    key: tuple[Any, ...] = ()
    lab: Lab | None = None
    messages: list[str] = field(default_factory=list)
    results: list[tuple[RunResult, str]] = field(default_factory=list)
    """The runs for GitHub's job summary, each with its title."""
    sections: list[tuple[bool, str]] = field(default_factory=list)
    """The parts of the job summary, also those of workers: whether the run was ok, and the text."""

    def summarize(self, result: RunResult, title: str) -> None:
        """Add a run to the job summary, which is written at the end, when it is known which reports are kept."""
        from laila.lab.report import job_summary

        if job_summary.requested():
            self.results.append((result, title))

    def get_or_start(self, key: tuple[Any, ...], start: Callable[[], Lab]) -> Lab:
        """Return the running lab if it has this key; otherwise replace it with a new one."""
        if self.lab is None or self.key != key:
            self.close()
            self.lab = start()
            self.key = key
        return self.lab

    def close(self) -> None:
        lab, self.lab = self.lab, None
        if lab is not None:
            lab.close()


@dataclass(frozen=True, slots=True)
class _Attempt:
    """A failed attempt at a test: its error, its reports, its summary lines, and the id of its lab if that was kept."""

    failure: str
    directories: list[Path]
    lines: list[str]
    kept: str = ""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        item.stash[_FAILED] = call.excinfo.exconly() if call.excinfo else report.longreprtext
        if call.excinfo and _raised_by_lab(call.excinfo):
            _fit_error(report)
    return report


def _raised_by_lab(error: pytest.ExceptionInfo[BaseException]) -> bool:
    *_, (frame, _) = traceback.walk_tb(error.tb)
    return str(frame.f_globals.get("__name__")).startswith(("laila.lab.", "laila.testing."))


def _fit_error(report: pytest.TestReport) -> None:
    """Fit the message of an error as pytest shows it. The exception keeps its text, for `pytest.raises`."""
    from laila.system.display import terminal
    from laila.system.display.formatting import MAX_WIDTH

    def fit(line: str) -> list[str]:
        margin = match[0] if (match := _ERROR_MARGIN.match(line)) else ""
        text = terminal.fit(line.removeprefix(margin), MAX_WIDTH - len(margin))
        return [margin + part for part in text.split("\n")]

    for shown, crash, _ in getattr(report.longrepr, "chain", ()):
        for entry in shown.reprentries:
            if entry.style == "native":
                entry.lines = [terminal.fit(text) for text in entry.lines]
            else:
                entry.lines = [part for line in entry.lines for part in fit(line)]
        if crash is not None:
            # In CI, the short summary has the whole message after this.
            head = f"FAILED {report.nodeid} - "
            first, newline, rest = crash.message.partition("\n")
            width = max(terminal.MIN_WIDTH, MAX_WIDTH - len(head))
            crash.message = terminal.fit(first, width) + newline + terminal.fit(rest)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None]:
    """Check each verdict that the test has not read: a forgotten `.check()` must not pass.

    A failure also gets what the driver knows about its cause.
    """
    __tracebackhide__ = True
    lab = item.config.stash[_LABS].lab
    is_used = getattr(item, "funcargs", {}).get("lab") is lab
    if lab is None or not is_used:
        yield
        return
    try:
        yield
        for result in lab.runs:
            if result.unread:
                result.check()
    except Exception as error:
        if hint := lab.driver.take_client_hint():
            error.add_note(hint)
        raise


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Remove the nodes when the session moves on to another file that does not begin with a use of them."""
    yield
    if (
        nextitem is not None
        and nextitem.path != item.path
        and "lab" not in getattr(nextitem, "fixturenames", ())
    ):
        item.config.stash[_LABS].close()


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Close the lab after the fixtures are torn down, even if the session was interrupted."""
    labs = session.config.stash[_LABS]
    try:
        labs.close()
    finally:
        if (output := getattr(session.config, "workeroutput", None)) is not None:
            output[_WORKER_OUTPUT] = labs.messages
        if labs.results or labs.sections:
            _write_job_summary(labs, output)


def _write_job_summary(labs: Labs, worker_output: dict[str, Any] | None) -> None:
    """Write the job summary, with the runs that are not ok first. A worker sends its part to the controller."""
    from laila.lab.report import job_summary

    for result, title in labs.results:
        labs.sections.append((result.verdict.exit_code == 0, job_summary.section(result, title)))
    if worker_output is not None:
        worker_output[_WORKER_SECTIONS] = labs.sections
    elif job_summary.requested():
        job_summary.append(text for _, text in sorted(labs.sections, key=lambda section: section[0]))


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Collect the summary lines of a pytest-xdist worker that has finished. One that crashed has none."""
    labs = node.config.stash[_LABS]
    output = getattr(node, "workeroutput", None) or {}
    labs.messages.extend(output.get(_WORKER_OUTPUT, ()))
    # After an interrupt, pytest-xdist calls this hook twice for one worker.
    labs.sections.extend(output.pop(_WORKER_SECTIONS, ()))


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if messages := config.stash[_LABS].messages:
        from laila.system.display import terminal

        terminalreporter.section("labs")
        for line in messages:
            terminalreporter.line(terminal.fit(line))


@pytest.fixture
def lab(request: pytest.FixtureRequest) -> Iterator[Lab]:
    """A `laila.testing.Lab` whose nodes are ready. The test's `lab` marker names the topology."""
    from laila.errors import LailaError
    from laila.lab.run.plan import NEED_CLOCKS, NEED_DISK, NEED_RELAYS
    from laila.system.files.paths import local_path
    from laila.testing.lab import EVIDENCE, Lab

    config = request.config
    labs = config.stash[_LABS]
    out = config.invocation_params.dir / local_path(config.getoption("--lab-out"), "--lab-out")
    topology, options = _lab_marker(request)
    seconds = config.getoption("--lab-campaign")
    shard = config.getoption("--lab-shard")
    if seconds:
        options["for_campaign"] = True
    request.node.stash[_FAILED] = ""
    try:
        plan, functions = _faults_marker(request)
        campaign = None
        if seconds:
            from laila.finder.campaign.options import CampaignOptions

            allowed = config.getoption("--lab-allow-incomplete")
            campaign = CampaignOptions(seconds, allow_incomplete=allowed, shard=shard)
        needs = plan.kinds() & (NEED_DISK | NEED_CLOCKS | NEED_RELAYS) if plan.faults else ()
        seed = config.getoption("--lab-seed")
        running = labs.get_or_start(
            (topology, *sorted(options.items()), *sorted(needs)),
            lambda: Lab.start(topology, seed=seed, out=out, faults=plan.faults, **functions, **options),
        )
    except LailaError as error:
        evidence = getattr(error, "__notes__", [])
        reports = [Path(line.removeprefix(EVIDENCE)) for line in evidence if line.startswith(EVIDENCE)]
        _record_failure(request.node, str(error), [report.parent for report in reports])
        _fail_setup("\n".join([f"cannot start the lab: {error}", *evidence]))
    name = re.sub(r"[^\w.-]+", "-", f"{request.node.name}-{running.controller.run_id}")
    command = f"pytest '{request.node.nodeid}' --lab-seed {running.seed}"
    running.begin_test(name, command + (f" --lab-campaign {seconds:g}" if seconds else ""), plan, campaign)
    running.roles = functions["roles"]
    running.hooks = functions["hooks"]
    yield running
    if labs.lab is running:  # otherwise the session ended in the middle of the test
        _finish_test(request.node, running, out)


@pytest.fixture
def laila_connection(_laila_store: tuple[Path, StoreClock]) -> Iterator[Connection]:
    """A connection to a new embedded store. LAILA_STORE names it, so `laila.connect()` and the commands use it too."""
    from laila.client import connect

    with connect(_laila_store[0]) as connection:
        yield connection


@pytest.fixture
def laila_clock(_laila_store: tuple[Path, StoreClock]) -> StoreClock:
    """The clock of the store of `laila_connection`. `laila_clock.advance(60)` lets a minute pass at once."""
    return _laila_store[1]


@pytest.fixture
def _laila_store(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[Path, StoreClock]]:
    from laila.client import redirected_to
    from laila.connection.embedded.clock import StoreClock
    from laila.connection.embedded.directory import StoreDirectory
    from laila.connection.retries import MAX_OUTAGE

    directory = StoreDirectory(tmp_path_factory.mktemp("laila-store"))
    directory.create(MAX_OUTAGE)
    monkeypatch.setenv("LAILA_STORE", str(directory.root))
    clock = StoreClock.create(directory.clock)
    with redirected_to(str(directory.root)):
        yield directory.root, clock
    # Each store reserves half a megabyte. A connection that the test has left open may still write there.
    shutil.rmtree(directory.root, ignore_errors=True)


@pytest.fixture
def nodes(lab: Lab) -> dict[str, Node]:
    """The nodes of the lab by name."""
    return lab.nodes


@pytest.fixture
def cluster(lab: Lab) -> Cluster:
    """The addresses of the lab's laila nodes, and a credential for them. See `laila.testing.Cluster`."""
    return lab.cluster


@pytest.fixture
def faults(lab: Lab) -> Callable[[str], AbstractContextManager[list[str]]]:
    """Injects a fault for the duration of a block: `with faults("partition@a/b"): ...`. See `Lab.fault`."""
    return lab.fault


@pytest.fixture
def history(lab: Lab) -> Callable[[], list[Op]]:
    """A function that returns the operations of the latest `lab.run`, as `laila.lab.checkers.operations.Op`."""
    from laila.lab.checkers.operations import INVOKED, Op

    def read() -> list[Op]:
        if not lab.runs:
            return []
        lines = (lab.runs[-1].folder / "history.jsonl").read_text(encoding="utf-8").splitlines()
        return [Op.from_record(record) for record in map(json.loads, lines) if record.get("what") == INVOKED]

    return read


def _finish_test(item: pytest.Item, lab: Lab, out: Path) -> None:
    """After a failure, report it and give up the lab. Otherwise remove the reports and restore the lab for reuse."""
    from laila.errors import LailaError

    labs = item.config.stash[_LABS]
    directories = [result.folder for result in lab.runs]
    if failure := item.stash[_FAILED]:
        if directory := lab.report_failure(failure):
            directories.append(directory)
        keep = item.config.getoption("--lab-keep") == "failed"
        _record_failure(item, f"{failure} (--lab-seed {lab.seed})", directories, lab if keep else None)
        labs.close()
        return
    if item.config.getoption("verbose") >= 0:
        labs.messages += [
            f"{item.nodeid}: {result.verdict}, {result.summary or result.error}" for result in lab.runs
        ]
    for run in lab.runs:
        note = " (the test did not fail)" if run.result.verdict.exit_code else ""
        labs.summarize(run.result, item.nodeid + note)
    _discard_evidence(item, directories, out)
    try:
        lab.controller.restore()
    except BaseException as error:
        if isinstance(error, LailaError) and (directory := lab.report_error(error)):
            _record_failure(item, str(error), [directory])
        labs.close()
        raise
    _remove_attempts(item, out)


def _lab_marker(request: pytest.FixtureRequest) -> tuple[str, dict[str, Any]]:
    """Read the `lab` marker. Returns the topology and further arguments for `Lab.start`."""
    marker = request.node.get_closest_marker("lab")
    args, options = (marker.args, dict(marker.kwargs)) if marker else ((), {})
    if len(args) > 1 or not all(isinstance(arg, str | Path) for arg in args):
        _fail_setup(
            f"the lab marker takes one topology (a name, a .toml file or a compose file), not {args!r}"
        )
    if unknown := sorted(set(options) - {"driver", "nodes"}):
        _fail_setup(f"the lab marker has no argument {', '.join(unknown)}; it accepts driver and nodes")
    from laila.promises.topologies import SUFFIXES  # pytest imports this plugin for every project

    topology = str(args[0]) if args else "replicated"
    if topology.endswith(SUFFIXES):
        topology = str(request.path.parent / topology)
    if driver := request.config.getoption("--lab-driver"):
        options["driver"] = driver
    return topology, options


def _faults_marker(request: pytest.FixtureRequest) -> tuple[Plan, dict[str, Any]]:
    """Read the `faults` marker. Returns the defaults of `Lab.run`, and the roles and hooks. Raises BadConfig."""
    from laila.lab.run.plan import Plan

    marker = request.node.get_closest_marker("faults")
    if marker is None:
        return Plan(), {"roles": {}, "hooks": {}}
    given = marker.kwargs
    if unknown := sorted(set(given) - {"time", "duration", "settle", "clients", "roles", "hooks"}):
        _fail_setup(
            f"the faults marker has no argument {', '.join(unknown)}; "
            "it accepts time, duration, settle, clients, roles and hooks"
        )
    if not marker.args or not all(isinstance(arg, str) for arg in marker.args):
        _fail_setup(f"the faults marker takes strings, such as 'kill,partition+latency', not {marker.args!r}")
    try:
        seconds = float(given.get("time", 0.0))
        duration = float(given.get("duration", 0.0))
        clients = None if given.get("clients") is None else int(given["clients"])
        settle = None if given.get("settle") is None else float(given["settle"])
    except TypeError, ValueError:
        _fail_setup(f"time, duration, settle and clients of the faults marker must be numbers, not {given!r}")
    functions = {name: given.get(name, {}) for name in ("roles", "hooks")}
    for name, table in functions.items():
        if not isinstance(table, dict) or not all(map(callable, table.values())):
            _fail_setup(
                f"{name} of the faults marker must be a dict of functions that take a node, not {table!r}"
            )
    plan = Plan(
        faults=",".join(marker.args), seconds=seconds, clients=clients, duration=duration, settle=settle
    )
    return plan, {name: dict(table) for name, table in functions.items()}


def _fail_setup(text: str) -> NoReturn:
    raise pytest.fail.Exception(
        text, pytrace=False
    ) from None  # otherwise pytest prints the handled error too


def _record_failure(
    item: pytest.Item, failure: str, directories: list[Path], keep: Lab | None = None
) -> None:
    """Record a failed attempt, and list its reports in the summary. The nodes of `keep` are left running."""
    from laila.errors import BadConfig
    from laila.lab.report import run_folder

    labs = item.config.stash[_LABS]
    for directory in directories:
        with contextlib.suppress(BadConfig):  # the test has moved or removed it
            result = run_folder.read(directory, history=False).result
            note = "" if result.verdict.exit_code else " (but the test failed)"
            labs.summarize(result, item.nodeid + note)
    lines = [f"{item.nodeid}: {directory / 'report.html'}" for directory in directories]
    if keep is not None:
        labs.lab = None
        lines.append(f"{item.nodeid}: its nodes are still running; {keep.keep()}")
    labs.messages += lines
    attempt = _Attempt(failure, directories, lines, "" if keep is None else keep.controller.run_id)
    item.stash.setdefault(_ATTEMPTS, []).append(attempt)


def _remove_attempts(item: pytest.Item, out: Path) -> None:
    """Remove the reports and kept labs of a test that finally passed. The summary still shows each error."""
    from laila.lab.drivers import run_registry
    from laila.lab.run import persistent_labs

    messages = item.config.stash[_LABS].messages
    attempts = item.stash.get(_ATTEMPTS, [])
    while attempts:
        attempt = attempts.pop(0)
        for run in run_registry.runs():
            if run.run_id == attempt.kept:
                persistent_labs.down(run)
        messages[:] = [line for line in messages if line not in attempt.lines]
        _discard_evidence(item, attempt.directories, out)
        lines = [line for line in attempt.failure.splitlines() if not line.startswith("report: ")]
        messages.append(f"{item.nodeid}: passed when it ran again, after {'; '.join(lines)}")


def _discard_evidence(item: pytest.Item, directories: list[Path], out: Path) -> None:
    """Remove the reports of a test that passed, and `out` if it is then empty; or list them if they are kept."""
    if item.config.getoption("--lab-evidence") == "all":
        item.config.stash[_LABS].messages += [
            f"{item.nodeid}: {path / 'report.html'}" for path in directories
        ]
        return
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)
    with contextlib.suppress(OSError):  # it does not exist, or holds the reports of other tests
        out.rmdir()
