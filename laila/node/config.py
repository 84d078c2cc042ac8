"""The configuration of a node. Flags override the environment, which overrides the file, which overrides the defaults.

Everything is checked before the node starts. Each error is one BadConfig sentence that names the key, the place where
it was written ("node.toml:3", "LAILA_LISTEN"), and what to write instead. Reading a configuration uses no network and
writes nothing. `preflight` and the daemon find errors that only the machine can show, such as a read-only directory,
and report them with the same key and place through `NodeConfig.problem`.
"""

from __future__ import annotations

import dataclasses
import os
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from laila.errors import BadConfig
from laila.net.callers import REPLICA_SERVICE
from laila.net.limits import Limits
from laila.node import default_pool, settings
from laila.node.pools import POOL_KINDS, PoolConfig
from laila.node.pools import pools as read_pools
from laila.node.replica_settings import ReplicaConfig, check_pools
from laila.node.replica_settings import replicas as read_replicas
from laila.node.settings import InvalidSetting, PeerSource, nearest
from laila.peering.access_rules import PEER_LIST, RELAY, SERVICE_PREFIX, AccessRules
from laila.pools.pool_registry import ALPHA
from laila.system.files.paths import local_path
from laila.system.files.text_files import read_text
from laila.system.host_port import ListenAddress
from laila.system.tables import parse_toml
from laila.system.variables import refuse_misspelled
from laila.trust.identity import state_home
from laila.trust.secret import CONTAINER_SECRET, require_private

# ruff: noqa: RUF009  # `_key` returns a dataclass field
CONFIG_ENV = "LAILA_CONFIG"
MAX_FILE_BYTES = 1 << 20
LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("json", "text")
MAX_GRACE = 3600.0
_GUARDS = ("access", "allow_nodes")
_SEPARATORS = {"access": ";"}
_HEADER = re.compile(r"^\s*\[\[?\s*([^\[\]]+?)\s*\]\]?\s*(?:#.*)?$")
_ASSIGN = re.compile(r"^\s*([A-Za-z0-9_.\"'-]+(?:\s*\.\s*[A-Za-z0-9_\"'-]+)*)\s*=")


class RawSetting(NamedTuple):
    """One unparsed value: text from the environment or a flag, any TOML value from a file."""

    value: Any
    source: str
    """The variable, the flag or the file."""
    base: Path = Path()
    lines: Mapping[tuple[str, ...], int] = {}
    """The lines of the file's keys, which tomllib does not give."""

    def place(self, *path: str) -> str:
        """Where the value came from. For a file, this includes the line of the nearest key that encloses `path`."""
        for end in range(len(path), 0, -1):
            if path[:end] in self.lines:
                return f"{self.source}:{self.lines[path[:end]]}"
        return self.source


def _parts(dotted: str) -> tuple[str, ...]:
    return tuple(part.strip().strip("\"'") for part in dotted.split("."))


def key_lines(text: str) -> dict[tuple[str, ...], int]:
    """Return the 1-based line on which each table and key first appears in a TOML document."""
    lines: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    for number, line in enumerate(text.splitlines(), start=1):
        if header := _HEADER.match(line):
            table = _parts(header[1])
            lines.setdefault(table, number)
        elif assign := _ASSIGN.match(line):
            lines.setdefault(table + _parts(assign[1]), number)
    return lines


def _read_file(path: Path) -> dict[str, RawSetting]:
    """The settings in a TOML file. Raises BadConfig with the system's or the parser's reason."""
    try:
        text = read_text(path, "check --config or LAILA_CONFIG", MAX_FILE_BYTES)
    except BadConfig as error:
        raise BadConfig(f"the config file {error}") from error
    values = parse_toml(text, str(path))
    lines = key_lines(text)
    return {name: RawSetting(value, str(path), path.parent, lines) for name, value in values.items()}


class Key(NamedTuple):
    """One key. Flags, environment variables, file keys and documentation use this table."""

    name: str
    parse: settings.Parser
    metavar: str
    help: str

    @property
    def repeat(self) -> bool:
        """Whether the key's flag may be repeated, as the … in its metavar says."""
        return "…" in self.metavar

    @property
    def env(self) -> str:
        return f"LAILA_{self.name.upper()}"

    @property
    def flag(self) -> str:
        return f"--{self.name.replace('_', '-')}"

    def joined(self, value: str | list[str]) -> str:
        """Return the value of a flag, which is a list if it may be repeated, in the syntax of the variable."""
        return _SEPARATORS.get(self.name, ",").join(value) if isinstance(value, list) else value


def _key(default: Any, parse: settings.Parser, metavar: str, help: str) -> Any:
    """A field of NodeConfig that is a key. `default`: its value, or the function that finds it."""
    metadata = {"key": (parse, metavar, help)}
    if callable(default):
        return field(default_factory=default, metadata=metadata)
    return field(default=default, metadata=metadata)


def _host_name() -> str:
    host = socket.gethostname().split(".")[0]
    return host if host and host[0].isalnum() else "node"


def _default_secret() -> Path:
    if CONTAINER_SECRET.exists():
        return CONTAINER_SECRET
    text = (
        "secret_file is not set; run `laila secret new > secret`, "
        "give every node that file, and pass --secret-file. If the cluster already has data, use its secret "
        "instead: a new one cannot read the artifacts"
    )
    raise BadConfig(text)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """A complete, checked configuration. `places` has the place where each key was written."""

    name: str = _key(
        _host_name, settings.name, "NAME", "name that peers and operators see (default: the host name)"
    )
    listen: ListenAddress = _key(
        ListenAddress("127.0.0.1", 7400),
        settings.address("0.0.0.0:7400", any_port=True),
        "HOST:PORT",
        "where peers connect; port 0 lets the system choose (default: 127.0.0.1:7400)",
    )
    advertise: ListenAddress | None = _key(
        None,
        settings.address("node1:7400", any_port=False),
        "HOST:PORT",
        "address at which peers reach this node; replicated stores record it (default: the listening address)",
    )
    status: ListenAddress = _key(
        ListenAddress("127.0.0.1", 7480),
        settings.address("0.0.0.0:7480", any_port=True),
        "HOST:PORT",
        "where /healthz, /readyz, /metrics, /status.json and the status page are served (default: 127.0.0.1:7480)",
    )
    secret_file: Path = _key(
        _default_secret,
        settings.path,
        "FILE",
        "file that contains the secret shared by all nodes, from `laila secret new` "
        "(default: /run/secrets/laila_secret if it exists)",
    )
    also_accept: tuple[Path, ...] = _key(
        (),
        settings.paths,
        "FILE[,FILE…]",
        "files with additional secrets to accept while the secret is being rotated",
    )
    allow_nodes: tuple[str, ...] = _key(
        (),
        settings.node_ids,
        "ID[,ID…]",
        "ids of the only nodes that may have a link to this one; they also need the secret (default: any node)",
    )
    state_dir: Path | None = _key(
        None,
        settings.path,
        "DIR",
        "directory of the node's identity key and of its default pool (default: ~/.local/state/laila/node, or "
        "nodes/NAME there if a name is set)",
    )
    peers: tuple[PeerSource, ...] = _key(
        (),
        settings.peers,
        "PEER[,PEER…]",
        "peers to keep a link to: HOST:PORT, or dns:NAME:PORT for all addresses of NAME, "
        "resolved periodically",
    )
    pools: tuple[PoolConfig, ...] = _key(
        (),
        read_pools,
        "NAME=KIND[:PATH],…",
        f"pools to open and serve; KIND is {settings.alternatives(POOL_KINDS)}; in a file, tables [pools.NAME]",
    )
    access: tuple[str, ...] = _key(
        (),
        settings.access,
        "RULE[;RULE…]",
        "access rules for peers; the last match wins, as in 'deny * *; allow NODE_ID read,write durable' "
        "(default: every peer may use every pool)",
    )
    volumes: tuple[Path, ...] = _key(
        (),
        settings.absolute_paths,
        "DIR[,DIR…]",
        "shared volumes that peers may test with `laila volume check`, which writes only to DIR/.laila/probe-*",
    )
    replicas: tuple[ReplicaConfig, ...] = _key(
        (),
        read_replicas,
        "NAME=PATH[,…]",
        "replicas that this node serves to peers, as laila://THIS-NODE/NAME: each in a directory; "
        "in a file, the table [replicas]",
    )
    statefulset: str | None = _key(
        None,
        settings.name,
        "NAME",
        "the Kubernetes StatefulSet of this pod; the members of its stores then follow its number of replicas",
    )
    resolve_every: float = _key(
        3.0,
        settings.seconds(0.1, 3600.0),
        "SECONDS",
        "how often the names of dns: peers are resolved again (default: 3)",
    )
    await_names: str = _key(
        "no",
        settings.choice(("yes", "no")),
        "yes|no",
        "report ready only after every dns: peer name has resolved once; for names that are published "
        "before nodes are ready (default: no)",
    )
    grace: float = _key(
        10.0,
        settings.seconds(0.0, MAX_GRACE),
        "SECONDS",
        "how long running requests may take to finish after SIGTERM (default: 10)",
    )
    log_level: str = _key(
        "info", settings.choice(LOG_LEVELS), "LEVEL", f"{settings.alternatives(LOG_LEVELS)} (default: info)"
    )
    log_format: str = _key(
        "json",
        settings.choice(LOG_FORMATS),
        "FORMAT",
        f"{settings.alternatives(LOG_FORMATS)} lines on stderr (default: json)",
    )
    log_writes: str = _key(
        "no",
        settings.choice(("yes", "no")),
        "yes|no",
        "log each write of a named credential, with its keys but without its values (default: no)",
    )
    limits: Limits = _key(
        settings.default_limits,
        settings.limits,
        "NAME=VALUE,…",
        "named limits, such as max_body=64MiB or request_timeout=60s; in a file, the table [limits]; "
        "docs/reference/settings.md lists them",
    )
    places: Mapping[str, str] = field(default_factory=dict)

    def __post_init__(self) -> None:
        item = self.listen
        other = self.status
        same_host = item.host == other.host or item.wildcard or other.wildcard
        if other.port and item.port == other.port and same_host:
            raise self.problem(
                "status", f"{self.status} is also the listening address; give them different ports"
            )
        try:
            check_pools(self.replicas, self.pools)
        except BadConfig as error:
            raise self.problem("replicas", str(error)) from error
        try:
            # The rules of one pool would not cover its data under the other's name.
            places = (os.path.realpath(pool.path) for pool in self.served_pools if pool.path)
            settings.distinct(places, "two pools use the path {}; give each its own")
        except BadConfig as error:
            raise self.problem("pools", str(error)) from error
        try:
            self._check_rules()
        except BadConfig as error:
            raise self.problem("access", str(error)) from error

    @property
    def default_pool(self) -> str | None:
        """The name of the pool for calls that name none. A stateless node may have no such pool."""
        return default_pool.choose(self.pools, self.replicas, self.state_dir)

    @property
    def served_pools(self) -> tuple[PoolConfig, ...]:
        """The configured pools, after the default pool if that is none of them."""
        if self.default_pool != ALPHA or any(pool.name == ALPHA for pool in self.pools):
            return self.pools
        if self.state_dir is None:
            raise self.problem(
                "state_dir", f"the default pool needs it; set it, or add the pool {ALPHA}=memory"
            )
        return PoolConfig(ALPHA, "sqlite", self.state_dir / default_pool.FILE), *self.pools

    def _check_rules(self) -> None:
        access = AccessRules()
        access.add(*self.access)
        pools = [pool.name for pool in self.served_pools]
        services = [f"{REPLICA_SERVICE}{replica.name}" for replica in self.replicas]
        if self.volumes:
            services.append("volume")
        known = [*pools, PEER_LIST, RELAY, *(SERVICE_PREFIX + service for service in services)]
        for rule in access.rules:
            if rule.pool == "*" or rule.pool in known:
                continue
            hint = nearest(rule.pool, known)
            if rule.pool.partition("/")[0] in pools:
                hint = "a rule covers a whole pool, with all its applications"
            raise rule.refusal(f"matches no pool or service of this node; {hint}")

    def problem(self, key: str, text: str) -> BadConfig:
        """The error for a wrong value of `key`, with the place where it was written."""
        return config_error(key, self.places.get(key, "default"), text)

    def summary(self) -> dict[str, Any]:
        """The configuration as plain JSON values, for `laila node --check`. Holds no secret."""
        values = {key.name: getattr(self, key.name) for key in KEYS} | {"pools": self.served_pools}
        return {name: _plain(value) for name, value in values.items()}


KEYS = tuple(
    Key(item.name, *item.metadata["key"]) for item in dataclasses.fields(NodeConfig) if item.metadata
)


def config_error(key: str, place: str, text: str) -> BadConfig:
    """A BadConfig with the key, its place, and what is wrong."""
    return BadConfig(f"{key} ({place}): {text}")


def load(
    flags: Mapping[str, Any], environ: Mapping[str, str], *, config_file: str | None = None
) -> NodeConfig:
    """Build the configuration from all sources. Raises BadConfig with one sentence.

    `flags` maps the names of keys to the text of their flags, None where a flag is absent.
    """
    refuse_misspelled(environ)
    chosen = config_file or environ.get(CONFIG_ENV)
    if chosen == "":  # the file may have the access rules
        raise BadConfig(f"{CONFIG_ENV} is empty, as if a variable were not set; name a file, or unset it")
    raws = _read_file(local_path(chosen, "the configuration file")) if chosen else {}
    known = [key.name for key in KEYS]
    for name, raw in raws.items():
        if name not in known:
            raise config_error(name, raw.place(name), f"unknown setting; {nearest(name, known)}")
        for inner in raw.value if name == "replicas" and isinstance(raw.value, dict) else ():
            if inner in known:  # as a replica's name, `access` would leave the node open
                text = "stands in the table [replicas]; move it above the first table, or rename that replica"
                raise config_error(inner, raw.place(name, inner), text)
    for key in KEYS:
        # Compose passes an unset variable as an empty one. That must not open a node that was meant to be closed.
        if environ.get(key.env, "").strip() or (key.env in environ and key.name in _GUARDS):
            raws[key.name] = RawSetting(environ[key.env], key.env)
        typed = flags.get(key.name)
        if typed is not None:
            raws[key.name] = RawSetting(key.joined(typed), key.flag)
    values = {key.name: _parsed(key, raws[key.name]) for key in KEYS if key.name in raws}
    if "state_dir" not in values:
        values["state_dir"] = _default_state_dir(values, environ)
    config = NodeConfig(**values, places={name: raw.place(name) for name, raw in raws.items()})
    for file in (config.secret_file, *config.also_accept, *(pool.url_file for pool in config.pools)):
        if file is not None:
            require_private(file)
    return config


def from_file(name: str, environ: Mapping[str, str]) -> Any:
    """Return one setting of the file in LAILA_CONFIG, or None. Commands find their node by it. Raises BadConfig."""
    raw = _read_file(local_path(environ[CONFIG_ENV], CONFIG_ENV)).get(name)
    if raw is None:
        return None
    return _parsed(next(key for key in KEYS if key.name == name), raw)


def _default_state_dir(values: Mapping[str, Any], environ: Mapping[str, str]) -> Path | None:
    """Return a directory in the user's home, if the default pool needs one.

    Without a name of its own, a node always gets the same directory, because the name of a host may change.
    """
    pools = values.get("pools", ())
    if any(pool.name == ALPHA for pool in pools):
        return None
    own = f"nodes/{values['name']}" if "name" in values else "node"
    try:
        directory = state_home(environ, "set state_dir") / own
    except BadConfig:
        if default_pool.choose(pools, values.get("replicas", ()), None) == ALPHA:
            raise
        return None
    return directory if default_pool.choose(pools, values.get("replicas", ()), directory) == ALPHA else None


def _parsed(key: Key, raw: RawSetting) -> Any:
    try:
        with settings.within(key.name):
            return key.parse(raw.value, raw.base)
    except InvalidSetting as error:
        raise config_error(key.name, raw.place(*error.path), str(error)) from error


def _plain(value: Any) -> Any:
    if isinstance(value, tuple):
        return [_plain(item) for item in value]
    if isinstance(value, Limits):
        return dataclasses.asdict(value)
    return value if value is None or isinstance(value, str | int | float) else str(value)
