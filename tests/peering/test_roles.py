"""What the holder of a credential can and cannot do, over real links."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from laila import Policy, SharedArtifactStore, constant
from laila.artifacts import Artifact, Signer, TrustSet
from laila.artifacts.signing import CERTIFICATE_SCHEME, certify
from laila.errors import (
    AccessDenied,
    AuthenticationFailed,
    BadConfig,
    UnknownPeer,
    UntrustedSigner,
    WeakSecret,
)
from laila.net.transport import tcp
from laila.net.wire.messages import pack_call
from laila.peering.peer import Peer, RemoteMemory
from laila.trust.authorities import authority_key, credential
from laila.trust.identity import Identity
from laila.trust.keyring import Keyring, Role, Secret
from laila.trust.secret import new_secret
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

SECRET = new_secret()
READ, WRITE = credential(SECRET, Role.READ), credential(SECRET, Role.WRITE)
APPLICATIONS = pytest.mark.parametrize("role", [Role.READ, Role.WRITE], ids=lambda role: role.name)
NewPolicy = Callable[..., Policy]


@pytest.fixture
def new() -> Iterator[NewPolicy]:
    with ExitStack() as stack:
        yield lambda name="app": stack.enter_context(Policy(name=name))


def node(new: NewPolicy, name: str, secret: Secret = SECRET) -> Policy:
    policy = new(name)
    policy.listen("127.0.0.1:0", secret)
    policy.communication.services.offer("role", lambda caller, *_: {"role": int(caller.role)}, role=Role.READ)
    policy.communication.services.offer("private", lambda *_: {})
    return policy


def dial(client: Policy, server: Policy, secret: Secret) -> Peer:
    return client.peers[client.add_peer(server.communication.connections[0].address, secret)]


@pytest.fixture(params=["direct", "relayed"])
def connect(request: pytest.FixtureRequest, new: NewPolicy) -> Callable[[str], RemoteMemory]:
    """Connects a new application to the same node each time."""
    target, relay = node(new, "target"), node(new, "relay")
    dial(relay, target, SECRET)
    if request.param == "direct":
        return lambda secret: dial(new(), target, secret)
    return lambda secret: dial(new(), relay, secret).at("target")


def test_a_service_knows_the_role_and_needs_the_secret_by_default(
    connect: Callable[[str], RemoteMemory],
) -> None:
    assert [connect(one).ask("role", {})["role"] for one in (READ, WRITE, SECRET)] == list(Role)
    connect(SECRET).ask("private", {})
    for one in (READ, WRITE):
        with pytest.raises(AccessDenied, match="connect with the cluster's secret"):
            connect(one).ask("private", {})


def test_a_reader_cannot_write(connect: Callable[[str], RemoteMemory]) -> None:
    reader, writer = connect(READ), connect(WRITE)
    key = writer.memorize(constant(1, nickname="kept")).wait()
    writes: list[Callable[[RemoteMemory], Any]] = [
        lambda peer: peer.memorize(constant(2, nickname="kept")).wait(),
        lambda peer: peer.memorize(constant(2, nickname="new"), if_absent=True).wait(),
        lambda peer: peer.update("kept", lambda value: value + 1),
        lambda peer: peer.forget(key).wait(),
    ]
    for write in writes:
        with pytest.raises(AccessDenied, match="read-only credential"):
            write(reader)
    for future in [reader.memorize(constant(number)) for number in range(200)]:  # these travel in batches
        with pytest.raises(AccessDenied):
            future.wait()
    assert (reader.keys().data, reader.remember(key).data) == ([key], 1)
    assert [{pool["write"] for pool in peer.pools} for peer in (reader, writer)] == [{False}, {True}]
    for write in writes:
        write(writer)


@APPLICATIONS
def test_a_route_cannot_raise_the_role(new: NewPolicy, role: Role, monkeypatch: pytest.MonkeyPatch) -> None:
    server = node(new, "server")
    peer = dial(new(), server, credential(SECRET, role))
    forged = ["from", server.global_id, "server", 3]
    monkeypatch.setattr("laila.net.remote_nodes.pack_call", lambda *call: pack_call(*call[:3], forged))
    assert peer.ask("role", {}) == {"role": role}


@APPLICATIONS
def test_an_application_is_not_found_by_name(new: NewPolicy, role: Role) -> None:
    relay, impostor = node(new, "relay"), node(new, "target", new_secret())
    dial(impostor, relay, credential(SECRET, role))
    assert relay.communication.advertised_address(impostor.global_id) == ""
    via = dial(new(), relay, WRITE)
    with pytest.raises(UnknownPeer):
        via.at("target").ping()
    dial(target := node(new, "target"), relay, SECRET)
    key = via.at("target").memorize(constant(1)).wait()
    assert (target.keys().data, impostor.keys().data) == ([key], [])


@APPLICATIONS
def test_nobody_accepts_a_listener_with_a_credential(
    new: NewPolicy, role: Role, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(BadConfig, match="can only dial"):
        node(new, "honest", credential(SECRET, role))
    monkeypatch.setattr(tcp, "role_of", lambda secret: Role.NODE)
    impostor = node(new, "impostor", credential(SECRET, role))
    for secret in (READ, WRITE, SECRET):
        with pytest.raises(
            AuthenticationFailed, match=r"does not (share this secret|accept this credential)"
        ):
            dial(new(), impostor, secret)


@APPLICATIONS
def test_a_credential_is_for_one_cluster_and_one_role(new: NewPolicy, role: Role) -> None:
    server, own = node(new, "server"), credential(SECRET, role)
    with pytest.raises(AuthenticationFailed):
        dial(new(), server, credential(new_secret(), role))
    relabeled = ("laila-write." if role is Role.READ else "laila-read.") + own.partition(".")[2]
    assert dial(new(), server, relabeled).ask("role", {}) == {"role": role}
    with pytest.raises(BadConfig, match="cannot be derived"):
        credential(own, Role.WRITE)
    with pytest.raises(WeakSecret, match="cut short"):
        dial(new(), server, own[:-1])


def test_a_link_outlives_a_rotation_only_with_the_new_key_of_its_role(new: NewPolicy) -> None:
    next_secret = new_secret()
    held = Keyring([SECRET, next_secret])
    server = node(new, "server", held)
    next_read, next_write = (credential(next_secret, role) for role in (Role.READ, Role.WRITE))
    kept = [dial(new(), server, Keyring(pair)) for pair in [(READ, next_read), (WRITE, next_write)]]
    pairs = [(READ,), (WRITE, next_read), (SECRET, next_write)]
    dropped = [dial(new(), server, Keyring(pair)) for pair in pairs]
    links = [peer.link for peer in kept if peer.ping()]
    held.replace([next_secret])
    wait_until(lambda: not any(peer.connected for peer in dropped), "the other links are closed")
    assert [peer.link for peer in kept if peer.ping()] == links


def test_the_old_secret_and_a_new_credential_do_not_make_a_node(new: NewPolicy) -> None:
    next_write = credential(new_secret(), Role.WRITE)
    held = Keyring([WRITE, next_write])
    peer = dial(new(), node(new, "thief", Keyring([SECRET, next_write])), held)
    peer.ping()
    held.replace([next_write])
    wait_until(lambda: not peer.connected, "the application closes the link")


@pytest.mark.parametrize("verifier", list(Role), ids=lambda role: role.name)
def test_everyone_trusts_the_signers_of_writers_and_nodes(verifier: Role, tmp_path: Path) -> None:
    def store(role: Role) -> SharedArtifactStore:
        secret = credential(SECRET, role)
        identity = Identity.ephemeral()
        # With an explicit trust set, a store writes even what its cluster cannot read.
        return SharedArtifactStore(
            tmp_path, secret=secret, identity=identity, trust=TrustSet.default(identity, secret)
        )

    for role in Role:
        with store(role) as writer:
            writer.save(role.name, Artifact("analyst"))
    with store(verifier) as reader:
        reader.load("WRITE")
        reader.load("NODE")
        with pytest.raises(UntrustedSigner):
            reader.load("READ")

    key = Signer(Identity.ephemeral()).public_key
    forged = authority_key(READ).sign(CERTIFICATE_SCHEME + key)
    assert not TrustSet(secret=credential(SECRET, verifier)).trusts(key, forged)
    with pytest.raises(BadConfig, match="certifies no signer"):
        certify(READ, key)
