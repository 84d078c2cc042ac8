"""The hooks that tell the lab when each test runs, and select one, in the real runners."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest

from laila.finder import hooks
from laila.finder.command.docker_shim import hook_variables
from laila.finder.command.program import parse_event

pytestmark = pytest.mark.real

PYTHON = """
import unittest

def note(word):
    with open("log", "a") as file:
        print(word, file=file)

note("import")

class Shop(unittest.TestCase):
    def setUp(self):
        self.id = 7

    def test_pay(self):
        note("pay")

    def test_pay_twice(self):
        note("twice")
"""
JAVASCRIPT = """
const note = (word) => require("fs").appendFileSync("log", word + "\\n");
describe("shop (v2)", () => {
  test("pay", () => note("pay"));
  test("pay twice", () => note("twice"));
});
"""
GO = """package shop

import ("os"; "testing")

func note(word string) {
    file, _ := os.OpenFile("log", os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o644)
    file.WriteString(word + "\\n")
}

func TestPay(t *testing.T)      { note("pay") }
func TestPayTwice(t *testing.T) { note("twice") }
"""


def run(command: Sequence[str], test: str = "", orders: Sequence[str] = ()) -> tuple[list[str], list[str]]:
    """Return the tests that are reported to have passed, and what the tests have noted."""
    directory = Path("session").resolve()
    shutil.copytree(Path(hooks.__file__).parent, directory, dirs_exist_ok=True)
    (directory / "go-test.sh").chmod(0o755)
    (directory / "orders").write_text("".join(f"{json.dumps(order)}\n" for order in orders))
    for file in (directory / "events", Path("log")):
        file.write_text("")
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "LAILA_LAB_TEST": test}
    environment |= hook_variables(environment, str(directory), str(directory))
    subprocess.run(command, env=environment, check=True, timeout=300)
    events = filter(None, map(parse_event, (directory / "events").read_bytes().splitlines()))
    passed = [event["test"] for event in events if event["kind"] == "end" and not event["error"]]
    return passed, Path("log").read_text().split()


@pytest.fixture(autouse=True)
def in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("runner", ["unittest", "pytest", "pytest -p xdist -n 2"])
@pytest.mark.thorough(but=["[unittest]", "[pytest]"])
def test_a_python_runner_stays_alive_for_the_next_test(runner: str) -> None:
    Path("test_shop.py").write_text(PYTHON)
    command = [sys.executable, "-m", *runner.split()]
    (pay, twice), _ = run(command)
    orders = ["go", "go", twice, "go", "go", pay, "go", "go", ""]
    assert run(command, pay, orders) == ([pay, twice, pay], ["import", "pay", "twice", "pay"])


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("npm"), reason="there is no npm")
@pytest.mark.parametrize(("package", "script"), [("jest@29", "jest"), ("vitest@3", "vitest run --globals")])
def test_one_test_of_npm_test_is_selected(package: str, script: str) -> None:
    Path("package.json").write_text(json.dumps({"scripts": {"test": script}}))
    Path("shop.test.js").write_text(JAVASCRIPT)
    subprocess.run(["npm", "install", "--silent", package], check=True, timeout=600)
    (pay, _), _ = run(["npm", "test"])
    assert run(["npm", "test"], pay) == ([pay], ["pay"])


@pytest.mark.thorough
@pytest.mark.skipif(not shutil.which("go"), reason="there is no go")
def test_one_test_of_go_is_selected() -> None:
    Path("go.mod").write_text("module shop\n")
    Path("shop_test.go").write_text(GO)
    (pay, _), _ = run(["go", "test", "./..."])
    assert run(["go", "test", "./..."], pay) == ([pay], ["pay"])
