"""What the chart's network policies open on GKE and EKS, and what is left of that in the lab's copy."""

from __future__ import annotations

import pytest
from policies import HERE
from policy_network import admits
from rendering import NAMESPACE, Manifests, Thing, template

from laila.lab.drivers.kubernetes.egress_policies import own_machine, post_renderer, rules, ways_out

pytestmark = pytest.mark.real

NAME_SERVERS = {("169.254.169.254", 53), ("10.100.0.10", 53), ("172.20.0.10", 53)}
POD_IDENTITY = {("169.254.170.23", 80), ("fd00:ec2::23", 80)}
METADATA_SERVERS = {("169.254.169.254", 80), ("fd00:ec2::254", 80)}
BUCKET = "s3://bucket/backups"


def backup(**s3: str) -> Thing:
    return {"backup": {"enabled": True, "s3": {"url": BUCKET, **s3}}}


def reached(manifests: Manifests, policy: str) -> set[tuple[str, int]]:
    spec = manifests.named("NetworkPolicy", policy)["spec"]
    services = NAME_SERVERS | POD_IDENTITY | METADATA_SERVERS
    return {
        (address, port) for address, port in services if admits(spec, "egress", None, address, port, HERE)
    }


@pytest.mark.parametrize(
    ("values", "policy", "expected"),
    [
        (backup(serviceAccountName="backups"), "laila-backup", NAME_SERVERS | POD_IDENTITY),
        (backup(serviceAccountName="backups"), "laila", NAME_SERVERS),
        (backup(existingSecret="keys"), "laila-backup", NAME_SERVERS),
        ({"backup": {"enabled": True, "existingClaim": "backups"}}, "laila-backup", NAME_SERVERS),
        ({"topology": "s3"}, "laila", NAME_SERVERS | POD_IDENTITY),
        ({"topology": "postgres"}, "laila", NAME_SERVERS),
    ],
    ids=["backup with a role", "its nodes", "backup with keys", "backup on a claim", "S3", "PostgreSQL"],
)
def test_all_pods_resolve_names_and_only_those_that_need_a_role_can_get_it(
    values: Thing, policy: str, expected: set[tuple[str, int]]
) -> None:
    assert reached(template(values), policy) == expected


def test_a_copy_in_the_lab_reaches_only_the_name_server_of_its_cluster() -> None:
    manifests = template(backup(serviceAccountName="backups"))
    policies = manifests.all("NetworkPolicy")
    assert own_machine.find(policies, machines=None, reachable=[]) == {}
    assert list(ways_out.named_outside(policies)) == []

    name_server = {
        "to": [{"ipBlock": {"cidr": "172.20.0.10/32"}}],
        "ports": [{"protocol": "UDP", "port": 53}],
    }
    post_renderer.adapt(policies, [{"to": [rules.in_namespace(NAMESPACE)]}, name_server], NAMESPACE)
    assert reached(manifests, "laila") == reached(manifests, "laila-backup") == {("172.20.0.10", 53)}
