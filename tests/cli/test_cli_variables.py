"""A command uses or refuses each variable that is set, and prints the text of others as text."""

import sys

import pytest

import laila
from laila.cli.main import main
from tests.support.running_nodes import laila as command
from tests.support.waiting import wait_until

SHOP = "laila://127.0.0.1:1/cluster/shop"


@pytest.mark.parametrize(
    ("variables", "line", "cause"),
    [
        ({"LAILA_STOR": SHOP}, "ls", "did you mean LAILA_STORE?"),
        ({"LAILA_LOCK": "/mnt/locks"}, "lock job -- true", "did you mean LAILA_LOCKS?"),
        ({"LAILA_STORE": "/mnt/shared"}, "memorize 1", "LAILA_STORE is neither the address of a pool"),
        ({"LAILA_STORE": SHOP}, "ls --pool durable", "pass --store or --node"),
        ({"LAILA_STORE": SHOP, "LAILA_NODE": "127.0.0.1:1"}, "ls", "pass --store or --node"),
        ({"LAILA_CONFIG": "/no/node.toml"}, "status", "/no/node.toml cannot be read"),
        ({"LAILA_ALSO_ACCEPT": __file__}, "artifact verify a.maif", "LAILA_ALSO_ACCEPT"),
        ({"LAILA_SECRET": "x"}, "artifact verify a.maif", "did you mean LAILA_SECRET_FILE?"),
        ({"LAILA_SECRET_FILE": ""}, "artifact verify a.maif", "LAILA_SECRET_FILE is empty"),
        ({"LAILA_STATE": "/data"}, "node --check", "did you mean LAILA_STATE_DIR?"),
        ({"LAILA_NODE_ACCESS": "deny * *"}, "node --check", "did you mean LAILA_ACCESS?"),
        ({"LAILAACCESS": "deny * *"}, "node --check", "did you mean LAILA_ACCESS?"),
        ({"LAILA_CONFIG": ""}, "node --check", "LAILA_CONFIG is empty"),
        ({"LAILA_LOCKS": "redis://127.0.0.1:1?prefix="}, "lock job --show", "prefix is empty"),
        ({}, "status --timeout 1KB", "is a size, not a duration"),
    ],
)
def test_a_variable_that_cannot_be_used_is_refused(variables, line, cause, monkeypatch, capsys):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert main(line.split()) == 2
    assert cause in capsys.readouterr().err


@pytest.mark.parametrize("line", ["agents --remove failed", "backup create {0}/copy", "backup restored"])
def test_the_lock_service_of_a_directory_is_not_guessed(line, tmp_path, monkeypatch, capsys):
    locks = str(tmp_path / "locks")
    (tmp_path / "secret").write_text(laila.new_secret())
    (tmp_path / "secret").chmod(0o600)
    with laila.DistributedAgent(
        "worker", tmp_path / "store", locks=locks, secret=tmp_path / "secret"
    ) as agent:
        agent.register()
    monkeypatch.setenv("LAILA_SECRET_FILE", str(tmp_path / "secret"))
    monkeypatch.setenv("LAILA_LOCKS", locks)
    arguments = [*line.format(tmp_path).split(), "--store", str(tmp_path / "store")]
    assert main(arguments) == 2
    assert 'pass --locks "$LAILA_LOCKS"' in capsys.readouterr().err
    assert main([*arguments, "--locks", locks]) == 0


@pytest.fixture(scope="module")
def node(nodes):
    return nodes.node("n1").start().ready()


@pytest.mark.real
def test_the_address_of_an_application_counts_beside_a_node(nodes, node):
    address = f"laila://{node.address}/alpha/shop"
    variables = {
        "LAILA_STORE": address,
        "LAILA_PEERS": "n2:7400",
        "LAILA_SECRET_FILE": str(nodes.secret_file),
    }
    assert command("memorize", "42", "--nickname", "answer", "--ttl", "1h", env=variables).returncode == 0
    with laila.connect(address, secret=nodes.secret) as shop:
        assert shop.remember("answer").data == 42


@pytest.mark.real
def test_the_name_of_a_peer_stays_text(nodes, node):
    with laila.Policy(name="app\x1b[7m\x9b\nFORGED") as policy:
        policy.communication.add_tcpip_peer("127.0.0.1", node.port, nodes.secret)
        wait_until(lambda: policy.name in node.links(), "the link")
        for line in ("peers", "status", "peers --json"):
            shown = command(*line.split(), "--status", f"127.0.0.1:{node.status_port}").stdout.decode()
            assert "FORGED" in shown
            assert not {"\x1b", "\x9b"} & set(shown)
            assert "\nFORGED" not in shown


@pytest.mark.real
@pytest.mark.parametrize(("is_terminal", "shown"), [(True, "a\\x1b[2J\nb\n"), (False, "a\x1b[2J\nb\n")])
def test_a_stored_text_is_escaped_only_for_a_terminal(nodes, node, is_terminal, shown, monkeypatch, capsys):
    options = ["--nickname", "text", "--node", node.address, "--secret-file", str(nodes.secret_file)]
    assert command("memorize", "a\x1b[2J\nb", "--text", *options).returncode == 0
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    assert main(["remember", *options]) == 0
    assert capsys.readouterr().out == shown


def test_a_setting_below_the_table_of_replicas_is_no_replica(tmp_path, capsys):
    (tmp_path / "node.toml").write_text('[replicas]\nstore = "replica"\n\naccess = "deny * *"\n')
    assert main(["node", "--check", "--config", str(tmp_path / "node.toml")]) == 2
    assert "node.toml:4): stands in the table [replicas]" in capsys.readouterr().err


@pytest.mark.real
@pytest.mark.parametrize("padding", [0, 5 << 20])
def test_json_with_a_byte_order_mark_is_the_same_value(nodes, node, tmp_path, padding):
    (tmp_path / "value.json").write_text('{"a": 1}' + " " * padding + "\r\n", "utf-8-sig")
    address = f"laila://{node.address}/alpha"
    variables = {"LAILA_STORE": address, "LAILA_SECRET_FILE": str(nodes.secret_file)}
    done = command("memorize", "--file", str(tmp_path / "value.json"), "--nickname", "marked", env=variables)
    assert done.returncode == 0
    with laila.connect(address, secret=nodes.secret) as connection:
        assert connection.remember("marked").data == {"a": 1}


@pytest.mark.real
def test_a_reader_that_is_denied_is_not_told_to_ask_for_writing(nodes):
    closed = nodes.node("closed", "--access", "deny * *").start().ready()
    with laila.connect(f"laila://{closed.address}/alpha", secret=nodes.secret) as connection:
        assert "may not read" in str(connection.remember("a").exception)
