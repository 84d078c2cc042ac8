"""Builds the images for which the lab has a recipe.

A label holds the fingerprint of an image's sources, so an upgrade of the package rebuilds it. Builds go through the
`docker` command, because the SDK cannot pass build secrets.
"""

from __future__ import annotations

import fcntl
import logging
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from laila.errors import LabError
from laila.lab.drivers import run_registry
from laila.lab.drivers.docker.engine import find_image
from laila.lab.topology.image_recipe import ImageRecipe
from laila.system.display import terminal
from laila.system.files.durable_files import try_flock
from laila.system.runtime.concurrency import wait_until

BASE_VARIABLE = "LAILA_BASE_IMAGE"
DEFAULT_BASE = "python:3.15-slim"
TIMEOUT = 1800.0
"""Seconds that a pull or a build may take."""
_PROGRESS_INTERVAL = 5.0
_SOURCES_LABEL = "dev.laila.sources"
_BASE_LABEL = "dev.laila.base"
_BASE_REPOSITORIES = ("python", "laila-base")
"""Only local images with these names are tried as a base, because trying one runs its code."""
_BASE_PROBE = (
    "import ensurepip, os, sys; os.confstr('CS_GNU_LIBC_VERSION'); sys.exit(sys.version_info < (3, 15))"
)
"""Succeeds with Python 3.15 or newer that can install packages, and with the C library that clock faults need."""
_PROXY_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
_STEP = re.compile(r"^(?:#\d+ \[.*?\d+/\d+\]|Step \d+/\d+ :) (?:RUN (?:--\S+\s+)*)?(.*)", re.MULTILINE)
_STEP_OUTPUT = re.compile(r"^#\d+ \d+\.\d+ (.*\S)", re.MULTILINE)
_log = logging.getLogger("laila.lab.images")


class ImageBuilder:
    """Builds images on the engine of a client from `engine.connect`."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def is_current(self, recipe: ImageRecipe) -> bool:
        """Whether the engine has the image, built from the installed sources and on the requested base."""
        image = find_image(self._client, recipe.name)
        if image is None or image.labels.get(_SOURCES_LABEL) != recipe.fingerprint():
            return False
        return os.environ.get(BASE_VARIABLE, "") in ("", image.labels.get(_BASE_LABEL))

    def ensure(self, recipe: ImageRecipe) -> None:
        """Build the image unless it is current. Raises LabError."""
        if not self.is_current(recipe):
            with _build_lock(recipe.name):
                if not self.is_current(recipe):
                    self.build(recipe)

    def build(self, recipe: ImageRecipe, options: Sequence[str] = ()) -> None:
        """Build the image with these additional options of `docker build`, and remove the one that it replaces.

        Raises LabError.
        """
        if shutil.which("docker") is None:
            raise LabError(f"cannot build the image {recipe.name}: install the `docker` command, with buildx")
        previous = find_image(self._client, recipe.name)
        started = time.monotonic()
        try:
            self._build(recipe, options)
        except (LabError, OSError) as error:  # the SDK's errors are OSErrors
            raise LabError(f"cannot build the image {recipe.name}: {error}") from error
        _report(f"built {recipe.name} in {time.monotonic() - started:.0f} s")
        if previous is not None:
            with suppress(OSError):  # a container still uses it, or it is already gone
                previous.reload()
                if not previous.tags:
                    previous.remove()

    def _build(self, recipe: ImageRecipe, options: Sequence[str]) -> None:
        if recipe.parent is None:
            base = self._find_base()
        else:
            self.ensure(recipe.parent)
            base = self._client.images.get(recipe.parent.name).labels[_BASE_LABEL]
        arguments = ["build", f"--tag={recipe.name}", f"--file={recipe.dockerfile}", "--force-rm"]
        arguments += [f"--label={_SOURCES_LABEL}={recipe.fingerprint()}", f"--label={_BASE_LABEL}={base}"]
        substitute = recipe.base_substitutes.get(_repository(base))
        if substitute and find_image(self._client, substitute):
            base = substitute
        arguments.append(f"--build-arg=BASE_IMAGE={base}")
        arguments += [f"--build-arg={name}" for name in os.environ if name.upper() in _PROXY_VARIABLES]
        _report(f"building the image {recipe.name} on {base}; later runs reuse it")
        with tempfile.TemporaryDirectory(prefix="laila-image-") as scratch:
            context = Path(scratch, "context")
            context.mkdir()
            arguments += [*recipe.write_context(context), *options, str(context)]
            # buildx keeps its state in the home directory, which need not be writable.
            variables = {"BUILDKIT_PROGRESS": "plain", "BUILDX_CONFIG": str(Path(scratch, "buildx"))}
            if "--secret" in arguments:
                variables["DOCKER_BUILDKIT"] = "1"  # the default only since Docker 23
            self._docker(arguments, variables)

    def _find_base(self) -> str:
        """Return the name of an image with Python that the engine has. A registry is the last resort."""
        requested = os.environ.get(BASE_VARIABLE)
        base = requested or DEFAULT_BASE
        if find_image(self._client, base):
            return base
        if not requested:
            for summary in self._client.api.images():
                for name in summary.get("RepoTags") or ():
                    if _repository(name) in _BASE_REPOSITORIES and self._is_usable_base(name):
                        return str(name)
        _report(f"pulling the base image {base}")
        try:
            self._docker(["pull", base], {})
        except LabError as error:
            raise LabError(
                f"its base {base} cannot be pulled: {error}. Load it with `docker load`, or set {BASE_VARIABLE} to "
                "another image with Python 3.15 or newer"
            ) from error
        return base

    def _is_usable_base(self, image: str) -> bool:
        probe = self._client.containers.create(
            image, entrypoint=["python3", "-c", _BASE_PROBE], network_mode="none", cap_drop=["ALL"]
        )
        try:
            probe.start()
            return bool(probe.wait(timeout=60)["StatusCode"] == 0)
        except OSError:  # it has no python3
            return False
        finally:
            probe.remove(force=True, v=True)

    def _docker(self, arguments: Sequence[str], variables: Mapping[str, str]) -> None:
        """Run the `docker` command on the client's engine. Raises LabError with the cause and the path of its log."""
        endpoint = self._client.endpoint
        target = f"--context={endpoint.context}" if endpoint.context else f"--host={endpoint.host}"
        with tempfile.NamedTemporaryFile(prefix="laila-image-", suffix=".log", delete=False) as output:
            log = Path(output.name)
            process = subprocess.Popen(
                ["docker", target, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env={**os.environ, **variables},
            )
        try:
            failure = _follow(process, log)
        finally:
            process.kill()
            process.wait()
        if failure:
            raise LabError(f"{failure} (see {log})")
        log.unlink()


def _follow(process: subprocess.Popen[bytes], log: Path) -> str:
    """Report the progress of a pull or a build until it ends. Returns why it failed; empty if it succeeded."""
    started = time.monotonic()
    while time.monotonic() - started < TIMEOUT:
        with suppress(subprocess.TimeoutExpired):
            process.wait(_PROGRESS_INTERVAL)
        text = log.read_text(encoding="utf-8", errors="replace").strip()
        if process.returncode == 0:
            return ""
        if process.returncode is not None:
            # BuildKit's own last line only repeats the command that failed.
            messages = _STEP_OUTPUT.findall(text) if "did not complete successfully" in text else []
            last_lines = messages[-1:] or text.splitlines()[-3:]
            return " ".join(" ".join(last_lines).split())[-300:] or f"exit code {process.returncode}"
        activities = _STEP.findall(text) or text.splitlines() or ["waiting for the engine"]
        _report(f"{time.monotonic() - started:5.0f} s  {' '.join(activities[-1].split())[:80]}")
    return f"docker did not finish within {TIMEOUT:g} s"


@contextmanager
def _build_lock(image: str) -> Iterator[None]:
    """Wait for this user's other builds of an image. This only saves work: concurrent builds give the same image."""
    with (run_registry.home() / f"{_repository(image)}.lock").open("w") as file:
        if not try_flock(file.fileno(), fcntl.LOCK_EX):
            _report(f"waiting for another run to build {image}")
            wait_until(lambda: try_flock(file.fileno(), fcntl.LOCK_EX), TIMEOUT, interval=0.1)
        yield


def _repository(image: str) -> str:
    """Return `python` for `registry.example/library/python:3.15`."""
    return image.rpartition("/")[2].partition(":")[0]


def _report(message: str) -> None:
    """Show progress on stderr. The pytest plugin installs a handler instead, which bypasses pytest's capturing."""
    if _log.handlers:
        _log.info("laila: %s", message)
    else:
        terminal.write(f"laila: {message}", sys.stderr)
