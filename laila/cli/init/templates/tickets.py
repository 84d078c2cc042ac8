"""An example service: a POST sells the next ticket. Any number of copies may run, and no ticket is sold twice."""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import laila
from laila.errors import LailaError

# The address is in LAILA_STORE, and the credential in LAILA_SECRET_FILE. If a node fails, calls go to another one.
cluster = laila.connect()


def sell_ticket():
    # The lock makes the copies take turns. `update` loses no write even to one that was paused until it lost the lock.
    with cluster.lock("tickets", timeout=5, ttl=3):
        return cluster.update("last-ticket", lambda last: last + 1, default=0, timeout=5).data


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
