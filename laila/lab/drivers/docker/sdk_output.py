"""The files to which the Antithesis SDK writes in containers.

The lab's own containers share one volume, with a file for each service. It is on none of the lab's disks, so it
survives a power loss. Nothing runs in a container to read it, so the container may be paused, dead, or without a shell.

The files are polled. A pipe would lose no line when a process truncates it, but Go's SDK turns itself off if it cannot
truncate, and a pipe without a reader blocks the service. Every service gets the volume, because an image does not show
whether it uses the SDK.
"""

from __future__ import annotations

import os
import posixpath
import tarfile
import tempfile
from collections.abc import Callable, Collection, Mapping
from contextlib import ExitStack, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.capabilities import MAX_SDK_OUTPUT, SDK_VARIABLE, SdkOutput
from laila.lab.drivers.docker import containers
from laila.lab.drivers.docker.engine import tar_of
from laila.lab.drivers.docker.run_engine import SDK_DIR, RunEngine

_VOLUME = "assertions"
_OUTPUT = "output"
"""The world-writable directory in the volume. An engine may reset the owner and mode of the volume's root."""


class SdkVolume(SdkOutput):
    """The volume of a run. Call `create` before a container mounts it, and `prepare` before one starts."""

    def __init__(self, engine: RunEngine) -> None:
        self.name = engine.name(_VOLUME)
        self._engine = engine
        self._services: Collection[str] = ()
        self._read_files: Callable[[], dict[str, bytes]] = dict

    @staticmethod
    def path(service: str) -> str:
        """Return the file of a service, as the service sees it."""
        return f"{SDK_DIR}/{_OUTPUT}/{service}"

    def create(self) -> None:
        self._engine.request(f"create volume {self.name}", partial(self._engine.create_volume, _VOLUME))

    def prepare(self, services: Collection[str], image: str) -> None:
        """Let every user write to the volume. `image` is any image that the engine has."""
        self._services = services
        self._engine.request(f"prepare volume {self.name}", partial(self._prepare, image))

    def _prepare(self, image: str) -> None:
        engine = self._engine
        if not engine.remote_reason:
            directory = Path(engine.client.volumes.get(self.name).attrs["Mountpoint"], _OUTPUT)
            with suppress(OSError):  # usually only root may enter the engine's directory
                directory.mkdir()
                directory.chmod(0o777)
                self.local = True
                self._read_files = partial(_read_directory, directory, self._services)
                return
        # It never starts. Copying from a service would lock its container, and mount its disks while it is down.
        reader = engine.client.containers.create(
            image,
            entrypoint=["none"],
            name=engine.name("assertions.reader"),
            labels=engine.labels(),
            volumes=[f"{self.name}:{SDK_DIR}:rw"],
            network_mode="none",
            healthcheck={"test": ["NONE"]},
        )
        reader.put_archive(SDK_DIR, tar_of(_OUTPUT, None, 0o777, 0))
        self._read_files = partial(_download, reader, f"{SDK_DIR}/{_OUTPUT}")

    def read(self) -> Mapping[str, bytes | LabError]:
        try:
            files = self._engine.request(f"read volume {self.name}", self._read_files)
        except LabError as error:
            return dict.fromkeys(self._services, error)
        return {service: files.get(service, b"") for service in self._services}


class AttachedSdkOutput(SdkOutput):
    """The files of those containers whose owner has set the variable. `find` returns all containers by name."""

    def __init__(self, engine: RunEngine, find: Callable[[], Mapping[str, Any]]) -> None:
        self._engine = engine
        self._find = find

    def why_unusable(self) -> str:
        return "" if self._files else f"no container sets {SDK_VARIABLE}; set it to the path of a file"

    def read(self) -> Mapping[str, bytes | LabError]:
        outputs: dict[str, bytes | LabError] = {}
        for name, (container, path) in self._files.items():
            try:
                read = partial(self._read_file, container, path)
                outputs[name] = self._engine.request(f"read {path} of {name}", read)
            except LabError as error:
                outputs[name] = error
        return outputs

    @cached_property
    def _files(self) -> dict[str, tuple[Any, str]]:
        files = {}
        for name, container in self._engine.request("list its containers", self._find).items():
            config = container.attrs["Config"]
            for variable, _, path in (pair.partition("=") for pair in config.get("Env") or ()):
                if variable == SDK_VARIABLE and path:
                    files[name] = container, posixpath.join(config.get("WorkingDir") or "/", path)
        return files

    def _read_file(self, container: Any, path: str) -> bytes:
        files = {}
        if not containers.in_memory(container, path) and not path.startswith(("/dev/", "/proc/")):
            try:
                files = _download(container, path)
            except self._engine.errors.NotFound:
                container.reload()  # raises if it is the container that is missing
                return b""
        if (data := files.get(posixpath.basename(path))) is None:
            raise LabError(f"{path} is on a tmpfs or not a file; set {SDK_VARIABLE} to a file on a volume")
        return data


def _read_directory(directory: Path, names: Collection[str]) -> dict[str, bytes]:
    """Read the regular files with these names. Containers write here, so this follows no links."""
    files = {}
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
    with ExitStack() as stack:
        parent = os.open(directory, flags | os.O_DIRECTORY)
        stack.callback(os.close, parent)
        for entry in stack.enter_context(os.scandir(parent)):
            if entry.name in names and entry.is_file(follow_symlinks=False):
                with os.fdopen(os.open(entry.name, flags, dir_fd=parent), "rb") as file:
                    size = os.fstat(file.fileno()).st_size
                    files[entry.name] = file.read(min(size, MAX_SDK_OUTPUT + 1))
    return files


def _download(container: Any, path: str) -> dict[str, bytes]:
    """Return the regular files at or below a path in a container, by their base names."""
    try:
        return _download_once(container, path)
    except (LabError, OSError) as error:
        if getattr(error, "status_code", None):  # the engine has refused
            raise
        return _download_once(container, path)  # the archive breaks off if a file is truncated meanwhile


def _download_once(container: Any, path: str) -> dict[str, bytes]:
    files = {}
    with tempfile.SpooledTemporaryFile(MAX_SDK_OUTPUT) as buffer:
        for chunk in container.get_archive(path)[0]:
            buffer.write(chunk)
        buffer.seek(0)
        try:
            with tarfile.open(fileobj=buffer, mode="r:") as packed:
                for entry in packed:
                    if entry.isfile() and (file := packed.extractfile(entry)):
                        files[posixpath.basename(entry.name)] = file.read(min(entry.size, MAX_SDK_OUTPUT + 1))
        except tarfile.TarError as error:
            raise LabError(f"the engine sent a damaged archive of {path}: {error}") from error
    return files
