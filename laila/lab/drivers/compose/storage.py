"""Keeps a checked compose project away from its real data, and records what that hides from the nodes.

What happens to a mount that a service can write to:

    a volume of the project                 a new one
    a directory on a local disk             an overlay (`bind_mounts`), which has its files, owner and mode
    an external volume on a local disk      the same, or a new volume if the real one is empty
    a directory on a read-only mount        the real one, read-only
    anything else, such as NFS or sshfs     an empty directory, or the real one if the user has allowed that

Only the last may behave differently from the real one. Its `Storage` says so.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path, PurePosixPath
from typing import Any

from laila.errors import StorageError
from laila.lab.drivers.compose.file import (
    Table,
    as_bind_mount,
    is_bind,
    is_kernel_path,
    one_shot_dependencies,
)
from laila.lab.drivers.deployment import Storage
from laila.system.files.mounts import MOUNTINFO, Mount, mount_of, parse
from laila.system.files.volume_verdict import UNSAFE, assess, option_evidence

FACT = "storage"
"""The fact of a run that has the `Storage` of each node and mount point."""
_HOOKS = ("pre_start", "post_start", "pre_stop")
_ACL = "system.posix_acl_access"


@dataclass(slots=True)
class ProjectStorage:
    """The mounts of one project's table, which the methods change in place.

    Args:
        table: A normalized table.
        inspect: Returns the engine's description of a volume by its name, or None if there is no such volume.
        is_local: Whether this process sees the files of the engine's machine.
    """

    table: Table
    inspect: Callable[[str], Mapping[str, Any] | None]
    is_local: bool
    storage: dict[str, dict[str, Storage]] = field(default_factory=dict)
    """For each service, the storage at each of its mount points."""
    outside: list[tuple[Table, Storage]] = field(default_factory=list)
    """The mounts of storage for which the lab has no faithful substitute."""

    def examine(self) -> None:
        """Classify all mounts. Volumes that are directories of the host become the bind mounts that they stand for."""
        written = {mount.get("source") for _, mount in self._mounts() if not mount.get("read_only")}
        for service, mount in self._mounts():
            storage = Storage()
            if mount["type"] == "volume" and not mount.get("source"):
                # After `docker compose down`, the next container gets a new one.
                storage = Storage(ephemeral="an anonymous volume")
            elif mount["type"] == "volume" and mount["source"] in written:
                storage = self._examine_volume(mount)
            if mount["type"] == "bind":
                storage = self._examine_directory(mount)
                if storage.directory and MOUNTINFO.exists():  # this loop reaches them later
                    self._add_mounts_below(self.table["services"][service], mount)
            self.storage.setdefault(service, {})[mount["target"]] = storage
        self._renew_volumes(written)
        self._note_hooks()

    def _add_mounts_below(self, service: Table, mount: Table) -> None:
        """Mount what the host has mounted below a directory. A bind mount shows that, but an overlay would not."""
        source = Path(mount["source"]).resolve()
        host = parse(MOUNTINFO.read_text(encoding="utf-8", errors="backslashreplace")).values()
        targets = {other["target"] for other in service["volumes"]}
        for point in sorted({Path(one.point) for one in host if source in Path(one.point).parents}):
            target = str(PurePosixPath(mount["target"], point.relative_to(source)))
            if target not in targets:
                service["volumes"].append({"type": "bind", "source": str(point), "target": target})

    def _note_hooks(self) -> None:
        services = self.table["services"]
        for name, service in services.items():
            own = [f"the {key} hook" for key in _HOOKS if service.get(key)]
            if service.get("entrypoint"):
                own.append("the entrypoint")
            for mount in service["volumes"]:
                others = [
                    f"the service {other}"
                    for other in one_shot_dependencies(services, name)
                    if any(_overlap(mount, theirs) for theirs in services[other]["volumes"])
                ]
                mounts = self.storage[name]
                mounts[mount["target"]] = replace(mounts[mount["target"]], hooks=(*others, *own))

    def keep_outside(self) -> set[str]:
        """Let the services use the storage outside, so that the nodes judge it themselves. Returns its sources."""
        names = {storage.stand_in_for for _, storage in self.outside}
        for points in self.storage.values():
            real = {point: storage for point, storage in points.items() if storage.stand_in_for in names}
            points.update({point: Storage(hooks=storage.hooks) for point, storage in real.items()})
        return {mount["source"] for mount, _ in self.outside}

    def replace_outside(self, directory: Path) -> None:
        """Mount empty directories from `directory` instead of the storage outside.

        A new volume would not do: it belongs to root, and lacks the subpaths.
        """
        names = {key: (volume or {}).get("name", key) for key, volume in self.table["volumes"].items()}
        for mount, _ in self.outside:
            name = mount["source"].lstrip("/")
            if mount["type"] == "volume":
                self.table["volumes"][name] = {}
                name = names[name]
            source = directory / mount["type"] / name / mount.pop("volume", {}).get("subpath", "")
            for path in (source, *(source / below for below in self._named_below(mount))):
                path.mkdir(parents=True, exist_ok=True)
                path.chmod(0o777)  # the run's directory above it is private
            mount |= {"type": "bind", "source": str(source)}

    def _named_below(self, mount: Table) -> Iterator[PurePosixPath]:
        """Yield the paths below a mount that are the values of variables. A service may expect them to exist."""
        for name, other in self._mounts():
            values = self.table["services"][name]["environment"].values() if other is mount else ()
            for path in (PurePosixPath(item) for value in values for item in (value or "").split(",")):
                if PurePosixPath(mount["target"]) in path.parents and ".." not in path.parts:
                    yield path.relative_to(mount["target"])

    def _mounts(self) -> Iterator[tuple[str, Table]]:
        for name, service in self.table["services"].items():
            yield from ((name, mount) for mount in service["volumes"])

    def _examine_volume(self, mount: Table) -> Storage:
        volume = self.table["volumes"].get(mount["source"]) or {}
        name = str(volume.get("name", mount["source"]))
        driver = volume.get("driver", "local")
        options = volume.get("driver_opts") or {}
        if volume.get("external"):
            if (real := self.inspect(name)) is None:
                return self._outside(mount, f"the external volume {name}")
            driver = real["Driver"]
            options = real["Options"] or {}
            if driver == "local" and not options:
                return self._examine_local_volume(mount, name, Path(str(real["Mountpoint"])))
        if is_bind(options):
            as_bind_mount(mount, Path(options["device"]))
        elif options.get("type") == "tmpfs" and volume.get("external"):
            return Storage(ephemeral="tmpfs")
        elif options.get("type") != "tmpfs" and (options or driver != "local"):
            return self._outside(mount, f"the {options.get('type') or driver} volume {name}", _flaw(options))
        return Storage()

    def _examine_local_volume(self, mount: Table, name: str, directory: Path) -> Storage:
        if not self.is_local or not os.access(directory, os.R_OK):
            return self._outside(mount, f"the external volume {name}")
        if any(
            directory.iterdir()
        ):  # an empty volume takes its owner and mode from the image, as a new one does
            as_bind_mount(mount, directory)
        return Storage()

    def _examine_directory(self, mount: Table) -> Storage:
        path = Path(mount["source"])
        is_file = os.path.lexists(path) and not os.path.isdir(path)  # noqa: PTH112  Path raises without permission
        if mount.get("read_only") or is_file or is_kernel_path(path):
            return Storage()
        if not self.is_local:
            return Storage(stand_in_for=f"the directory {path} of the engine's machine")
        try:
            real = mount_of(path)
            if path.exists() and os.statvfs(path).f_flag & os.ST_RDONLY:
                mount["read_only"] = True
                return Storage()
            if not real.one_kernel and real.fstype != "ramfs":
                verdict = assess(path)
                flaw = verdict.reason if verdict.answer == UNSAFE else ""
                return self._outside(mount, f"the directory {path} on {real.fstype}", flaw)
            if path.exists() and _ACL in os.listxattr(
                path
            ):  # the root of an overlay has only an owner and a mode
                return self._outside(mount, f"the directory {path}, which has an access control list")
            if path.exists() and not os.statvfs(path).f_bavail and os.statvfs(path).f_blocks:
                return self._outside(mount, f"the directory {path}, whose disk is full")
        except OSError, StorageError:
            return self._outside(mount, f"the directory {path}, which the lab cannot read")
        if real.fstype in ("tmpfs", "ramfs"):
            return Storage(ephemeral=f"a {real.fstype} of the host", directory=str(path))
        return Storage(directory=str(path))

    def _outside(self, mount: Table, name: str, flaw: str = "") -> Storage:
        storage = Storage(stand_in_for=name, unsafe=flaw)
        self.outside.append((mount, storage))
        return storage

    def _renew_volumes(self, written: set[str | None]) -> None:
        """Give the project a new volume for each one that is written to, and that is not outside."""
        outside = {mount["source"] for mount, _ in self.outside}
        for name, volume in self.table["volumes"].items():
            is_tmpfs = ((volume or {}).get("driver_opts") or {}).get("type") == "tmpfs"
            if name in written and name not in outside and not is_tmpfs:
                self.table["volumes"][name] = {}


def _overlap(mount: Table, other: Table) -> bool:
    """Whether the other mount can write to files of this one."""
    if other.get("read_only") or not mount.get("source") or not other.get("source"):
        return False
    one = PurePosixPath(mount["source"])
    another = PurePosixPath(other["source"])
    return one.is_relative_to(another) or another.is_relative_to(one)


def _flaw(options: Mapping[str, str]) -> str:
    """Say what the options of a network volume mean for its locks and caches; empty if they do no known harm."""
    fstype = options.get("type", "")
    flags = options.get("o", "").split(",")
    if fstype == "nfs4" or any(flag.startswith(("vers=4", "nfsvers=4")) for flag in flags):
        flags = [
            flag for flag in flags if not flag.startswith(("nolock", "local_lock="))
        ]  # NFSv4 ignores them
    evidence = option_evidence(Mount(fstype, options.get("device", ""), tuple(flags), ""))
    return evidence[0].text if evidence else ""
