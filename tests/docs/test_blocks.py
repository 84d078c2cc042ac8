"""Every block of README.md and docs/ is run, loaded, or marked with the reason why it cannot run.

Marks for the tests are comments, which neither the site nor a repository's page shows. A block without a mark runs, so
a new example is tested unless its author gives a reason.
"""

from __future__ import annotations

import ast
import contextlib
import importlib.util
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tomllib
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

import laila
from laila.errors import BadConfig
from laila.lab.history import read as saved_history
from laila.lab.run.plan import Plan
from laila.node import config
from laila.promises import topologies
from tests.support import forked, pages
from tests.support.compose_projects import need_engine
from tests.support.effort import THOROUGH
from tests.support.labs import cached_parser
from tests.support.pages import ROOT, Block
from tests.support.ports import free_port
from tests.support.scheduling import DATA_PACKAGES

HERE = Path(__file__).parent
FIXTURES = tomllib.loads((HERE / "fixtures.toml").read_text(encoding="utf-8"))
BLOCKS = pages.every_block()
TRAINING = "docs/examples/README.md"
IN_ORDER = ("run", "background until", "file", "output")
MADE_BY_THE_READER = re.compile(
    r"compose/(.*secret\.txt|.*-credential\.txt|server\.txt|more-nodes\.yaml|old|\.env)|k8s/overlays/mine.*"
)


def marked(*marks: str) -> list[Block]:
    return [block for block in BLOCKS if block.mark in marks]


# -- no block is left out


def unaccounted(blocks: Sequence[Block]) -> list[str]:
    code = re.compile(
        r"^(\$ |>>> |\./tools/|laila [a-z]+ [a-z-]+ *(--|$)|pip |pytest |docker |import \w+$|from \S+ import)",
        re.M,
    )
    return [str(one) for one in blocks if not one.mark or (one.mark == "no code" and code.search(one.text))]


def test_every_block_is_accounted_for() -> None:
    assert unaccounted(BLOCKS) == [], "see 'Write documentation' in docs/internals/developing.md"


@pytest.mark.parametrize(
    "text",
    [
        "```\nlaila peers\n```",
        "    laila peers",
        "- an item\n\n  ~~~ruby\n  puts 1\n  ~~~",
        "```python notest\nprint()\n```",
        "```toml\na = 1\n```",
        "```text\n$ laila peers\n```",
        "<!-- test: cannot run -->\n```sh\nfalse\n```",
        "<!-- test: thorugh -->\n```sh\nfalse\n```",
    ],
)
def test_a_block_that_no_test_checks_is_found(text: str) -> None:
    assert len(unaccounted(pages.parse("page.md", text))) == 1


def test_no_page_has_a_block_twice() -> None:
    counts = Counter((block.page, block.text) for block in BLOCKS)
    assert [repeated for repeated, count in counts.items() if count > 1] == []


def test_every_fixture_belongs_to_a_block() -> None:
    for page, fixture in FIXTURES.items():
        for old in (*fixture.get("replace", ()), *fixture.get("before", ())):
            assert any(old in block.text for block in pages.blocks(page)), f"{page} has no {old!r}"


# -- blocks that run


def fork_commands(programs: Path) -> int:
    """Put a `laila` here that forks each command but `laila node`. Returns the descriptor that its caller needs."""
    server, real = forked.server().fileno(), Path(sys.executable).with_name("laila")
    (programs / "laila").write_text(
        f'#!/bin/sh\n[ "$1" != node ] || exec "{real}" "$@"\n'
        f'exec "{sys.executable}" -IS "{HERE}/forked_laila.py" {server} "$@"\n'
    )
    (programs / "laila").chmod(0o755)
    return server


def run(
    blocks: Sequence[Block], tmp_path: Path, timeout: float = 600, *, fork: bool = False, **variables: str
) -> None:
    """Run blocks of one page in an empty folder, with the page's part of fixtures.toml."""
    page, folder, scratch = blocks[0].page, tmp_path / "reader", tmp_path / "scratch"
    for directory in (folder, scratch):
        directory.mkdir()
    (scratch / "pip").write_text("#!/bin/sh\necho 'this would change the environment of the tests'; exit 1\n")
    (scratch / "pip").chmod(0o755)
    inherited = [fork_commands(scratch)] if fork else []
    places = {f"<port{number}>": str(free_port()) for number in range(5)}
    places |= {"<folder>": str(folder), "<root>": str(ROOT), "<scratch>": str(scratch)}
    fixture = json.loads(replaced(json.dumps(FIXTURES.get(page, {})), places))
    (scratch / "steps.json").write_text(
        json.dumps([one for block in blocks for one in steps(block, fixture)])
    )
    environ = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("LAILA_", "XDG_", "PYTEST_"))
        or name in ("LAILA_IMAGE_TAG", "LAILA_BASE_IMAGE")
    }
    environ.pop("CI", None)  # there a lab does not pass if the machine lacks one of `--faults all`
    environ |= {
        "PATH": os.pathsep.join([str(scratch), str(Path(sys.executable).parent), os.environ["PATH"]]),
        "HOME": str(tmp_path),
        "DOCKER_CONFIG": os.environ.get("DOCKER_CONFIG", str(Path.home() / ".docker")),
        "LAILA_LAB_HOME": str(scratch / "labs"),
        "LAILA_SLOW_CALL": "inf",  # a busy machine would write warnings
        "LAILA_LAB_SETTLE": os.environ["LAILA_LAB_SETTLE"],
        **fixture.get("environment", {}),
        **variables,
    }
    with (scratch / "stderr").open("w+") as stderr:
        argv = [sys.executable, HERE / "session.py", scratch / "steps.json"]
        session = subprocess.Popen(
            argv,
            cwd=folder,
            env=environ,
            stdin=subprocess.DEVNULL,
            stderr=stderr,
            start_new_session=True,
            pass_fds=inherited,
        )
        try:
            session.wait(timeout)
        finally:
            end(session, environ)
    output = (scratch / "stderr").read_text()
    assert (session.returncode, output, (scratch / "steps.done").exists()) == (0, "", True), output


def end(session: subprocess.Popen[bytes], environ: dict[str, str]) -> None:
    """End all programs of a session, and the labs that they left."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(session.pid, signal.SIGKILL)
    session.wait()
    for record in Path(environ["LAILA_LAB_HOME"]).glob("*/run.json"):
        argv = [sys.executable, "-m", "laila.cli.main", "lab", "down", record.parent.name]
        subprocess.run(argv, env=environ, capture_output=True, timeout=300, check=False)


def replaced(text: str, table: dict[str, str]) -> str:
    return re.sub("|".join(map(re.escape, table)), lambda found: table[found[0]], text) if table else text


def steps(block: Block, fixture: dict[str, dict]) -> Iterator[tuple[str, str, str, int, str]]:
    for part, before in fixture.get("before", {}).items():
        if part in block.text:
            yield from ((kind, text, "fixtures.toml", 0, "") for kind, text in before.items())
    text, place = replaced(block.text, fixture.get("replace", {})), (str(ROOT / block.page), block.line)
    if block.mark == "thorough" and block.language == "python":  # a test for pytest
        yield "file", text, *place, "block.py"
        yield "sh", "cat head.py block.py >test_block.py; pytest test_block.py", *place, ""
    else:
        yield block.mark if block.mark in ("file", "output") else block.language, text, *place, block.argument


@pytest.mark.real
@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, marks=DATA_PACKAGES if page == TRAINING else ())
        for page in sorted({block.page for block in marked("run")})
    ],
)
def test_the_page_runs_from_top_to_bottom(page: str, tmp_path: Path) -> None:
    """Without a container engine, so that a lab takes plain processes."""
    blocks = [block for block in pages.blocks(page) if block.mark in IN_ORDER]
    if page == TRAINING and not os.environ.get("CI") and importlib.util.find_spec("torch") is None:
        pytest.skip("torch is not installed: run tools/lib/data-packages")
    run(blocks, tmp_path, fork=sys.platform == "linux" and not THOROUGH, DOCKER_HOST="unix:///no/engine")


@pytest.mark.thorough
@pytest.mark.container
@pytest.mark.parametrize(
    "block",  # beside other tests, one operation on GlusterFS took over 90 s
    [
        pytest.param(block, marks=pytest.mark.alone if "glusterfs" in block.text else ())
        for block in marked("thorough")
    ],
    ids=str,
)
def test_an_expensive_block_runs(block: Block, tmp_path: Path) -> None:
    need_engine()
    run([block], tmp_path, 1800, PYTHON_IMAGE="laila-base:3.15")


@pytest.mark.real
@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("```python\nx = 1\n```\n```python\n1 / (x - 1)\n```", r'page.md", line 5(.|\n)*ZeroDivisionError'),
        ("```python\nimport warnings\nwarnings.warn('old')\n```", "UserWarning: old"),
        ("```python\nraise SystemExit\n```", "False"),
        ("```sh\nfalse | cat\ntrue\n```", "page.md:1 failed"),
        ("<!-- test: background until up -->\n```sh\ntrue\n```", "page.md:2 failed"),
        ("```sh\ntrue  # exit code 1\n```", "page.md:1 failed"),
        ("```sh\necho 1 2\n```\n<!-- test: output -->\n```text\n1 … 3\n```", "page.md:5 shows"),
    ],
    ids=["error", "warning", "exit", "shell", "background", "exit code", "output"],
)
def test_a_wrong_block_fails(text: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match=message):
        run(pages.parse("page.md", text), tmp_path)


# -- blocks that a program loads, and copies of files that other tests run


def load_node(text: str, folder: Path) -> None:
    (folder / "secret").write_text(laila.new_secret())
    (folder / "node.toml").write_text(text.replace("/run/secrets/laila_secret", "secret"))
    config.load({}, {}, config_file=str(folder / "node.toml"))


def load_topology(text: str, folder: Path) -> None:
    if "compose" in tomllib.loads(text):
        need_engine()
        for place in (folder, folder / "lab"):
            place.mkdir(exist_ok=True)
            (place / "compose.yaml").write_text("services: {my_db: {image: db, volumes: [/var/lib/db]}}")
    topologies.from_toml(text, source=str(folder / "lab" / "topology.toml"))


def load_history(text: str, folder: Path) -> None:
    history = saved_history.read(text.replace("\n ", " ").splitlines())
    assert history.ops
    assert not history.damaged


@pytest.mark.parametrize(
    "block",
    [
        pytest.param(one, marks=pytest.mark.container if "compose =" in one.text else ())
        for one in marked("load")
    ],
    ids=str,
)
def test_a_configuration_is_accepted(block: Block, tmp_path: Path) -> None:
    globals()[f"load_{block.argument}"](block.text, tmp_path)


@pytest.mark.parametrize("block", marked("copy of"), ids=str)
def test_a_copy_equals_the_file_that_a_test_runs(block: Block) -> None:
    """But for comments, empty lines, and the docstring at the top."""

    def lines(text: str) -> list[str]:
        text = re.sub(r'(?s)\A""".*?"""', "", text)
        return [line for line in text.splitlines() if line and not line.startswith("#")]

    file, test = block.argument.split(", run by ")
    assert lines(block.text) == lines(pages.read(file))
    assert Path(file).parent.name in pages.read(test).lower()


@pytest.mark.parametrize("block", marked("run by"), ids=str)
def test_the_named_test_reads_the_section(block: Block) -> None:
    test = pages.read(block.argument)
    assert Path(block.page).name in test
    assert f'"{block.section}"' in test


# -- what can be checked without a run, in every block


def laila_commands(shell: str) -> Iterator[list[str]]:
    """The arguments of each `laila` in a script, also behind `kubectl exec` or `ssh`, and inside quotes."""
    shell = re.sub(r"\$\{\w+:\+(.*?)\}", r"\1", shell)  # optional arguments are checked too
    shell = re.sub(r" 2>", " >", shell)  # else the descriptor would count as an argument
    lexer = shlex.shlex(shell.replace("\\\n", " ").replace("\n", "\n;"), posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = [*lexer, ";"]
    for at, word in enumerate(words):
        if re.search(r"(^|[ /])laila [a-z]", word):
            yield from laila_commands(word)
        elif re.fullmatch(r"(.*bin/)?laila", word) and re.match(r"[a-z]+$|--(version|help)", words[at + 1]):
            last = next(end for end in range(at, len(words)) if words[end][:1] in tuple(";&|<>()"))
            yield words[at + 1 : last]


def parse(words: list[str]) -> None:
    """Give a command line to the real parser, and its faults to the parser of schedules."""
    if words != ["--version"] and words[-1] != "--help":
        expanded = [re.sub(r"\$\{?\w+\}?", "value", word) for word in words]
        arguments = cached_parser(words[0]).parse_args(expanded)
        if faults := getattr(arguments, "faults", None) or getattr(arguments, "fault", None):
            Plan(faults=faults).schedule()


def test_commands_are_found_and_wrong_ones_refused() -> None:
    shell = "kubectl exec a -- sh -c 'laila peers --json' # laila x\nchown laila /x\n.venv/bin/laila ls \\\n --x >y"
    assert list(laila_commands(shell)) == [["peers", "--json"], ["ls", "--x"]]
    for wrong in ("ls --x", "lab chek", "lab check --faults kil", "pears"):
        with pytest.raises(BadConfig):
            parse(wrong.split())


def test_the_examples_in_the_help_of_the_commands_are_accepted() -> None:
    """The reference shows them. Two spaces part a command from its explanation."""
    text = pages.read("docs/reference/commands.md")
    text = re.sub(r"\\\n +", "", text)
    shell = "\n".join(
        line.split("  ")[0]
        for line in re.findall(r"^  (\S*.{0,60}?\blaila .*)", text, re.M)
        if line[0] not in " -"
    )
    found = list(laila_commands(shell))
    assert len(found) > 80
    for words in found:
        parse(words)


@pytest.mark.real
def test_the_examples_in_docstrings_run(tmp_path: Path) -> None:
    """tests/agents runs the one of the agents."""
    program = (
        "import doctest, laila.locks, laila.pools.pool_registry as registry\n"
        "results = [doctest.testmod(module) for module in (laila, laila.locks, registry)]\n"
        "assert all(one.attempted and not one.failed for one in results)"
    )
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=120, cwd=tmp_path
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.real
@pytest.mark.parametrize("page", sorted({block.page for block in BLOCKS if block.language == "sh"}))
def test_the_shell_is_valid_and_names_real_commands_files_and_extras(page: str) -> None:
    shell = "".join(block.text for block in pages.blocks(page) if block.language == "sh")
    done = subprocess.run(["bash", "-n"], input=shell, capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")
    for words in laila_commands(shell):
        parse(words)
    for path in re.findall(r"(?<![\w/.-])(?:\./)?((?:tools|compose|docs|k8s)/[\w./-]*\w)", shell):
        assert MADE_BY_THE_READER.fullmatch(path) or (ROOT / path).exists(), path
    for tool, rest in re.findall(r"\b(tools/[\w/-]+)([^#&|\n]*)", shell):
        source = pages.read("tools/lib/benchmarks/__main__.py" if tool == "tools/bench" else tool)
        assert [flag for flag in re.findall(r" (--[\w-]+)", rest) if flag not in source + "--help"] == []
    extras = tomllib.loads(pages.read("pyproject.toml"))["project"]["optional-dependencies"]
    for named in re.findall(r"pip install ['\"]\.\[(.*?)\]", pages.read(page)):
        assert set(named.split(",")) <= set(extras)


@pytest.mark.parametrize(
    "block", [one for one in marked("thorough", "cannot run") if one.language == "python"], ids=str
)
def test_python_that_does_not_always_run_compiles_and_imports_real_names(block: Block) -> None:
    tree = compile(block.text, str(block), "exec", ast.PyCF_ONLY_AST | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and str(node.module).startswith("laila"):
            assert all(hasattr(importlib.import_module(node.module), name.name) for name in node.names)
        elif isinstance(node, ast.keyword) and node.arg == "faults":
            Plan(faults=ast.literal_eval(node.value)).schedule()
