"""`laila init`: write a project with a cluster, an example service, its test and a CI job.

`project` decides what the files contain, and `folder` writes them. The nodes come from the shipped compose file or
chart, and everything else from `templates/`.
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

from laila.cli.command import command, option
from laila.cli.init import folder, ignore_files, installation, project
from laila.cli.output import print_result
from laila.errors import BadConfig
from laila.system.display.formatting import plain
from laila.system.files.durable_files import reported

_DESCRIPTION = """\
Start a project: three nodes with their secret and credentials, an example service, a test of that
service under faults, and a CI job. Nothing is asked, and no file is overwritten. Each ignore
file of Docker or Podman that lacks it gets a line that keeps the secret out of your images.

If the folder has a compose file, laila is added beside it, in compose.laila.yaml. In a project that
this command has written, such as a new clone, it only creates the missing secret and credentials.

The CI job installs laila as it was installed here: from the same commit of a Git repository, or
else from a copy of its wheel."""


@command(
    _DESCRIPTION,
    "examples:\n  laila init && pytest\n  laila init --no-example\n  laila init --kubernetes shop",
    option("[DIRECTORY]=.", "the project's folder, which is created if necessary (default: the current one)"),
    option("--kubernetes", "use the Helm chart and manifests instead of Docker Compose"),
    option("--no-example", "add only the cluster and its check, without the example service and its test"),
    json='print {"directory": "…", "created": ["…"], "changed": ["…"], "notes": ["…"], "next": ["…"]}',
)
def init(arguments: argparse.Namespace) -> None:
    directory = Path(arguments.directory)
    with reported(f"write a project in {directory}"):
        existing = project.platform_of(directory)
        requested = project.KUBERNETES if arguments.kubernetes else project.COMPOSE
        if arguments.kubernetes and existing is project.COMPOSE:
            raise BadConfig(f"{directory} already has a project for Compose; choose another folder")
        platform = existing or requested
        files = {} if existing else project.files(directory, platform, example=not arguments.no_example)
        created = folder.write_files(directory, files)
        changed = [
            os.path.relpath(file, directory.resolve()) for file in ignore_files.exclude_secrets(directory)
        ]
        created += folder.write_secrets(directory)
    notes = list(_notes(directory, created))
    commands = list(_next_commands(directory, platform))
    result = {
        "directory": str(directory.absolute()),
        "created": created,
        "changed": changed,
        "notes": notes,
        "next": commands,
    }
    print_result(arguments, result, "\n".join(map(plain, _lines(created, changed, notes, commands))))


def _notes(directory: Path, created: list[str]) -> Iterator[str]:
    if project.ADDED_COMPOSE_FILE in created:
        yield "A test with the marker lab('lab.toml') has your services as nodes, beside laila's."
        yield f"The comment in {project.ADDED_COMPOSE_FILE} says how to connect them to the cluster."
        yield (
            f"A service that mounts this folder (.:/app) can read {project.SECRET}, and fails the check; "
            f"hide it with `tmpfs: [/app/{project.CLUSTER}]`."
        )
    repository = installation.repository()
    if project.WORKFLOW in created and repository is not None and not repository.is_public:
        yield f"The CI job installs laila from {repository.url}; give it access there. No login was written."
    if _needs_wheel(directory):
        yield f"The CI job installs laila from {project.WHEEL}; copy the wheel there."


def _needs_wheel(directory: Path) -> bool:
    workflow = directory / project.WORKFLOW
    if not workflow.is_file() or any((directory / project.CLUSTER).glob("*.whl")):
        return False
    return project.WHEEL.encode() in workflow.read_bytes()


def _next_commands(directory: Path, platform: project.Platform) -> Iterator[str]:
    if not directory.samefile("."):
        prefix = "./" if str(directory).startswith(("-", "+")) else ""  # `cd` would take it for an option
        yield f"cd {shlex.quote(f'{prefix}{directory}')}"
    if not all(map(find_spec, platform.modules)):
        yield f"pip install 'laila-kit[{platform.extras}]' pytest"
    yield from platform.load_images
    if (directory / project.EXAMPLE_TEST).exists():
        yield f"pytest {project.EXAMPLE_TEST}"
    else:
        yield "laila lab check lab.toml"


def _lines(created: list[str], changed: list[str], notes: list[str], commands: list[str]) -> Iterator[str]:
    chart = f"{project.CHART_COPY}/"
    for name in sorted({chart if name.startswith(chart) else name for name in created}):
        yield f"created {name}"
    for name in changed:
        yield f"added a line to {name}, which now hides the secret and the credentials"
    if not (created or changed):
        yield "The project exists, and has its secret and credentials. Nothing was changed."
    yield from notes
    yield ""
    yield "Next, run:"
    for line in commands:
        yield f"  {line}"
