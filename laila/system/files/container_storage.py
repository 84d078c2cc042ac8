"""Recognizes storage that belongs to one container alone, where a volume was probably forgotten.

Such storage is fine for the processes that come and go within a container, as in a CI job. So only the process that the
container exists for is refused.
"""

from __future__ import annotations

import os
from pathlib import Path

from laila.system.files.mounts import Mount

_ENGINE_TMPFS = ("tmpfs", "shm")
"""The sources with which an engine mounts a new tmpfs. One with another name is kept mounted by whoever named it."""
_SCRATCH = ("/tmp", "/var/tmp", "/dev/shm", "/run", "/run/lock", "/var/run", "/var/lock")  # noqa: S108  only compared
"""Where a container gets a tmpfs of its own, by default or because its root is read-only."""
_INIT_SHIMS = ("catatonit", "docker-init", "dumb-init", "podman-init", "tini")
"""The programs that start one command in a container, as with `docker run --init`."""


def is_erased_by_restart(mount: Mount) -> bool:
    """Whether this process finds the mount empty after a restart. Docker keeps a layer then; Kubernetes does not."""
    is_started_by_init = os.getppid() <= 1  # 0 is a parent outside the container
    if _is_own_tmpfs(mount):
        return is_started_by_init
    return _is_own_layer(mount) and is_started_by_init and "KUBERNETES_SERVICE_HOST" in os.environ


def is_hidden_from_copies(mount: Mount) -> bool:
    """Whether no other copy of this process sees the mount. Elsewhere, a tmpfs may be a volume that they share."""
    is_scratch = _is_own_tmpfs(mount) and mount.point in _SCRATCH
    return (is_scratch or _is_own_layer(mount)) and _is_main_process()


def _is_main_process() -> bool:
    if os.getppid() != 1:
        return os.getpid() == 1
    program, *arguments = Path("/proc/1/cmdline").read_text(errors="replace").split("\0")
    if arguments[:1] == [
        "-c"
    ]:  # the shell form of a Dockerfile's CMD, unless it runs several programs at once
        return Path(program).name.endswith("sh") and "&" not in arguments[1].replace("&&", "")
    return Path(program).name in _INIT_SHIMS


def _is_own_tmpfs(mount: Mount) -> bool:
    return mount.is_in_memory and mount.source in _ENGINE_TMPFS and mount.root == "/"


def _is_own_layer(mount: Mount) -> bool:
    return mount.fstype in ("overlay", "fuse.fuse-overlayfs") and mount.point == "/"
