"""What a copy could do through the API server, and which of its pods need that server.

The server acts for whoever has a token, outside of any NetworkPolicy. So the copy starts only if none of its tokens
may change anything outside the namespace, or undo the confinement. These functions take plain objects.
"""

from __future__ import annotations

import base64
import contextlib
import re
from collections.abc import Callable, Iterator, Sequence

from laila.lab.drivers.kubernetes.manifests import Object, is_built_in, nested

BINDINGS = ("RoleBinding", "ClusterRoleBinding")
_READING_VERBS = {"get", "list", "watch"}
_WRITING_VERBS = {"*", "create", "update", "patch"}
_REVIEWS = {"tokenreviews", "subjectaccessreviews"}
_TUNNELS = {
    "*", "nodes/proxy", "services/proxy", "pods/proxy", "pods/exec", "pods/attach", "pods/portforward",
    "*/proxy", "*/exec", "*/attach", "*/portforward",
}  # fmt: skip
"""The resources for which `get` is enough to send requests, or to run a program."""
_WORKLOADS = {
    "deployments", "statefulsets", "daemonsets", "replicasets", "replicationcontrollers", "jobs", "cronjobs",
}  # fmt: skip
_BUILT_IN_GROUPS = {"*", "", "apps", "batch", "networking.k8s.io", "rbac.authorization.k8s.io"}
_HARMLESS_ROLES = ("view", "system:auth-delegator")
_TOKEN = re.compile(r"eyJ[\w-]+\.(eyJ[\w-]+)\.[\w-]+")
_KUBECONFIG = re.compile(r"(?m)\bcurrent-context\"?:|\bclient-key-data\"?:|^contexts:")


def excess(binding: Object, roles: Sequence[Object], *, is_outside: bool) -> str:
    """Say what a binding allows that a copy must not do; empty if nothing. `roles` may have other objects too.

    `is_outside` is whether it applies to more than the copy's namespace.
    """
    reference = binding.get("roleRef") or {}
    kind = reference.get("kind", "ClusterRole")
    name = reference.get("name")
    found = [one for one in roles if one["kind"] == kind and one["metadata"].get("name") == name]
    if kind == "ClusterRole" and name in _HARMLESS_ROLES:
        return ""
    rules = [rule for role in found for rule in role.get("rules") or ()]
    is_unknown = (kind == "ClusterRole" and not found) or any(nested(found, "aggregationRule"))
    if is_outside and (is_unknown or not all(map(_only_reads, rules))):
        return f"lets the copy change other namespaces, with the role {name}"
    if is_unknown or any(map(_undoes_confinement, rules)):
        return f"lets the copy change its NetworkPolicies or start pods that evade them, with the role {name}"
    return ""


def _only_reads(rule: Object) -> bool:
    resources = set(rule.get("resources") or ())
    if resources and resources <= _REVIEWS:
        return True
    verbs = set(rule.get("verbs") or ())
    has_tunnel = bool(resources & _TUNNELS) and not {"", "*"}.isdisjoint(rule.get("apiGroups") or [""])
    return verbs <= _READING_VERBS and not (has_tunnel and "get" in verbs)


def _undoes_confinement(rule: Object) -> bool:
    """A pod that the copy creates may have `hostNetwork`. Changing one that exists cannot give it that."""
    if _BUILT_IN_GROUPS.isdisjoint(rule.get("apiGroups") or [""]):
        return False
    verbs = set(rule.get("verbs") or ())
    resources = set(rule.get("resources") or ())
    if resources & {"*", "networkpolicies"} and verbs - _READING_VERBS:
        return True
    if resources & {"roles", "clusterroles"} and verbs & {"*", "bind", "escalate"}:
        return True
    if "pods" in resources and verbs & {"*", "create"}:
        return True
    return bool(resources & _WORKLOADS and verbs & _WRITING_VERBS)


def is_credential(text: str) -> bool:
    """Whether a text has a kubeconfig, or the token of a service account. The lab cannot tell what those allow."""
    for payload in _TOKEN.findall(text):
        with contextlib.suppress(ValueError):  # it only looks like a token
            if b"system:serviceaccount:" in base64.urlsafe_b64decode(f"{payload}=="):
                return True
    return "server" in text and _KUBECONFIG.search(text) is not None


def binds(binding: Object, namespace: str, account: str) -> bool:
    """Whether a binding applies to a service account."""
    names = {
        "User": [f"system:serviceaccount:{namespace}:{account}"],
        "Group": ["system:authenticated", "system:serviceaccounts", f"system:serviceaccounts:{namespace}"],
    }
    own_namespace = binding["metadata"].get("namespace") or namespace
    for subject in binding.get("subjects") or ():
        if subject.get("kind") == "ServiceAccount":
            if subject.get("name") == account and (subject.get("namespace") or own_namespace) == namespace:
                return True
        elif subject.get("name") in names.get(subject.get("kind"), ()):
            return True
    return False


def accounts(objects: Sequence[Object]) -> set[str]:
    """Return the service accounts whose tokens the pods of these objects get."""
    return {account for resource in objects for account in _accounts_of(resource, objects)}


def clients(objects: Sequence[Object], namespace: str, is_accepted: Callable[[Object], bool]) -> list[Object]:
    """Return selectors for the pods that may reach the API server: those with a token that the objects give rights.

    The pods of an object that the user has accepted may too. All may if an operator can add pods and bindings.
    """
    bindings = [one for one in objects if one["kind"] in BINDINGS]
    if any(map(is_accepted, bindings)) or not all(map(is_built_in, objects)):
        return [{}]
    selectors = []
    for resource in objects:
        used = _accounts_of(resource, objects)
        is_bound = any(binds(binding, namespace, account) for account in used for binding in bindings)
        if any(nested(resource, "containers")) and (is_bound or is_accepted(resource)):
            selectors.append(_selector(resource))
        elif is_accepted(resource) and resource["kind"] in ("Secret", "ConfigMap"):
            return [{}]  # it has a credential, which any pod may mount
    return selectors


def _accounts_of(resource: Object, objects: Sequence[Object]) -> Iterator[str]:
    for pod in nested(resource.get("spec"), "containers"):
        name = pod.get("serviceAccountName") or pod.get("serviceAccount") or "default"
        own = [
            one for one in objects if one["kind"] == "ServiceAccount" and one["metadata"].get("name") == name
        ]
        is_mounted = pod.get("automountServiceAccountToken")
        if is_mounted is None:
            is_mounted = all(account.get("automountServiceAccountToken") is not False for account in own)
        if is_mounted or any(nested(pod, "serviceAccountToken")):
            yield name
    if resource["kind"] == "Secret":  # the cluster fills such a Secret with a token
        annotations = resource["metadata"].get("annotations") or {}
        if name := annotations.get("kubernetes.io/service-account.name"):
            yield name


def _selector(resource: Object) -> Object:
    """Return a selector for the pods of an object. A policy knows pods by their labels, not by their accounts."""
    spec = resource["spec"]
    if resource["kind"] == "CronJob":
        spec = spec["jobTemplate"]["spec"]
    pod = spec.get("template", resource)
    labels = (pod.get("metadata") or {}).get("labels") or {}
    if resource["kind"] in ("Deployment", "StatefulSet", "DaemonSet") and spec.get("selector"):
        return dict(spec["selector"])  # the other labels may change in an upgrade
    if not labels and resource["kind"] in ("Job", "CronJob"):
        return {"matchExpressions": [{"key": "job-name", "operator": "Exists"}]}
    return {"matchLabels": labels}
