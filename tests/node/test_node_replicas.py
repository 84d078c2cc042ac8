"""Replicas that a real node serves to its peers: the setting, and what comes of it."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from laila import Policy, ReplicatedStore
from laila.errors import AccessDenied, BadConfig, UnknownService
from laila.node.config import NodeConfig, load
from laila.node.replica_settings import ReplicaConfig
from tests.node.replicated_nodes import content, open_store, replica_of, text
from tests.support.running_nodes import Nodes, laila

pytestmark = pytest.mark.real

SECRET = {"LAILA_SECRET_FILE": "/keys/secret"}


def configured(tmp_path: Path, toml: str) -> NodeConfig:
    path = tmp_path / "node.toml"
    path.write_text(toml)
    return load({}, SECRET, config_file=str(path))


def test_the_setting_is_read_from_everywhere(tmp_path: Path) -> None:
    expected = (ReplicaConfig("store", tmp_path / "a"), ReplicaConfig("more", Path("/b")))
    assert configured(tmp_path, '[replicas]\nstore = "a"\nmore = "/b"').replicas == expected
    assert configured(tmp_path, 'replicas = ["store=a", "more=/b"]').replicas == expected
    one = f"store={tmp_path}/a"
    assert load({}, {**SECRET, "LAILA_REPLICAS": f"{one}, more=/b"}).replicas == expected
    assert load({"replicas": [one, "more=/b"]}, SECRET).replicas == expected
    assert load({}, {**SECRET, "LAILA_REPLICAS": ""}).replicas == ()


WRONG = [
    (
        'replicas = ["store"]',
        r"replicas \(.*node.toml:1\): 'store' is not a valid replica; expected NAME=PATH",
    ),
    ("replicas = 3", r"replicas \(.*:1\): expected a table like \[replicas\]"),
    ('replicas = ["store="]', r"replicas \(.*:1\): replica 'store' needs a directory; use store=PATH"),
    ('replicas = ["a b=/x"]', r"replicas \(.*:1\): 'a b' is not a valid replica name; use up to 63 letters"),
    ('replicas = ["a=/x", "a=/y"]', r"replicas \(.*:1\): the replica 'a' is defined twice"),
    ('replicas = ["a=/x", "b=/x"]', r"replicas \(.*:1\): two replicas use the path /x; give each its own"),
    ("[replicas]\nstore = 3", r"replicas \(.*:2\): replica 'store' is a number; write a path"),
    ('[replicas]\n"a/b" = "/x"', r"replicas \(.*\): 'a/b' is not a valid replica name"),
    ('replicas = ["a=pool:x"]', r"replicas \(.*:1\): replica 'a' needs a directory"),
]


@pytest.mark.parametrize(("toml", "sentence"), WRONG, ids=[toml for toml, _ in WRONG])
def test_a_wrong_setting_is_one_sentence_that_says_where(tmp_path: Path, toml: str, sentence: str) -> None:
    with pytest.raises(BadConfig) as caught:
        configured(tmp_path, toml)
    assert re.search(sentence, str(caught.value)), str(caught.value)
    assert "\n" not in str(caught.value)


def test_check_shows_what_would_be_served(nodes: Nodes, tmp_path: Path) -> None:
    words = ("node", "--check", "--secret-file", str(nodes.secret_file), "--replicas", f"store={tmp_path}/a")
    done = laila(*words)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["replicas"] == [f"store={tmp_path}/a"]
    assert not (tmp_path / "a").exists()


def test_a_place_that_cannot_be_used_stops_the_start(nodes: Nodes, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("in the way")
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/file").start()
    assert node.wait() == 2
    assert "replicas (--replicas): replica 'store' cannot be opened: " in node.log_text()


def test_a_node_serves_its_replica_also_after_it_was_killed(nodes: Nodes) -> None:
    """Its group may write to its state directory, as in the image, so that any user may run it."""
    node = nodes.node("n1")
    node.state.mkdir()
    node.state.chmod(0o770)
    node.flags = "--replicas", f"store={node.state}/replica"
    with open_store([node.start().ready()]) as store:
        store.save("small", text("one"))
        store.save("large", text("two", size=5 << 20))
        node.kill()
        node.start().ready()
        assert [content(store.load(name)) for name in ("small", "large")] == ["one", "two"]
    assert replica_of(node)["bytes"] > 5 << 20
    assert node.stop() == 0
    assert sorted(path.name for path in node.state.glob("replica/*.maif")) == ["large.maif", "small.maif"]
    assert [event for event in node.events() if event["level"] == "error"] == []
    assert "replica maintenance failed" not in node.log_text()


def test_rules_bind_the_replica_and_others_are_not_served(nodes: Nodes, tmp_path: Path) -> None:
    rule = "deny client service:replica/store"
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/a,open={tmp_path}/b", "--access", rule)
    node.start().ready()
    with Policy(name="client") as client:

        def open_replica(name: str) -> None:
            ReplicatedStore([f"laila://{node.address}/{name}"], policy=client, secret=nodes.secret).close()

        open_replica("open")
        with pytest.raises(AccessDenied):
            open_replica("store")
        with pytest.raises(UnknownService, match="replica/open"):
            open_replica("other")


def test_a_node_does_not_start_on_a_directory_of_an_unknown_format(nodes: Nodes, tmp_path: Path) -> None:
    (tmp_path / "replica" / ".laila").mkdir(parents=True)
    (tmp_path / "replica" / ".laila" / "format").write_text("replica 99\n")
    node = nodes.node("n1", "--replicas", f"store={tmp_path}/replica").start()
    assert node.wait() == 2
    assert "has an unknown format: it is 'replica 99'" in node.log_text()
