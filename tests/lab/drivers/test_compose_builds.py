"""The lab builds a project's images under tags of its own, and removes those that are no longer needed."""

from __future__ import annotations

import subprocess
import uuid
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from laila.errors import LabError
from laila.lab.drivers.compose import builds
from laila.lab.drivers.compose import file as compose_file
from laila.lab.drivers.docker.engine import connect, find_image
from tests.support.compose_projects import need_engine

pytestmark = pytest.mark.container


class Project:
    """Two images that need no registry. That of `shop` is based on that of `base`."""

    def __init__(self, directory: Path, client: Any) -> None:
        self.name = f"laila-test-{uuid.uuid4().hex[:8]}"
        self.file = directory / "compose.json"
        self.client = client
        (directory / "Dockerfile").write_text("FROM scratch\nCOPY version /\n")
        shop = {"context": str(directory), "dockerfile_inline": f"FROM {self.name}-base\nLABEL shop=yes"}
        self.services = {
            "shop": {"image": f"{self.name}-shop", "build": {**shop, "tags": [f"{self.name}-shop:newest"]}},
            "base": {"image": f"{self.name}-base", "build": {"context": str(directory)}},
        }

    def build(self, version: str, fresh: tuple[str, ...] = ("shop", "base")) -> Any:
        """Build as the lab does, and return the image of `shop`."""
        self.file.with_name("version").write_text(self.name + version)
        table = compose_file.normalized({"name": self.name, "services": self.services})
        images = builds.Builds(self.client, lambda _, arguments, timeout: self.compose(*arguments))
        images.adapt(table, fresh)
        compose_file.write(self.file, table)
        images.build()
        return self.client.images.get(table["services"]["shop"]["image"])

    def compose(self, *arguments: str) -> None:
        argv = ["docker", "compose", "--progress", "quiet", "-f", str(self.file), *arguments]
        subprocess.run(argv, check=True, timeout=300)

    def tags(self) -> set[str]:
        return {
            tag for image in self.client.api.images() for tag in image["RepoTags"] or () if self.name in tag
        }


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    need_engine()
    with closing(connect()) as client:
        project = Project(tmp_path, client)
        yield project
        for tag in project.tags():
            client.api.remove_image(tag, force=True)


def test_a_build_changes_no_tag_of_the_user_and_removes_the_image_that_it_replaces(project: Project) -> None:
    first = project.build("1")
    second = project.build("2")
    assert first.attrs["RootFS"] != second.attrs["RootFS"], "it is based on the lab's new build of `base`"
    assert find_image(project.client, first.id) is None
    assert [tag.partition(":")[0] for tag in project.tags()] == [builds.REPOSITORY] * 2


def test_an_existing_image_does_not_stand_in_for_one_that_cannot_be_built(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*arguments: str) -> None:
        raise LabError("failed to resolve source metadata for its base")

    built = project.build("1")
    for name in project.services:
        built.tag(f"{project.name}-{name}")
    monkeypatch.setattr(project, "compose", fail)
    with pytest.raises(LabError, match="pull or load that base image"):
        project.build("2")


def test_an_image_that_need_not_be_fresh_is_the_users_own(project: Project) -> None:
    built = project.build("1")
    built.tag(f"{project.name}-shop")
    assert project.build("2", fresh=()).id == built.id


@pytest.mark.thorough
def test_a_build_can_be_based_on_a_service_that_is_not_built_again(project: Project) -> None:
    project.services["shop"]["build"]["additional_contexts"] = {f"{project.name}-base": "service:base"}
    first = project.build("1")
    first.tag(f"{project.name}-base")
    assert project.build("2", fresh=("shop",)).attrs["RootFS"] == first.attrs["RootFS"]


def test_the_images_of_other_projects_go_when_they_are_old(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.build("1").tag(builds.REPOSITORY, f"{project.name}-other")
    other = f"{builds.REPOSITORY}:{project.name}-other"
    project.build("1")
    assert other in project.tags()

    listed = project.client.api.images  # the other tests' images are no older than these
    monkeypatch.setattr(project.client.api, "images", lambda name=None: listed(name=name and other))
    monkeypatch.setattr(builds, "MAX_AGE", timedelta(0))
    project.build("1")
    assert find_image(project.client, other) is None
