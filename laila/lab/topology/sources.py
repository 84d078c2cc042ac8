"""Where the nodes of a topology come from: commands, a compose project, or Kubernetes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, ClassVar

from laila.errors import BadConfig
from laila.lab.topology.parts import FileSpec


class Source:
    """The origin of a topology's nodes. Ask for what it allows rather than for its class, where that is enough."""

    driver: ClassVar[str] = ""
    """The only driver that can run such nodes; empty if several can."""
    made_of: ClassVar[str] = "commands"
    """What the nodes are, for messages."""
    extensible: ClassVar[bool] = True
    """Whether the lab can add nodes and volumes to those of the source."""

    @property
    def defines_nodes(self) -> bool:
        """Whether the source itself names the images and commands of the nodes."""
        return bool(self.driver)

    @property
    def borrowed(self) -> bool:
        """Whether the nodes are running already, and keep running when the run ends."""
        return False

    @property
    def is_copied(self) -> bool:
        """Whether the lab starts a copy of a deployment, which it keeps from reaching anything else."""
        return self.defines_nodes and not self.borrowed


@dataclass(frozen=True, slots=True)
class Commands(Source):
    """Nodes that each have a `command`, which any driver but kubernetes can run."""

    compose_template: str = ""
    """The file from which the compose driver starts the nodes. Services that are not nodes are left out."""

    @property
    def is_copied(self) -> bool:
        return bool(self.compose_template)


@dataclass(frozen=True, slots=True)
class ComposeSpec(Source):
    """The services of compose files, or those of a running project."""

    driver: ClassVar[str] = "compose"
    made_of: ClassVar[str] = "the services of a compose project"

    files: tuple[str, ...] = ()
    """The compose files, or the directory in which compose finds them. A topology file calls this `compose`."""
    profiles: tuple[str, ...] = ()
    """The active profiles of the files; by default those in COMPOSE_PROFILES."""
    attach: str = ""
    """The name of a running project."""

    @property
    def borrowed(self) -> bool:
        return bool(self.attach)


@dataclass(frozen=True, slots=True)
class KubernetesSpec(Source):
    """What the kubernetes driver installs or attaches to, and which pods are the nodes (docs/test/kubernetes.md)."""

    driver: ClassVar[str] = "kubernetes"
    made_of: ClassVar[str] = "pods"
    extensible: ClassVar[bool] = False

    manifests: tuple[str, ...] = ()
    """Files and directories, as for `kubectl apply -f`. They are installed first, then `kustomize`, then `chart`."""
    kustomize: str = ""
    """A directory with a kustomization."""
    chart: str = ""
    """A Helm chart: a directory, an archive or a URL."""
    release: str = ""
    """The name of the Helm release; in a file, by default the name of the topology."""
    values: tuple[str, ...] = ()
    """Files with values for the chart."""
    set: Mapping[str, Any] = field(default_factory=dict, hash=False)
    """Values for the chart, which override those of the files."""
    secrets: Mapping[str, tuple[FileSpec, ...]] = field(default_factory=dict, hash=False)
    """The Secrets that are created before anything is installed, each with its keys."""
    namespace: str = ""
    """The name of the namespace that the run creates; by default a unique one."""
    pod_security: str = ""
    """The Pod Security level of the namespace that the run creates."""
    attach: str = ""
    """An existing namespace whose pods are the nodes. They keep running when the run ends."""
    confirmed: str = ""
    """The namespace in which the user has allowed faults. A topology file cannot set it."""
    relabel: bool = False
    """Whether the lab may lift the Pod Security level of an attached namespace while it starts its helper pods."""
    selector: str = ""
    """A label selector for the pods that are nodes; by default those of all StatefulSets and Deployments."""
    container: str = ""
    """The container that is the node in each pod; by default the one that kubectl would choose."""
    helper_image: str = ""
    """The image of the pods that inject faults; by default LAILA_LAB_HELPER_IMAGE, or else laila-faults:dev."""
    context: str = ""
    kubeconfig: str = ""
    """The kubeconfig file; by default the one that KUBECONFIG names."""

    def __post_init__(self) -> None:
        for key in ("manifests", "kustomize", "chart", "secrets", "namespace", "pod_security"):
            if self.attach and getattr(self, key):
                raise BadConfig(f"[kubernetes]: `attach` uses a namespace as it is, so remove `{key}`")
        if not self.chart and (self.release or self.values or self.set):
            raise BadConfig("[kubernetes]: `release`, `values` and `set` need a `chart`")
        if self.pod_security not in ("", "privileged", "baseline", "restricted"):
            raise BadConfig(
                f"`pod_security` must be privileged, baseline or restricted, not {self.pod_security!r}"
            )

    @property
    def names_pods(self) -> bool:
        """Whether the spec says where the pods come from."""
        return bool(self.manifests or self.kustomize or self.chart or self.attach)

    @property
    def borrowed(self) -> bool:
        return bool(self.attach)
