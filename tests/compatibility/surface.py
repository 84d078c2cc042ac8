"""The public surface, one line for each name, parameter, option, setting, value, exit code and field."""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import functools
import inspect
import io
import json
import re
from collections.abc import Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_type_hints
from unittest import mock

import yaml
from prometheus_client.parser import text_string_to_metric_families

import laila
from laila.cli.main import COMMANDS, main, make_parser
from laila.lab import faults, workloads
from laila.lab.report.result import RunResult
from laila.lab.run.topology_file import SourceKeys
from laila.lab.topology import Preparation, Topology
from laila.net.limits import Limits
from laila.node.config import KEYS
from laila.promises.nodes import LailaNode
from laila.system.files.shipped import CHART
from laila.testing import plugin
from tests.compatibility import stored_data
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

API_PAGE = Path(__file__).parents[2] / "docs/reference/api.md"
_PROPERTIES = property, functools.cached_property
_RUNS = """
version
id {root}/state
status --status {status}
peers --status {status}
health --status {status}
may-stop --status {other}
memorize 1 --nickname a-number --node {node}
remember --nickname a-number --node {node}
remember --nickname is-missing --node {node}
ls --node {node}
forget --nickname a-number --node {node}
lock nightly-report --show --locks {root}/locks
artifact show {root}/shared/the-plan.maif
artifact verify {root}/shared/the-plan.maif
artifact verify {root}/credential
artifact log {root}/shared/the-plan.maif
agents --store {root}/shared
results --store {root}/shared
results task-1 --all --store {root}/shared
results task-2 --store {root}/shared
replicas status --store {root}/replica
replicas status --store {root}/missing
replicas verify --store {root}/replica
replicas verify the-plan --store {root}/replica
replicas scrub --store {root}/replica
replicas history the-plan --store {root}/replica
replicas members --store {root}/replica
replicas recover --store {root}/replica
replicas finish-upgrade --store {root}/replica
backup create {root}/another.backup --store {root}/replica
backup verify {root}/backup
backup verify {root}/credential
backup restore {root}/backup --store sqlite:{root}/new
backup restored --store {root}/shared
version --no-such-option
"""


def declared() -> Iterator[str]:
    """Yield what can be read from the code and the chart."""
    yield from _python()
    for name in COMMANDS:
        yield from _options(_children(make_parser(name))[name])
    yield from (f"setting {key.name} {key.env} {key.flag}" for key in KEYS)
    yield from (f"variable {name}" for name in _documented_variables())
    yield from (f"limit {field.name}" for field in dataclasses.fields(Limits))
    yield from _pytest_plugin()
    yield from _lab()
    yield from (f"lab result {field.name}" for field in dataclasses.fields(RunResult))
    values = yaml.safe_load((CHART / "values.yaml").read_text())
    yield from (f"chart value {path}" for path in _paths(values))


def observed(root: Path) -> Iterator[str]:
    """Yield the exit codes and fields of commands, and the metrics of a node. `root` is from `stored_data.write`."""
    with contextlib.closing(Nodes(root)) as nodes, stored_data.machine(root):
        nodes.file("secret", stored_data.SECRET)
        peer = nodes.node("a-peer").start().ready()
        flags = "--replicas", f"the-store={root}/served", "--peers", peer.address
        node = nodes.node("a-node", *flags).start()
        wait_until(lambda: "a-node" in peer.links(), "the link between the nodes")
        places = {"root": root, "node": node.address, "status": f"127.0.0.1:{node.status_port}"}
        places["other"] = f"127.0.0.1:{peer.status_port}"
        assert (
            main(["backup", "restore", f"{root}/backup", "--store", f"laila://{node.address}/the-store"]) == 0
        )
        node.ready()
        for line in _RUNS.strip().splitlines():
            output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", write_through=True)
            with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
                code = main([*line.format(**places).split(), "--json"])
            yield f"laila {line}: exit code {code}"
            result = json.loads(output.buffer.getvalue().splitlines()[-1])
            yield from (f"laila {line}: field {field}" for field in stored_data.fields_of(result))
        yield from _metrics(node.get("/metrics").body.decode())


def _metrics(page: str) -> Iterator[str]:
    """Yield each metric with its type, and the labels of those that have a value."""
    for name, kind in re.findall(r"^# TYPE (laila_\S+) (\S+)", page, re.MULTILINE):
        yield f"metric {name} {kind}"
    for family in text_string_to_metric_families(page):
        for sample in family.samples:
            if sample.name.startswith("laila_"):
                yield from (f"metric {sample.name} label {label}" for label in sample.labels)


def _python() -> Iterator[str]:
    """Yield the names that the page of the API lists."""
    for kind, module_name, listed in re.findall(
        r"reference: (module|names) (\S+)(.*) -->", API_PAGE.read_text()
    ):
        module = import_module(module_name)
        defined = [
            name for name, value in vars(module).items() if getattr(value, "__module__", "") == module_name
        ]
        for name in listed.split() if kind == "names" else getattr(module, "__all__", defined):
            if not name.startswith("_"):
                yield from _described(f"{module_name}.{name}", getattr(module, name))
        properties = (name for name, value in vars(type(module)).items() if isinstance(value, property))
        yield from (f"python {module_name}.{name}" for name in properties)


def _described(path: str, value: Any) -> Iterator[str]:
    if not inspect.isclass(value):
        yield from _callable(path, value)
        return
    yield from _callable(path, value.__init__)
    if issubclass(value, BaseException):
        yield from (f"python {path} is a {base.__name__}" for base in value.__bases__)
    if not path.endswith(f".{value.__name__}"):  # an alias
        return
    hidden = {name for base in value.__mro__ for name in vars(base).get("_unlisted", "").split()}
    for name in {*dir(value)} - hidden:
        owner = next(base for base in value.__mro__ if name in vars(base))
        member = getattr(value, name, None)
        # `isroutine` would also take the descriptors that only raise an error, such as `Entry.cuda`.
        is_member = inspect.isfunction(member) or inspect.ismethod(member) or isinstance(member, _PROPERTIES)
        is_documented = is_member and member.__doc__
        is_inherited = owner is not value and owner.__name__ in ("Pool", "LailaError", "MemoryApi")
        if (
            not name.startswith("_")
            and owner.__module__.startswith("laila")
            and is_documented
            and not is_inherited
        ):
            yield from _callable(f"{path}.{name}", member)


def _callable(path: str, value: Any) -> Iterator[str]:
    """Yield a name, and each of its parameters by itself, so that a new optional one changes no line."""
    yield f"python {path}"
    if not inspect.isfunction(value) and not inspect.ismethod(value):
        return
    parameters = [
        parameter for parameter in inspect.signature(value).parameters.values() if parameter.name != "self"
    ]
    for position, parameter in enumerate(parameters):
        place = f"{position}: " if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD else ""
        bare = parameter.replace(annotation=parameter.empty, default=parameter.empty)
        yield f"python {path}({place}{bare}{'' if parameter.default is parameter.empty else '=…'})"


def _pytest_plugin() -> Iterator[str]:
    """Yield the options, the markers with their parameters, and the fixtures."""
    parser = mock.Mock()
    plugin.pytest_addoption(parser)
    for call in parser.getgroup().addoption.call_args_list:
        yield from (f"pytest option {flag}" for flag in call.args)
    config = mock.MagicMock()
    with mock.patch.object(plugin, "_show_image_builds"):
        plugin.pytest_configure(config)
    for call in config.addinivalue_line.call_args_list:
        marker, parameters = re.match(r"(\w+)\((.*?)\):", call.args[1]).groups()
        yield f"pytest marker {marker}"
        yield from (f"pytest marker {marker} {name}" for name in re.findall(r"(?:^|, )\*?(\w+)", parameters))
    fixtures = re.findall(r"^@pytest.fixture.*\ndef (\w+)", inspect.getsource(plugin), re.MULTILINE)
    yield from (f"pytest fixture {name}" for name in fixtures if not name.startswith("_"))


def _lab() -> Iterator[str]:
    """Yield the faults and the workloads with their options, and the keys of a topology that the docs name."""
    for name, kind in faults.KINDS.items():
        yield f"fault {name}"
        yield from (f"fault {name} {option}" for option in kind.options)
    for name in workloads.WORKLOADS:
        yield f"workload {name}"
        yield from (f"workload {name} {option}" for option in workloads.defaults(name))
    keys = [*_keys(Topology), *_keys(SourceKeys), *_keys(Preparation), *_keys(LailaNode, "nodes.")]
    documented = _named_in(_pages(), r"\b(\w+)(?: = |`|\]|\.\w)")
    yield from (f"topology key {key}" for key in keys if documented.issuperset(key.split(".")))


def _keys(kind: type, prefix: str = "") -> Iterator[str]:
    """Yield the fields of a dataclass, and those of the tables in them."""
    types = get_type_hints(kind, localns={"Configurator": object, "Source": object})
    for field in dataclasses.fields(kind):
        if field.name in ("source", "preparation") and kind is Topology:  # their keys stand at the top
            continue
        yield prefix + field.name
        for inner in filter(dataclasses.is_dataclass, (types[field.name], *get_args(types[field.name]))):
            yield from _keys(inner, f"{prefix}{field.name}.")


def _children(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return next(
        (action.choices for action in parser._actions if isinstance(action, argparse._SubParsersAction)), {}
    )


def _options(parser: argparse.ArgumentParser) -> Iterator[str]:
    yield f"command {parser.prog}"
    for action in parser._actions:
        yield from (
            f"command {parser.prog} {flag}" for flag in action.option_strings if flag not in ("-h", "--help")
        )
        for flag in action.option_strings:
            yield from (f"command {parser.prog} {flag} {choice}" for choice in action.choices or ())
    if not _children(parser):
        for position, action in enumerate(parser._get_positional_actions()):
            yield f"command {parser.prog} argument {position}"
            yield from (
                f"command {parser.prog} argument {position} {choice}" for choice in action.choices or ()
            )
    for child in _children(parser).values():
        yield from _options(child)


def _paths(values: dict[str, Any]) -> Iterator[str]:
    for key, value in values.items():
        yield key
        if isinstance(value, dict):
            yield from (f"{key}.{path}" for path in _paths(value))


def _documented_variables() -> set[str]:
    """Return the environment variables that both the package and the documentation name."""
    in_code = _named_in(Path(laila.__file__).parent.rglob("*.py"), r'"(LAILA_[A-Z_]+)"')
    return in_code & _named_in(_pages(), r"LAILA_[A-Z_]+")


def _pages() -> Iterator[Path]:
    docs = API_PAGE.parents[1]
    return (page for page in docs.rglob("*.md") if page.parent != docs / "internals")


def _named_in(files: Iterable[Path], pattern: str) -> set[str]:
    return {name for file in files for name in re.findall(pattern, file.read_text())}
