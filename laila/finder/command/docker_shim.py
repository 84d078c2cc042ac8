"""Stands in for `docker` and `docker-compose` on a command's PATH, so that they reach the lab's project.

Variables alone would not do: `-f` and `-p` override them, and `up` and `down` would replace the lab's nodes. This file
runs as a script, with the arguments `SETTINGS PROGRAM ARGUMENT…`, and imports nothing of laila.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

_DOCKER_OPTIONS = ("--config", "-c", "--context", "-H", "--host", "-l", "--log-level")
_COMPOSE_OPTIONS = (
    "-f", "--file", "-p", "--project-name", "--project-directory", "--env-file", "--profile", "--progress", "--ansi",
    "--parallel",
)  # fmt: skip
_SUBCOMMAND_OPTIONS = (
    "--cap-add", "--cap-drop", "--entrypoint", "-e", "--env", "--env-from-file", "--index", "-l", "--label", "--name",
    "-p", "--publish", "--pull", "-u", "--user", "-v", "--volume", "-w", "--workdir", "--exit-code-from", "--attach",
    "--no-attach", "--scale", "--timeout", "--wait-timeout",
)  # fmt: skip
"""The options of `run`, `exec` and `up` that take a value."""
_LEFT_OUT = ("-t", "-it", "-ti", "--tty", "--build", "--pull", "--service-ports", "-P", "--remove-orphans")
"""The options that are removed: there is no terminal, and the lab manages the images, ports and containers."""
_DONE_BY_THE_LAB = ("up", "down", "create", "start", "stop", "rm", "build", "pull")
_HARMLESS = (
    "config", "cp", "events", "images", "logs", "ls", "port", "ps", "stats", "top", "version", "wait",
)  # fmt: skip
_NOT_IN_FOREGROUND = frozenset({"-d", "--detach", "--wait", "--entrypoint"})
_DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_READY_WITHIN = 60.0
RACE_DIRECTORY = "agents"
RACE_SOCKET = "races"
Options = list[tuple[str, "str | None"]]


class Refused(Exception):
    """The command would reach something that is not the lab's."""


def _split(words: Sequence[str], with_value: Collection[str]) -> tuple[Options, list[str]]:
    """Return the leading options, each with its value or None, and the other words."""
    options: Options = []
    rest = list(words)
    while rest and rest[0].startswith("-"):
        word = rest.pop(0)
        name, equals, value = word.partition("=")
        if word[:2] in with_value and len(word) > 2:
            options.append((word[:2], word[2:].removeprefix("=")))
        elif equals:
            options.append((name, value))
        elif word != "--":
            options.append((name, rest.pop(0) if name in with_value and rest else None))
    return options, rest


def _values(options: Options, *names: str) -> list[str]:
    return [value or "" for name, value in options if name in names]


@dataclass(frozen=True)
class ComposeCall:
    """The parts of `docker compose OPTIONS ACTION ACTION_OPTIONS WORDS`."""

    options: Options
    action: str
    arguments: list[str]
    """All that follows the action."""
    action_options: Options
    words: list[str]

    @classmethod
    def of(cls, argv: Sequence[str]) -> ComposeCall | None:
        """Parse a command line of compose. Return None for any other program."""
        program, *words = argv
        if Path(program).name == "docker":
            _, words = _split(words, _DOCKER_OPTIONS)
            if words[:1] != ["compose"]:
                return None
            words = words[1:]
        elif Path(program).name != "docker-compose":
            return None
        options, words = _split(words, _COMPOSE_OPTIONS)
        action, *arguments = words or ["version"]
        action_options, rest = _split(arguments, _SUBCOMMAND_OPTIONS)
        while action == "up" and (at := next((at for at, one in enumerate(rest) if one[:1] == "-"), 0)):
            more, after = _split(rest[at:], _SUBCOMMAND_OPTIONS)  # its options may follow the services
            action_options += more
            rest = rest[:at] + after
        return cls(options, action, arguments, action_options, rest)

    @property
    def test_service(self) -> str:
        """The service whose own command this runs to its end, if any."""
        names = {name for name, _ in self.action_options}
        if self.action == "up" and (named := _values(self.action_options, "--exit-code-from")):
            return named[-1]
        is_foreground = self.action in ("up", "run") and not names & _NOT_IN_FOREGROUND
        return self.words[0] if is_foreground and len(self.words) == 1 else ""


class Shim:
    """Translates Docker's command lines for the lab's project.

    `settings` are those of `CommandAccess.describe`, with the path of the real `docker`.
    """

    def __init__(self, settings: Mapping[str, Any]) -> None:
        self._settings = settings
        self._docker = settings["docker"]
        self._session = Path(os.environ["LAILA_LAB_COMMAND"])
        self._compose = [self._docker, "compose", *settings["options"]]

    def translate(self, argv: Sequence[str]) -> list[str]:
        """Return what to run in the place of a command line; nothing if the lab has done it. Raises Refused."""
        if (call := ComposeCall.of(argv)) is None:
            self._require_not_theirs(argv[1:])
            return [self._docker, *argv[1:]]
        if call.action not in ("version", "ls"):
            self._require_same_files(call)
            self._require_same_scale(call)
        if call.action == "up" and call.test_service:
            return self._in_service("run", [("--rm", None)], [call.test_service])
        if (
            call.action == "up"
            and not {"-d", "--detach", "--wait", "--no-start"} & dict(call.action_options).keys()
        ):
            raise Refused(
                "`docker compose up` does not say which service has the tests; add --exit-code-from SERVICE"
            )
        if call.action in ("run", "exec") and call.words:
            return self._in_service(call.action, call.action_options, call.words)
        if call.action in ("up", "start"):
            self._require_running(call.words)
        if call.action in _DONE_BY_THE_LAB:
            return []
        if call.action not in _HARMLESS:
            raise Refused(
                f"`docker compose {call.action}` would interfere with the lab's faults; leave it out"
            )
        return [*self._compose, call.action, *call.arguments]

    def report(self, kind: str, **fields: str) -> None:
        with (self._session / "events").open("a", encoding="utf-8") as events:
            events.write(json.dumps({"kind": kind, **fields}) + "\n")

    def _require_not_theirs(self, words: Sequence[str]) -> None:
        parts = {part for word in words for part in word.replace("=", ":").replace(",", ":").split(":")}
        if theirs := sorted(parts & set(self._settings["theirs"])):
            raise Refused(
                f"`docker {words[0]}` names {theirs[0]}, which belongs to your own project and not to the lab's; "
                "use `docker compose exec SERVICE` or `docker compose run SERVICE`"
            )

    def _require_same_files(self, call: ComposeCall) -> None:
        files = _values(call.options, "-f", "--file")
        if not files and (listed := os.environ.get("COMPOSE_FILE", "")) != self._settings["file"]:
            files = [file for file in listed.split(os.pathsep) if file]
        own = [Path(file).resolve() for file in self._settings["files"]]
        if not files:
            place = Path(*_values(call.options, "--project-directory")[-1:]).resolve()
            found = (folder / name for folder in (place, *place.parents) for name in _DEFAULT_FILES)
            default = next(filter(Path.is_file, found), own[0]).resolve()
            files = [] if default.parent == own[0].parent else [str(default)]
        if others := [file for file in files if Path(file).resolve() not in own]:
            raise Refused(
                f"it uses the compose file {others[0]}, which the lab was not given, and so another project; "
                f"give the lab the same files, as in `laila lab campaign {':'.join(files)} -- …`"
            )

    def _require_same_scale(self, call: ComposeCall) -> None:
        for option in _values(call.action_options, "--scale"):
            name, _, count = option.partition("=")
            started = sum(each["replica_of"] == name for each in self._settings["services"].values())
            if count != str(started):
                raise Refused(
                    f"it has --scale {option}, but the lab has started {started} of that service; "
                    f"give it `deploy.replicas: {count}` in a compose file"
                )

    def _require_running(self, services: Sequence[str]) -> None:
        for name in services:
            self._require_confined(name)
            if profiles := self._settings["services"].get(name, {}).get("profiles"):
                raise Refused(
                    f"it needs the service {name}, which the lab has not started; set COMPOSE_PROFILES={profiles[0]}"
                )

    def _require_confined(self, name: str) -> None:
        if reason := self._settings["left_out"].get(name):
            raise Refused(
                f"it needs the service {name}, which the lab cannot keep from reaching your real systems: {reason}"
            )

    def _in_service(self, action: str, options: Options, words: Sequence[str]) -> list[str]:
        name = words[0]
        self._require_confined(name)
        if (service := self._settings["services"].get(name)) is None:
            raise Refused(
                f"the lab's project has no service {name}; it has {', '.join(self._settings['services'])}"
            )
        self._require_running([name] if action == "exec" else service["needs"])
        self.report(action, service=name)
        if action == "exec":
            self._wait_for(self._session.parent / f"local.{name}")
        elif service["unbuilt"] and not (built := self._session.parent / f"built.{name}").exists():
            if subprocess.call([*self._compose, "build", name]):
                sys.exit(1)
            built.touch()
        kept = [(option, value) for option, value in options if option not in _LEFT_OUT]
        kept += [("--env", pair) for pair in self._hooks(service, _values(options, "-e", "--env"))]
        added = ["--no-deps", "-T"] if action == "run" else ["-T"]
        spelled = [option if value is None else f"{option}={value}" for option, value in kept]
        return [*self._compose, action, *added, *spelled, *words]

    def _hooks(self, service: Mapping[str, Any], given: Sequence[str]) -> list[str]:
        """Return the variables that load the lab's hooks into a runner in this service."""
        if not (inside := self._settings["inside"]):
            return []
        inspect = [self._docker, "image", "inspect", "--format={{json .Config.Env}}", service["image"]]
        of_image = json.loads(
            subprocess.run(inspect, capture_output=True, check=False).stdout.strip() or "[]"
        )
        environment = dict(pair.partition("=")[::2] for pair in of_image or ()) | service["environment"]
        for name, equals, value in (pair.partition("=") for pair in given):
            environment[name] = value if equals else os.environ.get(name, "")
        variables = hook_variables(environment, f"{inside}/hooks", f"{inside}/{self._session.name}")
        variables |= {name: os.environ.get(name, "") for name in ("LAILA_LAB_TEST", "LAILA_LAB_IN_ORDER")}
        if "LAILA_LAB_RACES" in os.environ:
            variables |= race_variables(f"{inside}/{RACE_DIRECTORY}", os.environ["LAILA_LAB_RACES_TEST"])
        return [f"{name}={value}" for name, value in variables.items()]

    @staticmethod
    def _wait_for(file: Path) -> None:
        """Wait for the file with which the lab says that it now reads the calls within a service."""
        deadline = time.monotonic() + _READY_WITHIN
        while not file.exists() and time.monotonic() < deadline:
            time.sleep(0.01)


def hook_variables(environment: Mapping[str, str], hooks: str, session: str) -> dict[str, str]:
    """Return the variables with which each test runner loads its hook, in addition to what they say already."""
    additions = {
        "PYTHONPATH": (":", hooks),
        "NODE_OPTIONS": (" ", f'--require "{hooks}/laila-lab-tests.cjs"'),
    }
    if session:
        additions["GOFLAGS"] = " ", f"-count=1 -exec={hooks}/go-test.sh"
    return {"LAILA_LAB_SESSION": session} | {
        name: separator.join(filter(None, (value, environment.get(name))))
        for name, (separator, value) in additions.items()
    }


def race_variables(directory: str, test: str) -> dict[str, str]:
    """Return the variables that start the agents for races within a test's process. They may write to the directory."""
    return {
        "LAILA_LAB_RACES": f"{directory}/{RACE_SOCKET}",
        "LAILA_LAB_RACES_TEST": test,
        "LAILA_LAB_PYTHON": sys.executable,
        "LAILA_LAB_SESSION": "",
    }


def main(settings: str, *argv: str) -> NoReturn:
    shim = Shim(json.loads(Path(settings).read_bytes()))
    try:
        translated = shim.translate(argv)
    except Refused as reason:
        shim.report("refused", reason=str(reason))
        sys.exit(f"laila lab: {reason}")
    if translated:
        os.execv(translated[0], translated)  # noqa: S606  the command's own arguments
    sys.exit(0)


if __name__ == "__main__":
    main(*sys.argv[1:])
