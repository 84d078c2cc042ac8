"""`laila volume check|show|restored|probe`: test with real nodes whether locks on a shared volume exclude
each other.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from laila.cli.command import command, group, option
from laila.cli.output import tell
from laila.errors import BadConfig
from laila.volumecheck.verdict import SAFE, UNSAFE, VolumeVerdict, assess

_CHECK = """\
Have two or more real nodes test a shared volume together: a held lock excludes the other nodes,
a killed holder's lock is freed, only one node creates a name, every read shows the last write. The
verdict is SAFE, UNSAFE or UNKNOWN, with the evidence, and is kept at PATH/.laila/volume.json, where
the artifact stores find it. All other files are in PATH/.laila/probe-*, and are removed.

This process is the first node, unless --not-here is given. The others, named by --with
(repeated, or separated by commas):

  docker:CONTAINER   docker exec -i CONTAINER laila volume probe
  ssh:HOST           ssh -o BatchMode=yes HOST laila volume probe
  exec:COMMAND       any command that runs `laila volume probe` there
  HOST:PORT          a laila node that offers the volume (`volumes` in its configuration), by peering;
                     needs --secret-file, or LAILA_SECRET_FILE, or /run/secrets/laila_secret
  local              another process on this machine

Where the volume has another path on a node, it follows: docker:n2=/mnt/other; behind exec:COMMAND
as a last word: exec:'kubectl exec -i pod -- laila volume probe =/mnt/other'."""

_EXAMPLES = """\
examples:
  laila volume check /mnt/shared --with ssh:node2 --with ssh:node3
  laila volume check /data --not-here --with docker:n1,docker:n2
  laila volume check /mnt/shared --with node2:7400,node3:7400=/srv/shared --secret-file secret
  laila volume check /mnt/shared --not-here --with exec:'kubectl exec -i pod-0 -- laila volume probe' \\
                                 --with exec:'kubectl exec -i pod-1 -- laila volume probe'

Exit codes: 0 SAFE, 1 UNSAFE, 2 UNKNOWN or an error."""

_CODES = {SAFE: 0, UNSAFE: 1}
_PATH = option("PATH", "the volume, or a directory on it")


@command(
    _CHECK,
    _EXAMPLES,
    _PATH,
    option("--with NODE", "see above", dest="nodes", action="append", default=[]),
    option("--not-here", "this process takes no part; PATH need not exist here"),
    option(
        "--time SECONDS=10",
        "total time of the repeated trials; the whole check takes longer, most on a slow volume (default: 10)",
    ),
    option("--secret-file FILE", "file with the secret of the nodes named HOST:PORT"),
    summary="have real nodes test a volume together",
    failures=(),
)
def check(arguments: argparse.Namespace) -> int:
    from laila.common.secret import command_secret
    from laila.volumecheck.check import run
    from laila.volumecheck.nodes import LOCAL, NodeLinks, ParticipantSpec, parse

    path = Path(arguments.path)
    if arguments.not_here and not path.is_absolute():
        raise BadConfig(
            f"{path} is no absolute path, and --not-here has it used on other nodes; write it from /"
        )
    if not arguments.not_here and not path.is_dir():
        raise BadConfig(f"{path} is no directory here; with --not-here only the nodes of --with take part")
    specs = parse(arguments.nodes)
    here = () if arguments.not_here else (ParticipantSpec("here", LOCAL),)
    with NodeLinks(lambda: command_secret(arguments.secret_file)) as nodes:
        links = [nodes.open(spec) for spec in (*here, *specs)]
        return _told(arguments, run(str(path.absolute()), links, seconds=arguments.time, tell=_progress))


def _progress(line: str) -> None:
    print(line, file=sys.stderr, flush=True)


@command(
    "Show which mount PATH lies on, and the verdict of its last check that still holds.\n"
    "Exit codes: 0 SAFE, 1 UNSAFE, 2 UNKNOWN or an error.",
    "examples:\n  laila volume show /mnt/shared\n  laila volume show /mnt/shared --json",
    _PATH,
    summary="show the last verdict about a volume",
    failures=(),
)
def show(arguments: argparse.Namespace) -> int:
    return _told(arguments, assess(arguments.path))


@command(
    "Readers of shared artifacts refuse versions that are older than those they have seen. After a\n"
    "backup was restored on purpose, this leaves a signed record beside the artifacts, and every reader accepts\n"
    "the restored versions. Run it once, for each directory of a SharedArtifactStore, where this node's or user's\n"
    "key is trusted (the cluster's secret does that: LAILA_SECRET_FILE).",
    "example:\n  laila volume restored /mnt/shared/artifacts\n\nexit codes: 0 done, 2 an error",
    option("DIRECTORY", "the directory of the store", dest="path"),
    summary="record that a backup of shared artifacts was restored",
    failures=(),
)
def restored(arguments: argparse.Namespace) -> None:
    if not Path(arguments.path).is_dir():
        raise BadConfig(f"{arguments.path} is no directory; give that of the shared artifacts")
    from laila.stores.shared import SharedArtifactStore

    with SharedArtifactStore(arguments.path) as store:
        store.restored()
    said = f"every reader accepts the versions in {arguments.path} from now on"
    tell(arguments, {"restored": arguments.path}, said)


def _told(arguments: argparse.Namespace, verdict: VolumeVerdict) -> int:
    """Print the verdict; return the exit code."""
    lines = [str(verdict), f"mount: {verdict.mount}"]
    if verdict.nodes:
        at = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(verdict.at))
        lines.append(f"checked {at} by {', '.join(verdict.nodes)}")
    lines += [f"{line.outcome:8}{line.check:24}{line.text}" for line in verdict.evidence]
    tell(arguments, verdict.to_dict(), "\n".join(lines))
    return _CODES.get(verdict.answer, 2)


@command(
    "Carry out the steps of a check: JSON lines on stdin, answers as JSON lines on stdout. It ends\n"
    "when its input ends, and removes its files.",
    'example:\n  echo \'{"id": 1, "step": {"do": "hello"}}\' | laila volume probe',
    summary="carry out the steps of a check (started by `laila volume check` on other nodes)",
    json="",
)
def probe(arguments: argparse.Namespace) -> int:
    from laila.volumecheck.service import run

    return run()


GROUP = group(
    "volume",
    "Check whether locks on a shared volume exclude, and show the last verdict.",
    "examples:\n  laila volume check /mnt/shared --with ssh:node2\n  laila volume show /mnt/shared",
    [check, show, restored, probe],
)
