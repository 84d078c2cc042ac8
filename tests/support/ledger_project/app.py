"""A ledger behind a gateway that retries: `app.py HOST PORT store [dedupe]`, or `app.py HOST PORT gateway ADDRESS`.

Requests and replies are lines. Without `dedupe`, a retried entry is booked twice. It needs no container.
With `fragile` after its address, the gateway exits instead of retrying. With a path there, it cannot start twice.
"""

import os
import socket
import socketserver
import sys

host, port, role, *options = sys.argv[1:]
entries = []


def store(line, peer):
    command, _, argument = line.strip().partition(" ")
    if command == "BOOK" and not (options and argument in entries):
        entries.append(argument)
        print("booked", argument, flush=True)
    if command == "LIST":
        return " ".join(entry for entry in entries if entry.startswith(argument))
    return peer if command == "WHOAMI" else "done"


def gateway(line, peer):
    for _ in range(2):
        try:
            with socket.create_connection(options[0].rsplit(":", 1), 2) as connection:
                connection.sendall(line.encode())
                if (reply := connection.makefile().readline()).endswith("\n"):
                    return reply.strip()
        except OSError as error:
            print("retrying after", error, flush=True)
        if "fragile" in options:
            os._exit(1)
    raise ConnectionError("the store does not answer")


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            reply = (store if role == "store" else gateway)(line.decode(), self.client_address[0])
            self.wfile.write(f"{reply}\n".encode())


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True
    request_queue_size = 64


for lock_file in filter(os.path.isabs, options):
    os.close(os.open(lock_file, os.O_CREAT | os.O_EXCL))
Server((host, int(port)), Handler).serve_forever()
