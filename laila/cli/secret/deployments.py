"""How a rotation reaches the nodes and the copies of their secret: locally, or through docker, ssh or kubectl.

The user's own tools are called, so that their logins and settings apply. Secrets pass only through pipes.

Outside Kubernetes, a rotation puts both secrets in one file. Two files cannot be swapped atomically. A local file is
written in place, because compose mounts its inode. The two keys of a Secret do change together.

The rotation asks nodes through exec, not through a link. Access rules may refuse its link. The status port tells only
which inode and modification time were loaded, since a hash would let anyone test guesses.
"""

from __future__ import annotations

import base64
import contextlib
import json
import shlex
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any

from laila.cli.output import address_of
from laila.cli.secret.bind_sources import bind_sources, project_directory
from laila.cli.secret.report import SecretReport, node_report
from laila.errors import BadConfig, DeadlineExceeded, ProtocolError, Unreachable
from laila.system import ssh
from laila.system.files.durable_files import fsync, reported
from laila.system.files.text_files import decode
from laila.system.line_channel import run_to_end
from laila.trust.secret import CREDENTIAL_PREFIXES, MAX_FILE_BYTES, read_secrets

COMMAND_TIMEOUT = 60.0
_CREDENTIALS = ("read-credential", "write-credential")
_CREDENTIAL_LABEL = "laila.credential-of"
_STATUS = ("laila", "secret", "status", "--json")


def run_tool(*argv: str, stdin: str = "", hide: Sequence[str] = ()) -> str:
    """Run a program and return its output. Raises Unreachable with its error text, without the strings in `hide`."""
    try:
        done = subprocess.run(
            argv, input=stdin, capture_output=True, errors="replace", timeout=COMMAND_TIMEOUT, check=False
        )
    except OSError as error:
        raise BadConfig(f"cannot run {argv[0]}: {error.strerror}; install it, or add it to PATH") from None
    except subprocess.TimeoutExpired:
        raise Unreachable(f"{argv[0]} did not finish in {COMMAND_TIMEOUT:g} s") from None
    if done.returncode == 0:
        return done.stdout
    raise _failure(done.stderr.strip() or f"{argv[0]} exited with {done.returncode}", hide)


def run_on_host(host: str, script: str, *, stdin: str = "", hide: Sequence[str] = ()) -> str:
    """Run a script over SSH and return its output. Raises Unreachable with its error text, without those in `hide`."""
    program = ssh.start(host, script)
    with contextlib.suppress(OSError):  # it has already exited; its stderr says why
        program.send(stdin.encode())
    try:
        done = run_to_end(program, COMMAND_TIMEOUT, f"a command on {host}")
    except DeadlineExceeded as error:
        raise Unreachable(str(error)) from None
    if done.code == 0:
        return done.stdout.decode(errors="replace")
    raise _failure(done.stderr.decode(errors="replace").strip() or f"ssh exited with {done.code}", hide)


def _failure(text: str, hide: Sequence[str]) -> Unreachable:
    with contextlib.suppress(ValueError, LookupError, TypeError):
        text = json.loads(text.splitlines()[0])["error"]["message"]  # an error of laila itself
    for secret in filter(None, hide):
        text = text.replace(secret, "[secret]")
    return Unreachable(text)


def _remote_report(run: Callable[..., str], *arguments: str) -> SecretReport:
    try:
        report: SecretReport = json.loads(run(*arguments).splitlines()[-1])  # a wrapper may print too
    except ValueError, IndexError:
        raise ProtocolError("`laila secret status` printed no report there") from None
    return report


def _lines(secrets: Sequence[str]) -> str:
    return "".join(f"{secret}\n" for secret in secrets)


class SecretCopy(ABC):
    """One place where the cluster's secrets, or the credentials of one role, are stored. Its `str` names it."""

    @abstractmethod
    def read(self) -> Sequence[str]:
        """Return the secrets, the one in use first."""

    @abstractmethod
    def write(self, secrets: Sequence[str]) -> None:
        """Replace what `read` last returned."""


@dataclass(frozen=True)
class LocalSecretFile(SecretCopy):
    path: Path

    def __str__(self) -> str:
        return str(self.path)

    def read(self) -> Sequence[str]:
        return read_secrets(self.path)

    def write(self, secrets: Sequence[str]) -> None:
        # In place, because a container that mounts this one file would keep the old inode after a rename. The file
        # is never empty: the rounds append a line, swap the two, and cut off the second.
        with reported(f"write {self.path}"), self.path.open("r+b") as file:
            file.write(_lines(secrets).encode())
            file.truncate()
            fsync(file.fileno())


@dataclass(frozen=True)
class RemoteSecretFile(SecretCopy):
    host: str
    path: str

    def __str__(self) -> str:
        return f"{self.host}:{self.path}"

    def read(self) -> Sequence[str]:
        return run_on_host(self.host, f"cat -- {shlex.quote(self.path)}").split()

    def write(self, secrets: Sequence[str]) -> None:
        text = _lines(secrets)
        # `cp -p` keeps the owner and the mode. The size shows whether the connection broke on the way.
        script = (
            f'set -e; file=$(readlink -f -- {shlex.quote(self.path)}); new=$(mktemp "$file.XXXXXX"); '
            """trap 'rm -f "$new"' EXIT; cp -p "$file" "$new"; cat >"$new"; """
            f'[ $(wc -c <"$new") -eq {len(text.encode())} ]; sync "$new"; mv "$new" "$file"; sync "${{file%/*}}/"'
        )
        run_on_host(self.host, script, stdin=text, hide=secrets)


class DeployedNodes(ABC):
    """The nodes of one cluster."""

    advice = ""
    """What to check when a node does not load a changed secret."""

    @abstractmethod
    def nodes(self) -> Sequence[str]:
        """Return the nodes that should be running now."""

    @abstractmethod
    def report(self, node: str) -> SecretReport:
        """Return a node's report. Raises LailaError."""

    @abstractmethod
    def copy_of(self, node: str, files: Sequence[str]) -> SecretCopy:
        """Return what must be written to change these files of a node. Raises BadConfig."""

    def credentials(self) -> Sequence[SecretCopy]:
        """Return the credentials that this kind of deployment hands to applications."""
        return ()

    def hasten(self) -> None:  # noqa: B027  # most files need no help
        """Make a written secret reach the nodes sooner."""


def _reloadable(node: str, file: str) -> str:
    if file.startswith("/run/credentials/"):
        raise BadConfig(
            f"{node} reads {file}, a copy that systemd makes when the service starts (LoadCredential); "
            "set secret_file to the original, let the node's user read it, and restart the node once"
        )
    return file


@dataclass
class LocalDeployment(DeployedNodes):
    addresses: Sequence[str]

    def nodes(self) -> Sequence[str]:
        return self.addresses

    def report(self, node: str) -> SecretReport:
        return node_report(address_of("local", node, (), "127.0.0.1:7480"), COMMAND_TIMEOUT)

    def copy_of(self, node: str, files: Sequence[str]) -> SecretCopy:
        return LocalSecretFile(Path(_reloadable(node, files[0])).resolve())


@dataclass
class SshDeployment(DeployedNodes):
    hosts: Sequence[str]
    laila: str | None
    """The shell command that runs laila on the hosts."""

    def nodes(self) -> Sequence[str]:
        return self.hosts

    def report(self, node: str) -> SecretReport:
        laila = self.laila or 'PATH="$PATH:/opt/laila/bin" laila'
        return _remote_report(run_on_host, node, " ".join([laila, *_STATUS[1:]]))

    def copy_of(self, node: str, files: Sequence[str]) -> SecretCopy:
        return RemoteSecretFile(node, _reloadable(node, files[0]))


class ComposeDeployment(DeployedNodes):
    """The containers that run `laila node` in the project that `docker compose` selects."""

    advice = "A container that mounts a file which was replaced (mv, an editor) sees it only after a restart"

    def __init__(self) -> None:
        ids = run_tool("docker", "compose", "ps", "--all", "--quiet").split()
        nodes = [
            container
            for container in (json.loads(run_tool("docker", "inspect", *ids)) if ids else ())
            if "laila node" in " ".join([container["Path"], *container["Args"]])
        ]
        self._mounts = {node["Name"].lstrip("/"): bind_sources(node) for node in nodes}
        self._directories = set(map(project_directory, nodes))
        if not self._mounts:
            raise BadConfig(
                "no container of this compose project runs `laila node`; "
                "start it, or select it with COMPOSE_FILE and COMPOSE_PROJECT_NAME"
            )

    def nodes(self) -> Sequence[str]:
        return sorted(self._mounts)

    def report(self, node: str) -> SecretReport:
        return _remote_report(run_tool, "docker", "exec", node, *_STATUS)

    def copy_of(self, node: str, files: Sequence[str]) -> SecretCopy:
        file = PurePosixPath(files[0])
        mounts = self._mounts[node]
        point = next((path for path in (file, *file.parents) if path in mounts), None)
        if point is None:
            raise BadConfig(
                f"{file} in {node} is not mounted from this machine; define the secret with `file:`"
            )
        if not mounts[point].exists():
            raise BadConfig(
                f"{file} in {node} is mounted from {mounts[point]}, which this user cannot find on this machine; "
                "run the rotation where the project's files are, as their owner"
            )
        return LocalSecretFile((mounts[point] / file.relative_to(point)).resolve())

    def credentials(self) -> Sequence[SecretCopy]:
        # `laila init` keeps them with the secret, in a folder of the project.
        parents = {source.parent for mounts in self._mounts.values() for source in mounts.values()}
        folders = {folder.resolve() for folder in parents if folder.parent.resolve() in self._directories}
        directories = sorted(self._directories | folders)
        files = (file for directory in directories for file in sorted(directory.glob("*-credential.txt")))
        return [LocalSecretFile(file.resolve()) for file in files if file.is_file() and _is_credential(file)]


def _is_credential(file: Path) -> bool:
    """Whether a file is one of laila's. Another program's may have such a name too."""
    if file.stem in _CREDENTIALS:
        return True
    with reported(f"read {file}"), file.open("rb") as content:
        return decode(content.read(MAX_FILE_BYTES), "replace").lstrip().startswith(CREDENTIAL_PREFIXES)


@dataclass(frozen=True)
class KubectlCommand:
    options: tuple[str, ...]

    def argv(self, *arguments: str) -> tuple[str, ...]:
        return "kubectl", *self.options, *arguments

    def get(self, *what: str) -> Any:
        return json.loads(run_tool(*self.argv("get", *what, "--output=json")))

    def touch(self, annotation: str, *objects: str) -> None:
        """Change an annotation, so that a controller looks at the objects now. Without the right it does so later."""
        with contextlib.suppress(Unreachable):
            run_tool(*self.argv("annotate", "--overwrite", *objects, f"{annotation}={time.time_ns()}"))


class KubernetesSecret(SecretCopy):
    """A Secret with the keys `secret` and `also-accept`. `store_command` writes to the store that it is copied from."""

    KEYS = ("secret", "also-accept")

    def __init__(self, kubectl: KubectlCommand, name: str, store_command: str | None) -> None:
        self._kubectl = kubectl
        self._name = name
        self._store_command = store_command
        self._version = ""
        self._owners: list[str] = []

    def __str__(self) -> str:
        return f"the Secret {self._name}"

    def read(self) -> Sequence[str]:
        secret = self._kubectl.get("secret", self._name)
        self._version = secret["metadata"]["resourceVersion"]
        owners = secret["metadata"].get("ownerReferences", ())
        self._owners = [f"{owner['kind']}/{owner['name']}" for owner in owners]
        if secret.get("immutable"):
            raise BadConfig(f"{self} is immutable; create it again with the same content, but mutable")
        if self._owners and not self._store_command:
            raise BadConfig(
                f"{self} belongs to {self._owners[0]}, which would undo a change; "
                + (
                    "let nothing else manage the Secret of a credential"
                    if self._name.endswith("-credential")
                    else "pass --store-command with a command that writes to your secret store"
                )
            )
        values = (base64.b64decode(secret.get("data", {}).get(key) or "") for key in self.KEYS)
        return b"\n".join(values).decode(errors="replace").split()

    def write(self, secrets: Sequence[str]) -> None:
        values = dict(zip(self.KEYS, (secrets[0], "\n".join(secrets[1:])), strict=True))
        data = {key: base64.b64encode(value.encode()).decode() for key, value in values.items()}
        hide = [*secrets, *data.values()]
        if self._store_command:
            run_tool("sh", "-c", self._store_command, stdin=json.dumps(values), hide=hide)
            if self._owners:
                self._kubectl.touch("force-sync", *self._owners)
            return
        patch = {"metadata": {"resourceVersion": self._version}, "data": data}
        argv = self._kubectl.argv("patch", "secret", self._name, "--type=merge", "--patch-file=/dev/stdin")
        run_tool(*argv, stdin=json.dumps(patch), hide=hide)


class KubernetesDeployment(DeployedNodes):
    """The pods of a StatefulSet."""

    advice = "A kubelet may need 90 s to refresh a mounted Secret, and a secret store longer"

    def __init__(self, kubectl: KubectlCommand, name: str, store_command: str | None) -> None:
        self._kubectl = kubectl
        self._name = name
        self._store_command = store_command
        self._secrets: dict[str, KubernetesSecret] = {}

    def nodes(self) -> Sequence[str]:
        stateful_set = self._kubectl.get("statefulset", self._name)
        first = stateful_set["spec"].get("ordinals", {}).get("start", 0)
        count = max(stateful_set["spec"]["replicas"], stateful_set["status"].get("replicas", 0))
        if not count:
            raise BadConfig(f"the StatefulSet {self._name} has no pods; scale it up first")
        return [f"{self._name}-{first + number}" for number in range(count)]

    def report(self, node: str) -> SecretReport:
        return _remote_report(run_tool, *self._kubectl.argv("exec", "--quiet", node, "--", *_STATUS))

    def copy_of(self, node: str, files: Sequence[str]) -> SecretCopy:
        spec = self._kubectl.get("pod", node)["spec"]
        secrets = _secret_volumes(spec)
        for mount in (
            mount for container in spec["containers"] for mount in container.get("volumeMounts", ())
        ):
            mounted = [str(PurePosixPath(mount["mountPath"], key)) for key in KubernetesSecret.KEYS]
            if (name := secrets.get(mount["name"])) and list(files[:2]) == mounted:
                return self._secrets.setdefault(
                    name, KubernetesSecret(self._kubectl, name, self._store_command)
                )
        raise BadConfig(
            f"{node} must mount a Secret as a directory, without subPath, and name its keys `secret` and "
            "`also-accept` in LAILA_SECRET_FILE and LAILA_ALSO_ACCEPT"
        )

    def credentials(self) -> Sequence[SecretCopy]:
        names = [f"{self._name}-{name}" for name in _CREDENTIALS]
        existing: set[str] = set()
        for selection in ([*names, "--ignore-not-found"], [f"--selector={_CREDENTIAL_LABEL}={self._name}"]):
            listing = run_tool(*self._kubectl.argv("get", "secret", *selection, "--output=name"))
            existing.update(line.removeprefix("secret/") for line in listing.split())
        return [
            self._secrets.setdefault(name, KubernetesSecret(self._kubectl, name, None))
            for name in sorted(existing)
        ]

    def hasten(self) -> None:
        """Touch the pods, including those of programs: a kubelet refreshes the volumes of a pod that has changed."""
        pods = [
            f"pod/{pod['metadata']['name']}"
            for pod in self._kubectl.get("pods", "--field-selector=status.phase=Running")["items"]
            if self._secrets.keys() & _secret_volumes(pod["spec"]).values()
        ]
        self._kubectl.touch("laila.secret-refresh", *pods)


def _secret_volumes(spec: Mapping[str, Any]) -> dict[str, str]:
    return {
        volume["name"]: volume["secret"]["secretName"]
        for volume in spec.get("volumes", ())
        if "secret" in volume
    }
