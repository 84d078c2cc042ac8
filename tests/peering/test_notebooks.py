"""What a person sees at a prompt: tab completion, `repr` and HTML; and the message about laila-core."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock
from xml.etree import ElementTree

import pytest

import laila
from laila.errors import EntryNotFound
from laila.macros.defaults import DefaultPolicy
from laila.net.futures import Future, FutureGroup
from laila.pools import FilesystemPool, MemoryPool
from tests.peering.support import SECRET, node

HOSTILE = "<img src=x onerror=alert(1)>$x$\\(y\\)\x1b[2J"
VERBS = "update update_async wait_for wait_for_async watch watch_async exists forget keys memorize remember "


@pytest.fixture
def policy() -> Iterator[DefaultPolicy]:
    """A policy with one peer, which has chosen a hostile name."""
    with node("here") as (here, _), node(HOSTILE) as (_, port):
        here.communication.add_tcpip_peer("127.0.0.1", port.port, SECRET)
        yield here


def texts(shown: object) -> list[str]:
    """The texts of the cells in an object's HTML, which must be well formed and have only harmless elements."""
    root = ElementTree.fromstring(shown._repr_html_().replace("&nbsp;", ""))  # noqa: S314  laila's own output
    assert {element.tag for element in root.iter()} <= {"div", "b", "table", "tr", "th", "td", "span"}
    return ["".join(cell.itertext()).lstrip("●") for cell in root.iter("td")]


# ---- tab completion ----


def test_modules_list_their_public_names_and_each_one_exists() -> None:
    with DefaultPolicy() as policy, laila.using(policy):
        for module in (
            laila,
            laila.pools,
            laila.maif,
            laila.locks,
            laila.artifacts,
            laila.codec,
            laila.data,
            laila.macros.defaults,
        ):
            assert all(hasattr(module, name) for name in dir(module))
            assert module is laila or dir(module) == sorted(module.__all__)
    assert set(dir(laila)) - set(laila.__all__) == {
        "active_policy", "alpha_pool", "communication", "memory", "peers",
        "artifacts", "codec", "data", "errors", "locks", "macros", "maif", "pools", "runtime", "testing",
    }  # fmt: skip
    assert set(laila.__all__) < set(dir(laila))
    assert dir(laila.macros) == ["defaults"]
    assert {"BadValue", "sys", "Any"} & set(dir(laila.errors)) == {"BadValue"}


def test_objects_list_their_public_names(policy: DefaultPolicy) -> None:
    """A new name without an underscore is public, or belongs in `_unlisted` of its class."""
    [peer] = policy.peers.values()
    waitable = "data done exception progress result status wait what "
    for shown, names in (
        (policy, VERBS + "alpha_pool close communication global_id identity limits memory name peers services "
         "terminate central command future_bank uuid listen add_peer"),
        (peer, VERBS + "address ask at connected global_id info invoke last_contact name peers ping pools"),
        (peer.at("x"), VERBS + "ask invoke peers ping pools target via"),
        (policy.peers, "get items keys named values"),
        (policy.memory, "alpha_pool close extend pool pool_router pools remove"),
        (policy.communication, "access add_connection add_tcpip_peer connections events identity is_connected "
         "limits links listen maintain name peers remove_connection remove_peer services stats stop add_peer "
         "policy_id"),
        (MemoryPool(), "capabilities close closed count delete delete_many empty exists contains_many fill_failures "
         "get get_many global_id keys kind last_fill_failure max_bytes max_entries nbytes place probe put put_many "
         "get_versioned put_if remove_expired swap upstream index nickname proxy_to application"),
        (policy.keys(), waitable + "add_done_callback detach remove_done_callback"),
        (FutureGroup([]), waitable + "count index"),
        (laila.constant(1), "data evolution evolve global_id kind nickname state creation_timestamp "
         "locally_modified reference removed scopes uuid version"),
    ):  # fmt: skip
        assert [name for name in dir(shown) if name[:2] != "__"] == sorted(names.split()), type(shown)
    assert "key" not in MagicMock(spec=MemoryPool())


IN_IPYTHON = """
import gc, json, sys
gc.disable()  # jedi makes a million objects that stay
from IPython.core.completer import provisionalcompleter
from IPython.core.interactiveshell import InteractiveShell
shell = InteractiveShell.instance()
shell.kernel, outputs = None, []
shell.display_pub.publish = lambda data, **more: outputs.append([data, more.get("update", False)])
import laila
from laila.system.display import progress
future, found = laila.Future("remember x"), {}
shell.user_ns.update(laila=laila, future=future, pool=laila.alpha_pool, policy=laila.active_policy)
shell.Completer.use_jedi = sys.argv[1] == "jedi"
for name in ("laila", "future", "pool", "policy", "laila.pools", "laila.locks"):
    with provisionalcompleter():
        offered = {one.text.rpartition(".")[2] for one in shell.Completer.completions(name + ".", len(name) + 1)}
    public = [one for one in dir(eval(name, shell.user_ns)) if one[0] != "_"]
    found[name] = sorted(one for one in offered.symmetric_difference(public) if one[0] != "_")
forms = sorted(shell.display_formatter.format(future)[0])
class Body: left = 2048
future.follow(body := Body())
body.left, progress.DELAY = 1024, 0.01
while not outputs:
    try: future.wait(0.05)
    except TimeoutError: assert progress.VISIBLE
print(json.dumps([found, forms, outputs]))
gc.freeze()
"""


@pytest.mark.real
@pytest.mark.parametrize("completer", ["plain", "jedi"])
@pytest.mark.thorough(but=["plain"])
def test_ipython_completes_and_shows_without_waiting(completer: str, tmp_path: Path) -> None:
    """The future never ends, so a look at its `data` would hang."""
    environment = {**os.environ, "HOME": str(tmp_path), "LAILA_PROGRESS": "1"}
    command = [sys.executable, "-c", IN_IPYTHON, completer]
    done = subprocess.run(command, capture_output=True, text=True, timeout=240, env=environment, check=False)
    assert done.returncode == 0, done.stderr
    wrong, forms, outputs = json.loads(done.stdout)
    assert not any(wrong.values()), wrong
    assert forms == ["text/html", "text/plain"]
    assert '<progress value="0.500"' in outputs[0][0]["text/html"]
    assert outputs[-1] == [{"text/plain": "", "text/html": ""}, True]


# ---- repr and HTML ----


def test_peers_and_pools_are_shown(policy: DefaultPolicy) -> None:
    [peer] = policy.peers.values()
    policy.memorize(laila.constant(bytes(1 << 20))).wait()
    name = HOSTILE.replace("\x1b", "\\x1b")
    for shown in (peer, policy.peers, policy):
        assert {name, peer.global_id, peer.address, "up"} <= set(texts(shown))
        assert not any(formula in shown._repr_html_() for formula in ("$x$", "\\("))
        assert "\x1b" not in repr(shown)
        assert SECRET not in shown._repr_html_()
    assert {"x", name} <= set(texts(peer.at("x")))
    assert f"{name}  {peer.global_id}  {peer.address}  up" in repr(policy.peers)
    assert repr(policy.memory).splitlines() == [
        "nickname  kind    durable  records  size",
        "alpha     memory  no       1        1.0 MiB",
        "store     memory  no       0        0 B",
    ]
    assert texts(policy.alpha_pool) == ["memory", "no", "1", "1.0 MiB"]
    assert {"alpha", "store", "1.0 MiB"} <= set(texts(policy.memory)) & set(texts(policy))
    assert repr(policy) == "<Policy here pools: alpha, store; peers: 1>"


def test_showing_asks_no_disk_and_starts_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with DefaultPolicy() as policy:
        pool = policy.memory.extend(FilesystemPool(tmp_path), "disk")
        for method in ("count", "nbytes"):
            monkeypatch.setattr(pool, method, lambda: pytest.fail("the disk was asked"))
        assert str(tmp_path) in texts(policy)
        assert "peers: 0" in repr(policy)
        assert (policy._identity, policy._communication) == (None, None)
    assert {"closed", "memory (closed)"} <= set(texts(policy))
    assert repr(policy) == "<Policy ? closed>"


def test_a_pool_that_fails_is_shown_as_text(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = MemoryPool()
    monkeypatch.setattr(pool, "count", lambda: 1 / 0)
    assert pool._repr_html_() is None
    with DefaultPolicy() as policy:
        policy.memory.extend(pool, "failing")
        assert "alpha, failing" in repr(policy)


def test_showing_a_future_neither_waits_nor_counts_as_seeing_its_error() -> None:
    failed, pending = Future("remember a"), Future("keys")
    failed.reject(EntryNotFound("no <entry>"))
    group = FutureGroup([failed, *[pending] * 1050])
    assert repr(failed) == "<Future remember a failed, EntryNotFound: no <entry>>"
    assert texts(failed) == ["remember a", "failed", "EntryNotFound: no <entry>"]
    assert repr(pending) == "<Future keys pending>"
    assert repr(group) == "<FutureGroup pending, 1 of 1051 ended>"
    assert {"1 of 1051", "failed", "and 1,001 more"} <= set(texts(group))
    assert repr(FutureGroup([failed])) == "<FutureGroup failed, 1 of 1 ended>"
    assert not failed._observed


# ---- laila-core ----


@pytest.mark.real
@pytest.mark.parametrize(
    ("case", "code", "kind"),
    [
        ("installed before", "import laila; laila.constant(1)", "RuntimeWarning"),
        ("installed after", "import laila", "ImportError"),
        ("removed", "from laila.macros.defaults import DefaultPolicy", "ImportError"),
        ("removed", "import laila.cli.main", "ImportError"),
    ],
)
def test_the_import_names_a_clash_with_laila_core(case: str, code: str, kind: str, tmp_path: Path) -> None:
    """The files are those that pip leaves, with stand-ins for those of laila-core."""
    package, theirs = tmp_path / "laila", {"basics/definitions/cli_capable.py": ""}
    if case != "installed before":
        theirs |= {
            "__init__.py": "from .macros.defaults import *",
            "macros/__init__.py": "",
            "macros/defaults.py": "",
        }
    for folder in ("", "macros"):
        (package / folder).mkdir()
        for ours in (Path(laila.__file__).parent / folder).iterdir():
            name = str(Path(folder, ours.name))
            if name not in (*theirs, "macros") and ours.name != "__pycache__":
                (package / name).symlink_to(ours)
    for name, text in theirs.items() if case != "removed" else ():
        (package / name).parent.mkdir(parents=True, exist_ok=True)
        (package / name).write_text(text)
    # Without `site`, the installed laila is not on the path.
    environment = {"PYTHONPATH": str(Path(pytest.__file__).parents[1])}
    done = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=tmp_path, env=environment, capture_output=True, text=True,
        timeout=60, check=False,
    )  # fmt: skip
    assert f"{kind}: laila-core" in done.stderr
    assert "`pip uninstall laila-core laila-kit`" in done.stderr
    assert done.returncode == (kind == "ImportError")
