"""The witness on real directories, with the lab's own client program in this process."""

import shutil
import socket
from types import SimpleNamespace

import pytest

import laila
from laila.errors import PeerLost
from laila.lab.drivers.client_connection import OperationResult
from laila.lab.run.steps import CheckFailed
from laila.promises.clients.base import describe
from laila.promises.clients.node import ApplicationClient
from laila.promises.deployment.places import LOCKS, STORE, Place, User
from laila.promises.deployment.stand_ins import LOCKING
from laila.promises.deployment.witness import Witness
from laila.trust.secret import new_secret


@pytest.fixture
def session():
    def op(program, op, **fields):
        try:
            return OperationResult(0, 0, program.execute({"op": op, **fields}))
        except Exception as error:
            return OperationResult(0, 0, error=describe(error)["code"], message=str(error))

    with ApplicationClient({}) as one, ApplicationClient({}) as other:
        yield SimpleNamespace(clients={"a": one, "b": other}, key_prefix="test-", op=op)


def witness_of(session, first, second, variable="", **settings):
    users = [User("a", "a", str(first), variable=variable), User("b", "b", str(second), variable=variable)]
    return Witness(session, [Place("the volume", users, **settings)])


def live_through(witness, event):
    witness.use()
    with witness.across("a restart", [], lambda place: "the hook"):
        event()


def test_an_event_that_changes_nothing_passes(session, tmp_path):
    live_through(witness_of(session, tmp_path, tmp_path), lambda: None)
    assert sorted(file.read_text() for file in tmp_path.glob("test-life-*") if not file.suffix) == list(
        "aabb"
    )


@pytest.mark.parametrize(
    ("has_values", "finding"),
    [(True, "a does not see what b has written"), (False, "b got a lock that a held in the volume")],
)
def test_two_directories_are_not_one_place(session, tmp_path, has_values, finding):
    with pytest.raises(CheckFailed, match=finding) as raised:
        witness_of(session, tmp_path / "a", tmp_path / "b", has_values=has_values).use()
    assert raised.value.promise == LOCKING


def test_a_removed_lock_file_is_found(session, tmp_path):
    with pytest.raises(
        CheckFailed, match="b got a lock that a still held in the volume after a restart: the hook"
    ):
        live_through(
            witness_of(session, tmp_path, tmp_path),
            lambda: [*map(type(tmp_path).unlink, tmp_path.glob("*.lock"))],
        )


def test_a_lost_value_is_found_only_where_values_must_last(session, tmp_path):
    place = tmp_path / "place"
    live_through(
        witness_of(session, place, place, has_locks=False, lasts=False), lambda: shutil.rmtree(place)
    )
    with pytest.raises(
        CheckFailed, match="an acknowledged write is gone after a restart: a does not find it"
    ):
        live_through(witness_of(session, place, place, has_locks=False), lambda: shutil.rmtree(place))


def test_only_the_own_pool_of_a_node_may_be_lost_with_its_volume(session, tmp_path):
    place = tmp_path / "place"

    def after_a_lost_volume(event, **settings):
        witness = witness_of(session, place, place, has_locks=False, **settings)
        witness.use()
        shutil.rmtree(place)
        witness.refill_own_pools()
        with witness.across("a restart", [], lambda place: "the hook"):
            event()

    after_a_lost_volume(lambda: None, is_on_one_node=True)
    with pytest.raises(CheckFailed, match="an acknowledged write is gone"):
        after_a_lost_volume(lambda: None)
    with pytest.raises(CheckFailed, match="an acknowledged write is gone"):
        after_a_lost_volume(lambda: shutil.rmtree(place), is_on_one_node=True)


def test_the_labs_files_leave_a_directory_fit_for_an_embedded_store(session, tmp_path):
    own = tmp_path / ".laila-lab-1"
    witness_of(session, own, own, STORE).use()
    assert any(own.iterdir())
    with laila.connect(tmp_path) as store:
        assert store.update("count", lambda count: count + 1, default=0).data == 1


def test_a_real_lock_file_that_a_user_cannot_open_is_found(session, tmp_path, monkeypatch):
    (tmp_path / "report.lock").touch()
    witness = witness_of(session, tmp_path, tmp_path, LOCKS, has_values=False)
    witness.use_real_directories(" there")
    monkeypatch.setattr(
        "os.access", lambda path, mode: not mode or path.name != "report.lock"
    )  # root may open all
    with pytest.raises(CheckFailed, match=r"there, the user of a may not use .*/report\.lock"):
        witness.use_real_directories(" there")


def test_a_write_without_an_answer_says_what_is_silent():
    with socket.create_server(("127.0.0.1", 0)) as silent, ApplicationClient({}) as program:
        node = f"127.0.0.1:{silent.getsockname()[1]}"
        place = {"address": f"laila://{node}/cluster", "credential": new_secret()}
        with pytest.raises(PeerLost, match=f"it has not run .*{node} does not answer"):
            program.execute({"op": "put_at", "key": "k", "value": "v", "timeout": 1.0, **place})
