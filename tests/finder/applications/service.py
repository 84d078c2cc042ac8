"""What the small applications share. Each has one planted bug, which the variable BUG turns on."""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

BUG = bool(os.environ.get("BUG"))


def serve(*functions, port=0, tls=None, **named):
    """Answer `POST /FUNCTION/ARGUMENT/…` with the function's result in JSON, or with 500 if it raises."""
    routes = {function.__name__: function for function in functions} | named

    class Handler(BaseHTTPRequestHandler):
        def log_message(self, *_):
            pass

        def do_POST(self):
            name, *arguments = self.path.split("/")[1:]
            try:
                code, body = 200, json.dumps(routes[name](*arguments)).encode()
            except Exception as error:
                print(self.path, repr(error), flush=True)
                code, body = getattr(error, "status", 500), b""
            self.send_response(code)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    ThreadingHTTPServer.request_queue_size = 64
    server = ThreadingHTTPServer(("", port or int(os.environ.get("PORT", "8000"))), Handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
    server.serve_forever()


def valkey(host, timeout=1.0):
    """Return a client that does not retry by itself."""
    import redis.backoff
    import redis.retry

    never = redis.retry.Retry(redis.backoff.NoBackoff(), 0)
    return redis.Redis(host, socket_timeout=timeout, decode_responses=True, retry=never)
