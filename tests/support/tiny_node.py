"""A node that answers every request with 200, and starts in 20 ms. Usage: tiny_node.py HOST PORT STATE"""

import contextlib
import os
import select
import signal
import socket
import sys
import time

host, port, state = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
with contextlib.suppress(OSError):  # a fault may have taken its disk
    os.close(os.open(f"{state}/started", os.O_CREAT | os.O_WRONLY, 0o600))
server = socket.create_server((host, int(port)))
connections = []
print(f"ready at {time.time()}", flush=True)
while True:
    for ready in select.select([server, *connections], [], [])[0]:
        try:
            if ready is server:
                connections.append(server.accept()[0])
                continue
            connections.remove(ready)
            with ready:
                ready.recv(65536)
                ready.sendall(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")
        except OSError:
            time.sleep(0.01)  # without file descriptors, `accept` fails again at once
