"""Provides a compose project's bind mounts to an engine that cannot see this process's files.

The engine looks for the source of a bind mount on its own machine, and creates an empty directory if it is missing. So
when the lab runs in a container, or the engine is remote, each source is handled in one of three ways:

- If the job's container has it mounted, it is replaced by its path on the engine's machine, and stays shared.
- If only this process can see it, it is copied into a volume of the run. The nodes' changes are not copied back.
- Anything else is left unchanged, such as /proc or a directory that exists only on the engine's machine.

For a command or a check, the services must not change the user's files either. They get an overlay of each directory,
which costs nothing however large that is. If the engine cannot mount one, they get a copy.
"""

from __future__ import annotations

import io
import os
import stat
import tarfile
import tempfile
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path, PurePosixPath
from typing import Any

from docker.errors import APIError
from docker.types import Mount
from docker.utils import version_gte

from laila.errors import LabError, StorageError
from laila.lab.drivers.compose.file import Table, creates_source, is_bind, is_kernel_path
from laila.system.files.mounts import mount_of

MAX_COPIED = 1 << 30
"""The maximum number of bytes that are sent to an engine on another machine for one run."""
_TARGET = "/files"
_HEAD_BYTES = 1 << 16
"""How much of a directory's archive is read to see its first two entries."""
_SUBPATH_VERSION = "1.45"
"""The version of the engine's API from which a part of a volume can be mounted."""


def sources(table: Table) -> Iterator[tuple[Table, str]]:
    """Yield each table that names a file for the engine to mount, with the key that holds the path."""
    for service in table["services"].values():
        yield from ((mount, "source") for mount in service["volumes"] if mount["type"] == "bind")
    for kind in ("secrets", "configs"):
        yield from (
            (definition, "file") for definition in (table.get(kind) or {}).values() if "file" in definition
        )
    for volume in (table.get("volumes") or {}).values():
        options = (volume or {}).get("driver_opts") or {}
        if is_bind(options):
            yield options, "device"


class BindSources:
    """Makes the bind mount sources of one project visible to the engine.

    Args:
        client: The engine's client.
        job_mounts: The result of `JobContainer.mounts`, or None if this process is not in a container of the engine.
        volume: The name of the volume for copies.
        labels: The labels of that volume, and of temporary containers.
    """

    def __init__(
        self, client: Any, job_mounts: Mapping[str, str] | None, volume: str, labels: Mapping[str, str]
    ) -> None:
        self._client = client
        self._job_mounts = job_mounts
        self._volume = volume
        self._labels = dict(labels)
        self._mountpoint: str | None = None

    def relocate(self, table: Table, project_directory: str) -> None:
        """Replace the sources in a table. Raises LabError, or an error of the engine's SDK."""
        local: list[tuple[Table, str, Path]] = []
        for holder, key in sources(table):
            path = Path(holder[key]).resolve()
            if shared := self._on_engines_machine(path):
                holder[key] = shared
            elif _can_be_copied(path) or (
                _is_created(holder, path) and self._is_jobs_own(path, project_directory)
            ):
                local.append((holder, key, path))
        if not local:
            return
        with self._empty_image() as image:
            if self._job_mounts is None:  # the two may share directories, as a job and Docker-in-Docker do
                local = [
                    (holder, key, path) for holder, key, path in local if not self._has(image, holder[key])
                ]
            root = self._copy(image, {path for _, _, path in local}) if local else ""
        _redirect(local, root)

    def protect(self, table: Table, *, is_local: bool, but: Collection[str] = ()) -> None:
        """Keep the writable mounts from changing their sources, except those in `but`. Raises as `relocate` does.

        A read-only mount of a part of such a source goes on showing what the other services write there.
        """
        binds = [mount for mount, key in sources(table) if key == "source" and mount[key] not in but]
        mounts = [(mount, Path(mount["source"]).resolve()) for mount in binds]
        mounts = [(mount, path) for mount, path in mounts if _is_created(mount, path) or _can_be_copied(path)]
        written = {path for mount, path in mounts if not mount.get("read_only")}
        roots = sorted(
            path for path in written if not any(_is_part(path, other) for other in written - {path})
        )
        if not roots:
            return
        with self._empty_image() as image:
            for number, root in enumerate(roots):
                inside = [(mount, path) for mount, path in mounts if _is_part(path, root)]
                source = str(root) if is_local else self._on_engines_machine(root)
                volume = f"{self._volume}-{number}"
                if source and self._overlay(image, volume, source, root, {path for _, path in inside}):
                    table["volumes"][volume] = {"name": volume, "external": True}
                    for mount, path in inside:
                        part = {"subpath": str(path.relative_to(root))} if path != root else {}
                        mount.pop("bind", None)
                        mount |= {"type": "volume", "source": volume, "volume": {"nocopy": True, **part}}
                elif source and os.path.lexists(root):
                    copied = self._copy_in_engine(image, source, root)
                    _redirect([(mount, "source", path) for mount, path in inside], copied)
                else:
                    copied = self._copy(image, {path for _, path in inside})
                    _redirect([(mount, "source", path) for mount, path in inside], copied)

    def _overlay(self, image: str, name: str, source: str, root: Path, parts: Collection[Path]) -> bool:
        """Create a volume that is an overlay of a directory, with these parts of it. Return whether that works."""
        has_parts = set(parts) != {root}
        if not os.path.isdir(root) or set(source) & set(",:\\"):  # noqa: PTH112  see `_can_be_copied`
            return False
        if has_parts and not version_gte(self._client.api.api_version, _SUBPATH_VERSION):
            return False
        missing = [part.relative_to(root) for part in parts if not os.path.lexists(part)]
        return self._mount_overlay(image, name, source, _directory("", root.stat()), missing)

    def roots_with_files(self, volumes: Collection[str]) -> dict[str, tarfile.TarInfo]:
        """Return the root directory of each of these volumes that is not empty. The user may be unable to read it."""
        roots = {}
        with self._empty_image() as image:
            for volume in volumes:
                with self._container(
                    image, Mount(_TARGET, volume, read_only=True, no_copy=True)
                ) as container:
                    chunks, _ = container.get_archive(_TARGET, chunk_size=_HEAD_BYTES)
                    with closing(chunks):
                        head = next(chunks)
                        while len(head) < _HEAD_BYTES and (more := next(chunks, b"")):
                            head += more
                with tarfile.open(fileobj=io.BytesIO(head)) as archive:
                    root = archive.next()
                    if root is not None and archive.next() is not None:
                        roots[volume] = root
        return roots

    def overlays(self, directories: Mapping[str, tuple[str, tarfile.TarInfo]]) -> dict[str, str]:
        """Create an overlay of each directory of the engine's machine, given with its owner and mode.

        Returns the names of the new volumes by the same keys. One that the engine cannot mount is missing.
        """
        names = {key: f"{self._volume}-{number}" for number, key in enumerate(directories)}
        with self._empty_image() as image:
            return {
                key: name
                for key, name in names.items()
                if self._mount_overlay(image, name, *directories[key])
            }

    def _mount_overlay(
        self, image: str, name: str, source: str, root: tarfile.TarInfo, missing: Collection[Path] = ()
    ) -> bool:
        # The root of an overlay has the owner and the mode of its upper directory.
        upper = _directory(f"{name}/upper").replace(uid=root.uid, gid=root.gid, mode=root.mode)
        layers = [upper, _directory(f"{name}/work")]
        place = f"{self._put(image, _archive(layers))}/{name}"
        options = {
            "type": "overlay",
            "device": "overlay",
            "o": f"lowerdir={source},upperdir={place}/upper,workdir={place}/work",
        }
        try:
            self._client.volumes.create(name, driver_opts=options, labels=self._labels)
            with self._container(image, Mount(_TARGET, name, no_copy=True)) as container:  # this mounts it
                container.put_archive(_TARGET, _archive([_directory(str(part)) for part in missing]))
        except APIError:
            return False
        return True

    def _copy_in_engine(self, image: str, source: str, path: Path) -> str:
        """Have the engine copy a source that it sees. Unlike `_copy`, it can read the files of other users."""
        inside = f"/source{path}"
        with self._container(image, Mount(inside, source, type="bind", read_only=True)) as container:
            self._put(image, _archive([_directory(str(path.parent).lstrip("/") or ".")]))
            return self._put(image, container.get_archive(inside)[0], str(path.parent))

    def _is_jobs_own(self, path: Path, project_directory: str) -> bool:
        """Whether a missing directory belongs to the job, so that the engine must not create it on its own machine."""
        return self._job_mounts is not None and path.is_relative_to(Path(project_directory).resolve())

    def _on_engines_machine(self, path: Path) -> str:
        """The engine's path of a file that the job's container has mounted; empty for other files."""
        points = {Path(point).resolve(): source for point, source in (self._job_mounts or {}).items()}
        point = next((ancestor for ancestor in (path, *path.parents) if ancestor in points), None)
        if point is None or not points[point]:
            return ""
        return str(PurePosixPath(points[point], path.relative_to(point)))

    @contextmanager
    def _empty_image(self) -> Iterator[str]:
        """An image for containers that never start. The images of the project may not be pulled or built yet."""
        api = self._client.api
        api.import_image_from_data(bytes(tarfile.RECORDSIZE), repository=self._volume)
        try:
            yield self._volume
        finally:
            api.remove_image(self._volume, force=True)

    @contextmanager
    def _container(self, image: str, mount: Any) -> Iterator[Any]:
        container = self._client.containers.create(
            image, ["none"], mounts=[mount], labels=self._labels, network_mode="none"
        )
        try:
            yield container
        finally:
            container.remove(force=True)

    def _has(self, image: str, source: str) -> bool:
        """Whether the engine's machine has a path: the engine refuses a container with a missing source."""
        try:
            with self._container(image, Mount(_TARGET, source, type="bind", read_only=True)):
                return True
        except APIError as error:
            if "does not exist" in str(error) or "no such file" in str(error):
                return False
            raise

    def _copy(self, image: str, paths: Collection[Path]) -> str:
        """Copy files into the volume, each under its whole path. Returns the volume's path on the engine's machine."""
        with tempfile.TemporaryFile() as archive:
            _pack(archive, paths)
            archive.seek(0)
            return self._put(image, archive)

    def _put(self, image: str, archive: Any, directory: str = "") -> str:
        """Unpack an archive in the volume. Returns the volume's path on the engine's machine."""
        if self._mountpoint is None:
            self._mountpoint = str(
                self._client.volumes.create(self._volume, labels=self._labels).attrs["Mountpoint"]
            )
        with self._container(image, Mount(_TARGET, self._volume)) as container:
            container.put_archive(_TARGET + directory, archive)
        return self._mountpoint


def _is_part(path: Path, directory: Path) -> bool:
    """Whether an overlay of a directory shows a path. It does not show what is mounted below the directory."""
    between = [one for one in (path, *path.parents) if directory in one.parents]
    return path.is_relative_to(directory) and not any(map(_is_mount_point, between))


def _is_mount_point(path: Path) -> bool:
    """Unlike `os.path.ismount`, this also sees a bind mount within one file system."""
    try:
        return mount_of(path).point == str(path)
    except StorageError:  # the user may not look there
        return False


def _directory(name: str, like: os.stat_result | None = None) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE
    entry.mode = 0o755
    if like is not None:
        entry.uid = like.st_uid
        entry.gid = like.st_gid
        entry.mode = stat.S_IMODE(like.st_mode)
    return entry


def _archive(entries: Iterable[tarfile.TarInfo]) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for entry in entries:
            archive.addfile(entry)
    return data.getvalue()


def _redirect(mounts: Iterable[tuple[Table, str, Path]], root: str) -> None:
    for holder, key, path in mounts:
        holder[key] = f"{root}{path}"
        # Under its own directory, the engine chooses the propagation.
        (holder.get("bind") or {}).pop("propagation", None)


def _is_created(mount: Table, path: Path) -> bool:
    """Whether a source is missing, and compose would create it. The engine refuses the other missing ones."""
    return not os.path.lexists(path) and creates_source(mount)


def _can_be_copied(path: Path) -> bool:
    exists = os.path.isfile(path) or os.path.isdir(path)  # noqa: PTH112, PTH113  those of Path raise without permission
    return exists and not is_kernel_path(path)


def _pack(file: Any, paths: Collection[Path]) -> None:
    """Write an archive that keeps owners and modes. A missing path becomes an empty directory. Raises LabError."""
    size = 0

    def counted(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        nonlocal size
        size += entry.size
        if size > MAX_COPIED:
            raise OSError(f"the mounted files exceed {MAX_COPIED >> 20} MiB")
        return entry

    with tarfile.open(fileobj=file, mode="w") as archive:
        for path in sorted(paths):
            if not path.exists():
                archive.addfile(_directory(str(path).lstrip("/")))
            elif not any(parent in paths for parent in path.parents):
                try:
                    archive.add(path, filter=counted)
                except OSError as error:
                    raise LabError(
                        f"the services need a copy of {path}, and it cannot be copied ({error}); put it into the "
                        "image, or mount it read-only from a directory that the engine's machine has"
                    ) from error
