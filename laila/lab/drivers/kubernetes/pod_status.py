"""Reads the status of pods, as the official client returns them."""

from __future__ import annotations

from typing import Any

_PUSH = "push the image to a registry that the cluster can reach"
_REMEDIES = {
    "CreateContainerConfigError": "if it needs a Secret, add that to `secrets` or `manifests` in [kubernetes]",
    "CreateContainerError": "correct the container's settings",
    "RunContainerError": "correct the container's command",
    "InvalidImageName": "correct the name of the image",
    "ErrImageNeverPull": "load the image onto every machine of the cluster",
    "ErrImagePull": _PUSH,
    "ImagePullBackOff": _PUSH,
}
"""The reasons for which a waiting container is unlikely ever to start."""


def statuses(pod: Any | None) -> list[Any]:
    """The statuses of all containers, the init containers first."""
    if pod is None:
        return []
    return [*(pod.status.init_container_statuses or ()), *(pod.status.container_statuses or ())]


def status_of(pod: Any | None, container: str) -> Any | None:
    """The status of a container; None while there is none."""
    return next((status for status in statuses(pod) if status.name == container), None)


def container_id(pod: Any | None, container: str) -> str:
    """The runtime's id of a running container, even in a terminating pod; otherwise empty. A restart changes it."""
    status = status_of(pod, container)
    if status is None or status.state.running is None:
        return ""
    return str(status.container_id).rpartition("/")[2]


def is_ending(pod: Any) -> bool:
    """Whether a pod is terminating, or all its containers have ended for good."""
    return pod.metadata.deletion_timestamp is not None or pod.status.phase in ("Succeeded", "Failed")


def is_running(pod: Any | None, container: str) -> bool:
    """Whether a container is running, in a pod that is not terminating."""
    return bool(container_id(pod, container)) and not is_ending(pod)


def is_ready(pod: Any | None) -> bool:
    if pod is None or is_ending(pod):
        return False
    return any(
        condition.type == "Ready" and condition.status == "True" for condition in pod.status.conditions or ()
    )


def probe_time(pod: Any) -> float:
    """The seconds that a pod's probes allow for its start."""
    seconds = 0.0
    for container in pod.spec.containers:
        if probe := container.startup_probe:
            seconds += (probe.initial_delay_seconds or 0) + probe.period_seconds * probe.failure_threshold
        if probe := container.readiness_probe:
            seconds += (probe.initial_delay_seconds or 0) + probe.period_seconds
    return seconds


def start_failure(pod: Any | None) -> str:
    """Say why the kubelet cannot start one of a pod's containers, and what to do; empty if there is no such error."""
    for status in statuses(pod):
        if (waiting := status.state.waiting) is not None and waiting.reason in _REMEDIES:
            message = " ".join((waiting.message or status.image).split())[:200]
            return f"{waiting.reason} ({message}): {_REMEDIES[waiting.reason]}"
    return ""


def progress(pod: Any | None) -> str:
    """Describe the progress of a pod that is not running yet."""
    if pod is None:
        return "it has no pod yet"
    if pod.metadata.deletion_timestamp is not None:
        return "its pod is terminating"
    for condition in pod.status.conditions or ():
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"it has no machine: {' '.join((condition.message or condition.reason or '').split())}"
    for status in pod.status.init_container_statuses or ():
        if (
            pod.status.phase == "Pending"
            and not status.ready
            and (status.state.running or status.restart_count)
        ):
            return f"its init container {status.name} has not completed"
    for status in pod.status.container_statuses or ():
        if status.state.waiting is not None:
            return f"its container {status.name} is waiting: {status.state.waiting.reason}"
        if status.state.terminated is not None:
            terminated = status.state.terminated
            return (
                f"its container {status.name} exited with code {terminated.exit_code} ({terminated.reason})"
            )
    return f"its pod is {str(pod.status.phase).lower()}"


def ips(pod: Any) -> tuple[str, ...]:
    """All addresses of a pod. The client library has had two names for that field."""
    every = getattr(pod.status, "pod_ips", None) or getattr(pod.status, "pod_i_ps", None) or ()
    return tuple(str(address.ip) for address in every if address.ip) or (
        (str(pod.status.pod_ip),) if pod.status.pod_ip else ()
    )
