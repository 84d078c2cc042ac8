"""No password reaches a run's directory."""

import base64
import gzip
import json
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from laila.finder.campaign import recordings
from laila.lab.checkers.operations import Op
from laila.lab.history.record import History
from laila.lab.topology.passwords import Passwords, in_secret_files
from laila.promises.builtin_topologies import replicated
from tests.support.labs import lab
from tests.support.ports import free_port
from tests.support.tiny_labs import tiny, tiny_toml

PASSWORD = "Tr0ub4dor-3"  # noqa: S105  it is made up


@pytest.mark.parametrize(
    "settings",
    [
        ["client", f"postgresql://app:{PASSWORD}@db/shop"],
        ["client", f"redis://:{PASSWORD.replace('-', '%2D')}@db"],
        ["client", f"postgresql://db/shop?password={PASSWORD}&sslmode=require"],
        ["client", f"host=db password={PASSWORD} user=app"],
        ["server", "--requirepass", PASSWORD],
        f"promote --password='{PASSWORD}' && true",
        ["sh", "-c", f"PGPASSWORD={PASSWORD} psql"],
        f"mysql -u root -p{PASSWORD} -e 'STOP REPLICA'",
        ["redis-cli", "-p", "6379", "-a", PASSWORD, "role"],
        f"curl -u admin:{PASSWORD} http://db/promote",
        ["dbtool", f"-p{PASSWORD}", "status"],
        [f"-p{PASSWORD}"],
        f"dbtool -u admin:{PASSWORD} status",
        ["dbtool", f"--user=admin:{PASSWORD}"],
        f"curl -H 'Authorization: Bearer {PASSWORD}' http://db/promote",
        f"psql -c \"ALTER ROLE app PASSWORD '{PASSWORD}'\"",
        {"services": {"db": {"environment": {"MYSQL_PWD": PASSWORD}}}},
        {"environment": {"LAILA_LAB_LOGIN": f"root:{PASSWORD}"}},
        {"environment": {"DSN": f"app:{PASSWORD}@tcp(db:3306)/shop"}},
        {"environment": {"DSN": f"Server=db;User Id=sa;Pwd={PASSWORD};"}},
        {"environment": {"REDISCLI_AUTH": PASSWORD}},
        *(
            {name: PASSWORD}
            for name in ("DB_PASSWORD_PROD", "DB_PASSWORD_2", "SECRET_KEY_BASE", "DB_PW", "APP_CREDENTIALS")
        ),
        {"environment": {"DSN": f"jdbc:oracle:thin:scott/{PASSWORD}@db"}},
        {"environment": {"NEO4J_AUTH": f"neo4j/{PASSWORD}"}},
        {"set": {"auth": {"rootPassword": PASSWORD}}},
        {"env": [{"name": "API_TOKEN", "value": PASSWORD}]},
        {"kind": "Secret", "data": {"password": base64.b64encode(PASSWORD.encode()).decode()}},
    ],
    ids=str,
)
def test_a_password_of_the_settings_is_hidden_wherever_it_appears(settings):
    assert Passwords(settings).hide(f"x{PASSWORD}y") == "x***y"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("s3://KEY:a/b+c@bucket is down", "s3://KEY:***@bucket is down"),
        ("redis://:p@ss@db", "redis://:***@db"),
        ("DB_PASSWORD=abc next", "DB_PASSWORD=*** next"),
        ("run --password abc --force", "run --password *** --force"),
        ('{"password": "a b", "user": "app"}', '{"password": "***", "user": "app"}'),
        ("http://api:8000/users/a@example.org", None),
        ("the password is wrong; token=7; secret: it is mounted", None),
    ],
)
def test_an_unknown_password_is_hidden_by_its_place(text, shown):
    assert Passwords().hide(text) == (shown or text)


@pytest.mark.parametrize("password", ["x", "ab1", "shop"])
@pytest.mark.parametrize(
    "command",
    [
        "dbtool -u root -p{} status",
        "dbtool -p{} --user=root",
        "dbtool -u root:{} status",
        "mysql -h db -p{}",
        "redis-cli -a {} role",
        "server --requirepass {}",
        "env API_TOKEN={} client",
        "client app:{}@tcp(db)/",
        "client postgresql://app:{}@db",
    ],
)
def test_a_weak_password_is_hidden_in_its_place_however_that_is_written(command, password):
    words = command.format(password).split()
    hidden = command.format("***").split()
    passwords = Passwords(words, {"user": "shop"})
    for write in (" ".join, json.dumps, repr, lambda words: json.dumps(json.dumps(words))):
        assert passwords.hide(write(words)) == write(hidden)
    assert passwords.hide_in(words) == hidden
    values = {"key": password, "value": f"root:{password}2", "nodes": ["root", password]}
    assert passwords.hide_in(values) == values


def test_a_short_password_of_a_variable_is_hidden_behind_its_name():
    passwords = Passwords({"DB_PASS": "ab1"})
    assert passwords.hide("DB_PASS=ab1 {'DB_PASS': 'ab1'} ab1") == "DB_PASS=*** {'DB_PASS': '***'} ab1"
    assert passwords.hide_in({"DB_PASS": "ab1", "key": "ab1"}) == {"DB_PASS": "***", "key": "ab1"}


@pytest.mark.parametrize(
    "options",
    [
        "-p8080 -u 1000:1000 -progress",
        "-u app -p127.0.0.1:8080:80/tcp",
        "-pno:cacheprovider -pprof-address -pidFile=app.pid -p/var/run -pR -print0",
        "-u redis://cache:6379 -p 6379",
        "-url=localhost:8080",
        "-u app.py -progress",
    ],
)
def test_options_that_only_resemble_those_of_a_password_stay(options):
    command = f"program {options}"
    assert Passwords(command, command.split()).hide(f"{command} failed") == f"{command} failed"


def test_a_token_in_place_of_a_user_is_hidden():
    assert Passwords("git clone https://ghp_0123456789abcdef@host/app").hide("ghp_0123456789abcdef") == "***"


@pytest.mark.parametrize(
    "name", ["POSTGRES_PASSWORD_FILE", "PASSWORD_MIN_LENGTH", "TOKEN_URL", "SECRET_NAME"]
)
def test_a_setting_about_a_password_stays(name):
    assert Passwords({name: "/run/db-2024"}).hide("/run/db-2024") == "/run/db-2024"


def test_a_strong_password_is_hidden_although_the_settings_also_have_it_unmarked():
    assert Passwords({"PASSWORD": "Tr0ub4dor"}, ["login", "Tr0ub4dor"]).hide("login Tr0ub4dor") == "login ***"


def test_the_content_of_a_secret_file_is_a_password(tmp_path):
    (tmp_path / "db").write_text(f"{PASSWORD}\r\n", "utf-8-sig")
    files = {name: {"file": str(tmp_path / name)} for name in ("db", "missing")}
    assert Passwords(in_secret_files({"secrets": files})).hide(f"x{PASSWORD}y") == "x***y"


def test_a_weak_password_changes_no_name_and_no_part_of_a_word():
    passwords = Passwords({"PASSWORD": "read"}, {"POSTGRES_PASSWORD": "shop", "POSTGRES_USER": "shop"})
    record = {"op": "read", "error": "read is wrong, and shop is not ready"}
    assert passwords.hide_in(record) == {"op": "read", "error": "*** is wrong, and shop is not ready"}


def test_a_password_that_is_the_name_of_a_node_leaves_that_name():
    node = replace(tiny().nodes[0], name="shop-db-1", environment={"DB_PASS": "shop-db-1"})
    passwords = Passwords.of(replace(tiny(), nodes=(node,)))
    assert passwords.hide("shop-db-1 has DB_PASS=shop-db-1") == "shop-db-1 has DB_PASS=***"


def test_a_history_has_no_password_on_disk_or_in_memory(tmp_path):
    with History(tmp_path / "history", Passwords(["--password", PASSWORD])) as history:
        history.event("note", f"exec login {PASSWORD}")
        history.invoke("w", Op("a", "a", "read", "k", None, {"config": PASSWORD}, 0.0, 1.0, "ok"))
        history.invoke("w", Op("a", "a", "read", "k", None, None, 1.0, 2.0, "fail", f"{PASSWORD} is wrong"))
    kept = [history.events, history.succeeded.kept, history.unsuccessful.kept, history.errors.most_common()]
    for text in ((tmp_path / "history").read_text(), repr(kept)):
        assert PASSWORD not in text
        assert "*** is wrong" in text


def content(file):
    return gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()


def files_with(text):
    return [
        file.name for file in Path("lab-runs").rglob("*") if file.is_file() and text.encode() in content(file)
    ]


@pytest.mark.real
def test_a_failed_run_leaves_no_password(tmp_path, monkeypatch):
    """The node logs its password, the hook fails with its own, and one argument does not look like a password."""
    monkeypatch.chdir(tmp_path)
    script = 'echo "started with $1 and \\033[2J" && shift 2 && exec "$@"'
    start = json.dumps(["sh", "-c", script, "sh", f"--password={PASSWORD}1", "Unmarked-77"])[:-1]
    hook = f'[hooks]\npromote = "PGPASSWORD={PASSWORD}2; echo denied $PGPASSWORD; false"\n'
    Path("lab.toml").write_text(tiny_toml().replace("command = [", f"command = {start}, ") + hook)
    lab("check", "lab.toml", "--driver", "process", "--faults", "hook:promote@node1", "--time", "2")
    assert {"result.json", "report.html", "junit.xml"} <= set(files_with("denied ***"))
    assert files_with("started with --password=*** and \\x1b[2J")
    assert not files_with(PASSWORD)
    assert not files_with("Unmarked-77")


@pytest.mark.real
def test_a_search_for_races_leaves_no_password(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DB_PASSWORD", f"{PASSWORD}1")
    program = "import os, sys; sys.exit('denied ' + os.environ['DB_PASSWORD'])"
    lab("races", "--", sys.executable, "-c", program, f"postgresql://app:{PASSWORD}2@db/shop")
    assert {"command.log", "result.json"} <= set(files_with("denied ***"))
    assert not files_with(PASSWORD)


@pytest.mark.real
@pytest.mark.container
def test_a_campaign_leaves_no_password_in_any_file_or_name(tmp_path, monkeypatch):
    """The service repeats its command, and the test's call has a password in its path."""
    monkeypatch.chdir(tmp_path)
    port = free_port()
    Path("site").mkdir()
    Path(f"site/{PASSWORD}1").touch()
    options = [
        f"-p{PASSWORD}2",
        "-u",
        f"admin:{PASSWORD}3",
        "--token",
        "q7Z",
        "-u",
        "root",
        "-pq8Z",
        "-p8080",
    ]
    service = {
        "image": replicated().image,
        "init": True,
        "healthcheck": {"disable": True},
        "entrypoint": ["sh", "-c", 'echo "got $*"; exec python3 -m http.server -d /site 80', "sh", *options],
        "environment": {"API_TOKEN": f"{PASSWORD}1"},
        "volumes": ["./site:/site:ro"],
        "ports": [f"127.0.0.1:{port}:80"],
    }
    Path("compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    Path("get.py").write_text(
        "import sys, urllib.request\nprint(sys.argv)\n"
        f"urllib.request.urlopen('http://127.0.0.1:{port}/{PASSWORD}1', timeout=5)"
    )
    command = [sys.executable, "get.py", f"redis://:{PASSWORD}4@db", "-u", "me:q9Z", f"{PASSWORD}1"]
    lab("campaign", "compose.yaml", "--time", "5", "--settle", "0.1", "--shrink", "0", "--", *command)
    assert files_with("got -p*** -u admin:*** --token *** -u root -p*** -p8080")
    assert list(Path("lab-runs/campaign-progress").iterdir())
    for password in (PASSWORD, "q7Z", "q8Z", "q9Z"):
        assert not files_with(password)
        assert not list(Path("lab-runs").rglob(f"*{password}*"))


def test_a_recording_has_no_password(tmp_path):
    corpus = Path(__file__).parents[2] / "finder/effects/corpus"
    saved = recordings.load(min(corpus.rglob("*.json.gz")))
    saved = replace(saved, case=replace(saved.case, test=f"test_login[{PASSWORD}]"))
    file = recordings.save(tmp_path, "race", saved, Passwords({"PASSWORD": PASSWORD}))
    assert recordings.load(file).case.test == "test_login[***]"


@pytest.mark.real
@pytest.mark.container
def test_the_password_of_a_compose_file_is_not_in_the_logs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path(".env").write_text(f"PASSWORD={PASSWORD}\n")
    service = {
        "image": replicated().image,
        "entrypoint": ["python3", "-c", "import os, sys; sys.exit('denied ' + os.environ['DB_PASSWORD'])"],
        "environment": {"DB_PASSWORD": "${PASSWORD}"},
    }
    Path("compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    Path("lab.toml").write_text('compose = "compose.yaml"\nclient = {argv = ["true"]}\n')
    lab("check", "lab.toml", "--faults", "none", "--time", "1")
    assert "app.log" in files_with("denied ***")
    assert not files_with(PASSWORD)
