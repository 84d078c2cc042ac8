"""The Docker engine: the connection to it, the runs that it knows by their labels, and archives for containers."""

from __future__ import annotations

import importlib
import io
import os
import platform
import socket
import tarfile
import time
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Any

from laila.errors import LabError

RUN_LABEL = "laila.lab.run"
NODE_LABEL = "laila.lab.node"
MODE_LABEL = "laila.lab.mode"
CONTROLLER_LABEL = "laila.lab.controller"


def connect(timeout: int = 60) -> Any:
    """Connect to the engine that the environment names. Raises LabError that says what to do."""
    try:
        docker = importlib.import_module("docker")
    except ImportError as error:
        raise LabError("the docker driver needs the Docker SDK: pip install 'laila-kit[lab]'") from error
    _try_socket()
    try:
        client = docker.from_env(timeout=timeout)
    except docker.errors.DockerException as error:
        raise _no_engine(short(error)) from error
    # No proxy applies to a local socket, and requests would search the environment for one at each call.
    client.api.trust_env = not client.api.base_url.startswith("http+docker://")
    try:
        client.ping()
    except Exception as error:  # the SDK lets errors of requests and urllib3 through here
        client.close()
        raise _no_engine(short(error)) from error
    return client


def _try_socket() -> None:
    """Try the engine's local socket before the SDK does, because the SDK leaves sockets open when no engine answers."""
    host = os.environ.get("DOCKER_HOST") or "unix:///var/run/docker.sock"
    if not host.startswith("unix://"):
        return
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(5)
        try:
            probe.connect(host.removeprefix("unix://"))
        except OSError as error:
            raise _no_engine(f"{host}: {error.strerror or error}") from error


def _no_engine(reason: str) -> LabError:
    return LabError(f"no container engine answers ({reason}); start one, or use --driver process")


def hindrance(*images: str) -> str | None:
    """Why containers of these images cannot be used here, or None when they can."""
    try:
        client = connect(timeout=10)
    except LabError as error:
        return str(error)
    with closing(client):
        return next((absent(image) for image in images if not client.images.list(name=image)), None)


def elsewhere(client: Any) -> str:
    """Why root on this machine cannot see the engine's containers as processes and mount in them; empty when it can."""
    host = os.environ.get("DOCKER_HOST") or "unix:///var/run/docker.sock"
    if not host.startswith("unix://"):
        return f"the engine is on another machine ({host})"
    info = client.info()
    desktop = "Docker Desktop" in str(info.get("OperatingSystem"))
    if desktop or info.get("KernelVersion") != platform.release():
        return "the engine runs in a virtual machine of its own"
    security = [str(option) for option in info.get("SecurityOptions") or ()]
    if any("name=rootless" in option or "name=userns" in option for option in security):
        return "the engine has users of its own (rootless, or userns-remap)"
    return ""


def absent(image: str) -> str:
    tools = {
        "laila-volumes": "tools/volumes-image",
        "laila-faults": "tools/faults-image",
        "laila-sshd": "tools/sshd-image",
    }
    tool = tools.get(image.partition(":")[0], "tools/node-image")
    return f"the engine has no image {image}; build it with {tool}"


def short(error: BaseException) -> str:
    text = str(error).strip().splitlines()
    return text[-1][:200] if text else type(error).__name__


def labelled(client: Any, label: str) -> Iterator[tuple[str, Any]]:
    """Each container, network and volume that has a label (NAME or NAME=VALUE), with its kind. They come in the order
    in which they can be removed.
    """
    containers = partial(client.containers.list, all=True, ignore_removed=True)
    lists = {"container": containers, "network": client.networks.list, "volume": client.volumes.list}
    for kind, listed in lists.items():
        for one in listed(filters={"label": label}):
            yield kind, one


def labelled_runs(client: Any) -> list[tuple[str, str, str]]:
    """(run id, mode, controller) of all labelled containers, networks and volumes, each once, for `laila lab gc`."""
    found = []
    for kind, one in labelled(client, RUN_LABEL):
        labels = one.labels if kind == "container" else one.attrs["Labels"]
        found.append((labels[RUN_LABEL], labels.get(MODE_LABEL, ""), labels.get(CONTROLLER_LABEL, "")))
    return list(dict.fromkeys(found))


def tar_of(name: str, data: bytes, mode: int, uid: int) -> bytes:
    """An archive with one file, or with the directory itself when the name is `.`, for the user `uid`."""
    info = tarfile.TarInfo(name)
    info.uid = info.gid = uid
    info.mode = mode
    if name == ".":
        info.type = tarfile.DIRTYPE
    return archive(info, data)


def archive(info: tarfile.TarInfo, data: bytes) -> bytes:
    """An archive with one entry."""
    info.size, info.mtime = len(data), int(time.time())
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as packed:
        packed.addfile(info, io.BytesIO(data))
    return buffer.getvalue()
