"""The named volumes that the real deployment has on this engine. A copy sees them through overlays."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from laila.errors import BadConfig
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.compose.file import PROJECT_LABEL, Table
from laila.lab.drivers.compose.project import ComposeProject
from laila.lab.drivers.docker.run_engine import RunEngine
from laila.system.grouping import grouped

if TYPE_CHECKING:
    import tarfile


class RealVolumes:
    """Finds the volumes of a project outside the lab. Nothing here writes to them. Methods raise LabError."""

    def __init__(self, project: ComposeProject, engine: RunEngine) -> None:
        self._project = project
        self._engine = engine

    @cached_property
    def candidates(self) -> dict[str, str]:
        """The real name of each volume that the copy has as a new one, by its key. `storage` treats the others."""
        original = self._project.original
        mounted = {mount.get("source") for one in original["services"].values() for mount in one["volumes"]}
        return {
            key: volume["name"]
            for key, volume in original["volumes"].items()
            if key in mounted and volume and not volume.get("external") and not volume.get("driver_opts")
        }

    @property
    def names(self) -> dict[str, str]:
        """Those of the `candidates` that have files. An empty volume is filled from the image, as a new one is."""
        return {key: self.candidates[key] for key in self._roots}

    @cached_property
    def abandoned(self) -> list[str]:
        """The names of the project's volumes that have files, and that its compose files no longer use."""
        original = self._project.original
        filters = {"label": [f"{PROJECT_LABEL}={original['name']}", "com.docker.compose.volume"]}
        listing = self._engine.request("list its volumes", partial(self._engine.client.api.volumes, filters))
        names = {
            one["Name"] for one in listing["Volumes"] or () if one["Driver"] == "local" and not one["Options"]
        }
        names -= _names_in(original)
        if names:
            with suppress(BadConfig):  # an inactive service may need a file or a variable that is missing
                names -= _names_in(compose_file.read(self._project.files, ["*"]))
        if not names:
            return []
        look = partial(self._project.bind_sources("real").roots_with_files, names)
        return sorted(self._engine.request("look at the project's volumes", look))

    def all_new(self, services: Collection[str]) -> list[str]:
        """Return the volumes at a mount point of these services where none of them has files yet."""
        mounts = (mount for name in services for mount in self._project.original["services"][name]["volumes"])
        keys = grouped(
            (one["target"], one["source"]) for one in mounts if one.get("source") in self.candidates
        )
        new = (key for group in keys.values() if self.names.keys().isdisjoint(group) for key in group)
        return sorted({self.candidates[key] for key in new})

    def overlays(self) -> dict[str, str]:
        """Create an overlay of each volume, and return their names by key. One that cannot be mounted is missing."""
        sources = self._project.bind_sources("real")
        return self._engine.request("mount overlays of your volumes", partial(sources.overlays, self._roots))

    def empty_ones(self) -> dict[str, str]:
        """Create a volume for each one that the real deployment would begin empty, and return their names by key."""
        create = partial(self._engine.request, "create a volume")
        new = (key for key in self.candidates if key not in self.names)
        return {key: create(partial(self._engine.create_volume, f"empty-{key}")) for key in new}

    @cached_property
    def _roots(self) -> dict[str, tuple[str, tarfile.TarInfo]]:
        """The directory of each volume that has files, on the engine's machine, with its owner and mode."""

        def find() -> dict[str, tuple[str, tarfile.TarInfo]]:
            directories = {}
            for key, name in self.candidates.items():
                with suppress(self._engine.errors.NotFound):
                    volume: dict[str, Any] = self._engine.client.api.inspect_volume(name)
                    if volume["Driver"] == "local" and not volume["Options"]:
                        directories[key] = name, volume["Mountpoint"]
            if not directories:
                return {}
            roots = self._project.bind_sources("real").roots_with_files(
                [name for name, _ in directories.values()]
            )
            return {key: (path, roots[name]) for key, (name, path) in directories.items() if name in roots}

        return self._engine.request("look at the project's volumes", find)


def _names_in(table: Table) -> set[str]:
    return {(volume or {}).get("name", key) for key, volume in table["volumes"].items()}
