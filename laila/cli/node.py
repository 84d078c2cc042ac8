"""`laila node`: read the configuration, and run a node until a signal stops it."""

from __future__ import annotations

import argparse
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType

from laila.cli.command import Option, command, option
from laila.cli.output import show
from laila.node.config import KEYS, Key, load

_DESCRIPTION = """\
Run a node until SIGTERM or SIGINT; then it finishes running requests within the grace
period and exits 0. It exits 1 if versions of a replica are still only in its write-ahead log.

A flag wins over its environment variable (--listen over LAILA_LISTEN), that over the
config file (TOML, same names), that over the default. A configuration that cannot be run
gives one sentence on stderr and exit code 2."""

_EPILOG = """\
examples:
  laila secret new > secret && chmod 600 secret
  laila node --name n1 --secret-file secret
  laila node --name n2 --secret-file secret --listen 127.0.0.1:7401 --status 127.0.0.1:7481 \\
             --peers 127.0.0.1:7400 --pools kept=sqlite:/var/lib/laila/kept.sqlite
  LAILA_PEERS=dns:nodes:7400 LAILA_ACCESS='deny * *; allow n1 read kept' laila node --config node.toml
  laila node --config node.toml --check        print the configuration, and exit

node.toml:
  name = "n1"
  listen = "0.0.0.0:7400"
  advertise = "n1.example.org:7400"
  secret_file = "/run/secrets/laila_secret"
  state_dir = "/var/lib/laila"
  peers = ["n2.example.org:7400", "dns:more-nodes:7400"]
  access = ["deny * *", "allow n2 read,write kept"]

  [pools.kept]
  kind = "sqlite"
  path = "/var/lib/laila/kept.sqlite"

  [limits]
  max_links = 100
  max_body = "256MiB"
"""


def _flag(key: Key) -> Option:
    text = f"{key.help} ({key.env})" + ("; may be repeated" if key.repeat else "")
    return option(key.flag, text, metavar=key.metavar, action="append" if key.repeat else "store")


@command(
    _DESCRIPTION,
    _EPILOG,
    option("--config FILE", "TOML file (LAILA_CONFIG)"),
    *map(_flag, KEYS),
    option("--check", "check the configuration, print it as JSON, exit"),
    json="print a configuration error as JSON",
)
def node(arguments: argparse.Namespace) -> None:
    config = load(vars(arguments), os.environ, config_file=arguments.config)
    if arguments.check:
        show(config.summary())
        return
    with _stop_signals() as asked:
        from laila.node.daemon import run

        run(config, asked)


@contextmanager
def _stop_signals() -> Iterator[threading.Event]:
    """The event that SIGTERM or SIGINT sets. The second signal ends the process at once, with the status of a killed
    process.
    """
    asked = threading.Event()

    def ask(number: int, frame: FrameType | None) -> None:
        if asked.is_set():
            os._exit(128 + number)
        asked.set()

    before = {number: signal.signal(number, ask) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield asked
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
