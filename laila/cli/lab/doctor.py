"""`laila lab doctor`: report which parts of the lab work on this machine, and how to fix the rest. Starts nothing."""

from __future__ import annotations

import argparse
import os
import platform
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import asdict, dataclass, replace
from importlib import util

from laila.cli.lab.output import print_result
from laila.errors import LailaError
from laila.lab import drivers, faults
from laila.lab.drivers import run_registry
from laila.lab.drivers.docker import engine
from laila.lab.drivers.docker.fault_image import FAULTS
from laila.lab.drivers.docker.images import ImageBuilder
from laila.lab.drivers.process_id import ProcessId
from laila.lab.drivers.ssh import connection
from laila.lab.run.system import system_of
from laila.lab.topology import Commands, ComposeSpec, KubernetesSpec, Source, Topology
from laila.promises import topologies
from laila.promises.builtin_topologies import replicated
from laila.system.display.formatting import table
from laila.system.macos import IS_MACOS

PROGRAMS: Mapping[str, str] = {
    "nsenter": "entering a container's namespaces (Debian: util-linux)",
    "iptables": "network faults in containers and on hosts (Debian: iptables)",
    "losetup": "disk-full and power-loss faults (Debian: mount)",
    "mkfs.ext4": "disk-full and power-loss faults (Debian: e2fsprogs)",
    "cc": "clock faults (Debian: gcc and libc6-dev)",
}
MODULES: Mapping[str, tuple[str, str]] = {
    "docker": ("the docker and compose drivers", "lab"),
    "paramiko": ("the ssh driver", "lab"),
    "kubernetes": ("the kubernetes driver", "kubernetes"),
    "pytest": ("the pytest plugin laila.testing", "test"),
}
"""The purpose of each package, and the extra that installs it."""


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The result of one examination. `remedy` says what to do if it failed."""

    about: str
    what: str
    fine: bool | None
    """Whether the examination passed; None if that is unknown."""
    detail: str = ""
    remedy: str = ""


def doctor(options: argparse.Namespace) -> int:
    """Examine the machine first, and then each driver and its faults."""
    default = replace(replicated(), state_mib=64, clocks=True)
    topology = topologies.load(options.topology) if options.topology else default
    # An examination changes nothing, so it is confirmed.
    if isinstance(pods := topology.source, KubernetesSpec):
        topology = replace(topology, source=replace(pods, confirmed=pods.attach))
    findings = [*_machine(), *_tools(), *_images(topology), *_drivers(topology)]
    usable = any(diagnosis.fine for diagnosis in findings if diagnosis.about == "driver")
    print_result(
        options,
        {"usable": usable, "findings": [asdict(diagnosis) for diagnosis in findings]},
        "\n".join(_lines(findings)),
    )
    return 0 if usable else 2


def _machine() -> Iterator[Diagnosis]:
    missing = (
        "the process driver and disk, mount and clock faults require Linux (docs/reference/platforms.md)"
    )
    yield Diagnosis("machine", "system", platform.system() == "Linux", platform.platform(), missing)
    root = os.geteuid() == 0
    if not IS_MACOS:  # on macOS, root enables nothing more
        yield Diagnosis(
            "machine",
            "root",
            root,
            "yes" if root else f"no, uid {os.geteuid()}",
            "disk and mount faults need root; network faults run in side containers instead",
        )
    yield Diagnosis(
        "machine", "processors", (os.cpu_count() or 1) >= 2, str(os.cpu_count()), "timing will be coarse"
    )


def _tools() -> Iterator[Diagnosis]:
    path = os.environ.get("PATH", "") + os.pathsep + "/usr/sbin:/sbin"
    for program, purpose in () if IS_MACOS else PROGRAMS.items():
        executable = shutil.which(program, path=path)
        yield Diagnosis(
            "program", program, executable is not None, executable or "absent", f"needed for {purpose}"
        )
    for module, (purpose, extra) in MODULES.items():
        installed = util.find_spec(module) is not None
        remedy = f"needed for {purpose}: pip install 'laila-kit[{extra}]'"
        yield Diagnosis("package", module, installed, "installed" if installed else "absent", remedy)


def _images(topology: Topology) -> Iterator[Diagnosis]:
    recipes = [recipe for name, recipe in topology.image_recipes.items() if name in topology.images]
    with suppress(LailaError), closing(engine.connect(timeout=10)) as client:  # the drivers report the error
        for recipe in (*recipes, FAULTS):
            if ImageBuilder(client).is_current(recipe):
                yield Diagnosis("image", recipe.name, True, "up to date")
            else:
                remedy = "the first run that needs it builds it; `laila lab image` does so now"
                yield Diagnosis("image", recipe.name, None, "missing or out of date", remedy)


def _drivers(topology: Topology) -> Iterator[Diagnosis]:
    for name, text in drivers.DRIVERS.items():
        run = run_registry.Run(
            run_registry.new_run_id(), name, topology.to_dict(), "check", ProcessId.of(os.getpid())
        )
        try:
            if name == "ssh" and not any(node.host for node in topology.nodes):
                connection.library()  # raises LabError when the driver's package is missing
                remedy = "pass a topology that names hosts: laila lab doctor mine.toml"
                yield Diagnosis("driver", name, None, text, remedy)
                continue
            if name == "compose" and not _has_compose_project(topology.source):
                remedy = "pass your compose file: laila lab doctor compose.yaml"
                yield Diagnosis("driver", name, None, text, remedy)
                continue
            adapted = system_of(topology).for_driver(topology, name)
            drivers.choose(name, adapted)
            driver = drivers.make(run, adapted)
        except LailaError as error:
            yield Diagnosis("driver", name, False, str(error))
            continue
        yield Diagnosis("driver", name, True, text)
        with closing(driver):
            for kind, fault in faults.KINDS.items():
                why = fault.unsupported_reason(driver)
                yield Diagnosis(driver.name, kind, not why, why or fault.summary, why)


GENERAL = ("machine", "program", "package", "image", "driver")
"""The findings that are printed before the faults."""


def _lines(findings: Sequence[Diagnosis]) -> Iterator[str]:
    """The findings, then the faults as a table by driver, and the reasons below it."""
    about = ""
    for diagnosis in (finding for finding in findings if finding.about in GENERAL):
        if diagnosis.about != about:
            about = diagnosis.about
            yield about
        yield f"  {_mark(diagnosis.fine)} {diagnosis.what:<12} {diagnosis.detail}"
        if not diagnosis.fine and diagnosis.remedy:
            yield f"    {'':<12} {diagnosis.remedy}"
    by_driver: dict[str, dict[str, Diagnosis]] = {}
    for diagnosis in (finding for finding in findings if finding.about not in GENERAL):
        by_driver.setdefault(diagnosis.about, {})[diagnosis.what] = diagnosis
    if by_driver:  # each of them has a finding for every kind
        rows = [[kind, *(_mark(found[kind].fine) for found in by_driver.values())] for kind in faults.KINDS]
        yield "\n" + table(["fault", *by_driver], rows)
    for driver, checks in by_driver.items():
        for why in dict.fromkeys(check.detail for check in checks.values() if not check.fine):
            missing = [kind for kind, check in checks.items() if not check.fine and check.detail == why]
            yield f"{driver}, {', '.join(missing)}: {why}"


def _mark(fine: bool | None) -> str:
    return "?" if fine is None else "✔" if fine else "✘"


def _has_compose_project(source: Source) -> bool:
    if isinstance(source, Commands):
        return bool(source.compose_template)
    return isinstance(source, ComposeSpec)
