"""Nodes that admit only certain ids, and the commands that connect to them."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.node.replicated_nodes import configure, run
from tests.support import pages
from tests.support.running_nodes import Nodes, laila
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real


def test_commands_pass_rules_by_id_with_their_own_key(nodes: Nodes) -> None:
    cluster, key = configure(nodes), nodes.folder / "backup-key"
    script = pages.commands("node.md", "Configuration")
    script = script.replace("/var/lib/laila-backup", str(key)).replace(
        "/backups/", f"{nodes.folder}/backups/"
    )
    print_id, back_up = (shlex.split(line, comments=True)[1:] for line in script.splitlines())
    job = run(nodes, *print_id).strip()
    ids = [run(nodes, "id", str(node.state)).strip() for node in cluster]
    of_job = [*re.findall("allow [^;\n]+", script.replace("ID", job)), f"allow {job} read,write alpha"]
    rules = ";".join(["deny * *", *of_job, *(f"allow {id} read,write *" for id in ids)])
    for node in cluster:
        node.start("--access", rules)
    first, *_ = [node.ready() for node in cluster]
    run(nodes, "memorize", "1", "--node", first.address, "--identity-dir", str(key))

    backup = ("backup", "create", f"{nodes.folder}/backups/", "--store", f"laila://{first.address}/store")
    assert "entries: 1," in run(nodes, *back_up, *backup[-2:])
    settings = {"LAILA_SECRET_FILE": str(nodes.secret_file), "LAILA_STATE_DIR": str(first.state)}
    assert laila(*backup, env=settings | {"LAILA_IDENTITY_DIR": str(key)}).returncode == 0
    assert b"--identity-dir" in laila(*backup, env=settings).stderr
    assert b"has no key" in laila(*backup, "--identity-dir", f"{key}-typo", env=settings).stderr


def test_allow_nodes_applies_to_the_addresses_that_a_node_dials(nodes: Nodes) -> None:
    known, stranger = (nodes.node(name).start().ready() for name in ("known", "stranger"))
    guarded = nodes.node("guarded", "--allow-nodes", known.status()["id"])
    guarded.start("--peers", f"{known.address},{stranger.address}").ready()
    wait_until(lambda: "list of allowed nodes" in str(guarded.status()["dialers"]), "the refusal")
    wait_until(lambda: set(guarded.links()) == {"known"}, "the link to the known node")
