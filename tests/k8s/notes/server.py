"""Stores notes over HTTP. With an argument, it forwards each request to that host instead."""

import http.client
import os
import signal
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

LOCK = threading.Lock()


class NoteHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        status, answer = (200, b"ready") if self.path == "/" else self.answer(body)
        self.wfile.write(b"HTTP/1.0 %d -\r\nContent-Length: %d\r\n\r\n%s" % (status, len(answer), answer))

    def do_PUT(self) -> None:
        self.do_GET()

    def answer(self, body: bytes) -> tuple[int, bytes]:
        if len(sys.argv) > 1:
            store = http.client.HTTPConnection(sys.argv[1], timeout=3)
            try:
                store.request(self.command, self.path, body, dict(self.headers))
                response = store.getresponse()
                return response.status, response.read()
            except OSError, http.client.HTTPException:
                return 502, b""
        if self.headers["Token"] != os.environ["TOKEN"]:
            return 403, b""
        file = Path("/data", self.path.encode().hex())
        with LOCK:
            if body:
                file.with_suffix(".new").write_bytes(body)
                file.with_suffix(".new").replace(file)
            return 200, file.read_bytes() if file.exists() else b"null"


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
    server = ThreadingHTTPServer(("", 8000), NoteHandler)
    print("listening in", os.environ["HOSTNAME"])
    server.serve_forever()
