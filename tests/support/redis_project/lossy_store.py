"""A store that is right until the network fails: it acknowledges a write that its follower did not get.

PUT /KEY stores a value, and copies it to the follower, whose address and timeout are under the key `follower`.
GET /KEY reads the node's own copy. /via/ADDRESS/PATH passes a request on, as a proxy does.
"""

import contextlib
import json
import threading
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

DATA = {}
WRITING = threading.Lock()


def send(method, target, body, timeout):
    request = urllib.request.Request(f"http://{target}", body or None, method=method)
    with urllib.request.urlopen(request, timeout=timeout) as answer:  # noqa: S310  another node
        return answer.read()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        try:
            status, answer = 200, self.answer(body)
        except OSError as error:
            status, answer = 503, str(error).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    do_PUT = do_GET

    def answer(self, body):
        if self.path.startswith("/via/"):
            timeout = 1 if self.command == "GET" else 30
            return send(self.command, self.path.removeprefix("/via/"), body, timeout)
        if self.command == "GET":
            return json.dumps(DATA.get(self.path)).encode()
        with WRITING:
            DATA[self.path] = json.loads(body)
            if "/follower" in DATA and self.path != "/follower":
                address, timeout = DATA["/follower"]
                with contextlib.suppress(OSError):  # the bug
                    send("PUT", address + self.path, body, timeout)
        return b"null"


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
