"""What a named credential may do on real nodes, and whose signatures count where."""

import json
import os
import re
from contextlib import closing

import pytest

import laila
from laila import Policy, ReplicatedStore, constant
from laila.connection.opening import open_table
from laila.errors import (
    AccessDenied,
    AuthenticationFailed,
    Denied,
    LailaError,
    LockRefused,
    UntrustedSigner,
)
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role
from laila.trust.secret import with_checksum
from tests.node.replicated_nodes import Balancer, address_of, hide, leader_first, text
from tests.node.secured_nodes import secured_nodes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real
LARGE = os.urandom(300_000)


@pytest.fixture(
    scope="module", params=["replicas", "postgres", pytest.param("s3", marks=pytest.mark.thorough)]
)
def site(request, tmp_path_factory):
    with secured_nodes(tmp_path_factory.mktemp("nodes"), request.param, "--log-writes", "yes") as site:
        site.shop = site.create("shop", "--write", "shop")
        site.reporting = site.create("reporting", "--read", "shop", "--write", "reports")
        with site.connect("shop", site.shop) as shop:
            use(shop, "first")
        yield site


def use(cluster, name):
    """Do once what an application does."""
    cluster.memorize(
        [constant(1, nickname=f"{name}-small"), constant(LARGE, nickname=f"{name}-large")]
    ).wait()
    with cluster.lock(name):
        assert cluster.update(f"{name}-small", lambda count: count + 1).data == 2
    cluster.artifacts.create(name, "draft")
    with cluster.artifacts.edit(name) as artifact:
        artifact.add_binary(LARGE)
    with cluster.agent() as worker:
        worker.run(lambda task: {"done": task}, [name])
    look(cluster, name)


def look(cluster, name):
    assert cluster.remember([f"{name}-small", f"{name}-large"]).data == [2, LARGE]
    assert len(cluster.keys(prefix=f"{name}-").data) == 2
    assert len(cluster.keys().data) >= 2
    assert cluster.artifacts.load(name).texts == ["draft"]
    assert name in cluster.artifacts.names()
    assert cluster.lock(name).holder() is None
    with cluster.agent() as reader:
        assert reader.get_result(name)["result"] == {"done": name}


def test_reporting_reads_the_shop_and_writes_its_reports(site):
    with site.connect("reports", site.reporting) as reports, site.connect("shop", site.reporting) as shop:
        use(reports, "daily")
        look(shop, "first")
        for write in (
            lambda: shop.memorize(constant(0, nickname="first-small")).wait(),
            lambda: shop.memorize(constant(os.urandom(20 << 20))).wait(),
            lambda: shop.update("first-small", lambda count: 0).wait(),
            lambda: shop.forget("first-small").wait(),
            lambda: shop.forget(prefix="first").wait(),
            lambda: shop.artifacts.create("forged", "text"),
            lambda: shop.artifacts.remove("first"),
            lambda: shop.agent().register(),
        ):
            with pytest.raises(Denied, match="'reporting'.* may not write the application 'shop'"):
                write()
        with pytest.raises(LockRefused, match="may not write the application 'shop'"):
            shop.lock("first").try_acquire()
        look(shop, "first")


@pytest.mark.parametrize(
    ("application", "words"), [("reports", "application 'reports'"), ("", "/cluster/shop")]
)
def test_nothing_else_can_be_read(site, application, words):
    with site.connect(application, site.shop) as other:
        for read in (
            lambda: other.remember("daily-small").wait(),
            lambda: other.keys().wait(),
            lambda: other.keys(prefix="").wait(),
            lambda: next(other.watch(prefix="daily", timeout=60)),
            lambda: next(other.watch("daily-small", timeout=60)),
            lambda: other.artifacts.names(),
            lambda: other.artifacts.load("daily"),
            lambda: other.lock("daily").holder(),
        ):
            with pytest.raises(LailaError, match=f"'shop' may not read .*{words}"):
                read()


def test_other_pools_and_services_are_closed(site):
    first, second = site.running[:2]
    with Policy() as program:
        node = program.peers[program.add_peer(first.address, site.shop)]
        assert [pool["name"] for pool in node.pools] == ["cluster"]
        assert node.at(second.name).remember("first-small", pool="cluster/shop").data == 2
        for call in (
            lambda: node.keys(pool="scratch/shop").wait(),
            lambda: node.keys().wait(),
            lambda: node.at(second.name).keys(pool="cluster/reports").wait(),
            lambda: node.at(second.name).keys(pool="cluster").wait(),
            lambda: node.ask("volume", {}),
            lambda: node.peers,
        ):
            with pytest.raises(AccessDenied, match="the credential 'shop' may not"):
                call()
    listed = site.run("applications", "--json", "--store", site.address, "--secret-file", str(site.shop))
    assert "shop" in listed
    assert "reports" not in listed


def test_a_client_behind_a_tunnel_keeps_its_grants(site, monkeypatch):
    nodes = leader_first(site.running) if site.kind == "replicas" else site.running
    with closing(Balancer(nodes[1:2])) as tunnel:
        hide(site.running, monkeypatch)
        address = f"laila://{tunnel.address}/cluster"
        with site.connect("reports", site.reporting, address=address) as reports:
            use(reports, "relayed")
        with site.connect("shop", site.reporting, address=address) as shop:
            look(shop, "first")
            with pytest.raises(AccessDenied):
                shop.forget("first-small").wait()


@pytest.mark.parametrize("site", ["replicas"], indirect=True)
def test_the_replicas_own_address_has_the_same_limits(site):
    replicas = address_of(site.running)
    with Policy() as policy:
        with ReplicatedStore(f"{replicas}/shop", secret=site.shop, policy=policy) as store:
            store.save("direct", text("direct"))
            assert store.load("first").texts == ["draft"]
        for address in (replicas, f"{replicas}/reports"):
            with (
                pytest.raises(AccessDenied),
                ReplicatedStore(address, secret=site.shop, policy=policy) as store,
            ):
                store.names()


def test_a_transaction_in_parts_is_checked_and_works(site):
    entries = [
        constant(bytes(600), nickname=f"bulk-{number}") for number in range(1200 if site.kind != "s3" else 5)
    ]
    with site.connect("shop", site.reporting) as shop, pytest.raises(AccessDenied):
        shop.memorize(entries).wait()
    with site.connect("reports", site.reporting) as reports:
        reports.memorize(entries).wait()
        assert len(reports.remember(prefix="bulk-").data) == len(entries)


@pytest.mark.parametrize("role", list(Role))
def test_the_secret_and_both_general_credentials_trust_what_it_signs(site, role):
    with site.connect("shop", credential(site.group.secret, role)) as shop:
        look(shop, "first")


@pytest.mark.parametrize("role", list(Role))
def test_a_signature_counts_only_in_its_application(site, role):
    target = f"copies{int(role)}"
    with site.connect("") as operator, open_table(operator) as table:
        for space in ("artifacts", "tasks"):
            (row,) = table.get([f"{space}@shop/first"])
            for key in (f"{space}@{target}/first", f"{space}/first"):
                table.put(key, "*", row.value, row.summary)
    for application in (target, ""):
        with site.connect(application, credential(site.group.secret, role)) as other:
            with pytest.raises(UntrustedSigner, match="another application"):
                other.artifacts.load("first")
            with other.agent() as reader, pytest.raises(UntrustedSigner):
                reader.get_result("first")


def test_an_altered_credential_is_refused(site):
    wider = with_checksum(site.reporting.read_text().rpartition(".")[0].replace("r=shop", "w=shop"))
    with site.connect("shop", wider) as shop, pytest.raises(AuthenticationFailed, match="was altered"):
        shop.keys().wait()


def test_a_downloaded_artifact_is_verified_for_its_application(site):
    file = str(site.group.folder / "first.maif")
    site.run("artifact", "get", "first", file, "--store", f"{site.address}/shop")
    verify = ("artifact", "verify", file)
    assert "--application" in site.run(*verify, code=1)
    assert "GOOD" in site.run(*verify, "--application", "shop")
    assert "BAD" in site.run(*verify, "--application", "reports", code=1)
    only_shop = site.create("verifier", "--read", "shop")
    assert "GOOD" in site.run(*verify, "--secret-file", str(only_shop))


def test_the_status_of_a_pool_advises_the_address_of_its_replicas(site):
    if site.kind == "replicas":
        options = "--store", f"{site.address}/shop", "--secret-file", str(site.reporting)
        assert "/store/shop" in site.run("replicas", "status", *options, code=2)
        assert "/store/shop" in site.run("replicas", "history", "first", *options, code=2)


def test_a_name_gets_a_second_credential_only_on_request(site):
    first = json.loads(site.credentials("create", "grows", "--read", "shop", "--json"))
    wider = ("create", "grows", "--write", "shop")
    assert "--additional" in site.credentials(*wider, code=1)
    second = site.credentials(*wider, "--additional").strip()
    site.credentials("revoke", first["id"])
    assert site.credentials("show", "grows").strip() == second
    with site.connect("shop", second) as shop:
        assert shop.artifacts.exists("first")


def test_a_credential_needs_a_pool_that_all_nodes_share(site):
    for pool, words in (("scratch", "in memory"), ("other", "no such pool")):
        line = credential(site.group.secret, NamedCredential.new("local", pool, ["shop"], generation=1))
        with Policy() as program, pytest.raises(AuthenticationFailed, match=words):
            program.add_peer(site.running[0].address, line)


def test_a_program_that_listens_accepts_no_named_credential():
    with Policy() as server, Policy() as client, server.listen("127.0.0.1:0") as listener:
        line = credential(listener.secret, NamedCredential.for_application("shop"))
        with pytest.raises(AuthenticationFailed, match="only `laila node`"):
            client.add_peer(listener.address, line)


def test_the_log_names_the_credential_at_a_bounded_rate(site):
    noisy = site.create("noisy", "--read", "shop", "--write", "noise")
    with site.connect("shop", noisy) as shop, site.connect("noise", noisy) as own:
        own.memorize(constant("the value", nickname="logged")).wait()
        for _ in range(200):
            with pytest.raises(AccessDenied):
                shop.memorize(constant(1)).wait()

    def of(event):
        return [line for line in site.events(event) if line.get("credential") == "noisy"]

    wait_until(lambda: sum(line["count"] for line in of("denied")) == 200 and of("link lost"))
    assert len(of("denied")) < 100
    assert of("link up")
    (write,) = of("write")
    assert (write["application"], write["keys"]) == ("noise", [laila.resolve_global_id("logged")])
    logs = "".join(node.log_text() for node in site.running)
    assert "the value" not in logs
    assert noisy.read_text().split(".")[-2] not in logs


def test_commands_explain_their_refusals(site):
    for arguments, code, words in (
        (("create", "shop", "--read", "shop"), 1, "exists already"),
        (("create", "Shop", "--read", "shop"), 2, "cannot name a credential"),
        (("create", "ann", "--read", "a/b"), 2, "cannot name an application"),
        (("create", "ann"), 2, "say what it may do"),
        (("create", "ann", "--read", "shop", "--expires", "0"), 2, "--expires"),
        (("create", "ann", "--read", "shop", "--secret-file", str(site.shop)), 2, "the cluster's secret"),
        (("revoke", "shop", "--secret-file", str(site.reporting)), 2, "cannot manage"),
        (("revoke", "shpo"), 1, "there are: .*shop"),
    ):
        assert re.search(words, site.credentials(*arguments, code=code))
    assert site.credentials("show", "shop") == site.shop.read_text()
    listed = {one["name"]: one for one in json.loads(site.credentials("list", "--json"))}
    assert (listed["reporting"]["read"], listed["reporting"]["write"]) == (["shop"], ["reports"])
