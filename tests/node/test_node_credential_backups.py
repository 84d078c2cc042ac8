"""What a backup does with named credentials, and with what they have signed."""

import json

import pytest

from laila import constant
from laila.connection.opening import open_table
from laila.errors import CredentialRevoked, LailaError, UntrustedSigner
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.node.replicated_nodes import lose_disk, start
from tests.node.secured_nodes import secured_nodes

pytestmark = pytest.mark.real


def fill(site, application, file):
    with site.connect(application, file) as cluster:
        cluster.memorize(constant(application, nickname="owner")).wait()
        cluster.artifacts.create("plan", "first")
        cluster.artifacts.create("plan", application)
        with cluster.agent() as worker:
            worker.run(lambda task: {"of": application}, ["task"])


def signed_in(site, application, secret=None):
    with site.connect(application, secret) as cluster, cluster.agent() as reader:
        assert cluster.artifacts.load("plan", version=1).texts == ["first"]
        assert cluster.artifacts.load("plan").texts == [reader.get_result("task")["result"]["of"]]
        return cluster.artifacts.load("plan").texts[0]


def assert_untrusted_elsewhere(site, application):
    with site.connect("") as operator, open_table(operator) as table:
        (row,) = table.get([f"artifacts@{application}/plan"])
        table.put("artifacts@elsewhere/plan", "*", row.value, row.summary)
        with site.connect("elsewhere") as other, pytest.raises(UntrustedSigner):
            other.artifacts.load("plan")
        table.delete("artifacts@elsewhere/plan", "*")


def backup(site, *arguments, application="", code=0):
    return site.run(
        "backup",
        *map(str, arguments),
        "--store",
        f"{site.address}/{application}".removesuffix("/"),
        code=code,
    )


def test_a_restore_keeps_revocations_and_names_the_credentials_that_it_brings_back(tmp_path):
    file = tmp_path / "all.backup"
    with secured_nodes(tmp_path, "replicas") as site:
        shop, before, after = (site.create(name, "--write", "shop") for name in ("shop", "before", "after"))
        fill(site, "shop", before)
        site.credentials("revoke", "before")
        backup(site, "create", file)
        site.credentials("revoke", "after")
        later = site.create("later", "--read", "shop")
        offline = site.create("offline", "--read", "shop", "--offline")
        site.credentials("revoke", "--file", str(offline))
        assert json.loads(backup(site, "restore", file, "--json"))["credentials"] == ["later", "shop"]
        assert {name for name, state in site.states().items() if state == "revoked"} == {
            "before",
            "after",
            "offline",
        }

        for node in site.running:
            lose_disk(node)
        start(site.running)
        with site.connect("shop", offline) as cluster:  # as its holder would, to the blank nodes
            assert cluster.keys().data == []
        restored = backup(site, "restore", file)
        assert "credentials that are VALID: after, offline, shop. Revoke each" in restored
        assert "an offline credential that was revoked after the backup may work again" in restored
        assert signed_in(site, "shop", shop) == signed_in(site, "shop", after) == "shop"
        assert signed_in(site, "shop", credential(site.group.secret, Role.READ)) == "shop"
        assert_untrusted_elsewhere(site, "shop")
        with site.connect("shop", before) as cluster, pytest.raises(CredentialRevoked):
            cluster.keys().wait()
        with (
            site.connect("shop", later, timeout=2) as cluster,
            pytest.raises(LailaError, match="no record of"),
        ):
            cluster.keys().wait()

        backup(site, "restore", file, "--application", "shop", "--as", "copy")
        assert signed_in(site, "copy", site.create("copy", "--read", "copy")) == "shop"
        assert_untrusted_elsewhere(site, "copy")


@pytest.mark.parametrize("kind", ["replicas", "postgres", pytest.param("s3", marks=pytest.mark.thorough)])
def test_a_credential_backs_up_only_its_application(kind, tmp_path):
    file = tmp_path / "shop.backup"
    with secured_nodes(tmp_path, kind) as site:
        shop, blog = (site.create(name, "--write", name) for name in ("shop", "blog"))
        fill(site, "shop", shop)
        fill(site, "blog", blog)
        options = () if kind == "replicas" else ("--without-entries",)
        as_shop = (*options, "--secret-file", shop)
        for application in ("", "blog"):
            assert "the credential 'shop' may not" in backup(
                site, "create", file, *as_shop, application=application, code=2
            )
        made = json.loads(backup(site, "create", file, *as_shop, "--json", application="shop"))
        assert (made["artifacts"], made["tasks"], made["missing"]) == (1, 1, {})
        assert b"blog" not in file.read_bytes()
        assert "may not restore" in backup(site, "restore", file, *as_shop, application="shop", code=2)
        (tmp_path / "operator").rename(tmp_path / "first operator")  # its key has signed the backup
        assert "whole storage" in backup(site, "restore", file, *options, code=2)
        backup(site, "restore", file, *options, application="again")
        assert signed_in(site, "again") == "shop"
        assert_untrusted_elsewhere(site, "again")

        reader = "--secret-file", site.create("reader", "--read", "shop")
        assert "keep the signer" in backup(
            site, "create", tmp_path / "read", *options, *reader, application="shop"
        )
        (tmp_path / "operator").rename(tmp_path / "second operator")
        assert "made without a secret or credential that may write" in site.run(
            "backup", "verify", str(tmp_path / "read"), code=2
        )
