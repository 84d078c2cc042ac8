"""A restore may begin as soon as the new nodes have been started."""

import pytest

import laila
from laila.cli.main import main
from laila.errors import NotFound
from laila.replication.admin import Admin
from tests.node.replicated_nodes import configure, places

pytestmark = pytest.mark.real


def test_a_restore_waits_until_the_nodes_have_created_their_store(nodes, tmp_path, monkeypatch):
    with laila.connect(tmp_path / "old") as old:
        old.memorize(laila.constant(42, nickname="answer")).wait()
    backup = str(tmp_path / "laila.backup")
    assert main(["backup", "create", backup, "--store", str(tmp_path / "old")]) == 0
    cluster = [node.start() for node in configure(nodes, initial=0)]
    status = Admin.status

    def create_once_found_blank(admin, *arguments):
        try:
            return status(admin, *arguments)
        except NotFound:
            laila.ReplicatedStore(places(cluster), secret=nodes.secret_file).close()
            raise

    monkeypatch.setattr(Admin, "status", create_once_found_blank)
    address = f"laila://{cluster[0].address}/alpha"
    assert (
        main(
            [
                "backup",
                "restore",
                backup,
                "--store",
                address,
                "--timeout=60",
                "--secret-file",
                str(nodes.secret_file),
            ]
        )
        == 0
    )
    with laila.connect(address, secret=nodes.secret_file) as new:
        assert new.remember("answer").data == 42
