"""The status page in a real browser: what it shows, that it refreshes, and that it owns up when the node is gone."""

from __future__ import annotations

import re
import signal
import time
from pathlib import Path

import pytest

from laila import constant
from laila.macros.defaults import DefaultPolicy
from tests.support.browser import Browser
from tests.support.running_nodes import Nodes
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

DOT_COLOURS = (
    "return [...document.querySelectorAll('.dot')].map((dot) => getComputedStyle(dot).backgroundColor)"
)


def colour(browser: Browser, selector: str, name: str = "backgroundColor") -> str:
    found: str = browser.run(f"return getComputedStyle(document.querySelector('{selector}')).{name}")
    return found


def test_page_shows_the_node_and_follows_it(nodes: Nodes, browser: Browser, tmp_path: Path) -> None:
    """Name, pools, links with direction and last contact; a change shows within seconds; a dead node is called dead."""
    other = nodes.node("n2")
    evil = "<b>bold</b>"
    node = nodes.node(
        "n1", "--pools", f"kept=sqlite:{nodes.folder / 'kept.sqlite'}", "--peers", other.address
    )
    node.start().ready()
    browser.open(f"http://127.0.0.1:{node.status_port}/")
    wait_until(lambda: browser.text("#state") == "degraded", "the state, with a peer missing")
    assert browser.text("h1") == "n1"
    assert browser.run("return document.title") == "n1 · laila"
    assert node.address in browser.text("#facts")
    assert browser.text("#links") == "No peers yet."
    assert other.address in browser.text("#dialers")
    assert browser.run("return document.getElementById('replicated').hidden")
    assert re.search(r"Disk of .*\n[\d.]+ .iB of [\d.]+ .iB used \(\d+ %\)", browser.text("#facts"))
    assert node.status()["replicas"] == []
    assert b"\nlaila_replica_" not in node.get("/metrics").body

    other.start().ready()
    wait_until(lambda: "n2" in browser.text("#links"), "the link, without a reload")
    assert "dialed" in browser.text("#links")
    wait_until(lambda: browser.text("#state") == "ready", "no dialing")
    assert browser.run("return document.getElementById('dialing').hidden")
    good = colour(browser, "#state .dot")

    with DefaultPolicy(name=evil) as client:
        peer = client.peers[client.communication.add_tcpip_peer("127.0.0.1", node.port, nodes.secret)]
        peer.memorize(entries=[constant(n) for n in range(1234)], pool_nickname="kept").wait(60)
        wait_until(lambda: evil in browser.text("#links"), "the client's own name, as text")
        assert "accepted" in browser.text("#links")
        wait_until(lambda: "1,234" in browser.text("#pools"), "the entries")
        assert browser.run("return document.querySelectorAll('#links b').length") == 0
        light, ground = browser.screenshot(tmp_path / "light.png"), colour(browser, "body")
        browser.dark(True)
        wait_until(lambda: colour(browser, "body") != ground, "the dark page")
        dark = browser.screenshot(tmp_path / "dark.png")
        assert light.read_bytes() != dark.read_bytes()
        assert browser.run("return document.documentElement.scrollWidth <= innerWidth")
        browser.dark(False)
    assert browser.errors() == []

    killed_at = time.time()
    other.kill()
    wait_until(lambda: "lost" in browser.text("#links"), "the loss")
    assert node.links("lost")["n2"]["since"] > killed_at - 0.01
    wait_until(lambda: "n2" in browser.text("#dialers"), "the same name")
    wait_until(lambda: "refused" in browser.text("#dialers"), "the error")
    browser.run("getSelection().selectAllChildren(document.querySelector('#dialers td:last-child'))")
    links = browser.text("#links")
    wait_until(lambda: browser.text("#links") != links, "a refresh")
    assert "refused" in browser.run("return getSelection().toString()")

    node.signal(signal.SIGSTOP)
    wait_until(lambda: browser.text("#state") == "no answer", "the staleness")
    assert browser.text("#stale").startswith("This node does not answer. It may be frozen")
    assert good not in browser.run(DOT_COLOURS)
    node.kill()
    wait_until(lambda: browser.text("#stale").startswith("This node cannot be reached."), "the other cause")
    node.start().ready()
    wait_until(lambda: browser.text("#state") == "degraded", "the node again")
    assert browser.text("#stale") == ""
