"""The files of a new project, by their paths in it. This module only reads."""

from __future__ import annotations

import json
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from laila.cli.init import installation
from laila.errors import BadConfig
from laila.lab.topology.image_recipe import TAG
from laila.system.files import shipped
from laila.system.files.text_files import decode
from laila.trust.authorities import Holder
from laila.trust.grants import NamedCredential
from laila.trust.keyring import Role

CLUSTER = "laila-cluster"
"""The folder of the nodes, their secret and the credentials."""
CHART_COPY = f"{CLUSTER}/chart"
WHEEL = f"{CLUSTER}/{installation.WHEEL_NAME}"
WORKFLOW = ".github/workflows/laila.yml"
EXAMPLE_TEST = "test_tickets.py"
SECRET = f"{CLUSTER}/secret.txt"
EXAMPLE = "tickets"
"""The name of the example's application and of its credential."""
NODES_FILE = f"{CLUSTER}/compose.yaml"
ADDED_COMPOSE_FILE = "compose.laila.yaml"
"""The compose file that adds laila to the user's."""
EXAMPLE_COMPOSE_FILE = "compose.tickets.yaml"
"""The nodes and the example service, in a folder that has a compose file of the user's."""
SECRET_FILES = f"**/{CLUSTER}/*.txt"
"""The line of .dockerignore that keeps the secret and the credentials out of images, whatever their context."""
GIT_PATTERNS = ("*secret*.txt", "*-credential.txt")
IGNORE_FILE = f"{CLUSTER}/.gitignore"
"""The last of a project's files to be written, so a folder that has it is complete but for the secrets."""

_TEMPLATES = Path(__file__).with_name("templates")
_IMAGE = f"laila-node:{TAG}"
_DOCKERFILE = "tickets.Dockerfile"
_WITH_EXAMPLE = "@+@"
_WITHOUT_EXAMPLE = "@-@"
_NAMED_FILE = re.compile(r"[\w./-]+\.ya?ml\b")
_NODES_HEADER = """\
# laila's three nodes, each with a replica of the pool `cluster` on a volume of its own.
#
# The tests build their image, and so does `laila lab image node`. Set LAILA_IMAGE to use another one.
# To keep the secret and the credentials outside the project, move them, and set LAILA_HOST_SECRETS_DIR.
# The containers read the secret and the credentials as another user, so the mode of this folder protects those.
# The network `peers` is internal: the nodes publish no port on the host, and can reach only the containers on it.
"""


@dataclass(frozen=True, slots=True)
class Platform:
    """What runs the containers of a project."""

    name: str
    extras: str
    """The extras of laila-kit that the test needs."""
    modules: tuple[str, ...]
    """The modules by which an installation of those extras and pytest is recognized."""
    load_images: tuple[str, ...] = ()
    """The commands that must run before the first test."""


COMPOSE = Platform(
    "compose",
    extras="lab",
    modules=("pytest", "docker", "h11"),
)
KUBERNETES = Platform(
    "kubernetes",
    extras="lab,kubernetes",
    modules=(*COMPOSE.modules, "kubernetes"),
    load_images=(
        "laila lab image node && laila lab image faults",
        f"kind load docker-image {_IMAGE} laila-faults:{TAG}",
    ),
)


def platform_of(directory: Path) -> Platform | None:
    """Return the platform of the project that `laila init` has written in a folder, or None if there is none."""
    if not (directory / IGNORE_FILE).exists():
        return None
    return KUBERNETES if (directory / CHART_COPY).exists() else COMPOSE


def credentials(directory: Path) -> dict[str, Holder]:
    """Return the files of the credentials that `laila init` has given a project, and whom each is for."""
    holders: dict[str, Holder] = {"read": Role.READ, "write": Role.WRITE}
    nodes = directory / NODES_FILE
    text = decode(nodes.read_bytes(), "replace") if nodes.is_file() else ""
    for name in ("app", EXAMPLE):
        if f"/{name}-credential.txt" in text:
            holders[name] = NamedCredential.for_application(name)
    return {f"{CLUSTER}/{name}-credential.txt": holder for name, holder in holders.items()}


def files(directory: Path, platform: Platform, *, example: bool = True) -> dict[str, bytes]:
    """Return the files for a folder, except for the secrets, in the order in which to write them. Raises BadConfig."""
    if not shipped.CHART.is_dir():
        raise BadConfig(
            "a node's image has no compose files and no chart; run `laila init` from laila's wheel"
        )
    values = {
        "IMAGE": _IMAGE,
        "TAG": TAG,
        "EXAMPLE": "yes" if example else "",
        "NAME": "tickets" if example else "cluster",
        **_installation(platform),
        "TOPOLOGY": "lab.toml",
        "TOPOLOGY_COMMENT": "every service in it is one of the nodes",
        "ADDED_ROW": "",
    }
    texts = _compose_files(directory, values) if platform is COMPOSE else _kubernetes_files(values)
    if example:
        texts["tickets.py"] = _render("tickets.py", values)
    if (directory / "README.md").exists() and not has_content(
        directory / "README.md", texts["README.md"].encode()
    ):
        texts["README.laila.md"] = texts.pop("README.md")
    if not (directory / ".gitignore").exists():
        texts[".gitignore"] = "__pycache__/\n.venv/\nlab-runs/\n"
    if not (directory / ".dockerignore").exists():
        texts[".dockerignore"] = f"{SECRET_FILES}\nlab-runs\n"
    contents = {name: text.encode() for name, text in texts.items()}
    if wheel := installation.wheel():
        contents[WHEEL] = wheel.read_bytes()
    # The CI job needs the wheel, which many projects ignore.
    contents[IGNORE_FILE] = "".join(f"{line}\n" for line in ("!*.whl", *GIT_PATTERNS)).encode()
    return contents


def _installation(platform: Platform) -> dict[str, str]:
    """Return the values that say how the CI job installs laila."""
    repository = installation.repository()
    if repository is None:
        return {
            "REQUIREMENT": f"./{WHEEL}[{platform.extras}]",
            "SOURCE": WHEEL,
            "SOURCE_COMMENT": "laila is not on PyPI, so its wheel is part of this repository.",
        }
    return {
        "REQUIREMENT": f"laila-kit[{platform.extras}] @ {repository.url}",
        "SOURCE": repository.url,
        "SOURCE_COMMENT": "The commit of laila that wrote this file.",
    }


def _compose_files(directory: Path, common: Mapping[str, str]) -> dict[str, str]:
    # Compose names a project after the ASCII letters and digits in its folder's name, and fails if there are none.
    has_name = re.search("[A-Za-z0-9]", directory.resolve().name)
    values = {
        **common,
        **_service_names("tickets"),
        "PROJECT_NAME": "" if has_name else f"name: {common['NAME']}",
        "NODES": "node1.node2.node3",
        "HEADER": "# Your services, beside laila's nodes.",
        "COMPOSE": "docker compose",
        "COMPOSE_FILES": '["."]',
        "SERVICE_FILES": f"`compose.yaml`, `{_DOCKERFILE}`",
        "SETUP_STEPS": "",
        "HOW_TO_CONNECT": _render("compose/connect.yaml", {}).strip(),
        "CONNECTING_FILE": "compose.yaml",
    }
    ours = _render("compose/compose.yaml" if values["EXAMPLE"] else "compose/nodes_only.yaml", values)
    if own := _users_compose_files(directory, ours):
        return _files_beside(directory, own, values)
    texts = {"compose.yaml": ours}
    if values["EXAMPLE"]:
        texts[_DOCKERFILE] = _render(f"compose/{_DOCKERFILE}", values)
    return {**texts, NODES_FILE: _nodes_compose_file(values), **_described(COMPOSE, values)}


def _files_beside(directory: Path, own: Sequence[str], common: Mapping[str, str]) -> dict[str, str]:
    """Return the files for a folder that has compose files of the user's.

    The example's test starts none of their services, which may be slow to build, or need a login or a real server.
    """
    users_text = _text_with_includes([directory / name for name in own])

    def is_taken(pattern: str) -> bool:
        """Whether the user's files may define such a name. Compose would merge two definitions, or refuse them."""
        return bool(re.search(rf"(?<![\w.-])(?:{pattern})[\"']?:(?!\w)", users_text))

    if unprintable := [name for name in own if not name.isprintable()]:
        raise BadConfig(f"the name of the compose file {unprintable[0]!r} has a control character; rename it")
    all_files = [*own, ADDED_COMPOSE_FILE]
    values = {
        **common,
        **_service_names("laila-tickets" if is_taken("tickets(-2)?") else "tickets"),
        "HEADER": "# An example service, beside laila's nodes.",
        "COMPOSE": "docker compose" + "".join(f" -f {shlex.quote(name)}" for name in all_files),
        "COMPOSE_FILES": json.dumps([".", ADDED_COMPOSE_FILE]),
        # Compose resolves the paths in all files, and so in ours, from the folder of the first.
        "EXAMPLE_FILE": _in_compose(directory / EXAMPLE_COMPOSE_FILE, directory / own[0]),
        "NODES_FILE": _in_compose(directory / CLUSTER / "compose.yaml", directory / own[0]),
        "SERVICE_FILES": f"`{EXAMPLE_COMPOSE_FILE}`, `{_DOCKERFILE}`",
        "ADDED_ROW": f"| `{ADDED_COMPOSE_FILE}` | adds laila to your compose files, and connects your services |",
        "CONNECTING_FILE": ADDED_COMPOSE_FILE,
        "TOPOLOGY": EXAMPLE_COMPOSE_FILE,
        "TOPOLOGY_COMMENT": 'with "lab.toml", your own services are nodes too',
    }
    texts = {ADDED_COMPOSE_FILE: _render("compose/added.yaml", values)}
    if values["EXAMPLE"]:
        texts[EXAMPLE_COMPOSE_FILE] = _render("compose/compose.yaml", values)
        # The user's .dockerignore may allow only their own files.
        texts[f"{_DOCKERFILE}.dockerignore"] = f"*\n!tickets.py\n{SECRET_FILES}\n"
        texts[_DOCKERFILE] = _render(f"compose/{_DOCKERFILE}", values)
    texts[NODES_FILE] = _nodes_compose_file(values)
    texts |= _described(COMPOSE, values)
    for pattern in filter(is_taken, ("node[123]", "peers")):
        texts = {name: re.sub(rf"\b{pattern}\b", r"laila-\g<0>", text) for name, text in texts.items()}
    return texts


def _in_compose(file: Path, first_compose_file: Path) -> str:
    """Return how a compose file names another, as a string of YAML in which Compose finds no variable."""
    path = os.path.relpath(file, first_compose_file.parent)
    return path if re.fullmatch(r"[\w./-]+", path) else json.dumps(path.replace("$", "$$"))


def _service_names(service: str) -> dict[str, str]:
    return {"SERVICE": service, "FIRST_COPY": service, "SECOND_COPY": f"{service}-2"}


def _users_compose_files(directory: Path, ours: str) -> list[str]:
    """Return the files that `docker compose` reads in a folder, unless an interrupted `laila init` left them."""
    from laila.lab.drivers.compose.discovery import default_files  # Kubernetes does not need it

    paths = [path for path in default_files(directory) if path.name != ADDED_COMPOSE_FILE]
    if missing := [path for path in paths if not path.is_file()]:
        raise BadConfig(
            f"COMPOSE_FILE in {directory / '.env'} names {missing[0]}, which does not exist; correct it"
        )
    if not paths or has_content(paths[0], ours.encode()):
        return []
    return [os.path.relpath(path, directory) for path in paths]


def _text_with_includes(files: Sequence[Path]) -> str:
    """Return the text of compose files, and that of the YAML files that they name, as in `include`."""
    texts: dict[Path, str] = {}
    waiting = [file.resolve() for file in files]
    while waiting:
        file = waiting.pop()
        if file not in texts and file.is_file():
            texts[file] = decode(file.read_bytes(), "replace")
            waiting += ((file.parent / name).resolve() for name in _NAMED_FILE.findall(texts[file]))
    return "\n".join(texts.values())


def _nodes_compose_file(values: Mapping[str, str]) -> str:
    """Return the shipped compose file, without what works only in a checkout or could clash with the user's names."""
    text = (shipped.COMPOSE / "replicated.yaml").read_text(encoding="utf-8")
    text = _NODES_HEADER + "\n" + text[text.index("x-node:") :]
    for key in ("build", "app"):
        text = re.sub(rf"^  {key}:.*\n(    .*\n)+", "", text, flags=re.MULTILINE)
    text = text.replace("networks: [peers]", "networks: {peers: {aliases: [laila]}} # one name for all nodes")
    text = re.sub(r"^  default:.*\n", "", text, flags=re.MULTILINE)  # the user's files may define it
    if values["EXAMPLE"]:
        text += f"  laila_{EXAMPLE}_credential:\n    file: ${{LAILA_HOST_SECRETS_DIR:-.}}/{EXAMPLE}-credential.txt\n"
    return text.replace("laila-node:dev", _IMAGE)


def _kubernetes_files(common: Mapping[str, str]) -> dict[str, str]:
    steps = ("kind create cluster", *KUBERNETES.load_images)
    values = {
        **common,
        "NODES": "laila-0.laila-1.laila-2",
        "FIRST_COPY": "tickets-0",
        "SECOND_COPY": "tickets-1",
        "SERVICE_FILES": "`tickets.yaml`, `kustomization.yaml`",
        "LOAD_IMAGES": "\n".join(KUBERNETES.load_images),
        "SETUP_STEPS": "\n".join(f"      - run: {step}" for step in steps),
    }
    manifests = ("tickets.yaml", "kustomization.yaml") if values["EXAMPLE"] else ()
    texts = {name: _render(f"kubernetes/{name}", values) for name in manifests}
    texts[f"{CLUSTER}/values.yaml"] = _render("kubernetes/values.yaml", values)
    for file in sorted(shipped.CHART.rglob("[!.]*")):
        path = file.relative_to(shipped.CHART)
        is_for_our_tests = path.parts[0] == "ci" or path.name == "kustomization.yaml"
        if file.is_file() and not is_for_our_tests:
            texts[f"{CHART_COPY}/{path}"] = file.read_text(encoding="utf-8")
    return texts | _described(KUBERNETES, values)


def _described(platform: Platform, values: Mapping[str, str]) -> dict[str, str]:
    """Return the files that say how a platform's files are run: the topology, the test, the CI job and the README."""
    sections = {
        "PREPARE": _render(f"{platform.name}/prepare.md", values).strip(),
        "DEPLOY": _render(f"{platform.name}/deploy.md", values).strip(),
    }
    texts = {"lab.toml": _render(f"{platform.name}/lab.toml", values)}
    if values["EXAMPLE"]:
        texts[EXAMPLE_TEST] = _render(EXAMPLE_TEST, values)
    texts[WORKFLOW] = _render("workflow.yml", values)
    texts["README.md"] = _render("README.md", {**values, **sections})
    return texts


def _render(template: str, values: Mapping[str, str]) -> str:
    """Replace each @NAME@ in a template by its value. A line that has nothing else is dropped if that is empty.

    A line that begins with @+@ is only for a project with the example, and one with @-@ only for a project without.
    """
    lines = []
    for line in (_TEMPLATES / template).read_text(encoding="utf-8").splitlines():
        text = line
        if line.startswith((_WITH_EXAMPLE, _WITHOUT_EXAMPLE)):
            mark = _WITH_EXAMPLE if values["EXAMPLE"] else _WITHOUT_EXAMPLE
            if not line.startswith(mark):
                continue
            text = line.removeprefix(mark)
        rendered = re.sub(r"@([A-Z_]+)@", lambda match: values[match[1]], text)
        if rendered or not text:
            lines.append(f"{rendered}\n")
    return "".join(lines)


def has_content(file: Path, content: bytes) -> bool:
    """Return whether a file has this content, however an editor or Git has saved it."""
    return file.is_file() and decode(file.read_bytes(), "surrogateescape") == decode(
        content, "surrogateescape"
    )
