"""`laila volume check|show|probe`: test with real nodes whether locks on a shared volume exclude each other."""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from laila.cli.command import command, group, option, path_argument
from laila.cli.identity import IDENTITY_OPTION, command_policy
from laila.cli.output import print_result
from laila.errors import BadConfig
from laila.system.display.formatting import plain
from laila.system.files.volume_verdict import SAFE, UNSAFE, VolumeVerdict, assess

_CHECK = """\
Test a shared volume from two or more real nodes. The check verifies that a lock excludes other nodes,
that a killed holder's lock is released, that only one node can create a given name, and that every
read sees the last write. The verdict (SAFE, UNSAFE or UNKNOWN) is saved with its evidence in
PATH/.laila/volume.json, by every node if it is UNSAFE. Locks, stores and pools then refuse the volume,
even those that are already open. They also refuse one that is neither a local disk nor checked, unless
LAILA_UNCHECKED_VOLUMES lists it. Temporary files in PATH/.laila/probe-* are removed.

This process is the first node, unless --not-here is given. Name the others with --with,
repeated or comma-separated:

  docker:CONTAINER   docker exec -i CONTAINER laila volume probe
  ssh:HOST           ssh -o BatchMode=yes HOST laila volume probe
  exec:COMMAND       any command that runs `laila volume probe` there
  HOST:PORT          a laila node that offers the volume (`volumes` in its configuration);
                     needs --secret-file, or LAILA_SECRET_FILE, or /run/secrets/laila_secret
  local              another process on this machine

If the volume has a different path on a node, append it: docker:n2=/mnt/other. For exec:COMMAND,
make it the last argument: exec:'kubectl exec -i pod -- laila volume probe =/mnt/other'."""

_EXAMPLES = """\
examples:
  laila volume check /mnt/shared --with ssh:node2 --with ssh:node3
  laila volume check /data --not-here --with docker:n1,docker:n2
  laila volume check /mnt/shared --with node2:7400,node3:7400=/srv/shared --secret-file secret
  laila volume check /mnt/shared --not-here --with exec:'kubectl exec -i pod-0 -- laila volume probe' \\
                                 --with exec:'kubectl exec -i pod-1 -- laila volume probe'

Exit codes: 0 SAFE, 1 UNSAFE, 2 UNKNOWN or an error."""

_CODES = {SAFE: 0, UNSAFE: 1}
_PATH = option("PATH", "the volume, or a directory on it", type=path_argument)


@command(
    _CHECK,
    _EXAMPLES,
    _PATH,
    option(
        "--with NODE",
        "another node that takes part (see above); may be repeated",
        dest="nodes",
        action="append",
        default=[],
    ),
    option("--not-here", "do not take part from this process; PATH does not have to exist here"),
    option(
        "--time SECONDS=10",
        "total time of the repeated trials; the whole check takes longer, especially on a slow volume (default: 10)",
    ),
    option("--secret-file FILE", "file that contains the secret of the nodes given as HOST:PORT"),
    IDENTITY_OPTION,
    summary="test a volume from several real nodes",
    failures=(),
)
def check(arguments: argparse.Namespace) -> int:
    from laila.locks.volumecheck.check import run
    from laila.locks.volumecheck.nodes import LOCAL, NodeLinks, ParticipantSpec, parse
    from laila.trust.keyring import command_keyring

    path = Path(arguments.path)
    if arguments.not_here and not path.is_absolute():
        raise BadConfig(
            f"{path} is not an absolute path; --not-here needs one, because only other nodes use it"
        )
    if not arguments.not_here and not path.is_dir():
        raise BadConfig(
            f"{path} is not a directory on this machine; to use only the nodes of --with, add --not-here"
        )
    specs = parse(arguments.nodes)
    here = () if arguments.not_here else (ParticipantSpec("here", LOCAL),)
    with NodeLinks(
        lambda: command_keyring(arguments.secret_file), lambda: command_policy(arguments)
    ) as nodes:
        links = [nodes.open(spec) for spec in (*here, *specs)]
        return _print_verdict(
            arguments, run(str(path.absolute()), links, seconds=arguments.time, progress=_progress)
        )


def _progress(line: str) -> None:
    print(plain(line), file=sys.stderr, flush=True)


@command(
    "Show the mount that contains PATH, and the verdict of its last check if that is still valid.\n"
    "Without one, the verdict is what the type of the file system implies.\n"
    "Exit codes: 0 SAFE, 1 UNSAFE, 2 UNKNOWN or an error.",
    "examples:\n  laila volume show /mnt/shared\n  laila volume show /mnt/shared --json",
    _PATH,
    summary="show the last verdict for a volume",
    failures=(),
)
def show(arguments: argparse.Namespace) -> int:
    return _print_verdict(arguments, assess(arguments.path))


def _print_verdict(arguments: argparse.Namespace, verdict: VolumeVerdict) -> int:
    """Print the verdict; return the exit code."""
    lines = [str(verdict), f"mount: {verdict.mount}"]
    if verdict.nodes:
        at = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(verdict.at))
        lines.append(f"checked {at} by {', '.join(verdict.nodes)}")
    lines += [f"{line.outcome:8}{line.check:24}{line.text}" for line in verdict.evidence]
    print_result(arguments, verdict.to_dict(), "\n".join(map(plain, lines)))
    return _CODES.get(verdict.answer, 2)


@command(
    "Run the steps of a check, reading JSON lines from stdin and writing responses to stdout.\n"
    "At the end of its input, it removes its files and exits.",
    'example:\n  echo \'{"id": 1, "step": {"do": "hello"}}\' | laila volume probe',
    summary="run the steps of a check (started by `laila volume check` on other nodes)",
    json="",
)
def probe(arguments: argparse.Namespace) -> int:
    from laila.locks.volumecheck.service import run

    return run()


GROUP = group(
    "volume",
    "Check whether locking works on a shared volume, or show the last verdict.",
    "examples:\n  laila volume check /mnt/shared --with ssh:node2\n  laila volume show /mnt/shared",
    [check, show, probe],
)
