"""A leak fails the module that leaked, and no other (tests/support/leaks.py)."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support import forked

pytestmark = pytest.mark.real
ROOT = Path(__file__).parents[2]
HEAD = """
import gc, os, socket, subprocess, threading, pytest
import held
def test_it(request):
"""
LEAKS = {
    "open_socket": (
        "held.objects.append(socket.create_server(('127.0.0.1', 0)))",
        "created during test_open_socket",
    ),
    "dropped_socket": (
        "cycle = [socket.socket()]; cycle.append(cycle)",
        "created during test_dropped_socket",
    ),
    "from_fixture": ("pass\ndef test_last(unclosed): pass", "created during test_from_fixture"),
    "open_file": ("held.objects.append(open(__file__))", "test_open_file.py' mode="),
    "descriptor": ("os.open(__file__, os.O_RDONLY)", "the descriptor"),
    "thread": ("threading.Thread(target=threading.Event().wait, name='idle', daemon=True).start()", "'idle'"),
    "dialer": ("threading.Thread(target=held.dial, name='dialer', daemon=True).start()", "'dialer'"),
    "child": ("held.objects.append(subprocess.Popen(['cat'], stdin=held.pipe))", ": cat"),
    "zombie": ("os.posix_spawnp('true', ['true'], {})", "the process"),
    "orphan": (
        "subprocess.run(f'cat -u </dev/fd/{held.pipe} &', shell=True, pass_fds=[held.pipe])",
        ": cat -u",
    ),
}
"""For each module, the body of its test and a part of its error."""
INNOCENT = {
    "collects": "held.objects.clear(); gc.collect()",
    "after_dialer": "held.dials.put(None); held.dials.join()",
    "session_fixture": "request.getfixturevalue('server')",
    "session_function": "held.client()",
}
HELD = """
import os, queue, socket
from tests.support.session_resources import for_the_session
objects = []
pipe, _ = os.pipe()  # its readers end with pytest
client = for_the_session(socket.socket)
dials = queue.Queue()
def dial():
    dials.get()
    with socket.socket():
        dials.task_done()
        dials.get()
"""
CONFTEST = """
import socket, pytest
from tests.support import leaks
leaks.GRACE = 0.0
@pytest.fixture
def unclosed():
    return socket.socket()
@pytest.fixture(scope="session")
def server():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener
"""


@pytest.fixture(scope="module")
def errors(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """What each module reported, in one run in which the innocent ones follow those that leak."""
    directory = tmp_path_factory.mktemp("leaks")
    bodies = {name: body for name, (body, _) in LEAKS.items()} | INNOCENT
    for name, body in bodies.items():
        (directory / f"test_{name}.py").write_text(f"{HEAD}    {body}\n")
    (directory / "held.py").write_text(HELD)
    (directory / "conftest.py").write_text(CONFTEST)
    options = "--disable-plugin-autoload -p tests.support.leaks -W error --assert=plain --junitxml=report.xml"
    forked.run(
        [sys.executable, "-m", "pytest", *options.split(), *(f"test_{name}.py" for name in bodies)],
        imports=["pytest"],
        cwd=directory,
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        timeout=300,
    )
    report = ElementTree.parse(directory / "report.xml")  # noqa: S314  pytest wrote it
    errors = dict.fromkeys(bodies, "")
    for case in report.iter("testcase"):
        errors[case.attrib["classname"].removeprefix("test_")] += "".join(case.itertext())
    assert len(report.findall(".//testcase")) >= len(bodies)
    return errors


@pytest.mark.parametrize("name", LEAKS)
def test_a_leak_fails_its_module(errors: dict[str, str], name: str) -> None:
    assert errors[name].startswith(f"test_{name}.py has leaked:")
    assert errors[name].count("\n  the ") <= 1
    assert LEAKS[name][1] in errors[name]


@pytest.mark.parametrize("name", INNOCENT)
def test_a_later_module_is_not_blamed(errors: dict[str, str], name: str) -> None:
    assert errors[name] == ""
