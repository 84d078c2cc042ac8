"""The typed arguments of the commands that start nodes or run tests. `laila lab COMMAND --help` describes each."""

from __future__ import annotations

import argparse
import secrets
import shlex
import shutil
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import ClassVar, Self

from laila.errors import BadConfig

_REPEATED = (
    "driver", "volume", "context", "confirm_namespace", "use_real_storage", "nodes", "image", "faults", "duration",
    "settle", "time", "workloads", "clients", "shrink", "allow_incomplete", "shard", "copies", "changed", "test",
    "accept", "strict", "request", "values", "known", "fail_on", "seed",
)  # fmt: skip
"""The options that the command line to reproduce a run must repeat, in their order."""
_FOR_TEST_COMMANDS = ("changed", "test", "strict", "values", "fail_on")
_ONLY_WORKLOAD = "the command is the workload: leave out --workloads, --clients and a check's --time"


@dataclass(frozen=True, kw_only=True)
class Arguments:
    """The arguments that all these commands have. An option that is not given has the default of its field."""

    action: ClassVar[str]
    topology: str = ""
    json: bool = False

    @classmethod
    def of(cls, options: argparse.Namespace) -> Self:
        values = {each.name: getattr(options, each.name) for each in fields(cls)}
        return cls(**{name: value for name, value in values.items() if value is not None})


@dataclass(frozen=True, kw_only=True)
class NodeArguments(Arguments):
    """Which nodes to start, and where."""

    driver: str = "auto"
    context: str = ""
    confirm_namespace: str = ""
    use_real_storage: bool = False
    volume: str = ""
    nodes: int | None = None
    image: str = ""


@dataclass(frozen=True, kw_only=True)
class UpArguments(NodeArguments):
    action = "up"


@dataclass(frozen=True, kw_only=True)
class RunArguments(Arguments):
    """The arguments of a command that writes a report. `trailing` is the test command after `--`."""

    out: str
    trailing: tuple[str, ...] = ()
    time: float | None = None
    strict: Sequence[str] = ()
    values: bool = False

    def validate(self) -> None:
        """Raise BadConfig if the test command cannot run, or if an option does not go with it."""
        if self.trailing:
            program = self.trailing[0]
            if shutil.which(program) is None and program != "docker-compose":
                raise BadConfig(f"cannot run {program}: it is not an executable file, and not on the PATH")
        elif given := list(filter(asdict(self).get, _FOR_TEST_COMMANDS)):
            raise BadConfig(f"{_flag(given[0])} applies only to a command after --")

    def command_line(self) -> str:
        """Return the command line that reproduces the run."""
        argv = ["laila", "lab", self.action, *filter(None, [self.topology])]
        values = asdict(self)
        for name in _REPEATED:
            value = values.get(name)
            if value is True:
                argv.append(_flag(name))
            elif isinstance(value, list | tuple):
                argv += [word for each in value for word in (_flag(name), each)]
            elif value is not None and value is not False and value != "":
                argv += [_flag(name), f"{value:g}" if isinstance(value, float) else str(value)]
        return shlex.join([*argv, "--", *self.trailing] if self.trailing else argv)


@dataclass(frozen=True, kw_only=True)
class TrialArguments(RunArguments, NodeArguments):
    """The arguments of a command that injects faults."""

    workloads: str | None = None
    clients: int | None = None
    settle: float | None = None
    seed: int = field(default_factory=lambda: secrets.randbelow(1 << 31))

    @property
    def workload_names(self) -> tuple[str, ...]:
        return tuple(name.strip() for name in (self.workloads or "").split(",") if name.strip())

    def validate(self) -> None:
        if self.trailing and (self.workloads or self.clients):
            raise BadConfig(_ONLY_WORKLOAD)
        super().validate()


@dataclass(frozen=True, kw_only=True)
class CheckArguments(TrialArguments):
    action = "check"
    faults: str | None = None
    duration: float | None = None
    test: str = ""
    keep: bool = False

    def validate(self) -> None:
        if self.trailing and self.time:
            raise BadConfig(_ONLY_WORKLOAD)
        super().validate()


@dataclass(frozen=True, kw_only=True)
class SearchArguments(RunArguments):
    """How much to search, and which findings fail the search."""

    allow_incomplete: bool = False
    changed: bool = False
    shard: str = ""
    known: str = ""
    accept: Sequence[str] = ()
    fail_on: str = ""


@dataclass(frozen=True, kw_only=True)
class CampaignArguments(SearchArguments, TrialArguments):
    action = "campaign"
    shrink: float | None = None
    copies: int | None = None


@dataclass(frozen=True, kw_only=True)
class RacesArguments(SearchArguments):
    action = "races"
    request: Sequence[str] = ()
    test: str = ""


def _flag(name: str) -> str:
    return f"--{name.replace('_', '-')}"
