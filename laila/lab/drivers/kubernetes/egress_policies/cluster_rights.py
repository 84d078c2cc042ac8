"""The rights that a cluster gives a copy before it exists: bindings for all service accounts, or for its namespace."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.kubernetes.egress_policies import api_access
from laila.lab.drivers.kubernetes.manifests import Object

_RBAC = "rbac.authorization.k8s.io"
_PERMISSIONS = tuple(
    ("list", _RBAC, resource) for resource in ("clusterrolebindings", "rolebindings", "clusterroles", "roles")
)
_DEFAULT = "rbac.authorization.kubernetes.io/autoupdate"
"""The annotation of the bindings that the API server itself maintains, with which everybody may ask who they are."""


def ways_out(cluster: Cluster, namespace: str, objects: Sequence[Object]) -> dict[str, str]:
    """Describe the cluster's bindings that let the objects' pods change other namespaces. Raises LabError."""
    accounts = sorted(api_access.accounts(objects))
    if not accounts:
        return {}
    if reason := cluster.denied(_PERMISSIONS):
        if not api_access.clients(objects, namespace, lambda _: False):
            return {}  # the policies keep all pods from the API server
        way = f"has a token in a pod, and the lab cannot tell what it allows ({reason})"
        return {f"serviceaccount/{account}": way for account in accounts}
    rbac = cluster.client.RbacAuthorizationV1Api(cluster.api)

    def listed(kind: str, request: Callable[..., Any], *arguments: str) -> list[Object]:
        items = cluster.request(f"list each {kind}", request, *arguments).items
        return [{**cluster.api.sanitize_for_serialization(item), "kind": kind} for item in items]

    bindings = listed("ClusterRoleBinding", rbac.list_cluster_role_binding)
    bindings += listed("RoleBinding", rbac.list_role_binding_for_all_namespaces)
    found = {}
    for binding in bindings:
        metadata = binding["metadata"]
        is_default = _DEFAULT in (metadata.get("annotations") or {})
        if is_default or not any(api_access.binds(binding, namespace, account) for account in accounts):
            continue
        if binding["roleRef"]["kind"] == "Role":
            roles = listed("Role", rbac.list_namespaced_role, metadata["namespace"])
        else:
            roles = listed("ClusterRole", rbac.list_cluster_role)
        if way := api_access.excess(binding, [*roles, *objects], is_outside=True):
            found[f"{binding['kind'].lower()}/{metadata['name']}"] = f"of the cluster {way}"
    return found
