"""Builds a project's images under tags of the lab's own, so that a test changes nothing of the deployment.

    shop: {build: ., image: shop:2}   becomes   shop: {build: ., image: laila-lab-build:shop-5f1c0e7a9b3d}

Under `shop:2`, the next `docker compose up` would deploy whatever was tested last. A tag follows from the image's name
and its `build` settings, so later runs reuse it, and even the builders without a cache of their own find its layers.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers.compose.file import CREATE_TIMEOUT, Table
from laila.lab.drivers.docker.engine import find_image

REPOSITORY = "laila-lab-build"
MAX_AGE = timedelta(days=7)
"""How long the image of a project stays after the lab has last built it."""
_OUTPUTS = ("tags", "cache_to")
"""The settings of a build that write to something besides its image."""
_NO_BASE_IMAGE = "failed to resolve source metadata"
"""What BuildKit says when it cannot reach the registry of a `FROM` line."""
_BASE = re.compile(r"(?im)^\s*FROM\s+(?:--\S+\s+)*(\S+)|--from=(\S+)")


def own_tag(service: Table) -> str:
    """Return the tag under which the lab builds the image of a service that has `build`."""
    digest = hashlib.sha256(json.dumps([service["image"], service["build"]], sort_keys=True).encode())
    name = re.split("[:@]", service["image"].rpartition("/")[2])[0]
    return f"{REPOSITORY}:{name[:100]}-{digest.hexdigest()[:12]}"


class Builds:
    """The images of one project that have a `build` section.

    Args:
        client: The engine's client.
        compose: Runs a compose command on the project, as `ComposeProject.run` does.
    """

    def __init__(self, client: Any, compose: Callable[[str, Sequence[str], float], None]) -> None:
        self._client = client
        self._compose = compose
        self._tags: dict[str, str] = {}
        """For each image that the lab builds, by the user's name for it, the lab's tag."""
        self._rounds: list[list[str]] = []
        """The services to build. The images of each list may be based on those of the earlier ones."""

    def adapt(self, table: Table, fresh: Collection[str]) -> None:
        """Change the services, so that no command of compose builds under a tag of the user's.

        The services in `fresh` are built in any case. The others use the user's image, if that exists or can be pulled.
        """
        services = table["services"]
        buildable = {name: service for name, service in services.items() if service.get("build")}
        for name, service in buildable.items():
            if name in fresh or service.get("pull_policy") == "build" or not self._is_available(service):
                self._tags.setdefault(service["image"], own_tag(service))
        built = {name: service for name, service in buildable.items() if service["image"] in self._tags}
        for name in buildable.keys() - built.keys():
            del services[name]["build"]
        for contexts in (service["build"].get("additional_contexts") or {} for service in built.values()):
            for key, source in contexts.items():
                if (
                    source.startswith("service:")
                    and (other := source.removeprefix("service:")) in buildable.keys() - built.keys()
                ):
                    contexts[key] = f"docker-image://{services[other]['image']}"
        self._rounds = self._link(built)
        for service in built.values():
            service["build"] = {key: value for key, value in service["build"].items() if key not in _OUTPUTS}
        for service in services.values():
            if tag := self._tags.get(service.get("image")):
                service |= {"image": tag, "pull_policy": "never"}  # a stranger could publish that tag

    def _is_available(self, service: Table) -> bool:
        """Whether the engine has the image of a service. As in compose, a pull comes before a build."""
        image = service["image"]
        may_pull = service.get("pull_policy") != "never" and re.search("[/:]", image)
        if may_pull and find_image(self._client, image) is None:
            with suppress(OSError):  # the SDK's errors are OSErrors
                self._client.images.pull(image, platform=service.get("platform"))
        return find_image(self._client, image) is not None

    def _link(self, built: dict[str, Table]) -> list[list[str]]:
        """Base each image on the lab's builds of the project's other images, and return the rounds of the builds."""
        waiting = {}
        for name, service in built.items():
            named = _named_images(service["build"])
            bases = {image for image in self._tags.keys() - {service["image"]} if _with_tag(image) in named}
            if bases:
                contexts = {image: f"docker-image://{self._tags[image]}" for image in bases}
                service["build"]["additional_contexts"] = contexts | service["build"].get(
                    "additional_contexts", {}
                )
            if "profiles" not in service:  # a command builds the others when it needs them
                waiting[name] = bases
        rounds = []
        while waiting:
            unbuilt = {built[name]["image"] for name in waiting}
            # The builder reports a cycle.
            rounds.append(
                [name for name, bases in waiting.items() if bases.isdisjoint(unbuilt)] or list(waiting)
            )
            waiting = {name: bases for name, bases in waiting.items() if name not in rounds[-1]}
        return rounds

    def build(self) -> None:
        """Build the images, and remove those that they replace, and the old ones of all projects. Raises LabError."""
        if not self._rounds:
            return
        previous = [find_image(self._client, tag) for tag in self._tags.values()]
        try:
            for services in self._rounds:
                self._compose(f"build {', '.join(services)}", ["build", *services], CREATE_TIMEOUT)
        except LabError as error:
            if _NO_BASE_IMAGE not in str(error):
                raise
            # The user's image may be older than its sources, so a test of it would say nothing about them.
            raise LabError(
                f"{error}; pull or load that base image. To test an existing image as it is, give its service "
                "`build: !reset null` in an override file"
            ) from error
        for image in filter(None, previous):
            with suppress(OSError):  # a container still uses it, or it is already gone
                image.reload()
                if not image.tags:
                    image.remove()
        self._remove_old_images()

    def _remove_old_images(self) -> None:
        for summary in self._client.api.images(name=REPOSITORY):
            tags = [tag for tag in summary.get("RepoTags") or () if f"{REPOSITORY}:" in tag]
            for tag in (tag for tag in tags if tag.rpartition("/")[2] not in self._tags.values()):
                with suppress(OSError):  # as above
                    if datetime.now(UTC) - _last_built(self._client.api.inspect_image(tag)) > MAX_AGE:
                        self._client.api.remove_image(tag)


def _last_built(image: Table) -> datetime:
    """A build from the cache keeps the image's time of creation. Docker also records when it was last tagged."""
    times = image.get("Created"), (image.get("Metadata") or {}).get("LastTagTime")
    return max(map(datetime.fromisoformat, filter(None, times)), default=datetime.now(UTC))


def _named_images(build: Table) -> set[str]:
    """Return the images that a build may use: those in its Dockerfile, and the values of its arguments."""
    text = build.get("dockerfile_inline", "")
    if not text:
        with suppress(OSError):  # the context is a URL, or the builder reports the error
            text = Path(build["context"], build.get("dockerfile", "Dockerfile")).read_text("utf-8", "replace")
    names = [base or stage for base, stage in _BASE.findall(text)]
    return {_with_tag(name) for name in (*names, *(build.get("args") or {}).values()) if name}


def _with_tag(image: str) -> str:
    return image if ":" in image.rpartition("/")[2] else f"{image}:latest"
