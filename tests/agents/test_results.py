"""Results: once per task and agent, from whom, by whom they may be read, and how one waits for them."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
import threading
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy
import pytest

from laila.agents import DistributedAgent
from laila.agents.signed_files import MAX_FILE
from laila.agents.task_logs import VolumeTaskLogs
from laila.artifacts import TrustSet, create_maif
from laila.errors import (
    AlreadyPublished,
    ArtifactCorrupt,
    ArtifactError,
    BadValue,
    DeadlineExceeded,
    Denied,
    LimitExceeded,
    StorageError,
    Unsigned,
    UnsupportedType,
    UntrustedSigner,
)
from laila.trust.identity import Identity
from tests.agents.seed import seed_class
from tests.agents.support import WAIT_TIMEOUT, Nodes, counted, flip, mounts
from tests.stores.shared.child import at_once, run
from tests.stores.shared.mounts import with_mounts
from tests.support.clock import ManualClock
from tests.support.waiting import wait_until

Make = Callable[..., DistributedAgent]


def content(agent: DistributedAgent, task_id: str) -> Any:
    found = agent.get_result(task_id)
    return None if found is None else found["result"]


def files(shared: Path) -> list[Path]:
    return sorted(path for path in (shared / "results").rglob("*.maif"))


def test_what_a_result_says(make: Make, nodes: Nodes) -> None:
    """The seed's keys, who signed it and why that is believed, and that the agent is registered."""
    agent = make("worker-1", **nodes.options(0))
    agent.register()
    published = agent.publish_result("task-1", {"n": 1, "deep": {"a": [1, None, "é"]}})
    found = make("reader", **nodes.options(1)).get_result("task-1")
    assert found == published
    assert found is not None
    assert (found["task_id"], found["agent_id"], found["status"]) == ("task-1", "worker-1", "ok")
    assert found["result"] == {"n": 1, "deep": {"a": [1, None, "é"]}}
    assert found["signed_by"] == f"node {nodes.identities[0].node_id}, a pinned key"
    assert found["signer"] == nodes.identities[0].key.public_key().public_bytes_raw().hex()
    assert found["registered"] is True
    assert found["timestamp"].endswith("+00:00")


def test_none_is_no_result(make: Make) -> None:
    """Neither before anything was published, nor for another task."""
    agent = make("worker-1")
    assert (agent.get_result("task-1"), agent.get_results("task-1"), agent.results()) == (None, [], [])
    agent.publish_result("task-1", {})
    assert (agent.get_result("task-2"), agent.get_results("task-2")) == (None, [])


def test_written_once(make: Make) -> None:
    """The same again is no error, another is; the first stays. Order of keys and tuples do not make another."""
    agent = make("worker-1")
    first = agent.publish_result("task-1", {"a": 1, "b": (1, 2)})
    again = make("worker-1").publish_result("task-1", {"b": [1, 2], "a": 1})
    assert again == first
    for other in ({"a": 2}, {"a": True, "b": [1, 2]}, {"a": 1.0, "b": [1, 2]}, {}):
        with pytest.raises(AlreadyPublished, match="use another task id"):
            agent.publish_result("task-1", other)
    assert content(agent, "task-1") == {"a": 1, "b": [1, 2]}


def test_all_agents_of_a_task(make: Make) -> None:
    """Each agent has its own; the first one is what `get_result` and the seed's name give."""
    agents = [make(f"worker-{n}") for n in (2, 0, 1)]
    for agent in agents:
        agent.register()
        agent.publish_result("task-1", {"by": agent.agent_id})
    reader = make("reader")
    assert content(reader, "task-1") == {"by": "worker-2"}
    assert [one["agent_id"] for one in reader.get_results("task-1")] == ["worker-2", "worker-0", "worker-1"]
    listed = reader.results()
    assert sorted((one["agent_id"], one["status"]) for one in listed) == [
        (f"worker-{n}", "ok") for n in range(3)
    ]
    assert all("result" not in one for one in listed)


@pytest.mark.real
def test_one_of_many_writers_wins(shared: Path, make: Make) -> None:
    """Eight processes publish different results for one agent and task: one is told yes, all others what is there."""
    code = """
import sys
from laila.agents import DistributedAgent
from laila.errors import AlreadyPublished
agent = DistributedAgent("worker", sys.argv[1])
print("ready", flush=True); sys.stdin.readline()
for task in range(10):
    try:
        agent.publish_result(f"task-{task}", {"by": sys.argv[2]})
        print(task)
    except AlreadyPublished:
        pass
"""
    output = at_once(code, *((shared, number) for number in range(8)))
    won = [(int(task), str(number)) for number, lines in enumerate(output) for task in lines.split()]
    reader = make("reader")
    assert sorted(won) == [(task, content(reader, f"task-{task}")["by"]) for task in range(10)]


def test_the_numbers_of_numpy_become_those_of_json(make: Make) -> None:
    numbers = numpy.array([1, 2, 3])
    result = {"sum": numbers.sum(), "mean": numpy.float32(0.5), "any": numbers.any(), "all": numbers}
    make("writer").publish_result("task", result)
    assert content(make("reader"), "task") == {"sum": 6, "mean": 0.5, "any": True, "all": [1, 2, 3]}


@pytest.mark.parametrize(
    ("result", "error"),
    [
        ({"a": numpy.datetime64(0, "ns")}, UnsupportedType),
        ({"a": numpy.float32("nan")}, BadValue),
        ([1], UnsupportedType),
        ({"a": object()}, UnsupportedType),
        ({"a": b"bytes"}, UnsupportedType),
        ({"a": float("inf")}, BadValue),
        ({"a": "\udc80"}, BadValue),
        ({"a": "x" * (17 << 20)}, LimitExceeded),
    ],
)
def test_bad_results(make: Make, shared: Path, result: Any, error: type[Exception]) -> None:
    """Refused before anything is written."""
    with pytest.raises(error):
        make("worker-1").publish_result("task-1", result)
    assert not (shared / "results").exists()


def test_names_in_any_letters(make: Make) -> None:
    """Long and foreign names work for agents and tasks."""
    for name in ("é" * 60, "名前", "a" * 120, "spaces in it", "x.maif", "x"):
        agent = make(name)
        agent.register()
        agent.publish_result(name, {"by": name})
        assert content(make("reader"), name) == {"by": name}
    assert len(make("reader").get_active_agents()) == 6
    assert len(make("reader").results()) == 6


# -- whom to believe ---------------------------------------------------------------------------------------


def test_a_strangers_result(make: Make, nodes: Nodes) -> None:
    """Raised by who asks for it and who waits for it, listed as untrusted, its content shown nowhere."""
    make("worker-1", identity=Identity.ephemeral(), trust=TrustSet()).publish_result("task-1", {"evil": 1})
    reader = make("reader", **nodes.options(0))
    for call in (reader.get_result, lambda task: reader.wait_result(task, 0)):
        with pytest.raises(UntrustedSigner, match="does not trust"):
            call("task-1")
    (listed,) = reader.results()
    (found,) = reader.get_results("task-1")
    assert (listed["status"], found["status"], found["result"]) == ("untrusted", "untrusted", None)
    assert "evil" not in repr((listed, found))


def test_a_trusted_result_beside_a_strangers(make: Make, nodes: Nodes) -> None:
    """A stranger who was first keeps nobody from the result of somebody trusted."""
    make("stranger", identity=Identity.ephemeral(), trust=TrustSet()).publish_result("task-1", {"evil": 1})
    make("worker-1", **nodes.options(1)).publish_result("task-1", {"n": 1})
    reader = make("reader", **nodes.options(0))
    assert content(reader, "task-1") == {"n": 1}
    assert sorted(one["status"] for one in reader.get_results("task-1")) == ["ok", "untrusted"]


def test_another_members_result_under_an_id(make: Make, nodes: Nodes) -> None:
    """It stays readable and shows that its key is not the agent's. No more are accepted while the agent is alive."""
    earlier = make("worker-1", **nodes.options(1))
    published = earlier.publish_result("task-1", {"n": 1})
    make("worker-1", **nodes.options(0)).register()
    assert make("reader", **nodes.options(2)).get_result("task-1") == published | {"registered": False}
    with pytest.raises(Denied, match="registered by another key"):
        earlier.publish_result("task-2", {})


def test_a_forgery_in_my_place(make: Make, nodes: Nodes) -> None:
    """A stranger's result under this agent's name does not count as its own."""
    make("worker-1", identity=Identity.ephemeral(), trust=TrustSet()).publish_result("task-1", {"evil": 1})
    agent = make("worker-1", **nodes.options(0))
    agent.publish_result("task-1", {"n": 1})
    assert content(make("reader", **nodes.options(1)), "task-1") == {"n": 1}


def test_the_seeds_result_stays_the_first(make: Make, shared: Path) -> None:
    seed_class()("seed", str(shared)).publish_result("task-1", {"n": 1})
    agent = make("worker-1")
    agent.publish_result("task-1", {"n": 2})
    assert [found["result"] for found in agent.get_results("task-1")] == [{"n": 1}, {"n": 2}]


def test_unsigned_result(make: Make, shared: Path) -> None:
    """Nobody stands for it."""
    make("reader")
    (shared / "results").mkdir()
    artifact = create_maif("x")
    artifact.add_text('{"task_id": "task-1", "agent_id": "a", "result": {}, "timestamp": ""}')
    with pytest.warns(UserWarning, match="without signatures"):
        artifact.save(shared / "results" / "task-1.maif", sign=False)
    with pytest.raises(Unsigned):
        make("reader").get_result("task-1")
    assert [one["status"] for one in make("reader").results()] == ["unsigned"]


_RESULT = '{"task_id": "%s", "agent_id": "a", "result": %s, "timestamp": ""}'


@pytest.mark.parametrize(
    "text", ["", "{}", "[1]", "[" * 100_000, _RESULT % ("task-2", "{}"), _RESULT % ("task-1", "[]")]
)
def test_signed_nonsense(make: Make, shared: Path, text: str) -> None:
    """A file by somebody trusted that holds no result, or another task's, is damage."""
    make("reader")
    (shared / "results").mkdir()
    artifact = create_maif("x")
    artifact.add_text(text)
    artifact.save(shared / "results" / "task-1.maif")
    with pytest.raises(ArtifactCorrupt):
        make("reader").get_result("task-1")
    assert [one["status"] for one in make("reader").results()] == ["damaged"]


# -- damage ------------------------------------------------------------------------------------------------


def test_every_flip_is_found(make: Make, shared: Path) -> None:
    """Bytes all over a result's file are flipped, one at a time: an error each time, never another content."""
    make("worker-1").publish_result("task-1", {"n": 1})
    path = shared / "results" / "task-1.maif"
    reader = make("reader")
    size = path.stat().st_size
    for at in range(0, size, 41):
        flip(path, at)
        with pytest.raises(ArtifactError):
            reader.get_result("task-1")
        assert reader.results()[0]["status"] != "ok"
        flip(path, at)
    assert content(reader, "task-1") == {"n": 1}


def test_damage_is_healed_by_publishing_again(make: Make, shared: Path) -> None:
    """The damaged file is kept aside; the result is there again under both names."""
    agent = make("worker-1")
    agent.publish_result("task-1", {"n": 1})
    flip(shared / "results" / "task-1.maif", 900)
    agent.publish_result("task-1", {"n": 1})
    assert content(make("reader"), "task-1") == {"n": 1}
    assert seed_class()("r", str(shared)).get_result("task-1")["result"] == {"n": 1}
    assert len(list((shared / ".laila" / "set-aside").iterdir())) == 1


def test_first_name_is_put_back(make: Make, shared: Path) -> None:
    """Killed between the two names, or one of them removed: readers find it, publishing again completes it."""
    agent = make("worker-1")
    agent.publish_result("task-1", {"n": 1})
    (shared / "results" / "task-1.maif").unlink()
    assert content(make("reader"), "task-1") == {"n": 1}
    assert [one["task_id"] for one in make("reader").results()] == ["task-1"]
    agent.publish_result("task-1", {"n": 1})
    assert seed_class()("r", str(shared)).get_result("task-1")["result"] == {"n": 1}


def test_a_giant_file_is_not_read(make: Make, shared: Path) -> None:
    """A file that is larger than any result is refused by its size."""
    make("reader")
    (shared / "results").mkdir()
    with (shared / "results" / "task-1.maif").open("wb") as file:
        file.write(b"MAIF")
        file.truncate(MAX_FILE * 1000)
    with pytest.raises(ArtifactCorrupt, match="the limit is"):
        make("reader").get_result("task-1")


def test_durable_when_it_returns(make: Make, shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Files and the directories that name them were fsynced before register and publish_result return."""
    synced: set[int] = set()
    fsync = os.fsync

    def spy(descriptor: int) -> None:
        fsync(descriptor)
        synced.add(os.fstat(descriptor).st_ino)

    monkeypatch.setattr(os, "fsync", spy)
    agent = make("worker-1")
    for _ in range(2):
        agent.register()
        paths = [shared, shared / "agent_states.maif", shared / "agents", shared / "agents" / "worker-1.maif"]
        assert {path.stat().st_ino for path in paths} <= synced
        synced.clear()
    agent.publish_result("task-1", {})
    own = next(path for path in files(shared) if path.name == "task-1.1.maif")
    chain = [own, *own.parents]
    assert {path.stat().st_ino for path in chain[: chain.index(shared) + 1]} <= synced


def test_strange_files_do_not_stop_a_listing(make: Make, shared: Path) -> None:
    """Names that no task has, directories, pipes and links to nowhere."""
    make("worker-1").publish_result("task-1", {})
    results = shared / "results"
    (results / "dir.maif").mkdir()
    os.mkfifo(results / "pipe.maif")
    (results / "link.maif").symlink_to("/nonexistent")
    (results / "bad\nname.maif").write_text("")
    (results / ".logs" / "zz").write_text("")
    (results / ".logs" / "00" / "task-9").mkdir(parents=True, exist_ok=True)
    found = {one["task_id"]: one["status"] for one in make("reader").results()}
    assert found == {"dir": "damaged", "pipe": "damaged", "task-1": "ok"}


def test_without_hard_links(make: Make, shared: Path, nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file system that refuses links: everything goes by lock and rename, and is still written once."""

    def refuse(*args: object, **options: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", refuse)
    first, second = make("worker-1", **nodes.options(0)), make("worker-2", **nodes.options(1))
    first.register()
    second.register()
    first.publish_result("task-1", {"n": 1})
    second.publish_result("task-1", {"n": 2})
    with pytest.raises(AlreadyPublished):
        first.publish_result("task-1", {"n": 3})
    reader = make("reader", **nodes.options(2))
    assert len(reader.get_active_agents()) == 2
    assert content(reader, "task-1") == {"n": 1}
    assert [one["agent_id"] for one in reader.get_results("task-1")] == ["worker-1", "worker-2"]
    assert len(files(shared)) == 3
    assert all(path.stat().st_nlink == 1 for path in files(shared))


# -- reading and waiting -----------------------------------------------------------------------------------


@pytest.mark.real
@mounts
def test_reading_needs_no_write_permission(make: Make, shared: Path) -> None:
    """On a read-only mount everything that reads works, and what writes says why it cannot."""
    agent = make("worker-1")
    agent.register()
    agent.publish_result("task-1", {"n": 1})
    before = sorted(path for path in shared.rglob("*"))
    output = run(
        """
import sys
from laila.agents import DistributedAgent
from laila.errors import LailaError
agent = DistributedAgent("reader", sys.argv[1])
print([one["agent_id"] for one in agent.get_active_agents()], len(agent.agents()), len(agent.results()))
print(agent.get_result("task-1")["result"], agent.wait_result("task-1", 5)["result"], len(agent.get_results("task-1")))
for call in (agent.register, lambda: agent.publish_result("task-2", {})):
    try:
        call()
    except LailaError as error:
        print(type(error).__name__, error.reason)
agent.close()
""",
        shared,
        before=with_mounts(["--bind", str(shared), str(shared)], ["-o", "remount,ro,bind", str(shared)]),
    )
    assert output.splitlines() == [
        "['worker-1'] 1 1", "{'n': 1} {'n': 1} 1", "StorageError EROFS", "StorageError EROFS",
    ]  # fmt: skip
    assert sorted(path for path in shared.rglob("*")) == before


@pytest.mark.real
@pytest.mark.skipif(os.geteuid() != 0, reason="gives up the rights of root, so it needs them")
def test_permission_denied(make: Make, shared: Path) -> None:
    """Another user's file that may not be read: an error with the reason, no `None`."""
    agent = make("worker-1")
    agent.publish_result("task-1", {"n": 1})
    output = run(
        """
import ctypes, sys
from functools import partial
from pathlib import Path
from laila.agents.directory import AgentDirectory
from laila.agents.task_logs import VolumeTaskLogs
from tests.support.waiting import wait_until
from laila.artifacts import TrustSet
from laila.errors import StorageError
directory = AgentDirectory(sys.argv[1], TrustSet())
for path in Path(sys.argv[1]).rglob("*.maif"):
    path.chmod(0)
# root without its right to read everything
libc = ctypes.CDLL(None, use_errno=True)
header = (ctypes.c_uint32 * 2)(0x20080522, 0)
data = (ctypes.c_uint32 * 6)(*[0] * 6)
assert libc.capset(header, data) == 0
try:
    directory.get_result("task-1")
except StorageError as error:
    print(error.reason)
""",
        shared,
    )
    assert output == "EACCES\n"


def test_waiting_for_another_agent(make: Make, clock: ManualClock) -> None:
    """Returns what appears while it waits, within a quarter of a second."""
    outcome = clock.submit(partial(make("reader", clock=clock).wait_result, "task-1"))
    clock.advance(10)
    make("worker-1").publish_result("task-1", {"n": 1})
    clock.advance(0.25)
    assert outcome.result(0)["result"] == {"n": 1}


def test_waiting_ends(make: Make, clock: ManualClock) -> None:
    """With an error that says on what it waited; with the agent's own timeout when none is given."""
    reader = make("reader", timeout=7, clock=clock)
    for timeout, waited in ((3, 3), (None, 7)):
        began = clock.now()
        with pytest.raises(DeadlineExceeded, match=f"waited {waited} s for a result of task 'task-1'"):
            clock.run(partial(reader.wait_result, "task-1", timeout))
        assert clock.now() - began == pytest.approx(waited)
    with pytest.raises(DeadlineExceeded):
        make("reader").wait_result("task-1", 0)
    for timeout in (-1, float("nan"), "x"):
        with pytest.raises(BadValue, match="timeout"):
            make("reader").wait_result("task-1", timeout)  # type: ignore[arg-type]  # on purpose


def test_waiting_does_not_hammer(make: Make, clock: ManualClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a second and a half some twenty looks."""
    calls = counted(monkeypatch, VolumeTaskLogs, "read")
    with pytest.raises(DeadlineExceeded):
        clock.run(partial(make("reader", clock=clock).wait_result, "task-1", 1.5))
    assert 15 <= calls["read"] <= 30


def test_waiting_in_a_coroutine(make: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The event loop goes on, several waits go on at once, and a cancelled one ends."""
    agent, reader = make("worker-1"), make("reader")
    calls = counted(monkeypatch, VolumeTaskLogs, "next_change")

    async def everything() -> list[dict[str, Any]]:
        waiting = [asyncio.create_task(reader.wait_result_async(f"task-{n}", 3600)) for n in range(5)]
        cancelled = asyncio.create_task(reader.wait_result_async("never", 3600))
        await asyncio.to_thread(wait_until, lambda: calls["next_change"] >= 12)
        for n in range(5):
            await asyncio.to_thread(agent.publish_result, f"task-{n}", {"n": n})
        found = await asyncio.wait_for(asyncio.gather(*waiting), WAIT_TIMEOUT)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        with pytest.raises(DeadlineExceeded):
            await reader.wait_result_async("never", 0)
        return found

    assert [one["result"] for one in asyncio.run(everything())] == [{"n": n} for n in range(5)]


def test_threads_share_an_agent(make: Make) -> None:
    """Eight threads publish and read with one agent."""
    agent = make("worker-1").start_heartbeat(0.05)
    errors: list[BaseException] = []

    def work(number: int) -> None:
        try:
            for n in range(10):
                agent.publish_result(f"task-{number}-{n}", {"n": n})
                assert content(agent, f"task-{number}-{n}") == {"n": n}
                agent.get_active_agents()
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert errors == []
    assert len(agent.results()) == 80


def test_results_directory_copied_elsewhere(make: Make, shared: Path, tmp_path: Path) -> None:
    """A copy, whose files are no links of each other any more, lists each result once."""
    make("worker-1").publish_result("task-1", {"n": 1})
    shutil.copytree(shared, tmp_path / "copy")
    reader = make("reader", tmp_path / "copy")
    assert [(one["task_id"], one["agent_id"]) for one in reader.results()] == [("task-1", "worker-1")]


def test_a_file_in_the_way(make: Make, shared: Path) -> None:
    """A file where the directory of results should be."""
    agent = make("worker-1")
    (shared / "results").write_text("")
    with pytest.raises(StorageError):
        agent.publish_result("task-1", {})


def test_keys_that_become_the_same_json_text_are_refused(tmp_path: Path) -> None:
    with DistributedAgent("worker", tmp_path) as agent:
        with pytest.raises(BadValue, match="twice"):
            agent.register(metadata={"counts": {1: 5, "1": 7}})
        with pytest.raises(BadValue, match="twice"):
            agent.publish_result("task", {"counts": {1: 5, "1": 7}})
        assert agent.get_result("task") is None
