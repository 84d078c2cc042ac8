"""Runs a command on another machine over SSH, whatever the login shell is and whatever its start-up files print.

`remote_command` prints a marker on both outputs before it runs a script, and `skip_login_output` reads up to there.
`start` does both with the user's `ssh`, so that ~/.ssh/config applies.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import threading

from laila.errors import BadConfig, LabError, Unreachable
from laila.system.line_channel import STDERR, STDOUT, LocalProgram, Program

LOGIN_TIMEOUT = 30
"""Seconds that a login may take, including the start-up files of the shell."""
_OPTIONS = ("BatchMode=yes", "ConnectTimeout=20", "ServerAliveInterval=5", "ServerAliveCountMax=6")
_MARKER = "laila-end-of-login-output"
_KEPT_BYTES = 65536


def ssh_argv(host: str, command: str, *options: str) -> list[str]:
    """Return the arguments of an `ssh` that never prompts, and that exits when the host stops responding."""
    settings = (argument for option in _OPTIONS for argument in ("-o", option))
    return ["ssh", "-T", *settings, *options, "--", host, command]


def remote_command(script: str) -> str:
    """Return the command for a login shell that marks the end of its own output, and runs a script with /bin/sh."""
    return "exec /bin/sh -c " + shlex.quote(f"echo {_MARKER}; echo {_MARKER} >&2; {script}")


def skip_login_output(program: Program, host: str) -> None:
    """Discard what a `remote_command` prints before its script. Raises LabError if the script does not start."""
    marker = f"{_MARKER}\n".encode()
    timer = threading.Timer(LOGIN_TIMEOUT, program.unblock)
    timer.daemon = True
    timer.start()
    output = {STDOUT: b"", STDERR: b""}
    try:
        while not all(marker in data for data in output.values()):
            stream, data = program.read()
            if not data:
                text = b"\n".join(output.values()).replace(marker, b"").decode("utf-8", "replace")
                detail = text.strip().rpartition("\n")[2] or "it printed nothing"
                raise LabError(
                    f"{host} did not run the command ({detail}); a login there must work without a terminal, "
                    "and must not wait for input"
                )
            earlier = output[stream]
            output[stream] = (earlier if marker in earlier else earlier[-_KEPT_BYTES:]) + data
    finally:
        timer.cancel()
    rest = [(stream, output[stream].partition(marker)[2]) for stream in (STDERR, STDOUT)]
    program.unread = [read for read in rest if read[1]]


def start(host: str, script: str) -> LocalProgram:
    """Start a shell script on a host. Raises Unreachable, or BadConfig if there is no `ssh`."""
    try:
        program = LocalProgram(ssh_argv(host, remote_command(script)), os.environ)
    except LabError as error:
        raise BadConfig(f"{error}; install OpenSSH's client") from None
    with contextlib.ExitStack() as on_failure:
        for step in (program.close, program.end_input, program.end):
            on_failure.callback(step)
        try:
            skip_login_output(program, host)
        except LabError as error:
            raise Unreachable(str(error)) from None
        on_failure.pop_all()
    return program
