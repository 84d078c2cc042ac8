"""The end of a named credential on real nodes: by a command or by its expiry, and for good."""

import json
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest
from test_node_rotation import rotate

from laila import Policy, constant
from laila.connection.opening import open_table
from laila.coordination import credential_registry
from laila.coordination.lock_rows import decode_queue
from laila.errors import AuthenticationFailed, CredentialRevoked, LailaError, UntrustedSigner
from laila.replication import protocol
from laila.replication.links import Call
from laila.trust.authorities import credential
from laila.trust.keyring import Role
from tests.node.replicated_nodes import leader_first, start
from tests.node.secured_nodes import secured_nodes
from tests.support.running_nodes import LAILA
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


@pytest.fixture(
    scope="module", params=["replicas", "postgres", pytest.param("s3", marks=pytest.mark.thorough)]
)
def site(request, tmp_path_factory):
    with secured_nodes(tmp_path_factory.mktemp("nodes"), request.param) as site:
        yield site


def refusal(site, file, timeout=60):
    with site.connect("shop", file, timeout=timeout) as shop, pytest.raises(LailaError) as raised:
        shop.keys().wait()
    return raised.value


def test_a_revocation_ends_links_watches_and_locks_and_nothing_else(site):
    gone, staying = (site.create(name, "--write", "shop") for name in ("gone", "staying"))
    with (
        site.connect("shop", gone) as one,
        site.connect("shop", staying) as other,
        ThreadPoolExecutor() as threads,
    ):
        one.artifacts.create("signed", "by gone")
        hold = one.lock("order", ttl=3600).acquire()
        kept = other.lock("kept", ttl=3600).acquire()
        one.memorize(constant(0, nickname="watched")).wait()
        watches = [one.watch("watched", timeout=60), one.watch(prefix="watch", timeout=60)]
        assert [next(watch).data for watch in watches] == [0, 0]
        watches.append(one.artifacts.watch("never", timeout=60))
        waiting = [threads.submit(next, watch) for watch in watches]
        waiting.append(threads.submit(one.wait_for, "never", timeout=60))
        site.credentials("revoke", "gone")
        for future in waiting:
            with pytest.raises(CredentialRevoked, match="'gone' was revoked"):
                future.result(10)  # by itself, a wait reads again after 20 s
        assert hold.wait_lost(60)
        with pytest.raises(CredentialRevoked):
            one.keys().wait()
        with other.lock("order", timeout=60) as successor:
            assert successor.took_over
            assert successor.token > hold.token
        assert not kept.lost
        assert other.artifacts.load("signed").texts == ["by gone"]
    assert not [
        event
        for event in site.events("link lost")
        if event.get("credential") == "staying" and event["level"] != "info"
    ]
    assert "secret" not in str(refusal(site, gone))
    assert (site.states()["gone"], site.states()["staying"]) == ("revoked", "valid")
    wait_until(lambda: [event for event in site.events("refused") if event.get("credential") == "gone"])
    with site.connect(
        "shop", site.group.file("again", site.credentials("create", "gone", "--read", "shop"))
    ) as new:
        assert new.remember("watched").data == 0
    assert isinstance(refusal(site, gone), CredentialRevoked)


def test_a_locked_command_is_told_of_the_revocation(site):
    file = site.create("scheduler", "--write", "shop")
    revoke = [*LAILA, "credential", "revoke", "scheduler", "--store", site.address]
    script = f"{shlex.join(revoke)} --secret-file {site.group.secret_file}; exec sleep 60"
    options = "--store", f"{site.address}/shop", "--secret-file", str(file)
    assert "'scheduler' was revoked" in site.run(
        "lock", "schedule", *options, "--", "sh", "-c", script, code=76
    )


def test_an_expiry_ends_a_link_that_is_open(site):
    file = site.create("brief", "--read", "shop", "--expires", "3s")
    with site.connect("shop", file) as shop, pytest.raises(CredentialRevoked, match="'brief' expired at"):
        next(shop.watch(prefix="nothing", timeout=60))
    assert site.states()["brief"] == "expired"


def test_an_offline_credential_is_recorded_at_its_first_use_and_can_be_revoked_before(site):
    used, unused = (site.create(name, "--write", "shop", "--offline") for name in ("used", "unused"))
    assert "used" not in site.states()
    with site.connect("shop", used) as shop:
        shop.keys().wait()
    assert site.states()["used"] == "valid"
    site.credentials("revoke", "--file", str(unused))
    assert isinstance(refusal(site, unused), CredentialRevoked)
    with site.connect(
        "shop", site.create("unused", "--write", "shop", "--offline", "--generation", "2")
    ) as shop:
        shop.keys().wait()


def test_nodes_write_a_revocation_again_that_the_storage_has_lost(site):
    file = site.create("returning", "--read", "shop")
    with site.connect("") as operator, open_table(operator) as table:
        (before,) = table.get([credential_registry.KEY])
        site.credentials("revoke", "returning")
        assert isinstance(refusal(site, file), CredentialRevoked)
        table.put(credential_registry.KEY, "*", before.value)
    wait_until(lambda: site.states()["returning"] == "revoked")


def test_a_revocation_outlasts_a_restart_and_a_rotation(site):
    ended, carried, forgotten = (
        site.create(name, "--write", "shop") for name in ("ended", "carried", "forgotten")
    )
    with site.connect("shop", carried) as shop:
        shop.artifacts.create("before", "the rotation")
        site.credentials("revoke", "ended")
        rotate(site.running, "--secret-file", str(carried), "--secret-file", str(ended))
        shop.artifacts.create("after", "the rotation")
    for node in site.running:
        node.kill()
    start(site.running)
    assert isinstance(refusal(site, ended), CredentialRevoked)
    outdated = refusal(site, forgotten)
    assert isinstance(outdated, AuthenticationFailed)
    assert "before a rotation" in str(outdated)
    secret = site.group.secret_file.read_text().strip()
    for reader in (
        site.group.file("shown", site.credentials("show", "forgotten")),
        credential(secret, Role.READ),
    ):
        with site.connect("shop", reader) as shop:
            assert [shop.artifacts.load(name).texts for name in ("before", "after")] == [["the rotation"]] * 2
    with site.connect("") as operator, open_table(operator) as table:
        (row,) = table.get(["artifacts@shop/before"])
        table.put("artifacts@other/before", None, row.value, row.summary)
    with site.connect("other") as other, pytest.raises(UntrustedSigner):
        other.artifacts.load("before")


@pytest.mark.parametrize("first", ["named", "general"])
def test_a_held_lock_moves_to_the_new_credential(site, first):
    file = site.create(f"holder-{first}", "--write", "shop")
    if first == "general":
        file.write_text(site.run("secret", "credential", "write"))
    ttl = 3600 if first == "named" else 4  # only a named credential renews more often than its lease needs
    with (
        site.connect("shop", file) as shop,
        site.connect("") as operator,
        open_table(operator) as table,
        shop.lock(f"moves-{first}", ttl=ttl) as hold,
    ):
        new = json.loads(site.credentials("create", f"successor-{first}", "--write", "shop", "--json"))
        file.write_text(new["credentials"][0])

        def holder():
            (name,) = [name for name in table.names("locks@shop") if name.endswith(f"moves-{first}")]
            (request,) = decode_queue(table.get([f"locks@shop/{name}"])[0].value).requests
            return request

        wait_until(lambda: holder().id.hex().startswith(new["id"]))
        assert (holder().token, hold.lost) == (hold.token, False)
        hold.check()


def test_a_program_moves_to_a_new_credential_in_its_file(site):
    file = site.create("old", "--write", "shop")
    with site.connect("shop", file) as shop:
        shop.memorize(constant(1, nickname="moved")).wait()
        file.write_text(site.credentials("create", "new", "--read", "shop"))

        def write_error():
            assert shop.remember("moved").data == 1
            write = shop.memorize(constant(1, nickname="moved"))
            write.finish(60)
            return write.exception

        assert "'new' may not write" in str(wait_until(write_error))


def test_a_node_that_is_cut_off_serves_no_named_credential(tmp_path):
    with secured_nodes(tmp_path, "replicas") as site, Policy() as program:
        *others, alone = leader_first(site.running)
        node = program.peers[program.add_peer(alone.address, site.create("ann", "--read", "shop"))]

        def read_error():
            call = Call(node, "store", protocol.Check("", b"rtasks@shop/one", 0))
            call.finish(60)
            return call.exception

        assert read_error() is None
        for other in others:
            other.signal(signal.SIGSTOP)
        assert "cannot check the credential 'ann'" in str(wait_until(read_error))
        for other in others:
            other.signal(signal.SIGCONT)
        wait_until(lambda: read_error() is None)
