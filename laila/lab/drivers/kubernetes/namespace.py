"""The namespace that a run creates: installing the topology's manifests in it, and removing it with all of them.

Cluster-scoped objects are written to the run's record before they are created, and their UIDs afterwards. The lab
never changes one that exists, and never deletes one that somebody else has created under the same name.
"""

from __future__ import annotations

import base64
import contextlib
import json
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers import confinement, launch, run_registry
from laila.lab.drivers.base import Driver, record
from laila.lab.drivers.deployment import REAL_STORAGE_OPTION, note_written, uses_real_storage
from laila.lab.drivers.kubernetes import manifests, pod_status, references
from laila.lab.drivers.kubernetes.cluster import spec_of
from laila.lab.drivers.kubernetes.egress_policies import cluster_rights, own_machine, post_renderer, ways_out
from laila.lab.drivers.kubernetes.egress_policies.policies import EgressPolicies
from laila.lab.drivers.kubernetes.manifests import ClusterTools, Object
from laila.lab.drivers.kubernetes.pods import NodePods
from laila.lab.drivers.kubernetes.storage import ClusterStorage, missing_objects
from laila.system.runtime.concurrency import wait_until

RUN_LABEL = "laila.lab/run"
MODE_LABEL = "laila.lab/mode"
CONTROLLER = "laila.lab/controller"
HOME = "laila.lab/home"
"""The annotation with the id of the run's registry. Labels do not allow such values, nor those of CONTROLLER."""
ENFORCE = "pod-security.kubernetes.io/enforce"
REMOVAL_TIMEOUT = 120.0
_RELEASE_TIMEOUT = 120.0
_DEFINITION = "CustomResourceDefinition"
_RELEASE_NAMESPACE = "meta.helm.sh/release-namespace"


def default_name(run_id: str) -> str:
    return f"laila-lab-{run_id}"


def run_labels(run: run_registry.Run) -> dict[str, str]:
    return {"app.kubernetes.io/managed-by": "laila-lab", RUN_LABEL: run.run_id, MODE_LABEL: run.mode}


def labelled_runs(namespaces: Iterable[Mapping[str, Any]], home: str) -> Iterator[tuple[str, str, str]]:
    """Yield (run id, mode, controller) for the namespaces of this registry, given the metadata of all namespaces."""
    for namespace in namespaces:
        labels = namespace.get("labels", {})
        annotations = namespace.get("annotations", {})
        run_id = labels.get(RUN_LABEL, "")
        if run_id and namespace["name"] == default_name(run_id) and annotations.get(HOME) == home:
            yield run_id, labels.get(MODE_LABEL, ""), annotations.get(CONTROLLER, "")


class RunNamespace:
    """The namespace of a driver's run. Methods raise LabError or BadConfig."""

    def __init__(self, driver: Driver, pods: NodePods) -> None:
        self._driver = driver
        self._cluster = pods.cluster
        self._name = pods.namespace
        self._spec = spec_of(driver.topology)
        self._tools = ClusterTools(pods.cluster, driver.run.run_id)
        self.egress = EgressPolicies(driver, pods, run_labels(driver.run), RUN_LABEL)

    def install(self) -> None:
        """Create the namespace, the Secrets, the manifests and the release. Waits only for the chart's hooks."""
        spec = self._spec
        tools = self._tools
        plain = tools.plain_objects(spec)
        manifests.move(plain, self._name)
        of_chart = self._chart_objects() if spec.chart else []
        secrets = self._secrets()
        self._driver.passwords.learn(plain, of_chart, secrets)
        manifests.require_local_addresses([*plain, *of_chart, *secrets], self._name)
        if all(map(manifests.is_built_in, plain + of_chart)):  # an operator creates Services of its own
            manifests.require_local_servers([*plain, *of_chart, *secrets])
        self._require_own_storage(plain + of_chart)
        scopes = self._cluster_kinds({resource["apiVersion"] for resource in plain + of_chart})
        self._require_confinable([*plain, *of_chart, *secrets], scopes)
        own: Object = next(
            (resource["metadata"] for resource in plain if resource["kind"] == "Namespace"), {}
        )
        plain = [resource for resource in plain if resource["kind"] != "Namespace"]
        self._create(own.get("labels") or {}, own.get("annotations") or {})
        new = self._claim_cluster_objects(plain + of_chart, scopes)
        for secret in secrets:
            request = self._cluster.core.create_namespaced_secret
            self._cluster.request(
                f"create the Secret {secret['metadata']['name']}", request, self._name, secret
            )
        allowed = self.egress.install([*plain, *of_chart, *secrets])
        definitions = [
            resource for resource in plain if resource["kind"] == _DEFINITION and _reference(resource) in new
        ]
        tools.kubectl(definitions, "create")
        tools.kubectl(definitions, "wait", "--for=condition=Established")
        others = [resource for resource in plain if resource["kind"] != _DEFINITION]
        post_renderer.adapt(others, allowed, self._name)
        manifests.move_node_ports(others, self._taken_node_ports(others))
        impatient = _impatient(others, secrets) if spec.chart else []
        create = ("create", "--save-config", "--namespace", self._name)
        tools.kubectl([resource for resource in others if resource not in impatient], *create)
        if spec.chart:
            self._install_chart(of_chart, allowed)
        if impatient:
            wait_until(lambda: self._has_settled(of_chart), _RELEASE_TIMEOUT, interval=0.5)
            tools.kubectl(impatient, *create)
        record(
            self._driver,
            cluster_uids=[resource["metadata"]["uid"] for resource in self._own_objects().values()],
        )
        self._suspend_cron_jobs(plain + of_chart)
        self._require_references(plain + of_chart)

    def _require_confinable(self, objects: Sequence[Object], scopes: Collection[tuple[str, str]]) -> None:
        topology = self._driver.topology
        if not topology.reaches_everything:
            machines = own_machine.machine_addresses(self._cluster)
            found = own_machine.find(objects, machines, topology.destinations)
            found |= ways_out.find(objects, scopes)
            found |= cluster_rights.ways_out(self._cluster, self._name, objects)
            confinement.require_confinable(topology, found)

    def _install_chart(self, of_chart: Sequence[Object], allowed: Sequence[Object]) -> None:
        timeout = f"--timeout={manifests.INSTALL_TIMEOUT}s"
        if any(map(post_renderer.is_adapted, of_chart)):
            with post_renderer.installed(self._tools, allowed, self._name) as (option, variables):
                self._tools.helm("install", self._spec, self._name, timeout, option, **variables)
        else:
            self._tools.helm("install", self._spec, self._name, timeout)

    def _has_settled(self, of_chart: Sequence[Object]) -> bool:
        """Whether the chart's pods are ready, or one of them is failing. The wait for the nodes then says why."""
        pods = self._cluster.request("list pods", self._cluster.core.list_namespaced_pod, self._name).items
        for workload in (one for one in of_chart if one["kind"] in ("StatefulSet", "Deployment")):
            own = [pod for pod in pods if manifests.has_labels_of(workload, pod.metadata.labels or {})]
            if any(status.restart_count for pod in own for status in pod_status.statuses(pod)):
                return True
            if sum(map(pod_status.is_ready, own)) < workload["spec"].get("replicas", 1):
                return any(map(pod_status.start_failure, own))
        return True

    def _taken_node_ports(self, objects: Sequence[Object]) -> set[int]:
        """Return the node ports that the cluster's Services have, if these objects ask for any."""
        if not any(manifests.nested(objects, "nodePort")):
            return set()
        with contextlib.suppress(LabError):  # the user may not list them
            services = self._cluster.request(
                "list Services", self._cluster.core.list_service_for_all_namespaces
            )
            return {port.node_port for service in services.items for port in service.spec.ports or ()}
        return set()

    def _require_own_storage(self, objects: Sequence[Object]) -> None:
        outliving = ClusterStorage(self._cluster).outliving(objects)
        if outliving and not uses_real_storage(self._driver.topology):
            raise BadConfig(
                f"the copy would write to storage that outlives it: {'; '.join(outliving)}. Nothing was installed. "
                f"Check with a storage class that deletes its volumes, or allow this with {REAL_STORAGE_OPTION}"
            )
        if outliving:
            record(self._driver, outliving_storage=outliving)

    def _note_written_storage(self) -> None:
        """Name the volumes that the claims have got, which only the cluster knows, and the storage without claims."""
        if not (outliving := self._driver.run.facts.get("outliving_storage")):
            return
        note_written(self._driver, outliving)
        with contextlib.suppress(LabError):  # the user may not list volumes
            volumes = self._cluster.request("list volumes", self._cluster.core.list_persistent_volume).items
            retained = [
                volume.metadata.name
                for volume in volumes
                if volume.spec.claim_ref
                and volume.spec.claim_ref.namespace == self._name
                and volume.spec.persistent_volume_reclaim_policy == "Retain"
                and f"persistentvolume/{volume.metadata.name}"
                not in self._driver.run.facts.get("cluster_objects", ())
            ]
            if retained:
                advice = "empty each, and remove its `claimRef`, before a release uses it"
                note_written(
                    self._driver, [f"the released PersistentVolumes {', '.join(retained)} ({advice})"]
                )

    def _suspend_cron_jobs(self, objects: Sequence[Object]) -> None:
        """Keep the copy's schedules from running: a backup would go to the real bucket, and delete older ones there."""
        if uses_real_storage(self._driver.topology):
            return
        patch = self._cluster.batch.patch_namespaced_cron_job
        for name in (item["metadata"]["name"] for item in objects if item["kind"] == "CronJob"):
            self._cluster.find(
                f"suspend the CronJob {name}", patch, name, self._name, {"spec": {"suspend": True}}
            )

    def _require_references(self, objects: Sequence[Object]) -> None:
        """Raise BadConfig if the nodes' pods need an object that nothing creates. They would wait for minutes."""
        if any(item["kind"] == "Job" or not manifests.is_built_in(item) for item in objects):
            return  # a Job or an operator may take its time
        workloads = {node.workload for node in self._driver.topology.nodes}
        for item in objects:
            if f"{item['kind'].lower()}/{item['metadata'].get('name')}" in workloads:
                pod = item["spec"]["template"]["spec"]
                templates = {
                    claim["metadata"]["name"] for claim in item["spec"].get("volumeClaimTemplates") or ()
                }
                pod = {
                    **pod,
                    "volumes": [one for one in pod.get("volumes") or () if one["name"] not in templates],
                }
                if missing_objects(self._cluster, self._name, pod, self._spec):
                    raise BadConfig(
                        "; ".join(missing_objects(self._cluster, self._name, pod, self._spec, optional=True))
                    )

    def _chart_objects(self) -> list[Object]:
        """Render the chart with this cluster's capabilities, on which its objects may depend."""
        apis = ",".join(self._tools.run("kubectl", "api-versions").split())
        options = f"--kube-version={self._cluster.version()}", f"--api-versions={apis}"
        objects = self._tools.chart_objects(self._spec, self._name, *options)
        if others := manifests.named_namespaces(objects) - {self._name}:
            raise BadConfig(
                f"the chart has objects in the namespace {min(others)}, outside its release: change its values, or "
                f'let the lab create that namespace, with `namespace = "{min(others)}"` in [kubernetes]'
            )
        return objects

    def _create(self, labels: Mapping[str, str], annotations: Mapping[str, str]) -> None:
        run = self._driver.run
        cluster = self._cluster
        level = self._spec.pod_security
        metadata = {
            "name": self._name,
            "labels": {**labels, **run_labels(run), **({ENFORCE: level} if level else {})},
            "annotations": {
                **annotations,
                CONTROLLER: str(run.controller),
                HOME: run_registry.home_id(make=True),
            },
        }
        try:
            cluster.request("create a namespace", cluster.core.create_namespace, {"metadata": metadata})
        except LabError as error:
            if cluster.status(error) != 409:
                raise
            raise BadConfig(
                f"the namespace {self._name} already exists: `attach` to it, or name another"
            ) from error

    def _secrets(self) -> list[Object]:
        """Return the Secrets of the topology."""
        contents = launch.RunFiles()
        secrets = []
        for name, files in self._spec.secrets.items():
            read = contents.read(files, f"the Secret {name}")
            data = {}
            for file in files:  # a token may become an environment variable, so it gets no newline
                value = read[file.name].data
                data[file.name] = base64.b64encode(value.strip() if file.random else value).decode()
            secrets.append({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": data})
        return secrets

    def _claim_cluster_objects(
        self, objects: Sequence[Object], scopes: Collection[tuple[str, str]]
    ) -> list[str]:
        """Record the cluster-scoped objects that the run will create, and return their references.

        Definitions of custom resources that exist are used as they are, as Helm does. The objects of a new definition
        are deleted with it.
        """
        named = [
            _reference(resource)
            for resource in objects
            if (resource["apiVersion"], resource["kind"]) in scopes
        ]
        existing = self._existing(named)
        if taken := [reference for reference in existing if not reference.startswith(_DEFINITION.lower())]:
            raise BadConfig(
                f"the cluster already has {', '.join(taken)}, which the lab does not take over: leave it out or "
                "rename it, or run `laila lab gc` if an earlier run has left it"
            )
        new = [reference for reference in named if reference not in existing]
        record(self._driver, cluster_objects=new)
        return new

    def _cluster_kinds(self, versions: Iterable[str]) -> set[tuple[str, str]]:
        """Return the API version and kind of the cluster-scoped resources in these API versions."""
        kinds = set()
        for version in set(self._tools.run("kubectl", "api-versions").split()).intersection(versions):
            path = f"/apis/{version}" if "/" in version else f"/api/{version}"
            resources = json.loads(self._tools.run("kubectl", "get", "--raw", path))["resources"]
            kinds |= {(version, resource["kind"]) for resource in resources if not resource["namespaced"]}
        return kinds

    def _existing(self, names: Sequence[str]) -> dict[str, Object]:
        return {_reference(resource): resource for resource in self._get(*names)} if names else {}

    def _get(self, *arguments: str) -> list[Object]:
        text = self._tools.run("kubectl", "get", "--ignore-not-found", "--output=json", *arguments)
        if not text.strip():
            return []
        answer = json.loads(text)
        return list(answer["items"]) if answer["kind"] == "List" else [answer]

    def _own_objects(self) -> dict[str, Object]:
        """Return the run's cluster-scoped objects. An installation that did not finish has recorded no UIDs."""
        facts = self._driver.run.facts

        def is_own(metadata: Object) -> bool:
            if "cluster_uids" in facts and metadata["uid"] not in facts["cluster_uids"]:
                return False
            return (metadata.get("annotations") or {}).get(_RELEASE_NAMESPACE) in (None, self._name)

        existing = self._existing(facts.get("cluster_objects", ()))
        return {
            reference: resource for reference, resource in existing.items() if is_own(resource["metadata"])
        }

    def _is_used_elsewhere(self, resource: Object) -> bool:
        """Whether deleting this object would delete custom resources in other namespaces."""
        if resource["kind"] != _DEFINITION or "deletionTimestamp" in resource["metadata"]:
            return False
        resources = self._get(resource["metadata"]["name"], "--all-namespaces")
        return bool(manifests.named_namespaces(resources) - {self._name})

    def _delete_cluster_objects(self) -> None:
        if own := self._own_objects():
            unused = [
                reference for reference, resource in own.items() if not self._is_used_elsewhere(resource)
            ]
            record(self._driver, cluster_objects=unused)
            if unused:
                self._tools.run("kubectl", "delete", "--ignore-not-found", "--wait=false", *unused)

    def remove(self) -> None:
        """Delete the namespace and the run's cluster-scoped objects, and wait until they are gone."""
        cluster = self._cluster
        self.egress.close()
        try:
            self._note_written_storage()
            self._delete_cluster_objects()
        finally:
            if self._exists():
                with contextlib.suppress(LabError):  # it only saves time
                    self._end_pods()
                cluster.find("delete its namespace", cluster.core.delete_namespace, self._name)
                with contextlib.suppress(LabError):  # so does this
                    self._delete_claims()
        wait_until(lambda: not self._exists() and not self.leftovers(), REMOVAL_TIMEOUT, interval=0.3)

    def _end_pods(self) -> None:
        """Delete the pods without their grace periods, which can be hours, and for which a namespace would wait."""
        cluster = self._cluster
        core = self._cluster.core
        quota = {"metadata": {"generateName": "laila-lab-"}, "spec": {"hard": {"pods": "0"}}}
        cluster.request("forbid new pods", core.create_namespaced_resource_quota, self._name, quota)

        def delete_all(grace: int) -> bool:
            pods = cluster.request("list pods", core.list_namespaced_pod, self._name).items
            for pod in (pod for pod in pods if pod.metadata.deletion_grace_period_seconds != grace):
                where = pod.metadata.name, self._name
                cluster.find("delete a pod", core.delete_namespaced_pod, *where, grace_period_seconds=grace)
            return not pods

        if not wait_until(lambda: delete_all(1), REMOVAL_TIMEOUT / 4, interval=0.5):
            delete_all(0)

    def _delete_claims(self) -> None:
        """Delete the claims during the 5 s before the cluster begins to empty the namespace.

        A claim has a finalizer, so it outlives its deletion for a moment. If the namespace controller sees that, it
        waits 8 s before it looks again.
        """
        delete = self._cluster.core.delete_collection_namespaced_persistent_volume_claim
        self._cluster.request("delete its claims", delete, self._name)

    def leftovers(self) -> list[str]:
        outside = list(self._own_objects())
        return [f"namespace {self._name}", *outside] if self._exists() else outside

    def _exists(self) -> bool:
        """Whether the namespace exists, and this run has created it."""
        namespace = self._cluster.find("find its namespace", self._cluster.core.read_namespace, self._name)
        return (
            namespace is not None
            and (namespace.metadata.labels or {}).get(RUN_LABEL) == self._driver.run.run_id
        )


def _impatient(objects: Sequence[Object], secrets: Sequence[Object]) -> list[Object]:
    """Return the workloads that use a Secret of the chart, and would give up while they wait for its pods.

    Their user installs the chart first. All other objects come before it here, because its pods may need them.
    """
    defined = {one["metadata"].get("name") for one in (*objects, *secrets) if one["kind"] == "Secret"}
    return [
        resource
        for resource in objects
        if resource["kind"] in ("Job", "Pod") or "progressDeadlineSeconds" in (resource.get("spec") or {})
        if references.secret_names(resource) - defined
    ]


def _reference(resource: Object) -> str:
    """Name an object as `kubectl get --output=name` does."""
    group = resource["apiVersion"].rpartition("/")[0]
    return f"{resource['kind'].lower()}{'.' if group else ''}{group}/{resource['metadata'].get('name')}"
