"""An example service: a POST sells the next ticket. Any number of copies may run, and no ticket is sold twice."""

import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import laila
import laila.locks
from laila.errors import DeadlineExceeded, LailaError, NotFound, Unreachable

POOL = "cluster"  # kept on the disks of all nodes


def connect():
    while True:
        try:
            return laila.peers[laila.add_peer(os.environ["LAILA_NODE"], failover=True)]
        except (Unreachable, DeadlineExceeded) as error:
            print(f"waiting for the nodes: {error}")
            time.sleep(0.5)


# Both connections find their credential through LAILA_SECRET_FILE, and move on to another node if one fails.
cluster = connect()
locks = laila.locks.connect(os.environ["LAILA_LOCKS"], ttl=3)


def sell_ticket():
    # The lock makes the copies take turns. The condition stops one that was paused until it lost the lock.
    with locks.lock("tickets", timeout=5):
        try:
            last = cluster.remember("last-ticket", pool=POOL, versioned=True).result
            ticket = last.data + 1
            condition = {"if_version": last.version}
        except NotFound:
            ticket = 1
            condition = {"if_absent": True}
        cluster.memorize(laila.constant(ticket, nickname="last-ticket"), pool=POOL, **condition).wait()
    return ticket


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        try:
            self.reply(200, sell_ticket())
        except LailaError as error:
            self.reply(503, error)

    def reply(self, status, value):
        body = f"{value}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer(("0.0.0.0", 8000), Handler).serve_forever()
