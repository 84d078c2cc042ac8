"""The bench's own logic: what is measured, how it is judged, and what it refuses. Speed itself is not tested."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from tools.lib.benchmarks import (
    agent_group,
    artifact_group,
    call_group,
    call_sizes,
    campaign_group,
    checker_group,
    checker_works,
    command_group,
    command_works,
    controller_group,
    crowd_group,
    data_group,
    environments,
    lock_group,
    older_build,
    peer_group,
    pool_group,
    replica_group,
    server_group,
)
from tools.lib.benchmarks.__main__ import parse
from tools.lib.benchmarks.artifact_works import LARGE, damage
from tools.lib.benchmarks.bars import Bar, judge
from tools.lib.benchmarks.etcd_replicas import FIRST, SECOND, field, fields
from tools.lib.benchmarks.flock_locks import Bare
from tools.lib.benchmarks.group import Group, Plan
from tools.lib.benchmarks.lock_driver import alone, contend, shared_counter
from tools.lib.benchmarks.processes import ChildFailed
from tools.lib.benchmarks.replica_contender import Sizes
from tools.lib.benchmarks.results import Results
from tools.lib.benchmarks.run import run
from tools.lib.benchmarks.table import report

ROOT = Path(__file__).resolve().parents[2]
GROUPS = (
    peer_group.GROUP,
    crowd_group.GROUP,
    artifact_group.GROUP,
    lock_group.GROUP,
    replica_group.GROUP,
    call_group.GROUP,
    checker_group.GROUP,
    controller_group.GROUP,
    campaign_group.GROUP,
    pool_group.GROUP,
    agent_group.GROUP,
    server_group.GROUP,
    command_group.GROUP,
    data_group.GROUP,
)


def bench(*arguments: str) -> subprocess.CompletedProcess[str]:
    """`./tools/bench` with this interpreter."""
    command = [str(ROOT / "tools" / "bench"), *arguments]
    environment = {"PYTHON": sys.executable, "PATH": "/usr/bin:/bin", "COLUMNS": "200"}
    return subprocess.run(command, capture_output=True, text=True, timeout=60, env=environment)


def plan(tmp_path: Path) -> Plan:
    """Two repetitions."""
    return Plan(2, 0.1, 0.1, False, str(tmp_path), None, "free")


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_bars_tables_and_references_name_what_the_group_has(group: Group) -> None:
    columns = {
        metric for tables in group.tables.values() for table in tables for metric, _, _ in table.columns
    }
    assert set(group.tables) == set(group.works)
    assert {name for name, _ in group.references} <= set(group.contenders)
    for bar in group.bars:
        assert {bar.contender, bar.reference} <= {*group.contenders, older_build.NAME, None}
        assert bar.metric.partition(".")[0] in group.works
        assert bar.metric in columns


def test_a_bar_is_judged_by_the_median_of_the_ratios_within_repetitions() -> None:
    results = Results(("alone", "held1ms"), ("laila", "bare"))
    for repetition, (ours, bare) in enumerate([(10, 100), (40, 100), (30, 100)]):
        results.add("laila", repetition, {"alone.cycles": ours})
        results.add("bare", repetition, {"alone.cycles": bare})
    bars = (
        Bar("alone.cycles", 0.3, "bare"),
        Bar("alone.cycles", 0.31, "bare"),
        Bar("alone.cycles", 0.29, "bare", at_most=True),
        Bar("held1ms.cycles", 0.5, "bare"),
        Bar("alone.cycles", 10, "another contender"),
        Bar("another work.cycles", 0.5, "bare"),
    )
    verdicts = judge(results, bars)
    assert [(v.value, v.low, v.high) for v in verdicts[:3]] == [(0.3, 0.1, 0.4)] * 3
    assert [v.met for v in verdicts] == [True, False, False, None]  # the last two were not asked for
    text = report(lock_group.GROUP, plan(Path()), results, verdicts)
    assert "bars: 1 met, 2 missed, 1 not measured" in text


def test_fairness_is_one_where_all_did_as_much_and_a_quarter_where_one_did_everything() -> None:
    assert lock_group.fairness([7, 7, 7, 7]) == 1.0
    assert lock_group.fairness([0, 0, 9, 0]) == 0.25


def test_a_lock_is_cycled_alone_and_in_turns_and_the_counter_counts(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    lock = Bare(tmp_path)
    request.addfinalizer(partial(os.close, lock.descriptor))
    assert alone(lock, 0.01)["alone.cycles"] > 0
    with shared_counter(tmp_path) as counter:
        numbers = contend(lock, 20e-6, 0.0, 0.0, counter)
        assert numbers == {"cycles": 0, "longest": 0.0}  # the end had come before it began
        assert int.from_bytes(counter[:8], "little") == 0


def test_servers_that_are_not_there_are_left_out_with_a_remark(tmp_path: Path) -> None:
    results = Results(("newkeys", "concurrent", "listing"), ("laila", "etcd", "etcd-system"))
    steps = list(replica_group.steps(plan(tmp_path), results))
    rates = ("newkeys", "concurrent")
    assert steps == [(0, rates, "laila"), (0, ("listing",), "laila"), (1, rates, "laila")]
    assert len(results.remarks) == 2


@pytest.mark.real
@pytest.mark.parametrize("works", replica_group.BATCHES, ids=",".join)
@pytest.mark.thorough
def test_a_store_on_three_nodes_is_measured_whole(
    works: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    monkeypatch.setattr(
        replica_group,
        "SIZES",
        Sizes(
            processes=2,
            array=1 << 20,
            large=1 << 20,
            capacity=200,
            backed_up=20,
            missed=3,
            idle=0.01,
            settle=0,
            distant=4 << 20,
            round_trip=0.01,
            narrow=200_000,
        ),
    )
    numbers = replica_group.do(replace(plan(tmp_path), concurrent_seconds=0.01, names=20), works, "laila")
    tables = [table for work in works for table in replica_group.TABLES[work]]
    assert sorted(numbers) == sorted(metric for table in tables for metric, _, _ in table.columns), numbers


def test_a_seed_gives_the_sizes_of_the_calls() -> None:
    sizes = call_sizes.draw(1)
    assert sizes == call_sizes.draw(1) != call_sizes.draw(2)
    assert set(call_sizes.EVERYDAY) <= set(sizes)
    assert sizes["put.small"] < sizes["put.large"] == sizes["put.tenfold"] / 10


def test_calls_are_ranked_by_their_ratio_to_the_peer_or_else_to_the_older_build(tmp_path: Path) -> None:
    results = Results(("nodes",), ("laila", "peer", older_build.NAME))
    results.add("laila", 0, {"nodes.put.small": 1.0, "nodes.task.small": 6.0, "nodes.get.small": 8.0})
    results.add("peer", 0, {"nodes.put.small": 2.0, "nodes.get.small": 1.0})
    results.add(older_build.NAME, 0, {"nodes.put.small": 0.1, "nodes.task.small": 2.0})
    rows = [(row.name, row.reference, row.ratio) for row in call_group.rows_of(results, "nodes")]
    assert rows == [("get.small", "etcd", 8.0), ("task.small", "--against", 3.0), ("put.small", "etcd", 0.5)]
    assert "mean of the 2 ratios to etcd: 2.00" in report(call_group.GROUP, plan(tmp_path), results, [])


@pytest.mark.real
@pytest.mark.parametrize("work", ["nodes", "postgres", "s3"])
@pytest.mark.thorough(but=["nodes"])
def test_every_call_is_measured(work: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    numbers = call_group.do(replace(plan(tmp_path), seconds=0.0, rows=("small",)), (work,), "laila")
    calls = set(call_sizes.CALLS) - ({"command_credential"} if work != "nodes" else set())
    assert set(numbers) == {f"{work}.{call}.small" for call in calls}, numbers


@pytest.mark.real
def test_a_client_with_grants_is_compared_with_the_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    results = Results(("grants",), ("laila",))
    results.add(
        "laila",
        0,
        call_group.do(replace(plan(tmp_path), seconds=0.0, rows=("get.small",)), ("grants",), "laila"),
    )
    (row,) = call_group.rows_of(results, "grants")
    assert (row.name, row.reference) == ("get.small", "the secret")
    assert row.ratio == row.milliseconds / results.all("laila", "secret.get.small")[0]


@pytest.mark.real
def test_histories_that_are_measured_are_right_and_are_judged_by_both(tmp_path: Path) -> None:
    file = tmp_path / "history.jsonl"
    checker_works.write_lines(file, 500)
    numbers = checker_works.judged_file("file", file, 500)
    numbers |= checker_works.judged_wrong("wrong", 500)
    numbers |= checker_works.judged("some", checker_works.zones, 500)
    numbers |= checker_works.judged("million", checker_works.search, 500)
    numbers |= checker_works.judged("swaps", checker_works.search, 500, 0.5)
    numbers |= checker_works.judged_locks("locks", 500)
    checker_works.write_lines(file, 200, "transactions")
    numbers |= checker_works.judged_file("transactions", file, 200)
    numbers |= checker_works.judged_anomalies("anomalies", 200)
    metrics = {m for tables in checker_group.TABLES.values() for table in tables for m, _, _ in table.columns}
    assert set(numbers) == metrics
    assert min(numbers.values()) > 0


@pytest.mark.real
def test_the_controller_is_measured_by_a_trial_that_passes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    numbers = controller_group.do(plan(tmp_path), ("few",), "laila")
    assert sorted(numbers) == ["few.computing", "few.rate"]
    assert min(numbers.values()) > 0


@pytest.mark.real
@pytest.mark.skipif(shutil.which("git") is None, reason="there is no git")
def test_an_older_build_does_the_same_work_with_its_own_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = tmp_path / "repository"
    (repository / "laila").mkdir(parents=True)
    (repository / "laila" / "__init__.py").write_text("raise ImportError('the older build')\n")
    git = ["git", "-C", str(repository), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for args in (["init"], ["add", "."], ["commit", "--no-gpg-sign", "-m", "old"]):
        subprocess.run([*git, *args], check=True, capture_output=True)
    monkeypatch.setattr(environments, "BUILD", tmp_path / "build")
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    older = older_build.export("HEAD", repository)
    group, results, lines = (
        older_build.beside(controller_group.GROUP, older),
        Results(("few",), ("laila",)),
        [],
    )
    run(group, replace(plan(tmp_path), repetitions=1), results, lines.append, older)
    (failure,) = results.failures
    assert failure.startswith("against, few")
    assert "the older build" in failure
    results.add("against", 0, {"few.rate": results.all("laila", "few.rate")[0] / 4})
    table = report(group, plan(tmp_path), results, [])
    assert f"laila at {older.commit[:7]}" in table
    assert " 4.000" in table


@pytest.mark.parametrize("group", GROUPS, ids=lambda group: group.name)
def test_every_bar_is_measured_in_every_repetition_and_the_builds_take_turns(
    group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(command_group, "has_image", lambda: False)
    done: list[tuple[tuple[str, ...], bool]] = []

    def do(plan: Plan, works: tuple[str, ...], name: str) -> dict[str, float]:
        done.append((works, plan.build is not None))
        return dict.fromkeys(works, 1.0)

    results, older = Results(group.works, ("laila",)), older_build.OlderBuild("0", tmp_path)
    run(replace(group, do=do), replace(plan(tmp_path), repetitions=5), results, lambda line: None, older)
    # The container needs an image, and some workloads of the replicas run once.
    once = {work for batch in replica_group.ONCE for work in batch}
    exempt = {"commands": {"image"}, "replicas": once, "servers": set(server_group.ONCE)}.get(
        group.name, set()
    )
    for work in {bar.metric.partition(".")[0] for bar in group.bars if bar.contender == "laila"} - exempt:
        assert len(results.ratios("laila", work, older_build.NAME)) == 5, work
        assert [old for works, old in done if work in works][:4] == [False, True, True, False], work


@pytest.mark.real
@pytest.mark.parametrize("work", pool_group.WORKS)
@pytest.mark.thorough(but=["from-peer"])
def test_a_pool_is_filled_and_read(work: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    monkeypatch.setitem(pool_group.WORKS, work, (20, ""))
    assert pool_group.do(plan(tmp_path), (work,), "laila")[f"{work}.rate"] > 0
    assert len(list(tmp_path.glob("pool-*/??/*.rec"))) == 20


@pytest.mark.real
@pytest.mark.parametrize("work", agent_group.TASKS)
@pytest.mark.thorough(but=["restart"])
def test_workers_run_their_tasks(work: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    monkeypatch.setitem(agent_group.TASKS, work, 5)
    metrics = {metric for table in agent_group.TABLES[work] for metric, _, _ in table.columns}
    assert agent_group.do(plan(tmp_path), (work,), "laila").keys() == metrics


@pytest.mark.real
@pytest.mark.parametrize("work", ["health", *command_works.COMMANDS])
@pytest.mark.thorough
def test_commands_are_timed(work: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command_works, "RUNS", 1)
    numbers = command_works.measure(work, sys.executable, plan(tmp_path).settings())
    assert list(numbers) == [metric for metric, _, _ in command_group.TABLES[work][0].columns]
    assert min(numbers.values()) > 0


@pytest.mark.real
def test_a_command_that_fails_is_not_timed(tmp_path: Path) -> None:
    with pytest.raises(ChildFailed, match="exit code 2"):
        command_works.Shell(sys.executable, tmp_path, {}).laila("nonsense")


@pytest.mark.real
@pytest.mark.parametrize("name", data_group.CONTENDERS)
@pytest.mark.thorough(but=["raw-tls"])  # the others import torch again
def test_data_is_measured_whole(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environments, "python", lambda environment: sys.executable)
    for size in ("VALUE_BYTES", "LINK_BYTES"):
        monkeypatch.setattr(data_group, size, 1 << 18)
    once = replace(plan(tmp_path), repetitions=1)
    for _, works, _ in data_group.steps(once, Results(data_group.GROUP.works, (name,))):
        metrics = {metric for work in works for metric, _, _ in data_group.TABLES[work][0].columns}
        assert set(data_group.do(once, works, name)) == metrics


def test_messages_of_etcd_are_written_and_read() -> None:
    # PutRequest{key: "k", value: 200 bytes}, as protoc writes it
    assert field(FIRST, b"k") + field(SECOND, bytes(200)) == b"\x0a\x01k\x12\xc8\x01" + bytes(200)
    # RangeResponse{header{revision: 300}, kvs{key: "k", mod_revision: 300, value: "v"}, count: 1}
    answer = b"\x0a\x03\x18\xac\x02" + b"\x12\x09\x0a\x01k\x18\xac\x02\x2a\x01v" + b"\x20\x01"
    assert fields(fields(answer)[2]) == {1: b"k", 3: 300, 5: b"v"}
    assert fields(field(SECOND, bytes(200)) + field(FIRST, b"k")) == {2: bytes(200), 1: b"k"}


def test_a_damaged_cache_keeps_its_size_and_times(tmp_path: Path) -> None:
    file = tmp_path / "cached"
    with file.open("wb") as out:
        out.truncate(LARGE)
    before = file.stat()
    damage(tmp_path)
    after = file.stat()
    assert (after.st_size, after.st_mtime_ns, after.st_mode) == (
        before.st_size,
        before.st_mtime_ns,
        before.st_mode,
    )
    with file.open("rb") as found:
        found.seek(LARGE // 2)
        assert found.read(1) == b"\x01"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["nonsense"], "'nonsense' is not one of peers, crowds, artifacts, locks"),
        (["locks", "--pin", "apart"], "select only the group `peers`"),
        (["locks", "--only", "pyro5"], "no contender in --only"),
        (["locks", "--against", "HEAD", "--only", "bare"], "add laila to --only"),
        (["replicas", "--names", "2"], "--names must be at least 11"),
    ],
)
def test_what_cannot_be_measured_is_refused_in_words(
    arguments: list[str], message: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", ["bench", *arguments])
    with pytest.raises(SystemExit, match="^2$"):
        parse()
    assert message in capsys.readouterr().err


@pytest.mark.real
def test_the_script_refuses_an_unknown_commit() -> None:
    done = bench("locks", "--against", "no-such-commit")
    assert done.returncode == 2
    assert "no such commit" in done.stderr


@pytest.mark.real
def test_help_names_groups_contenders_and_works() -> None:
    done = bench("--help")
    assert done.returncode == 0
    for word in (
        "artifacts",
        "checkers",
        "locks",
        "peers",
        "replicas",
        "held1ms",
        "etcd",
        "--names",
    ):
        assert word in done.stdout
