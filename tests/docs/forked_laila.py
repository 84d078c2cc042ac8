"""The command `laila` by the server of tests/support/forked.py: `python -IS forked_laila.py SOCKET ARGUMENT…`.

SOCKET is the number of the inherited connection to that server. Signals are not passed on.
"""

import json
import os
import socket
import sys

descriptor, *words = sys.argv[1:]
imports = ["laila.cli.lab.check", "laila.cli.lab.persistent"] if words[0] == "lab" else []
request = [["-m", "laila.cli.main", *words], os.getcwd(), dict(os.environ), False, imports]  # noqa: PTH109
report, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
with socket.socket(fileno=int(descriptor)) as server, theirs:
    socket.send_fds(server, [json.dumps(request).encode()], [0, 1, 2, theirs.fileno(), server.fileno()])
with report:
    report.recv(32)  # its pid
    sys.exit(os.waitstatus_to_exitcode(int(report.recv(32))))
