"""Two applications and a read-only reporter share a cluster under faults, while their team looks after them.

Each has a named credential. The team revokes one, recovers an artifact that a bug has overwritten, and deletes the data
of one customer, all while a node is down.
"""

import json
import subprocess
import sys
import uuid
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

import laila
from laila.errors import AccessDenied, ArtifactNotFound, CredentialRevoked
from laila.testing import RuleBasedWorkload, at_end, operation, unique

TIMEOUT = 120
LAILA = Path(sys.executable).with_name("laila")


class Team:
    """The credentials and the connections of everybody, and what the applications have been acknowledged."""

    def __init__(self, lab, folder, stack):
        node = next(iter(lab.nodes.values()))
        self.secret = folder / "secret"
        self.secret.touch(0o600)
        self.secret.write_text(node.exec("sh", "-c", 'cat "$LAILA_SECRET_FILE"').stdout.decode())
        self.address = f"laila://{','.join(node.address(7400) for node in lab.nodes.values())}/cluster"
        self.suffix = uuid.uuid4().hex[:8]  # other tests have used these nodes
        self.shop, self.blog = (f"{name}-{self.suffix}" for name in ("shop", "blog"))
        self.stack = stack
        self.seller = self.connect("seller", "--write", self.shop)(self.shop)
        self.author = self.connect("author", "--write", self.blog)(self.blog)
        as_reporter = self.connect("reporter", "--read", self.shop)
        self.reporter = as_reporter(self.shop)
        self.reporter_at_the_blog = as_reporter(self.blog)
        self.contractor = self.connect("contractor", "--write", self.shop)(self.shop)
        self.worker = stack.enter_context(self.seller.agent())
        self.orders = []
        self.posts = []

    def run(self, *arguments, application=""):
        store = f"{self.address}/{application}".removesuffix("/")
        command = [LAILA, *arguments, "--store", store, "--secret-file", self.secret]
        done = subprocess.run(command, capture_output=True, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr
        return done.stdout.decode()

    def connect(self, name, *grants):
        credential = self.run("credential", "create", f"{name}-{self.suffix}", *grants).strip()

        def connect(application):
            connection = laila.connect(f"{self.address}/{application}", secret=credential, timeout=TIMEOUT)
            return self.stack.enter_context(connection)

        return connect

    def order(self, name):
        self.seller.memorize(laila.constant(name, nickname=name)).wait()
        self.seller.artifacts.create(name, f"invoice {name}")
        self.worker.run(lambda task: {"shipped": task}, [name])
        self.orders.append(name)

    def report(self, name):
        assert self.reporter.remember(name).data == name
        assert self.reporter.artifacts.load(name).texts == [f"invoice {name}"]


class Business(RuleBasedWorkload):
    clients = 1
    pause = 0.2
    timeout = TIMEOUT

    def __init__(self, team):
        self.team = team

    @operation(customer=["acme", "zenith"], number=unique)
    def order(self, customer, number):
        self.team.order(f"{customer}.{number}")

    @operation(post=unique)
    def post(self, post):
        with self.team.author.lock("front-page"):
            self.team.author.memorize(laila.constant(post, nickname=f"posts/{post}")).wait()
        self.team.posts.append(post)

    @operation()
    def report(self):
        self.team.report(self.random.choice(self.team.orders))

    @operation()
    def overstep(self):
        with pytest.raises(AccessDenied):
            self.team.reporter.forget(self.team.orders[0]).wait()
        with pytest.raises(AccessDenied):
            self.team.reporter_at_the_blog.keys(prefix="posts/").wait()

    @at_end
    def nothing_is_lost(self):
        for name in self.team.orders:
            self.team.report(name)
        assert set(self.team.posts) <= set(self.team.author.remember(prefix="posts/").data)


@pytest.mark.thorough(but=["processes"])
def test_a_team_revokes_recovers_and_deletes_under_faults(lab, tmp_path):
    victim = "leader" if "leader" in lab.topology.roles else next(iter(lab.nodes))
    with ExitStack() as stack:
        team = Team(lab, tmp_path, stack)
        for name in ("acme.first", "zenith.first"):
            team.order(name)
        lab.run(partial(Business, team), faults=f"kill@{victim},pause@{victim}", duration=2, settle=1).check()

        team.contractor.artifacts.create("zenith.first", "overwritten by a bug")
        contractors_watch = team.contractor.watch(prefix="unused/", timeout=TIMEOUT)
        with lab.fault(f"kill@{victim}"):
            team.run("credential", "revoke", f"contractor-{team.suffix}")
            team.run("artifact", "revert", "zenith.first", "1", application=team.shop)
            assert team.seller.forget(prefix="acme.").data >= 1
            team.run("artifact", "rm", "--prefix", "acme.", application=team.shop)
            team.run("task", "remove", "--prefix", "acme.", application=team.shop)

        with pytest.raises(CredentialRevoked):
            next(contractors_watch)
        assert [version.sequence for version in team.reporter.artifacts.history("zenith.first")] == [1, 2, 3]
        kept = [name for name in team.orders if name.startswith("zenith.")]
        for name in kept:
            team.report(name)
            assert team.worker.get_result(name)["result"] == {"shipped": name}
        assert team.reporter.keys(prefix="acme.").data == team.reporter.artifacts.names("acme.") == []
        with pytest.raises(ArtifactNotFound):
            team.reporter.artifacts.load("acme.first", version=1)
        assert team.worker.get_result("acme.first") is None
        largest = json.loads(team.run("largest", "--limit", "900", "--json", application=team.shop))["items"]
        assert "zenith.first" in {one["name"] for one in largest}
        left = {one["kind"] for one in largest if "acme" in one["name"]}
        idle_locks = {"artifact (edits)", "artifact (saves)"}  # their rows stay for a while
        assert left - idle_locks == {"artifact (removed)"}
        listed = {one["name"]: one for one in json.loads(team.run("applications", "--json"))["applications"]}
        assert listed[team.shop]["tasks"]["count"] >= len(kept)
        assert listed[team.blog]["entries"]["count"] >= len(team.posts)
