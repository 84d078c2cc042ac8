"""Credentials with random grants send random requests, on every way that leads to a pool.

Each application has data that only its readers may see. The sender knows the other keys and the digests, as a former
reader would. No answer may contain a secret that is not granted, and nothing that is not granted may change.
"""

from contextlib import ExitStack
from random import Random

import msgpack
import pytest
from blake3 import blake3

import laila
from laila import Policy, constant
from laila.connection.opening import open_table
from laila.entries.table_operations import OPERATIONS, TABLE_SERVICE
from laila.entries.versioned_operations import SERVICE, VersionedRequest
from laila.net.link_future import LinkFuture
from laila.net.wire.messages import Opcode
from laila.replication import protocol
from laila.replication.commands import Delete, IfNotWritten, IfRevision, Put, Transaction, pack, unpack
from laila.trust.authorities import credential
from laila.trust.grants import NamedCredential
from tests.node.replicated_nodes import leader_first
from tests.node.secured_nodes import secured_nodes
from tests.support.effort import amount

pytestmark = pytest.mark.real
APPLICATIONS = ["a", "ab", "a-b", "b"]
OWNERS = [*APPLICATIONS, ""]
SMALL, LARGE = map(laila.resolve_global_id, ("small", "large"))
RECORD = constant("forged", nickname="small").record


def secret_of(owner):
    return f"<secret of {owner}>"


def large_value(owner):
    return secret_of(owner).encode() * 8000


def space(name, owner):
    return f"{name}@{owner}" if owner else name


class RawCall(LinkFuture):
    def answered(self, envelope, buffers):
        self.resolve((bytes(envelope), [bytes(buffer) for buffer in buffers]))

    def failed(self, error):
        self.reject(error)


class Sender:
    def __init__(self, rng, targets, pool_nodes):
        self.rng = rng
        self.targets = targets
        self.pool_nodes = pool_nodes
        self.received = []
        self.since = 0
        self.snapshot = b""

    def send(self, target, op, name, arguments, buffers=()):
        call = RawCall("raw")
        target.enqueue(call, op, name, arguments, buffers)
        call.finish(60)
        envelope, buffers = (str(call.exception).encode(), []) if call.exception else call.data
        self.received.append((arguments, b"".join([envelope, *buffers])))
        return None if call.exception else (msgpack.unpackb(envelope), buffers)

    def to_replica(self, request):
        target = self.rng.choice(self.targets)
        answer = self.send(target, Opcode.INVOKE, "replica/store", {}, [protocol.encoded(request)])
        return answer and "pieces" not in answer[0] and unpack(answer[0].get("data") or answer[1][0])

    def pick(self, *choices):
        return self.rng.choice(choices)

    def owner(self):
        return self.rng.choice(OWNERS)

    def pool(self):
        return self.pick(
            *[f"cluster/{self.owner()}"] * 6, "cluster", None, f"cluster/a/{self.owner()}", "cluster/"
        )

    def entry(self):
        return self.pick(
            SMALL, LARGE, "small", f"../{self.owner()}/{SMALL}", f"{self.owner()}/{SMALL}@application_entry"
        )

    def row(self):
        own = f"{space('tasks', self.owner())}/known"
        return self.pick(
            *[own] * 5, f"tasks@a/../{own}", f"tasks@a@{self.owner()}/known", f"certificates/../{own}",
            "credentials/registry", "certificates/00", "restores/latest",
        )  # fmt: skip

    def on_entries(self):
        ids = [self.entry(), self.entry()][: self.pick(1, 2)]
        op, arguments = self.pick(
            (Opcode.REMEMBER, ids), (Opcode.EXISTS, ids), (Opcode.KEYS, None), (Opcode.KEYS, ""), (Opcode.PEERS, None),
            (Opcode.MEMORIZE, [ids[:1], [RECORD.head], None]),
            (Opcode.FORGET, [[laila.resolve_global_id("spare")], True]),
        )  # fmt: skip
        self.send(self.rng.choice(self.pool_nodes), op, self.pool(), arguments)

    def on_versions(self):
        request = self.pick(
            VersionedRequest(self.pick("read", "wait", "next"), self.entry(), seconds=self.pick(0.0, 0.01)),
            VersionedRequest(self.pick("list", "prefix"), "", seconds=0.01),
            VersionedRequest("forget_prefix", "spare"),
            VersionedRequest.write({"absent": None}, [(SMALL, RECORD)]),
        )
        self.send(self.rng.choice(self.pool_nodes), Opcode.INVOKE, SERVICE, *request.to_wire(self.pool()))

    def on_rows(self):
        do = self.pick(*OPERATIONS, "get", "put", "names", "locks")
        fields = {
            "do": do,
            "pool": self.pick(*["cluster"] * 8, self.pool() or ""),
            "version": "*",
            "seconds": 0.01,
        }
        fields["keys"] = [self.row() for _ in range(OPERATIONS[do] if OPERATIONS[do] is not None else 2)]
        if do in ("names", "applications") or (do == "sized" and self.pick(True, False)):
            fields["keys"] = [self.pick(space("tasks", self.owner()), "tasks@", "tasks@a/..", "credentials")]
        elif do == "names_from":
            fields["keys"] = [f"{space('tasks', self.owner())}/{self.pick('', '<', '../')}"]
        elif do == "survey":
            fields |= {"keys": [self.owner()], "limit": 10}
        elif do == "locks":
            keys = (f"{space('locks', self.owner())}/{self.pick('held', 'free')}" for _ in range(2))
            fields["calls"] = [
                [self.pick("inspect", "try"), key, self.pick(b"", b"id"), 600.0] for key in keys
            ]
        self.send(
            self.rng.choice(self.pool_nodes),
            Opcode.INVOKE,
            TABLE_SERVICE,
            fields,
            [b"forged"] * (do == "put"),
        )

    # -- the replica's own requests --

    def key(self):
        owner = self.owner()
        id = self.pick(SMALL, LARGE)
        entry = f"e{owner}/{id}@application_entry" if owner else f"e{id}"
        return self.pick(entry, entry, f"r{self.row()}", f"e{owner}/trap", "/plan.maif").encode()

    def bounds(self, prefix):
        start = prefix()
        return start, self.pick(start, start, prefix(), start[:-1], b"") + b"\xff"

    def key_prefix(self):
        return self.pick(
            f"e{self.owner()}/", f"rtasks@{self.owner()}/", "e", "r", "ea", "rcertificates/"
        ).encode()

    def label(self):
        return self.pick(f"a{self.owner()}/n", f"a{self.owner()}/", "n", "a", "aa").encode()

    def operation(self):
        value = b"forged"
        label, anchor = (self.pick(None, None, self.label() + b"x") for _ in range(2))
        put = Put(self.key(), value, len(value), blake3(value).digest(), label, anchor=anchor)
        return self.pick(
            put, put, Delete(self.key()), IfRevision(self.key(), -1), IfNotWritten(self.label(), 0)
        )

    def write(self, operations=(), parts=(), values=(), lease=b""):
        transaction = Transaction(self.rng.randbytes(16), 1, 1, 0, operations, parts, lease)
        self.to_replica(protocol.Write("", transaction, values, False))

    def on_replica(self):
        snapshot = self.pick(b"", self.snapshot)
        labels = self.bounds(self.label)
        self.to_replica(self.pick(
            protocol.Get("", (self.key(), self.key()), True, snapshot), protocol.Get("", (self.key(),), True, snapshot),
            protocol.Scan("", *self.bounds(self.key_prefix), snapshot),
            protocol.Labelled("", *labels, b"", snapshot, True),
            protocol.LabelChanges("", *labels, None, 0, b""), protocol.Changes("", self.since, False),
            protocol.NextChange("", (self.key(),), None), protocol.GetForUpdate("", self.key(), b"s", 0.0, self.key()),
            protocol.Check("", self.key(), 0), protocol.SnapshotPage("", self.snapshot, b""),
            protocol.Download("", blake3(large_value(self.owner())).digest(), 0, 1000, snapshot),
            protocol.Pull("", ((blake3(large_value(self.owner())).digest(), 1000, 0, 1000),)),
            protocol.GetValue("", self.key(), blake3(secret_of(self.owner()).encode()).digest()),
        ))  # fmt: skip

    def transaction(self):
        self.write((self.operation(),))

    def transaction_in_parts(self):
        part = pack((self.operation(),))
        digest = blake3(part).digest()
        lease = self.rng.randbytes(16)
        self.to_replica(protocol.Upload("", lease, digest, len(part), 0, memoryview(part), False))
        self.to_replica(protocol.Spread("", lease, ((digest, len(part)),)))
        self.write(parts=(digest,), values=((digest, len(part)),), lease=lease)

    def copy_by_digest(self):
        value = large_value(self.owner())
        listed = ((digest := blake3(value).digest(), len(value)),)
        key = f"rtasks@{self.owner()}/copy".encode()
        lease = self.rng.randbytes(16)
        self.to_replica(protocol.Spread("", lease, listed))
        self.write((Put(key, None, len(value), digest),), values=listed, lease=lease)
        self.to_replica(protocol.Get("", (key,), True))
        self.to_replica(protocol.Download("", digest, 0, 1000))
        self.write((Delete(key),))


def fill(site, operators):
    with Policy() as program:
        node = program.peers[program.add_peer(site.running[0].address, site.group.secret)]
        for owner in APPLICATIONS:
            # What an earlier sender has written into its own application may not even be an entry.
            pool = f"cluster/{owner}"
            node.forget(node.keys(pool=pool).data, pool=pool).wait()
            # This entry belongs to no application, but its key begins like those of one.
            arguments = [[f"{owner}/trap"], [constant(0, nickname=secret_of("")).record.head], None]
            assert Sender(None, [], []).send(node, Opcode.MEMORIZE, "cluster", arguments)
    for owner, operator in operators.items():
        entries = {"small": secret_of(owner), "large": large_value(owner), secret_of(owner): 1, "spare": 1}
        operator.memorize([constant(value, nickname=name) for name, value in entries.items()]).wait()
        with open_table(operator) as table:
            table.put("tasks/known", "*", secret_of(owner).encode())
            table.put("tasks/large", "*", large_value(owner))
            table.put(f"tasks/{secret_of(owner)}", "*")


def state_of(operator):
    with open_table(operator) as table:
        spaces = ("tasks", "locks", "certificates", "credentials", "restores")
        keys = [f"{space}/{name}" for space in spaces for name in table.names(space)]
        rows = dict(zip(keys, table.versions(keys), strict=True))
    listed = operator.keys(prefix="").data
    return rows, sorted(operator.keys().data), repr(listed), operator.remember(["small", "large"]).data


@pytest.mark.parametrize("kind", ["replicas", "postgres", pytest.param("s3", marks=pytest.mark.thorough)])
def test_no_request_gets_past_the_grants(kind, tmp_path):
    with secured_nodes(tmp_path, kind) as site, ExitStack() as stack:
        operators = {owner: stack.enter_context(site.connect(owner)) for owner in OWNERS}
        outcomes = [send_randomly(site, operators, Random(seed)) for seed in range(amount(4, 30))]  # noqa: S311
    assert all(has_read for has_read, _ in outcomes), "the requests must be valid enough to reach the data"
    assert any(has_written for _, has_written in outcomes)


def send_randomly(site, operators, rng):
    readable = rng.sample(APPLICATIONS, rng.randint(1, 3))
    writable = readable[: rng.randint(0, len(readable))]
    named = NamedCredential.new("random", "cluster", readable, writable, generation=rng.randrange(1, 10**9))
    first, second, *_ = leader_first(site.running) if site.kind == "replicas" else site.running
    with Policy() as program:
        text = credential(site.group.secret, named)
        direct, relay = (program.peers[program.add_peer(node.address, text)] for node in (first, second))
        sender = Sender(rng, [direct, direct, relay.at(first.name)], [direct, relay, relay.at(first.name)])
        steps = [sender.on_entries, sender.on_versions, sender.on_rows, sender.on_rows]
        if site.kind == "replicas":
            sender.since = sender.to_replica(protocol.Barrier(""))[0]
            steps += [
                *[sender.on_replica] * 5,
                sender.transaction,
                sender.transaction_in_parts,
                sender.copy_by_digest,
            ]
        fill(site, operators)
        before = {owner: state_of(operator) for owner, operator in operators.items() if owner not in writable}
        if site.kind == "replicas":
            sender.snapshot = sender.to_replica(protocol.OpenSnapshot("", 0))[0]
        for _ in range(len(steps) * 50):
            rng.choice(steps)()
        if sender.snapshot:
            sender.to_replica(protocol.CloseSnapshot("", sender.snapshot))
    for owner in set(OWNERS).difference(readable):
        for secret in (secret_of(owner), laila.resolve_global_id(secret_of(owner))):
            leaks = [sent for sent, answer in sender.received if secret.encode() in answer]
            assert not leaks, f"{named.text} has seen {secret}"
    assert {owner: state_of(operators[owner]) for owner in before} == before, named.text
    has_read = any(secret_of(readable[0]).encode() in answer for _, answer in sender.received)
    has_written = False
    for owner in writable:
        with open_table(operators[owner]) as table:
            has_written |= [row and bytes(row.value) for row in table.get(["tasks/known"])] != [
                secret_of(owner).encode()
            ]
    return has_read, has_written
