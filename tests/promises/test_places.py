"""Who must share locks and values with whom, by the variables and the volumes of a deployment's services."""

from dataclasses import replace
from pathlib import PurePosixPath
from types import SimpleNamespace

import pytest

from laila.lab.drivers.capabilities import SDK_VARIABLE
from laila.lab.drivers.deployment import Application, Copy, Entrance
from laila.lab.topology import ComposeSpec, NodeSpec, Topology
from laila.promises.builtin_topologies import deployment
from laila.promises.deployment.places import Places
from laila.promises.inventory import Inventory, PoolInventory, ReplicaInventory, Surroundings
from laila.promises.nodes import laila_system
from laila.trust.secret import CREDENTIAL_PREFIXES

POOLS = {
    "cluster": PoolInventory("replicated", "store"),
    "durable": PoolInventory("sqlite"),
    "scratch": PoolInventory("memory"),
}
NODE = Inventory(
    "", {"peers": 7400, "status": 7480}, 6.0, (), ("/mnt/shared",), POOLS, {"store": ReplicaInventory("/r")}
)
SHARED = PurePosixPath("/volumes/shared")


def service(name, volumes=None, copies=1, has_credential=True, **environment):
    mounts = {point: PurePosixPath(source) for point, source in (volumes or {}).items()}
    return Application(
        name,
        name,
        environment=environment,
        working_dir="/srv/app",
        mount_points=("/run/secrets",) if has_credential else (),
        copies=tuple(Copy(f"{name}{number}", mounts) for number in range(1, copies + 1)),
    )


def places_of(*applications):
    topology = deployment(Topology("mine", tuple(map(NodeSpec, "abc")), source=ComposeSpec(("mine.yaml",))))
    answers = {name: replace(NODE, name=name) for name in topology.names}
    topology = laila_system(topology).surveyed(topology, answers, Surroundings(applications=applications))
    capability = SimpleNamespace(
        read=lambda application, path: f"{CREDENTIAL_PREFIXES[0]}x\n",
        volumes=lambda node: {"/mnt/shared": SHARED},
        entrance_of=lambda application, ports, copy: Entrance(application.copies[copy].name),
    )
    return Places(
        SimpleNamespace(topology=topology, require=lambda _: capability, run=SimpleNamespace(run_id="7"))
    )


def groups(*applications):
    """Return the users of each place that a service has, with a * if they must exclude each other."""
    return sorted(
        " ".join(user.title for user in place.users) + "*" * place.has_locks
        for place in places_of(*applications)
        if any(isinstance(user.origin, Entrance) for user in place.users)
    )


def test_the_nodes_use_their_shared_pools_their_persistent_ones_and_their_volume():
    assert sorted(place.title for place in places_of()) == [
        "the pool cluster",
        *(f"the pool durable of {node}" for node in "abc"),
        "the shared volume",
    ]


@pytest.mark.parametrize(
    ("web", "job", "expected"),
    [
        ("a:7400/cluster/shop", "lb:7400/cluster/shop", ["web1 job1*"]),
        ("a:7400/cluster/shop", "a:7400/cluster/mail", ["job1*", "web1*"]),
        ("a:7400/scratch/shop", "b:7400/scratch/shop", ["web1 job1*"]),
        ("a:7400/scratch", "b:7400/scratch", ["job1", "web1"]),
        ("a:7400/cluster", "a:7400/store", ["web1*"]),
    ],
)
def test_addresses_mean_one_place_by_their_pool_and_application(web, job, expected):
    assert (
        groups(service("web", LAILA_STORE=f"laila://{web}"), service("job", LAILA_STORE=f"laila://{job}"))
        == expected
    )


def test_two_of_many_copies_are_used():
    assert groups(service("web", copies=8, LAILA_STORE="laila://a:7400/cluster")) == ["web1 web2*"]


@pytest.mark.parametrize(
    "job",
    [
        service("job", {"/locks": "/volumes/other"}, LAILA_LOCKS="/locks"),
        service("job", {"/mnt": "/volumes"}, LAILA_LOCKS="flock:/mnt/locks"),
        service(
            "job", {"/mutexes": "/volumes/other"}, LAILA_LOCKS="/mutexes", LAILA_STORE="laila://a:7400/store"
        ),
    ],
    ids=["path", "files", "store"],
)
def test_services_mean_the_same_locks_by_their_path_their_files_or_their_store(job):
    web = service(
        "web", {"/locks": "/volumes/locks"}, LAILA_LOCKS="/locks", LAILA_STORE="laila://a:7400/store"
    )
    assert groups(web, job) == ["web1 job1*"]


def test_a_service_with_a_credential_uses_the_nodes_volume_where_it_has_it():
    applications = (
        service("web", {"/data": "/volumes"}),
        service("nginx", {"/www": SHARED}, has_credential=False),
    )
    assert groups(*applications) == ["a b c web1*"]
    assert next(iter(places_of(*applications))).users[-1].address == "/data/shared/laila-lab-7/life"


@pytest.mark.parametrize(
    ("application", "problem", "gap"),
    [
        (service("web", copies=2, LAILA_LOCKS="/tmp/locks"), "each container has locks of its own", ""),  # noqa: S108
        (service("web", LAILA_STORE="/data"), "its data ends with the container", ""),
        (service("web", LAILA_STORE="./data?application=web"), "is /srv/app/data, which is on no volume", ""),
        (service("web", LAILA_LOCKS="/locks"), "", "only its own container sees"),
        (service("web", LAILA_LOCKS="redis://cache"), "", "only nodes and known directories"),
        (service("web"), "", "no variable has it"),
    ],
)
def test_what_cannot_be_used_is_a_problem_or_is_named(application, problem, gap):
    places = places_of(application)
    assert [problem in one for one in places.problems] == [True] * bool(problem)
    assert [gap in one for one in places.not_covered if gap] == [True] * bool(gap)


def test_a_variable_from_a_common_file_is_no_mistake():
    web = service("web", {"/locks": "/volumes/locks"}, LAILA_LOCKS="/locks")
    assert places_of(web, service("db", has_credential=False, LAILA_LOCKS="/locks")).problems == []
    assert places_of(web, service("job", LAILA_LOCKS="/locks")).problems


def test_a_relative_store_is_used_on_its_volume_and_whoever_mounts_that_is_a_suspect():
    web = service("web", {"/srv": "/volumes/web"}, copies=2, LAILA_STORE="../data")
    places = places_of(web, service("janitor", {"/all": "/volumes"}, has_credential=False), service("other"))
    (store,) = (place for place in places if place.title == "LAILA_STORE of web")
    assert [user.address for user in store.users] == ["/srv/data/.laila-lab-7"] * 2
    assert places.mounting(store) == ["web", "janitor"]


@pytest.mark.parametrize(
    ("application", "variables", "is_in_doubt", "is_named"),
    [
        ("/shop", {}, False, False),
        ("/shop-b", {}, True, False),
        ("", {}, True, False),
        ("/shop-b", {SDK_VARIABLE: "/the/labs/own"}, True, False),
        ("/shop-b", {"LAILA_LOCKS": "laila://a:7400/cluster/shop"}, True, False),
        ("/shop-b", {"TENANT": "b"}, False, True),
        ("/shop-b", {"LAILA_SECRET": f"{CREDENTIAL_PREFIXES[0]}other"}, False, True),
    ],
)
def test_one_program_with_two_stores_is_in_doubt_unless_its_settings_differ(
    application, variables, is_in_doubt, is_named
):
    web = service("web", LAILA_STORE="laila://a:7400/cluster/shop")
    places = places_of(web, service("job", LAILA_STORE=f"laila://b:7400/cluster{application}", **variables))
    assert [doubt.startswith("web and job run the same") for doubt in places.doubts] == [True] * is_in_doubt
    gaps = [gap.startswith("whether web and job should share") for gap in places.not_covered]
    assert gaps == [True] * is_named


@pytest.mark.parametrize(("build", "doubts"), [("./shop", 1), ("./mail", 0)])
def test_services_with_the_same_build_run_the_same_program(build, doubts):
    web = replace(service("web", LAILA_STORE="laila://a:7400/cluster/a"), image="p-web", build="./shop")
    job = replace(service("job", LAILA_STORE="laila://a:7400/cluster/b"), image="p-job", build=build)
    assert len(places_of(web, job).doubts) == doubts
