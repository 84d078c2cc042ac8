"""Locks in Lease objects: the suites, and what API servers, roles, watches and administrators do.

Which API server: see kube_servers.py. Without one of Kubernetes itself it is a stand-in of our own.
"""

from __future__ import annotations

import json
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

from laila.errors import BadConfig, LockRefused, LockTimeout, LockUnavailable
from laila.locks import connect
from laila.locks.kubernetes_gateway import VERBS, KubernetesAddress
from laila.locks.kubernetes_queue import (
    QueueEntry,
    QueueState,
    object_name,
    state_of,
    updated_lease,
    version_of,
)
from laila.locks.lease_cache import LeaseCache
from laila.promises.clients.base import RequestRefused
from tests.locks.kube_servers import NOBODY, ApiServer, Cluster, LeaseApi, server_class
from tests.locks.lock_conformance import LONG_TTL, SOON, ExpiringLeases
from tests.locks.locker import Locker
from tests.locks.served import ServedLock
from tests.locks.servers import PASSWORD, running, started
from tests.support.clock import ManualClock, SuspendableClock
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

ROLES = Path(__file__).parents[2] / "k8s" / "locks"


@pytest.fixture(scope="module")
def server() -> Iterator[Any]:
    kubeconfig = os.environ.get("LAILA_TEST_KUBECONFIG")
    if kubeconfig and not os.environ.get("LAILA_TEST_KUBE_BIN"):
        with closing(Cluster(kubeconfig)) as cluster:
            yield cluster
    else:
        yield from running(server_class())


@pytest.fixture
def api() -> Iterator[Any]:
    """A stand-in, for what a real API server does only under load, or not when it is told to."""
    yield from running(LeaseApi)


class TestKubernetesLock(ExpiringLeases, ServedLock):
    server_class = server_class()
    client = "kubernetes"
    extra = "kubernetes"

    @pytest.fixture
    def own(self, request: pytest.FixtureRequest) -> Iterator[Any]:
        if self.server_class is ApiServer:
            server = request.getfixturevalue("server")
            server.fresh()
            yield server
            server.restore_access()
        else:
            yield from running(self.server_class)

    @pytest.fixture
    def secure(self, request: pytest.FixtureRequest) -> Iterator[Any]:
        """One that speaks TLS, as a real one always does."""
        if self.server_class is ApiServer:
            yield request.getfixturevalue("own")
        else:
            yield from running(self.server_class, tls=True)

    @staticmethod
    def lease(server: Any, lock: str, service: Any) -> dict[str, Any]:
        full = service.settings.prefix + lock
        return next(each for each in server.leases() if each["metadata"]["annotations"]["laila/lock"] == full)

    def count_waiters(self, server: Any, service: Any, name: str) -> int:
        return len(state_of(self.lease(server, name, service), service.settings.prefix + name).queue) - 1

    # --- what the others have in an address is in the kubeconfig here

    def at_port(self, server: Any, port: int) -> str:
        return str(server.as_user(PASSWORD, port))

    refusal = "did not authenticate this user"

    def protected(self) -> tuple[Any, str, str]:
        server = started(self.server_class)
        return server, server.url, server.as_user(PASSWORD[::-1])

    # --- the object

    def test_the_object_says_it_to_people(self, own):
        """One Lease with the plain name beside it; the standard fields say who holds it, and how often it was taken."""
        with connect(own.at(ttl=300), node="n1") as service:
            for turn in range(1, 4):
                with service.lock("Ключ nightly.report").acquire(0, purpose="testing") as hold:
                    [lease] = own.leases()
                    spec = lease["spec"]
                    assert spec["holderIdentity"].startswith(f"n1_{os.uname().nodename}_{os.getpid()}_")
                    assert (spec["leaseDurationSeconds"], spec["leaseTransitions"]) == (300, turn)
                    assert version_of(lease) > hold.token
            assert lease["metadata"]["annotations"]["laila/lock"] == "laila/locks/Ключ nightly.report"
            assert re.fullmatch(r"laila-[a-z0-9-]*nightly-report-[a-z2-7]{24}", lease["metadata"]["name"])
            [lease] = own.leases()
            assert "holderIdentity" not in lease["spec"]
            assert state_of(lease, "laila/locks/Ключ nightly.report").queue == ()
            with service.lock("Ключ nightly.report").shared():
                assert own.leases()[0]["spec"]["holderIdentity"].endswith("_shared")

    def test_other_peoples_fields_stay(self, own):
        """Labels and annotations that somebody added outlive our writes."""
        with connect(own.at()) as service:
            service.lock("a").acquire(0).release()
            [lease] = own.leases()
            lease["metadata"]["labels"]["team"] = "blue"
            lease["metadata"]["annotations"]["example.com/note"] = "ours"
            own.ask("PUT", f"{own.path}/{lease['metadata']['name']}", lease)
            service.lock("a").acquire(0).release()
            [lease] = own.leases()
        assert lease["metadata"]["labels"]["team"] == "blue"
        assert lease["metadata"]["annotations"]["example.com/note"] == "ours"

    @pytest.mark.parametrize("shared", [False, True])
    def test_a_lease_that_was_deleted_is_lost(self, own, shared):
        """The next one gets a greater token though the object began anew, and the first one learns it."""
        with connect(own.at(ttl=LONG_TTL)) as service, connect(own.at(ttl=LONG_TTL)) as another:
            for _ in range(3):
                service.lock("a").acquire(0).release()
            hold = service.lock("a").acquire(0, shared=shared)
            own.ask("DELETE", f"{own.path}/{self.lease(own, 'a', service)['metadata']['name']}")
            with another.lock("a").acquire(0) as later:
                assert later.token > hold.token
                assert "deleted" in wait_until(
                    lambda: hold.loss
                )  # each query waits only a second for the server
                hold.release()
                assert not later.lost
                assert self.lease(own, "a", service)["spec"]["leaseTransitions"] == 1

    def test_the_renewer_notices_a_deletion(self, own):
        """Also when nobody asks: the next renewal finds nothing to renew, and makes nothing anew."""
        clock = ManualClock()
        with connect(own.at(ttl=LONG_TTL), clock=clock) as service:
            hold = service.lock("a").acquire(0)
            own.ask("DELETE", f"{own.path}/{self.lease(own, 'a', service)['metadata']['name']}")
            clock.advance(LONG_TTL / 2)
            assert "deleted" in hold.lease.loss
            assert own.leases() == []

    def test_a_stale_holder_does_not_recreate_a_deleted_lease(self, own):
        """The server would let it, with its old token, if its request had no uid."""
        with connect(own.at(ttl=LONG_TTL)) as service, connect(own.at(ttl=LONG_TTL)) as another:
            first = service.lock("a").acquire(0)
            stale = self.lease(own, "a", service)
            path = f"{own.path}/{stale['metadata']['name']}"
            own.ask("DELETE", path)
            second = another.lock("a").acquire(0)
            second.release()
            own.ask("DELETE", path)
            service.renew([first], SOON)
            assert own.leases() == []
            assert "deleted" in first.lease.loss
            with another.lock("a").acquire(0) as third:
                assert first.token < second.token < third.token
            own.ask("DELETE", path)
            del stale["metadata"]["uid"]
            assert own.ask("PUT", path, stale)["spec"] == stale["spec"]

    def test_who_waits_survives_a_deletion(self, own):
        """It arrives anew in the new object."""
        with (
            connect(own.at(ttl=LONG_TTL)) as service,
            connect(own.at(ttl=LONG_TTL)) as another,
            ThreadPoolExecutor(1) as pool,
        ):
            hold = service.lock("a").acquire(0)
            waiting = pool.submit(another.lock("a").acquire, SOON)
            name = self.lease(own, "a", service)["metadata"]["name"]
            wait_until(
                lambda: len(state_of(own.ask("GET", f"{own.path}/{name}"), "laila/locks/a").queue) == 2
            )
            own.ask("DELETE", f"{own.path}/{name}")
            with waiting.result(SOON) as later:
                assert later.token > hold.token
                wait_until(lambda: hold.lost)

    def test_who_was_taken_out_of_the_queue_arrives_anew(self, own):
        """By an administrator, while it waits: it goes to the end, and gets nothing before."""
        with (
            connect(own.at(ttl=LONG_TTL)) as service,
            connect(own.at(ttl=LONG_TTL)) as another,
            ThreadPoolExecutor(1) as pool,
        ):
            hold = service.lock("a").acquire(0)
            waiting = pool.submit(another.lock("a").acquire, SOON)
            name = self.lease(own, "a", service)["metadata"]["name"]

            def queue() -> tuple[QueueEntry, ...]:
                return state_of(own.ask("GET", f"{own.path}/{name}"), "laila/locks/a").queue

            wait_until(lambda: len(queue()) == 2)
            lease = own.ask("GET", f"{own.path}/{name}")
            state = state_of(lease, "laila/locks/a")
            own.ask(
                "PUT",
                f"{own.path}/{name}",
                updated_lease(lease, state, state.without({queue()[1].request_id}), 0.0),
            )
            wait_until(lambda: len(queue()) == 2)
            assert not waiting.done()
            hold.release()
            waiting.result(SOON).release()

    def test_clocks_in_the_object_mean_nothing(self, own):
        """Times that are hours off, as a holder with a wrong clock writes them, neither free a lock nor keep it."""
        with connect(own.at(ttl=LONG_TTL)) as service, connect(own.at(ttl=LONG_TTL)) as another:
            hold = service.lock("a").acquire(0)
            for moment in ("1999-01-01T00:00:00.000000Z", "2999-01-01T00:00:00.000000Z"):
                lease = self.lease(own, "a", service)
                lease["spec"].update(renewTime=moment, acquireTime=moment)
                own.ask("PUT", f"{own.path}/{lease['metadata']['name']}", lease)
                assert another.lock("a").try_acquire() is None
                assert not hold.lost

    @pytest.mark.parametrize("wrong", ["client", "server"])
    def test_one_clock_that_jumps_ahead_frees_no_lock(self, api, wrong):
        clock = SuspendableClock()
        with connect(api.at(ttl=LONG_TTL)) as holder, connect(api.at(), clock=clock) as service:
            hold = holder.lock("a").acquire(0)
            if wrong == "client":
                clock.suspend(3600)
            else:
                api.behavior(clock_offset=3600)
            with ThreadPoolExecutor(1) as pool:
                # A first attempt watches a holder that is overdue by the server's clock, until it renews.
                trying = pool.submit(service.lock("a").try_acquire)
                wait_until(lambda: trying.done() or api.behavior()["asked"].get("watch"))
                holder.renew([hold], SOON)
                assert trying.result(SOON) is None
            assert not hold.lost

    def test_a_lock_that_was_abandoned_long_ago_is_taken_at_the_first_try(self, api):
        """The holder's lease counts from its own beat, not from a waiter's later write."""
        with Locker(api.at(ttl=LONG_TTL)) as holder:
            holder("acquire", "a", SOON)
        written = state_of(api.leases()[0], "laila/locks/a").queue[0].written

        def acquire_later(seconds: float, timeout: float) -> None:
            api.behavior(clock_offset=written + seconds - time.time())
            clock = SuspendableClock()
            clock.suspend(seconds)
            with connect(api.at(), clock=clock) as service:
                service.lock("a").acquire(timeout)

        with pytest.raises(LockTimeout):
            acquire_later(LONG_TTL / 2, 0.01)
        acquire_later(LONG_TTL, 0)  # by the server's whole seconds, its end is not certain yet

    def test_a_lease_of_somebody_else_is_left_alone(self, own):
        """An object with our name and not our annotation, or edited by hand: that is said, and it is not touched."""
        with connect(own.at()) as service:
            service.lock("a").acquire(0).release()
            [lease] = own.leases()
            path = f"{own.path}/{lease['metadata']['name']}"
            lease["metadata"]["annotations"]["laila/queue"] = "not JSON"
            own.ask("PUT", path, lease)
            with pytest.raises(
                LockUnavailable, match=f"{lease['metadata']['name']}.*changed by another program"
            ):
                service.lock("a").acquire(SOON)
            lease = own.ask("GET", path)
            lease["metadata"]["annotations"] = {}
            own.ask("PUT", path, lease)
            with pytest.raises(LockUnavailable, match="not laila's Lease of 'laila/locks/a'"):
                service.lock("a").holder()
            assert own.ask("GET", path)["metadata"].get("annotations", {}) == {}

    # --- cluster, namespace, rights

    def test_a_namespace_that_is_not_there_is_named(self, own):
        """LockUnavailable says which, and what to do."""
        with connect(own.as_user(PASSWORD, namespace="nowhere")) as service:
            with pytest.raises(LockUnavailable, match="there is no namespace 'nowhere'; create it"):
                service.lock("a").acquire(SOON)

    def test_a_forbidden_request_names_the_required_role(self, own):
        """403 in words; with the Role of k8s/locks it works, in its own namespace only."""
        if not own.real:
            own.behavior(forbid=["get", "create", "update", "watch"])
        with connect(own.as_user(NOBODY if own.real else PASSWORD)) as service:
            with pytest.raises(LockUnavailable, match=rf"forbidden.*namespace '{own.namespace}'.*k8s/locks"):
                service.lock("a").acquire(SOON)
            if not own.real:
                own.behavior(forbid=[])
            else:
                rules = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{own.namespace}"
                binding = yaml.safe_load((ROLES / "rolebinding.yaml").read_text())
                subject = {"kind": "User", "name": "nobody", "apiGroup": "rbac.authorization.k8s.io"}
                own.ask("POST", f"{rules}/roles", yaml.safe_load((ROLES / "role.yaml").read_text()))
                own.ask("POST", f"{rules}/rolebindings", {**binding, "subjects": [subject]})
                wait_until(lambda: _allowed(lambda: service.lock("a").acquire(SOON).release()))
            with connect(own.at(), node="there") as another, ThreadPoolExecutor(1) as pool:
                hold = another.lock("a").acquire(0)
                waiting = pool.submit(service.lock("a").acquire, SOON)
                wait_until(lambda: self.count_waiters(own, service, "a"))
                hold.release()
                waiting.result(SOON).release()

    def test_over_tls(self, secure):
        """By the kubeconfig's authority; without it nothing is sent."""
        with connect(secure.url) as service, service.lock("a").acquire(SOON) as hold:
            assert not hold.lost
        with connect(secure.as_user(PASSWORD, trusted=False)) as service:
            with pytest.raises(LockRefused, match="certificate"):
                service.lock("a").acquire(SOON)

    def test_in_a_pod(self, monkeypatch, tmp_path, secure):
        """Without a kubeconfig: the service account's token, authority and namespace."""
        import kubernetes.config.incluster_config as pod

        import laila.locks.kubernetes_gateway as gateway

        (tmp_path / "token").write_text(PASSWORD)
        (tmp_path / "namespace").write_text(f"{secure.namespace}\n")
        monkeypatch.setattr(pod, "SERVICE_TOKEN_FILENAME", str(tmp_path / "token"))
        monkeypatch.setattr(pod, "SERVICE_CERT_FILENAME", str(secure.certificate))
        monkeypatch.setattr(gateway, "ACCOUNT", tmp_path)
        monkeypatch.delenv("KUBECONFIG", raising=False)
        monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
        monkeypatch.setenv("KUBERNETES_SERVICE_PORT", str(secure.port))
        with connect("kubernetes://") as service, service.lock("a").acquire(SOON) as hold:
            assert service.gateway.namespace == secure.namespace
            assert not hold.lost
        (tmp_path / "token").unlink()
        with pytest.raises(BadConfig, match="automountServiceAccountToken"):
            connect("kubernetes://")

    # --- what a server does that is busy, forgets or refuses to be watched

    def test_a_busy_server_is_asked_again(self, api):
        """429 is not an error while there is time."""
        with connect(api.at(timeout=SOON)) as service:
            api.behavior(busy=1)
            service.lock("a").acquire(SOON).release()
            api.behavior(busy=1000, retry_after=59)
        with connect(api.at(timeout=SOON / 2)) as service:
            with pytest.raises(LockUnavailable, match="too many requests"):
                service.lock("a").acquire(SOON)
            api.behavior(busy=0)

    @pytest.mark.parametrize("trouble", [{"forbid": ["watch"]}, {"compact": True}])
    def test_who_cannot_watch_asks(self, api, trouble):
        """A watch that is refused, or whose version is too old, costs time and nothing else."""
        with connect(api.at()) as service, connect(api.at()) as another, ThreadPoolExecutor(1) as pool:
            hold = service.lock("a").acquire(0)
            service.lock("b").acquire(0).release()
            api.behavior(**trouble)
            waiting = pool.submit(another.lock("a").acquire, SOON)
            wait_until(lambda: api.behavior()["asked"].get("watch"))
            hold.release()
            waiting.result(SOON).release()

    def test_who_waits_watches(self, api):
        """Eight waiters of a process share one watch, which wakes them: on this clock, no poll ever falls due."""
        with (
            ThreadPoolExecutor(8) as pool,
            connect(api.at(ttl=LONG_TTL)) as service,
            connect(api.at(ttl=LONG_TTL, timeout=SOON), clock=ManualClock(time.time())) as another,
        ):
            with service.lock("a"):
                waiting = [pool.submit(another.lock("a").acquire, SOON, shared=True) for _ in range(8)]
                wait_until(lambda: self.count_waiters(api, service, "a") == 8)
                wait_until(lambda: api.behavior()["asked"].get("watch"))
            for each in waiting:
                each.result(SOON)
            assert api.behavior()["asked"]["watch"] == 1

    def test_a_watch_ends_with_its_service(self, api):
        """No thread and no connection stays behind when a service is closed during a wait."""
        before = threading.active_count()
        with connect(api.at()) as service, connect(api.at()) as another, service.lock("a").acquire(0):
            waiting = threading.Thread(target=_allowed, args=[another.lock("a").acquire])
            waiting.start()
            wait_until(lambda: api.behavior()["asked"].get("watch"))
            another.close()
        wait_until(lambda: threading.active_count() <= before)

    def test_the_lab_takes_such_locks(self, own):
        """Its program for locks (`laila lab client locks --set service=URL`) takes this address as any other."""
        from laila.promises.clients.volume import LocksClient

        one, two = LocksClient({"service": own.at()}), LocksClient({"service": own.at()})
        with closing(one), closing(two):
            token = one.acquire({"key": "k", "wait": 0}, SOON)["token"]
            with pytest.raises(RequestRefused):
                two.acquire({"key": "k", "wait": 0}, SOON)
            assert one.release({"key": "k"}, SOON) == {}
            assert two.acquire({"key": "k", "wait": SOON}, SOON)["token"] > token

    # --- addresses and settings

    @pytest.mark.parametrize(
        "url",
        [
            "kubernetes://UPPER",
            "kubernetes://a/b",
            "kubernetes://a.b",
            "kubernetes://u:hushhush@a",
            "kubernetes://a?colour=red",
            "kubernetes://a?kubeconfig=/nowhere",
            "kubernetes://[",
        ],
    )
    def test_addresses_that_cannot_be_used(self, url):
        """BadConfig at once, which repeats no password."""
        with pytest.raises(BadConfig) as caught:
            connect(url)
        assert "hushhush" not in str(caught.value)

    def test_a_context_is_chosen(self, own, tmp_path):
        """By its name; one that is not there is named. The namespace is the context's own unless one is given."""
        found = json.loads(Path(KubernetesAddress.of(own.url).file).read_text())
        found["contexts"].append(
            {"name": "y", "context": {"cluster": "c", "user": "u", "namespace": "default"}}
        )
        (tmp_path / "config").write_text(json.dumps(found))
        where = f"kubeconfig={tmp_path}/config"
        for url, namespace in (
            (f"kubernetes://?{where}", own.namespace),
            (f"kubernetes://?{where}&context=y", "default"),
            (f"kubernetes://{own.namespace}?{where}&context=y", own.namespace),
        ):
            with connect(url) as service:
                assert service.gateway.namespace == namespace
                service.lock("a").acquire(SOON).release()
        with pytest.raises(BadConfig, match="name z"):
            connect(f"kubernetes://?{where}&context=z")


class TestQueue:
    """The object as text, without a server."""

    @staticmethod
    def member(request_id: str, *, shared: bool = False, token: int = 0) -> QueueEntry:
        return QueueEntry(request_id, shared, 1, 10, token, "n1", "h", 7, 1.5, "why")

    def test_it_comes_back_as_it_was_written(self):
        """Text and state are the same thing."""
        state = QueueState(3, 4, (self.member("a", token=4), self.member("b", shared=True)))
        assert QueueState.of(state.text()) == state

    @given(st.lists(st.booleans(), max_size=6))
    def test_a_writer_holds_alone_and_readers_together(self, modes):
        """For every queue: the first holds alone, or all readers before the first writer do."""
        state = QueueState()
        for place, shared in enumerate(modes):
            state = state.with_entry(self.member(str(place), shared=shared))
        first = next((place for place, shared in enumerate(modes) if not shared), len(modes))
        readers = [str(place) for place in range(first)]
        assert [each.request_id for each in state.readers()] == readers
        if modes and not modes[0]:
            state = state.with_token("0", 9, 2, 2.0)
            assert state.writer() == state.queue[0]
            readers = ["0"]
        assert [each.request_id for each in state.queue if state.holds(each.request_id)] == readers

    def test_tokens_rise_whatever_the_version(self):
        """A cluster that was restored begins at smaller versions; what the object knows is above them."""
        state = QueueState(token=5000, queue=(self.member("a"),)).with_token("a", 12, 2, 0.0)
        assert (state.token, state.queue[0].token) == (5001, 5001)
        assert QueueState(queue=(self.member("a"),)).with_token("a", 12, 2, 0.0).token == 12

    @given(st.text(min_size=1, max_size=120))
    def test_names_of_objects(self, name):
        """A label of DNS for every name, and another one for each."""
        assert re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", object_name(name))
        assert object_name(name) != object_name(name + "x")

    def test_too_long_a_queue_is_refused(self):
        """Before the API server would refuse the object."""
        state = QueueState(queue=tuple(self.member(f"{place:024}") for place in range(4000)))
        lease = {"metadata": {"annotations": {}}, "spec": {}}
        with pytest.raises(ValueError, match="4000 clients already hold it or wait"):
            updated_lease(lease, QueueState(), state, 0.0)

    @pytest.mark.parametrize("version", ["", "abc", "12.5", None])
    def test_versions_that_are_no_numbers(self, version):
        """Some other program that speaks this API might have such."""
        with pytest.raises(ValueError, match="resourceVersion"):
            version_of({"metadata": {"resourceVersion": version}})


class TestView:
    """Without the API server's time, a member counts as dead by this process's clock alone."""

    def test_only_an_entry_whose_beat_was_seen_unchanged_expires(self):
        """A full lease since its beat was first seen; a new beat, or another object, starts that anew."""
        clock = ManualClock()
        cache = LeaseCache(Gateway(), "laila/locks/a", clock)
        member = QueueEntry("a", False, 1, 10, 5, "n", "h", 1, 0.0, "")

        def seen(beat: int, version: int) -> frozenset[str]:
            state = QueueState(queue=(QueueEntry(*[*member.row()[:1], False, beat, *member.row()[3:]]),))
            notes = {"laila/lock": "laila/locks/a", "laila/queue": state.text()}
            cache._store({"metadata": {"annotations": notes, "resourceVersion": str(version)}})
            return cache.expired_entries(state)

        assert seen(1, 1) == frozenset()
        clock.advance(9.9)
        assert seen(1, 2) == frozenset()  # others changed the object
        clock.advance(0.2)
        assert seen(1, 3) == {"a"}
        assert seen(2, 4) == frozenset()
        clock.advance(9.9)
        assert cache.expired_entries(cache.state) == frozenset()
        assert cache.expired_entries(cache.state, excluding="a") == frozenset()
        clock.advance(0.2)
        assert cache.expired_entries(cache.state) == {"a"}
        assert cache.expired_entries(cache.state, excluding="a") == frozenset()


class Gateway:
    """None is needed there."""

    namespace = "laila"

    def server_time(self) -> None:
        return None


def test_the_role_allows_what_is_done() -> None:
    """k8s/locks: a Role with the verbs that messages name, and its binding."""
    role = yaml.safe_load((ROLES / "role.yaml").read_text())
    assert role["rules"] == [
        {"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": re.split(r", | and ", VERBS)}
    ]
    binding = yaml.safe_load((ROLES / "rolebinding.yaml").read_text())
    assert binding["roleRef"]["name"] == role["metadata"]["name"]
    resources = yaml.safe_load((ROLES / "kustomization.yaml").read_text())["resources"]
    assert all((ROLES / each).is_file() for each in resources)


def _allowed(work: Callable[[], Any]) -> bool:
    try:
        work()
    except LockUnavailable:
        return False  # roles take a moment to be known
    return True
