"""A small key-value server: one JSON line in, one JSON line out.

`server.py HOST PORT --log FILE` stores values in an append-only log. `server.py HOST PORT --forward HOST:PORT` is a
gateway that passes every request on to such a store.
"""

import json
import os
import socket
import socketserver
import sys
import threading


class Store:
    def __init__(self, path):
        self.values, self.lock = {}, threading.Lock()
        self.log = os.fdopen(os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT), "r+b", buffering=0)
        complete = self.log.read().rpartition(b"\n")[0]
        self.log.truncate(len(complete) + bool(complete))  # a crash may have left half a record
        for record in complete.splitlines():
            key, value = json.loads(record)
            self.values[key] = value

    def handle(self, request):
        with self.lock:
            if request["op"] == "write":
                self.log.write(json.dumps([request["key"], request["value"]]).encode() + b"\n")
                os.fsync(self.log.fileno())
                self.values[request["key"]] = request["value"]
            return {"value": self.values.get(request["key"])}


class Gateway:
    def __init__(self, address):
        self.address = address

    def handle(self, request):
        return call(self.address, request, timeout=1)


def call(address, request, timeout):
    """Send one request. Raises OSError or ValueError if no complete answer arrives."""
    with socket.create_connection(address.rsplit(":", 1), timeout) as server:
        server.sendall(json.dumps(request).encode() + b"\n")
        return json.loads(server.makefile("rb").readline())


class Handler(socketserver.StreamRequestHandler):
    def handle(self):
        try:
            answer = self.server.backend.handle(json.loads(self.rfile.readline()))
        except (OSError, ValueError) as error:
            answer = {"error": str(error)}
        self.wfile.write(json.dumps(answer).encode() + b"\n")


class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True


if __name__ == "__main__":
    host, port, mode, argument = sys.argv[1:]
    backend = Store(argument) if mode == "--log" else Gateway(argument)
    with Server((host, int(port)), Handler) as server:
        server.backend = backend
        print(f"listening on {host}:{port}")
        server.serve_forever()
