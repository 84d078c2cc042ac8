"""`laila agents`, `results`, `secret renew` and `backup restored` on pools."""

from __future__ import annotations

from pathlib import Path

import pytest

from laila import DistributedAgent
from laila.connection.opening import open_pool
from laila.errors import UntrustedSigner
from laila.node.renewal import TableRenewal
from laila.pools import MemoryPool
from laila.trust.secret import new_secret
from tests.locks.servers import PASSWORD
from tests.stores.machines import CombinedSite, command

pytestmark = pytest.mark.real


@pytest.mark.parametrize("kind", ["postgres", "nodes"])
def test_commands_take_an_address_and_hide_its_password(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], kind: str
) -> None:
    with CombinedSite(tmp_path, kind) as site:
        with site.machine("worker"), DistributedAgent("worker", site.jobs) as agent:
            agent.publish_result("task", {"answer": 42})
            assert command("backup", "restored", "--store", site.address) == 0
        assert site.renew("first", "second") == 0
        options = "--store", site.address, "--secret-file", site.secret("second"), "--json"
        with site.machine("operator", None):
            for words in ("agents", "results", "results task", "agents --remove finished --older-than 0"):
                assert command(*words.split(), *options) == 0
            assert command("results", "task", *options) == 1
            assert command("agents", "--store", f"postgres:/laila:{PASSWORD}@host") == 2
    printed = "".join(capsys.readouterr())
    assert '"answer": 42' in printed
    assert PASSWORD not in printed


def test_a_renewal_covers_every_trusted_signer_and_reads_each_row_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with CombinedSite(tmp_path, "postgres") as site, open_pool(site.address) as pool:
        with site.store_on("operator") as store:
            store.restored()
        for name, secret in [("worker", "first"), ("stranger", "other")]:
            with site.machine(name, secret), DistributedAgent(name, pool) as agent:
                agent.publish_result(name, {})
        with site.machine("idle"), DistributedAgent("idle", pool) as agent:
            agent.register()
        secrets = [site.secret(name).read_text() for name in ("second", "first")]
        table = pool.table
        renewal = TableRenewal(table)
        first = renewal.renew(secrets)
        assert first.signers == 3
        monkeypatch.setattr(table, "scan", lambda keys: map(pytest.fail, keys))
        assert renewal.renew(secrets) == first
        with site.machine("reader", "second"), DistributedAgent("reader", pool) as agent:
            assert agent.get_result("worker")
            with pytest.raises(UntrustedSigner):
                agent.get_result("stranger")


def test_a_renewal_creates_no_table() -> None:
    with MemoryPool() as pool:
        TableRenewal(pool.table).renew([new_secret(), new_secret()])
        assert pool.count() == 0


def test_the_backup_of_an_empty_store_replaces_no_file(tmp_path: Path) -> None:
    backup = tmp_path / "nightly.backup"
    backup.write_bytes(b"of last night")
    with CombinedSite(tmp_path, "postgres") as site, site.machine("operator"):
        site.open().close()
        assert command("backup", "create", backup, "--store", site.address) == 2
        assert command("backup", "create", tmp_path / "another", "--store", site.address) == 0
    assert backup.read_bytes() == b"of last night"
