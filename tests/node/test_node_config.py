"""The configuration: precedence, and one sentence for each thing that is wrong."""

from __future__ import annotations

import dataclasses
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from laila.errors import BadConfig
from laila.node.config import KEYS, NodeConfig, load
from laila.node.pools import PoolConfig
from laila.node.settings import PeerSource, default_limits
from laila.system import variables
from laila.system.host_port import ListenAddress

ROOT = Path(__file__).resolve().parents[2]
SECRET = {"LAILA_SECRET_FILE": "/keys/secret"}


def write(tmp_path: Path, text: str) -> str:
    path = tmp_path / "node.toml"
    path.write_text(text)
    return str(path)


def test_file_is_read_whole(tmp_path: Path) -> None:
    """Every key can stand in a file; paths there are relative to the file."""
    file = write(
        tmp_path,
        """
        name = "n1"
        listen = "0.0.0.0:7000"
        advertise = "n1:7000"
        status = "[::]:7001"
        secret_file = "secret"
        state_dir = "/state"
        peers = ["n2:7000", "dns:nodes:7000", "n2:7000"]
        access = ["deny * *", "allow * read kept"]
        volumes = ["/mnt/shared", "/data/", "/data"]
        grace = 2
        resolve_every = 0.5
        log_level = "debug"
        log_format = "text"
        [pools.scratch]
        kind = "memory"
        max_bytes = "64MiB"
        [pools.kept]
        kind = "sqlite"
        path = "kept.sqlite"
        [limits]
        max_links = 7
        max_body = "1MiB"
        spin = 0
        """,
    )
    config = load({}, {}, config_file=file)
    assert dataclasses.replace(config, places={}) == NodeConfig(
        name="n1",
        listen=ListenAddress("0.0.0.0", 7000),  # noqa: S104 -- read from the file, not bound
        advertise=ListenAddress("n1", 7000),
        status=ListenAddress("::", 7001),
        secret_file=tmp_path / "secret",
        state_dir=Path("/state"),
        peers=(PeerSource(ListenAddress("n2", 7000)), PeerSource(ListenAddress("nodes", 7000), dns=True)),
        access=("deny * *", "allow * read kept"),
        volumes=(Path("/mnt/shared"), Path("/data")),
        grace=2.0,
        resolve_every=0.5,
        log_level="debug",
        log_format="text",
        pools=(
            PoolConfig("scratch", "memory", max_bytes=64 << 20),
            PoolConfig("kept", "sqlite", tmp_path / "kept.sqlite"),
        ),
        limits=replace(default_limits(), max_links=7, max_body=1 << 20, spin=0.0),
    )


def test_environment_says_the_same() -> None:
    """The environment has a form of one line for the lists and tables of a file."""
    config = load(
        {},
        {
            **SECRET,
            "LAILA_PEERS": "n2:7000, dns:nodes:7000,",
            "LAILA_POOLS": "scratch=memory,kept=sqlite:/data/kept.sqlite",
            "LAILA_ACCESS": "deny * *; allow * read kept",
            "LAILA_VOLUMES": "/mnt/shared, /data",
            "LAILA_LIMITS": "max_links=7,max_body=1MiB,spin=0.00005",
        },
    )
    assert config.peers == (
        PeerSource(ListenAddress("n2", 7000)),
        PeerSource(ListenAddress("nodes", 7000), dns=True),
    )
    assert config.pools == (
        PoolConfig("scratch", "memory"),
        PoolConfig("kept", "sqlite", Path("/data/kept.sqlite")),
    )
    assert config.access == ("deny * *", "allow * read kept")
    assert config.volumes == (Path("/mnt/shared"), Path("/data"))
    assert config.limits == replace(default_limits(), max_links=7, max_body=1 << 20, spin=0.00005)


def test_flag_wins_over_environment_over_file_over_default(tmp_path: Path) -> None:
    """Each source hides the ones below it."""
    file = write(tmp_path, 'name = "file"\ngrace = 1\nlog_level = "error"\n')
    environ = {**SECRET, "LAILA_NAME": "env", "LAILA_GRACE": "2", "LAILA_LOG_FORMAT": ""}
    config = load({"name": "flag", "grace": None, "peers": ["a:1", "b:2,c:3"]}, environ, config_file=file)
    assert (config.name, config.grace, config.log_level, config.log_format) == ("flag", 2.0, "error", "json")
    assert [str(peer) for peer in config.peers] == ["a:1", "b:2", "c:3"]
    assert config.places == {
        "name": "--name",
        "grace": "LAILA_GRACE",
        "log_level": f"{file}:3",
        "peers": "--peers",
        "secret_file": "LAILA_SECRET_FILE",
    }


WRONG_FILES = [
    ('nam = "x"', r"nam \(.*node.toml:1\): unknown setting; did you mean 'name'\?"),
    ("\n\nzzz = 1", r"zzz \(.*node.toml:3\): unknown setting; expected one of name, listen, "),
    ("listen = 7400", r"listen \(.*:1\): expected an address like '0.0.0.0:7400', not a number"),
    ('name = "a b"', r"name \(.*:1\): 'a b' is not a valid node name"),
    ('peers = "n2"', r"peers \(.*:1\): 'n2' has no port; write it like 'node2:7400'"),
    ('peers = ["dns:n2"]', r"peers \(.*:1\): 'n2' has no port; write it like 'dns:nodes:7400'"),
    ('volumes = "data"', r"volumes \(.*:1\): 'data' is not an absolute path; expected one like"),
    ("peers = [1]", r"peers \(.*:1\): expected a list of addresses"),
    ("grace = true", r"grace \(.*:1\): expected a number of seconds .*, not a boolean"),
    ("grace = nan", r"grace \(.*:1\): nan seconds is out of range"),
    (
        'log_level = "loud"',
        r"log_level \(.*:1\): 'loud' is not a valid choice; use debug, info, warning or error",
    ),
    ("[pools]\nkept = 3", r"pools \(.*:2\): pool 'kept' is a number"),
    ('[pools.kept]\nkind = "sqlite"', r"pools \(.*:2\): pool 'kept' of kind 'sqlite' needs a path"),
    ('[pools.a]\nkind = "tape"', r"pools \(.*:2\): .*unknown kind 'tape'; use one of memory, "),
    ('[pools.a]\nkind = "memory"\npth = "x"', r"pools \(.*:3\): .*unknown key 'pth'"),
    (
        '[pools.a]\nkind = "memory"\nmax_bytes = "5 apples"',
        r"pools \(.*:3\): .*'apples' is not a unit of a size",
    ),
    ('[pools.a]\nkind = "memory"\npath = "x"', r"pools \(.*:2\): .*takes no path"),
    (
        '[pools.a]\nkind="sqlite"\npath="x"\n[pools.b]\nkind="sqlite"\npath="x"',
        r"two pools use the path .*x; give each its own",
    ),
    ("[limits]\nmax_link = 3", r"limits \(.*:2\): unknown limit 'max_link'; did you mean 'max_links'\?"),
    ("[limits]\nmax_links = 1.5", r"limits \(.*:2\): limit 'max_links': '1.5' is not a whole number"),
    ("[limits]\nmax_links = -1", r"limits \(.*:2\): limit 'max_links' is -1; expected a positive number"),
    ('[limits]\nmax_links = "many"', r"limits \(.*:2\): limit 'max_links': 'many' is not a count"),
    ("[limits]\nping_interval = 60", r"limits \(.*:1\): limit dead_after .* must be above ping_interval"),
    ("name = \n", r"node.toml:1: not valid TOML at column 8: invalid value; correct that line"),
    ('name = "a"\nname = "b"', r"node.toml: not valid TOML at its end: cannot overwrite a value; correct"),
    ('listen = "a:7480"\nstatus = "0.0.0.0:7480"', r"status \(.*:2\): .* is also the listening address"),
]


@pytest.mark.parametrize(("text", "sentence"), WRONG_FILES, ids=[text for text, _ in WRONG_FILES])
def test_wrong_file_names_key_and_line(tmp_path: Path, text: str, sentence: str) -> None:
    """Each mistake in a file is one sentence with the key and the line of the mistake."""
    with pytest.raises(BadConfig) as caught:
        load({}, SECRET, config_file=write(tmp_path, text))
    assert re.search(sentence, str(caught.value)), str(caught.value)
    assert "\n" not in str(caught.value)


WRONG_TEXTS: list[tuple[dict[str, Any], dict[str, str], str]] = [
    ({"listen": "1"}, {}, r"listen \(--listen\): '1' has no port"),
    ({"listen": "::1:5"}, {}, r"listen \(--listen\): '::1:5' is ambiguous; .*brackets"),
    ({"listen": "a:99999"}, {}, r"listen \(--listen\): port 99999 is outside 0..65535"),
    ({"advertise": "a:0"}, {}, r"advertise \(--advertise\): port 0 in 'a:0' cannot be dialed"),
    ({"grace": "soon"}, {}, r"grace \(--grace\): 'soon' is not a duration"),
    ({}, {"LAILA_POOLS": "kept"}, r"pools \(LAILA_POOLS\): 'kept' is not a valid pool; expected NAME=KIND"),
    ({}, {"LAILA_POOLS": "a=memory,a=memory"}, r"pools \(LAILA_POOLS\): the pool 'a' is defined twice"),
    (
        {},
        {"LAILA_LIMITS": "max_links=no"},
        r"limits \(LAILA_LIMITS\): limit 'max_links': 'no' is not a count",
    ),
    (
        {},
        {"LAILA_VOLUMES": "data"},
        r"volumes \(LAILA_VOLUMES\): 'data' is not an absolute path; expected one like",
    ),
    ({}, {"LAILA_SECRET_FILE": ""}, r"secret_file is not set; run `laila secret new"),
    ({}, {"LAILA_CONFIG": "/no/such.toml"}, r"config file /no/such.toml cannot be read: No such file"),
]


@pytest.mark.parametrize(("flags", "environ", "sentence"), WRONG_TEXTS, ids=[s for *_, s in WRONG_TEXTS])
def test_wrong_text_names_key_and_source(
    flags: dict[str, Any], environ: dict[str, str], sentence: str
) -> None:
    """Each mistake in a flag or variable is one sentence that names it."""
    with pytest.raises(BadConfig, match=sentence):
        load(flags, {**SECRET, **environ})


@pytest.mark.parametrize(
    ("variable", "meant"),
    [
        ("LAILA_ACCES", "ACCESS"),
        ("LAILA_ACCESS_RULES", "ACCESS"),
        ("laila_access", "ACCESS"),
        ("LIALA_ACCESS", "ACCESS"),
        ("\ufeffLAILA_ACCESS", "ACCESS"),
        ("LAILA_ACCESS ", "ACCESS"),
        ("LAILA_ALLOW_NODE", "ALLOW_NODES"),
        ("LAILA_ALLOWED", "ALLOW_NODES"),
        ("LAILA_SECRETFILE", "SECRET_FILE"),
        ("LAILA_POOL", "POOLS"),
    ],
)
def test_a_misspelled_variable_is_refused(variable: str, meant: str) -> None:
    with pytest.raises(BadConfig, match=rf"is not a known setting; did you mean LAILA_{meant}\?"):
        load({}, {**SECRET, variable: "x"})


def test_the_variables_of_orchestrators_and_of_other_commands_are_not_mistakes() -> None:
    others = "PORT_7400_TCP PEERS_PORT PEERS_SERVICE_HOST STORE_PORT LAB_SEED NODE LOCKS IMAGE SERVER_FILE"
    assert load({}, {**SECRET, **{f"LAILA_{name}": "x" for name in others.split()}}).access == ()


@pytest.mark.parametrize("variable", ["LAILA_ACCESS", "LAILA_ALLOW_NODES"])
def test_an_empty_variable_does_not_open_the_node(variable: str) -> None:
    with pytest.raises(BadConfig, match=rf"\({variable}\): .*empty"):
        load({}, {**SECRET, variable: ""})


def test_every_setting_is_a_known_variable() -> None:
    assert {key.name.upper() for key in KEYS} <= set(variables.NAMES)


def test_durations_take_their_units() -> None:
    limits = "request_timeout=2m,spin=50us,max_body=1.5MiB"
    config = load({"grace": "1500ms", "limits": limits}, SECRET)
    assert config.grace == 1.5
    assert config.limits.request_timeout == 120
    assert config.limits.spin == pytest.approx(50e-6)
    assert config.limits.max_body == 3 << 19


@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ({"limits": "request_timeout=1KB"}, "'1KB' is a size, not a duration"),
        ({"limits": "request_timeout=60sec"}, "'sec' is not a unit of a duration"),
        ({"limits": "max_links=1KB"}, "'1KB' is a size, not a count"),
        ({"limits": "max_body=60s"}, "'s' is not a unit of a size"),
        ({"limits": "max_links=1,max_links=2"}, "is set twice"),
        ({"grace": "10MB"}, "is a size, not a duration"),
        ({"allow_nodes": ""}, "an empty list would admit every node"),
        ({"allow_nodes": "7da13019-d349-47d6-823b-6763b0b0bff2"}, "not a valid node id"),
    ],
)
def test_a_value_in_another_unit_is_refused_with_that_cause(flags: dict[str, str], cause: str) -> None:
    with pytest.raises(BadConfig, match=cause):
        load(flags, SECRET)


@pytest.mark.parametrize(
    ("rules", "cause"),
    [
        ("deny * kep", "matches no pool or service of this node; did you mean 'kept'"),
        ("deny * kept/shop", "a rule covers a whole pool"),
        ("deny * service:replica/store", "matches no pool or service"),
        ("deny * service:laila/table", "matches no pool or service"),
        ("allow * read kept", "restricts nobody"),
        ("DENY * *, allow * read kept", "cannot be read"),
    ],
)
def test_rules_that_cannot_do_what_they_say_are_refused(rules: str, cause: str) -> None:
    with pytest.raises(BadConfig, match=rf"access \(--access\): .*{cause}"):
        load({"access": rules, "pools": "kept=sqlite:/data/kept"}, SECRET)


def test_a_pool_is_in_memory_only_if_it_says_so(tmp_path: Path) -> None:
    with pytest.raises(BadConfig, match="pool 'kept' has no kind"):
        load({}, SECRET, config_file=write(tmp_path, "[pools.kept]\n"))


def test_two_pools_do_not_share_a_file_under_any_name(tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to(tmp_path)
    with pytest.raises(BadConfig, match="two pools use the path"):
        load({"state_dir": str(tmp_path), "pools": f"open=sqlite:{tmp_path}/link/alpha.sqlite"}, SECRET)


def test_every_key_and_limit_is_documented() -> None:
    """docs/reference/settings.md has a row for each key, its variable and flag, and for each limit."""
    text = (ROOT / "docs/reference/settings.md").read_text()
    missing = [key.name for key in KEYS if f"| `{key.name}` | `{key.env}` | `{key.flag}` |" not in text]
    missing += [
        limit.name for limit in dataclasses.fields(default_limits()) if f"| `{limit.name}` |" not in text
    ]
    assert missing == []
