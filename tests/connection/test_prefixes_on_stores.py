"""The calls with a prefix on each kind of store, and their order among the other calls of a connection."""

import asyncio
import enum
import json
import os
import subprocess

import pytest

import laila
from laila import constant, errors
from tests.entries.prefix_conformance import Prefixes, fill
from tests.support.running_nodes import LAILA

pytestmark = pytest.mark.real


@laila.register(name="tests.Shade")
class Shade(enum.Enum):
    DARK = 1


class TestStores(Prefixes):
    @pytest.fixture
    def api(self, store):
        with store.connect() as connection:
            yield connection


def test_a_removal_keeps_its_order_with_calls_that_nobody_waits_for(store):
    with store.connect() as connection:
        for _ in range(5):
            for number in range(30):
                connection.memorize(constant("before", nickname=f"order/{number}"))
            read = connection.remember("order/29")
            removal = connection.forget(prefix="order/")
            missing = connection.exists("order/0")
            connection.memorize(constant("after", nickname="order/1"))
            assert connection.remember(prefix="order/").data == ["after"]
            assert (read.data, removal.data, missing.data) == ("before", 30, False)


@pytest.mark.parametrize("write", ["prefix", "names", "memorize"])
def test_later_writes_do_not_overtake_a_read_of_several_requests(store, write, monkeypatch):
    monkeypatch.setattr("laila.entries.prefix_calls.VALUES_AT_ONCE", 2)
    values = {f"inbox/{number}": os.urandom(70_000) for number in range(8)}
    with store.connect() as connection:
        connection.memorize([constant(value, nickname=name) for name, value in values.items()])
        read = connection.remember(prefix="inbox/")
        listed = connection.keys(prefix="inbox/")
        if write == "memorize":
            later = connection.memorize(constant(b"", nickname="inbox/7"))
        else:
            later = (
                connection.forget(prefix="inbox/") if write == "prefix" else connection.forget(list(values))
            )
        later.wait()
        assert read.done
        assert read.data == list(values.values())
        assert [key.nickname for key in listed.data] == list(values)
        connection.forget(prefix="inbox/").wait()


def test_a_listing_does_not_hold_up_the_writes_of_other_threads_and_tasks(store, monkeypatch):
    async def write(connection):
        await connection.memorize(constant(1, nickname="beside"))

    async def main(connection):
        read = connection.remember(prefix="never/")
        await asyncio.create_task(write(connection))
        await asyncio.to_thread(asyncio.run, write(connection))
        assert not read.done
        read.driver.cancel(read)
        with pytest.raises(errors.DeadlineExceeded):
            await read

    monkeypatch.setattr("laila.entries.series.Series.advance", lambda *_: None)
    with store.connect() as connection:
        asyncio.run(main(connection))


def test_closing_waits_for_a_read_of_several_requests(store, monkeypatch):
    monkeypatch.setattr("laila.entries.prefix_calls.VALUES_AT_ONCE", 2)
    values = [os.urandom(70_000) for _ in range(8)]
    with store.connect() as connection:
        connection.memorize(
            [constant(value, nickname=f"last/{at}") for at, value in enumerate(values)]
        ).wait()
        read = connection.remember(prefix="last/")
        with pytest.raises(errors.BadValue, match="leave out pool="):
            connection.remember(prefix="last/", pool="other")
    assert read.data == values


def test_reads_that_share_a_request_get_their_own_outcomes(store):
    async def main():
        return await asyncio.gather(*map(connection.remember, names), return_exceptions=True)

    values = {f"shared/{at}": os.urandom(100_000 if at % 20 == 3 else 10) for at in range(100)}
    names = [*values, "shared/0", "shared/missing", "x" * 70_000, *values]
    with store.connect() as connection:
        connection.memorize([constant(value, nickname=name) for name, value in values.items()]).wait()
        hiding = connection.memorize(constant(b"by its key", global_id="shared/5")).wait()
        outcomes = asyncio.run(main())
    expected = values | {hiding: b"by its key", "shared/missing": errors.EntryNotFound}
    expected["x" * 70_000] = errors.LimitExceeded
    assert [getattr(one, "data", type(one)) for one in outcomes] == [expected[name] for name in names]


def test_the_commands_take_a_prefix(store, tmp_path):
    secret_file = tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text(store.secret)

    def run(*words, code=0):
        variables = os.environ | {"LAILA_STORE": store.address, "LAILA_SECRET_FILE": str(secret_file)}
        done = subprocess.run([*LAILA, *words], capture_output=True, text=True, env=variables, check=False)
        assert done.returncode == code, done.stderr
        return done.stdout or done.stderr

    with store.connect() as connection:
        fill(connection, "shell/", ["a", "b\x1b", "c"])
    lines = run("remember", "--prefix", "shell/").splitlines()
    assert lines == ['shell/a\t"a"', 'shell/b\\x1b\t"b\\u001b"', 'shell/c\t"c"']
    entries = json.loads(run("remember", "--prefix", "shell/", "--json"))["entries"]
    assert [entry["value"] for entry in entries] == ["a", "b\x1b", "c"]
    page = json.loads(run("ls", "shell/", "--after", "shell/a", "--limit", "1", "--json"))
    assert page["ids"] == [entries[1]["id"]]
    after_id = json.loads(run("ls", "shell/", "--after", entries[1]["id"], "--json"))
    assert after_id["ids"] == [entries[2]["id"]]
    with store.connect() as connection:
        connection.memorize([constant(Shade.DARK, nickname="odd/a"), constant(1, nickname="odd/b")]).wait()
    readable = json.loads(run("remember", "--prefix", "odd/", "--json", code=1))["entries"]
    assert [entry["value"] for entry in readable] == [1]
    assert "every entry" in run("forget", "--prefix", "", code=2)
    assert run("forget", "--prefix", "shell/") == "entries removed: 3\n"
    assert json.loads(run("remember", "--prefix", "shell/", "--json")) == {"entries": [], "count": 0}
