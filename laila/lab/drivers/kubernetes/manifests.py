"""Renders a topology's chart and manifests with helm and kubectl, and finds the nodes in them."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.kubernetes.cluster import Cluster
from laila.lab.drivers.watchdog import Watchdog
from laila.lab.remote import supervisor
from laila.lab.topology import KubernetesSpec, NodeSpec, node_name
from laila.system.line_channel import LocalProgram, run_to_end

Object = dict[str, Any]
Narrowing = Callable[[Sequence[Object], Sequence[Object]], Sequence[tuple[Object, str]]]
"""Given the selected workloads and all objects, returns the workloads that run a system, each with its container.

The others are its applications.
"""
DEFAULT_CONTAINER = "kubectl.kubernetes.io/default-container"
NAMESPACE_NAME = "kubernetes.io/metadata.name"
ROUTES = ("Ingress", "HTTPRoute", "GRPCRoute", "TLSRoute")
"""The kinds of objects that lead traffic from outside to a namespace."""
INSTALL_TIMEOUT = 600
"""Seconds that a chart's hooks may take."""
_SHORT_SERVER = re.compile(
    r"(?:(?:postgres|postgresql|rediss?)://(?:\S*@)?|s3://\S*endpoint=https?://)([a-z][\w-]*)(?::\d+)?(?:[/?&][^@]*)?$"
)
"""Matches the URL of a server whose host name has no dot."""
_KEY = r"[\w./-]+"


class ClusterTools:
    """Runs helm and kubectl. Without a cluster they can only render. `laila lab gc` finds them by `run_id`."""

    def __init__(self, cluster: Cluster | None = None, run_id: str = "") -> None:
        self._context = cluster.context if cluster else ""
        self._environment = {**os.environ, supervisor.RUN: run_id}
        if cluster and cluster.kubeconfig:
            self._environment["KUBECONFIG"] = cluster.paths()

    def run(self, program: str, *arguments: str, file: str | None = None, **variables: str) -> str:
        """Return the program's output. `file` is the content of a last option `-f`. Raises LabError."""
        if shutil.which(program) is None:
            raise LabError(f"the program `{program}` was not found: install it, or `attach` to a namespace")
        argv = [program, *arguments]
        command = f"`{program} {arguments[0]}`"
        if self._context:
            argv += ["--kube-context" if program == "helm" else "--context", self._context]
        with tempfile.NamedTemporaryFile("w", encoding="utf-8") as temporary:
            if file is not None:
                print(file, file=temporary, flush=True)
                argv += ["-f", temporary.name]
            process = LocalProgram(argv, self._environment | variables)
            try:
                output = run_to_end(process, INSTALL_TIMEOUT + 60, command)
            finally:
                process.end()
        if output.code:
            message = output.stderr.decode("utf-8", "replace").replace(temporary.name, "the manifests")
            raise LabError(f"{command} failed: {' '.join(message.split())[-600:]}")
        return output.stdout.decode("utf-8")

    def kubectl(self, objects: Sequence[Object], *arguments: str) -> str:
        """Run a command of kubectl on these objects, if there are any."""
        return self.run("kubectl", *arguments, file="\n".join(map(json.dumps, objects))) if objects else ""

    def kubectl_after_crash(self, *arguments: str) -> Watchdog:
        """Run a command of kubectl if this process dies before it has closed the result."""
        context = ["--context", self._context] if self._context else []
        return Watchdog(["kubectl", *arguments, *context], self._environment)

    def helm(
        self, command: str, spec: KubernetesSpec, namespace: str, *options: str, **variables: str
    ) -> str:
        """Run a command of helm on the topology's release, with its values."""
        values = [f"--values={file}" for file in spec.values]
        arguments = [command, spec.release, spec.chart, "--namespace", namespace, *options, *values]
        return self.run("helm", *arguments, file=json.dumps(spec.set, default=str), **variables)

    def plain_objects(self, spec: KubernetesSpec) -> list[Object]:
        """Return the objects of `manifests` and `kustomize`."""
        flattened = (
            self._parse(*(f"--filename={manifest}" for manifest in spec.manifests)) if spec.manifests else []
        )
        return flattened + (self._parse("--kustomize", spec.kustomize) if spec.kustomize else [])

    def chart_objects(self, spec: KubernetesSpec, namespace: str, *options: str) -> list[Object]:
        """Return the objects that installing the chart would create, including its hooks."""
        if not spec.chart:
            return []
        text = self.helm("template", spec, namespace, "--include-crds", "--skip-tests", *options)
        return self._parse(file=text) if text.strip() else []

    def _parse(self, *source: str, file: str | None = None) -> list[Object]:
        """Let kubectl convert YAML, because Python's parsers read some scalars differently, such as `0o440`."""
        no_change = ("patch", "--local", "--type=merge", "--patch={}", "--output=json")
        try:
            text = self.run("kubectl", *no_change, *source, file=file)
        except LabError as error:
            raise BadConfig(
                str(error).replace("`kubectl patch` failed", "kubectl cannot read the manifests")
            ) from error
        documents = []
        decoder = json.JSONDecoder()
        while text := text.lstrip():
            document, end = decoder.raw_decode(text)
            documents.append(document)
            text = text[end:]
        return documents


def nodes_of(spec: KubernetesSpec, narrow: Narrowing | None = None) -> tuple[NodeSpec, ...]:
    """Return a node for each selected pod that the topology installs or attaches to. Raises BadConfig or LabError."""
    return select_nodes(spec, _objects_of(spec), narrow)


def runs_system(spec: KubernetesSpec, narrow: Narrowing) -> bool:
    """Whether `narrow` finds its system among the selected workloads. Raises as `nodes_of` does."""
    objects = _objects_of(spec)
    with _reading("workload"):
        return bool(narrow(_selected(spec, objects), objects))


def _objects_of(spec: KubernetesSpec) -> list[Object]:
    if spec.attach:
        return _running_workloads(spec)
    tools = ClusterTools()
    return tools.plain_objects(spec) + tools.chart_objects(spec, spec.namespace or "laila-lab")


def _running_workloads(spec: KubernetesSpec) -> list[Object]:
    with contextlib.closing(Cluster(spec.context, spec.kubeconfig)) as cluster:
        requests = {
            "StatefulSet": cluster.apps.list_namespaced_stateful_set,
            "Deployment": cluster.apps.list_namespaced_deployment,
        }
        return [
            {**cluster.api.sanitize_for_serialization(item), "kind": kind}
            for kind, request in requests.items()
            for item in cluster.request(f"list each {kind} of {spec.attach}", request, spec.attach).items
        ]


def select_nodes(
    spec: KubernetesSpec, objects: Sequence[Object], narrow: Narrowing | None = None
) -> tuple[NodeSpec, ...]:
    """Return a node for each pod of the StatefulSets and Deployments that the selector matches. Raises BadConfig."""
    selected = _selected(spec, objects)
    with _reading("workload"):
        containers = (narrow and narrow(selected, objects)) or [(workload, "") for workload in selected]
    nodes: list[NodeSpec] = []
    for workload, container in containers:
        with _reading(workload["kind"]):
            nodes += _replicas(workload, spec.container or container)
        selected.remove(workload)
    applications: list[NodeSpec] = []
    for workload in selected:
        with _reading(workload["kind"]):
            applications += (replace(node, application=True) for node in _replicas(workload, ""))
    if not nodes:
        where = f"the namespace {spec.attach}" if spec.attach else "the manifests"
        matching = f" that match {spec.selector!r}" if spec.selector else ""
        seen = [_described(workload) for workload in _workloads(objects)]
        raise BadConfig(
            f"no StatefulSet or Deployment in {where} has pods{matching}; found: {', '.join(seen) or 'none'}"
        )
    return (*nodes, *applications)


def _workloads(objects: Sequence[Object]) -> list[Object]:
    return [resource for resource in objects if resource["kind"] in ("StatefulSet", "Deployment")]


def _selected(spec: KubernetesSpec, objects: Sequence[Object]) -> list[Object]:
    return [workload for workload in _workloads(objects) if matches(spec.selector, _pod_labels(workload))]


def _pod_labels(workload: Object) -> dict[str, str]:
    with _reading(workload["kind"]):
        return dict(workload["spec"]["template"]["metadata"]["labels"])


def has_labels_of(workload: Object, labels: Mapping[str, str]) -> bool:
    return _pod_labels(workload).items() <= labels.items()


def _described(workload: Object) -> str:
    labels = ",".join(f"{key}={value}" for key, value in _pod_labels(workload).items())
    with _reading(workload["kind"]):
        return f"{workload['metadata']['name']} ({labels})"


@contextlib.contextmanager
def _reading(kind: str) -> Iterator[None]:
    try:
        yield
    except (LookupError, TypeError) as error:
        raise BadConfig(f"a {kind} in the manifests is incomplete or invalid: {error}") from error


def _replicas(workload: Object, container: str) -> Iterator[NodeSpec]:
    name = workload["metadata"]["name"]
    spec = workload["spec"]
    containers = {container["name"]: container for container in spec["template"]["spec"]["containers"]}
    annotations = spec["template"]["metadata"].get("annotations") or {}
    container = container or annotations.get(DEFAULT_CONTAINER) or next(iter(containers), "")
    if container not in containers:
        raise BadConfig(
            f"the pods of {name} have no container {container!r}; they have {', '.join(containers)}"
        )
    ports = {
        node_name(port.get("name") or f"port-{port['containerPort']}"): port["containerPort"]
        for port in containers[container].get("ports") or ()
        if port.get("protocol", "TCP") == "TCP"
    }
    first = (spec.get("ordinals") or {}).get("start", 0)
    count = 1 if spec.get("replicas") is None else spec["replicas"]
    for replica in range(first, first + count):
        yield NodeSpec(
            node_name(f"{name}-{replica}"),
            ports=ports,
            workload=f"{workload['kind'].lower()}/{name}",
            replica=replica,
            container=container,
        )


def matches(selector: str, labels: Mapping[str, str]) -> bool:
    """Whether labels match a selector, written as for `kubectl --selector`. Raises BadConfig."""
    results = []
    for term in map(str.strip, re.split(r",(?![^(]*\))", selector) if selector else ()):
        if match := re.fullmatch(rf"({_KEY}) *(==?|!=) *([\w.-]*)", term):
            results.append((labels.get(match[1]) == match[3]) != (match[2] == "!="))
        elif match := re.fullmatch(rf"({_KEY}) +(in|notin) *\((.*)\)", term):
            results.append(
                (labels.get(match[1]) in match[3].replace(" ", "").split(",")) == (match[2] == "in")
            )
        elif match := re.fullmatch(rf"(!?)({_KEY})", term):
            results.append((match[2] in labels) != bool(match[1]))
        else:
            raise BadConfig(f"{selector!r} is not a label selector; write it as `app=etcd,tier in (a,b)`")
    return all(results)


def nested(value: object, key: str) -> Iterator[Object]:
    """Yield the tables that have a value for this key, at any depth. Custom resources may have pod specs too."""
    if isinstance(value, dict) and value.get("kind") != "CustomResourceDefinition":
        if value.get(key):
            yield value
        value = list(value.values())
    if isinstance(value, list | tuple):
        for item in value:
            yield from nested(item, key)


def is_built_in(resource: Object) -> bool:
    """Whether an object is of a kind that Kubernetes defines, and not one for an operator."""
    group = resource["apiVersion"].rpartition("/")[0]
    return "." not in group or group.endswith(".k8s.io")


def require_local_addresses(objects: Sequence[Object], namespace: str) -> None:
    """Raise BadConfig if an object names one of these Services in another namespace, where the real nodes may run."""
    services = [re.escape(item["metadata"].get("name", "")) for item in objects if item["kind"] == "Service"]
    if not services:
        return
    address = re.compile(rf"(?<![\w-])(?:{'|'.join(services)})\.([a-z0-9][a-z0-9-]*)(?:\.svc(?![\w-])|:\d)")
    for resource in objects:
        encoded = (resource.get("data") or {}).values() if resource["kind"] == "Secret" else ()
        text = " ".join([json.dumps(resource), *map(decoded, encoded)])
        if other := next((name for name in address.findall(text) if name != namespace), ""):
            raise _other_namespace(resource, other)


def require_local_servers(objects: Sequence[Object]) -> None:
    """Raise BadConfig if a Secret has the URL of a server by a short name, and these objects have no such Service."""
    services = {"localhost", *(item["metadata"].get("name") for item in objects if item["kind"] == "Service")}
    for secret in (item for item in objects if item["kind"] == "Secret"):
        values = [
            *map(decoded, (secret.get("data") or {}).values()),
            *(secret.get("stringData") or {}).values(),
        ]
        hosts = [match[1] for value in values if (match := _SHORT_SERVER.match(str(value).strip()))]
        if host := next((host for host in hosts if host not in services), ""):
            raise BadConfig(
                f"the Secret {secret['metadata'].get('name')} names the server {host}, which is a Service of your own "
                f"namespace, and the copy runs in another one: write {host}.NAMESPACE.svc, or add the server to "
                "`manifests` in [kubernetes]"
            )


def decoded(value: str) -> str:
    """Return the text of a value in a Secret's `data`."""
    with contextlib.suppress(ValueError, TypeError):  # the API server reports that
        return base64.b64decode(value).decode("utf-8", "replace")
    return ""


def _other_namespace(resource: Object, namespace: str) -> BadConfig:
    return BadConfig(
        f"the {resource['kind']} {resource['metadata'].get('name')} has an address in the namespace {namespace}, and "
        f'the copy runs in another one: let the lab create that namespace, with `namespace = "{namespace}"` in '
        "[kubernetes], or leave the namespace out of the address"
    )


def named_namespaces(objects: Sequence[Object]) -> set[str]:
    """Return the namespaces that these objects define or belong to."""
    names = (
        resource["metadata"].get("name" if resource["kind"] == "Namespace" else "namespace")
        for resource in objects
    )
    return set(filter(None, names))


def move(objects: Sequence[Object], namespace: str) -> None:
    """Move objects from the namespace that they name to another one, as kustomize would. Raises BadConfig."""
    named = named_namespaces(objects)
    if len(named) > 1:
        raise BadConfig(
            f"the manifests span the namespaces {', '.join(sorted(named))}, and a run has only one: install them "
            "yourself, and `attach` to the namespace of the nodes"
        )
    for old in named - {namespace}:
        short = [
            f"{resource['metadata'].get('name')}.{old}"
            for resource in objects
            if resource["kind"] == "Service"
        ]
        address = "|".join([rf"(?<!kubernetes)\.{re.escape(old)}\.svc", *map(re.escape, short)])
        for resource in objects:
            # The nodes would dial whatever runs in that namespace, perhaps in production.
            if re.search(rf"({address})(?![\w-])", json.dumps(resource)):
                raise _other_namespace(resource, old)
            for reference in (resource["metadata"], *(resource.get("subjects") or ())):
                if reference.get("namespace") == old:
                    reference["namespace"] = namespace
            for peer in nested(resource, "namespaceSelector"):
                labels = peer["namespaceSelector"].get("matchLabels") or {}
                if labels.get(NAMESPACE_NAME) == old:
                    labels[NAMESPACE_NAME] = namespace


def rename_hosts(objects: Sequence[Object], namespace: str) -> None:
    """Give the routes of a copy host names that do not exist, so that a shared controller sends it no real traffic."""

    def renamed(host: str) -> str:
        return f"{host}.{namespace}.invalid".removeprefix(".")

    for resource in objects:
        spec = resource.get("spec") or {}
        if resource["kind"] == "Ingress":
            for rule in spec.get("rules") or ():
                rule["host"] = renamed(rule.get("host", ""))
            for certificate in spec.get("tls") or ():
                certificate["hosts"] = list(map(renamed, certificate.get("hosts") or [""]))
        elif resource["kind"] in ROUTES:
            spec["hostnames"] = list(map(renamed, spec.get("hostnames") or [""]))


def move_node_ports(objects: Sequence[Object], taken: Collection[int]) -> None:
    """Let the cluster choose node ports in place of taken ones. One that two Services ask for still conflicts."""
    users: dict[int, list[tuple[str, Object]]] = {}
    for service in (resource for resource in objects if resource["kind"] == "Service"):
        for port in nested(service, "nodePort"):
            users.setdefault(port["nodePort"], []).append((service["metadata"].get("name"), port))
    for number, ports in users.items():
        if number in taken and len({name for name, _ in ports}) == 1:
            for _, port in ports:
                del port["nodePort"]
