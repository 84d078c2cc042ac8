"""Real nodes and applications that have only a credential."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from test_node_rotation import rotate, writing

from laila import Policy, SharedArtifactStore, constant
from laila.errors import AccessDenied, AuthenticationFailed
from laila.trust.identity import Identity
from tests.node.replicated_nodes import content, text
from tests.support.running_nodes import Nodes, laila

pytestmark = pytest.mark.real


def derive(nodes: Nodes, role: str) -> str:
    done = laila("secret", "credential", role, "--secret-file", str(nodes.secret_file))
    assert done.returncode == 0, done.stderr
    return done.stdout.decode()


def test_a_credential_does_not_operate_nodes(nodes: Nodes, tmp_path: Path) -> None:
    file = nodes.file("write", derive(nodes, "write"))
    node = nodes.node("n1", "--volumes", str(tmp_path)).start().ready()
    flag = ("--secret-file", str(file))
    assert laila("memorize", "42", "--node", node.address, *flag).returncode == 0
    for message, words in {
        "does not accept this secret": ("may-stop", "--wait", "--status", f"127.0.0.1:{node.status_port}"),
        "a node needs the cluster's secret": ("node", "--listen", "127.0.0.1:0", "--status", "127.0.0.1:0"),
        "cannot be derived": ("secret", "credential", "read"),
    }.items():
        done = laila(*words, *flag)
        assert done.returncode
        assert message in done.stderr.decode()
    with Policy() as app, pytest.raises(AccessDenied):
        app.peers[app.add_peer(node.address, file)].ask("volume", {})


def test_applications_follow_a_rotation(nodes: Nodes, tmp_path: Path) -> None:
    (shared := tmp_path / "shared").mkdir()
    node = nodes.node("n1", "--volumes", str(shared)).start().ready()
    read, write = (nodes.file(role, derive(nodes, role)) for role in ("read", "write"))
    old = write.read_text().strip()
    with SharedArtifactStore(shared, secret=write, identity=Identity.ephemeral()) as gone:
        gone.save("before", text("before"))
    with (
        Policy() as one,
        Policy() as other,
        SharedArtifactStore(shared, secret=write, identity=Identity.ephemeral()) as saving,
        SharedArtifactStore(shared, secret=read, identity=Identity.ephemeral()) as loading,
    ):
        writer, reader = (
            app.peers[app.add_peer(node.address, file)] for app, file in [(one, write), (other, read)]
        )

        def use(name: str) -> None:
            assert reader.remember(writer.memorize(constant(name)).wait()).data == name
            saving.save(name, text(name))
            assert content(loading.load(name)) == name

        with writing(use) as names:
            result = json.loads(
                rotate([node], "--secret-file", str(read), "--secret-file", str(write), "--json")
            )
        use("after")
        assert one.communication.stats.links_lost == other.communication.stats.links_lost == 0
        with pytest.raises(AccessDenied):
            reader.memorize(constant(1)).wait()
    assert result["credentials"] == [str(read), str(write)]
    assert [read.read_text(), write.read_text()] == [derive(nodes, "read"), derive(nodes, "write")]
    with SharedArtifactStore(shared, secret=read, identity=Identity.ephemeral()) as late:
        assert [content(late.load(name)) for name in ["before", *names]] == ["before", *names]
    with Policy() as thief, pytest.raises(AuthenticationFailed):
        thief.add_peer(node.address, old)
