"""An HTTPS server in front of the tests' S3 server, which gives that the habits of a real service."""

import http.client
import ssl
import threading
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import parse_qsl, urlsplit

from tests.locks.servers import certify


class Request(NamedTuple):
    method: str
    path: str
    query: dict
    headers: http.client.HTTPMessage
    body: bytes


@contextmanager
def front(server, folder, refusal):
    """Yield the endpoint and its certificate. `refusal` gets each request, and may return a status and a code."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def serve(self):
            url = urlsplit(self.path)
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            query = dict(parse_qsl(url.query, keep_blank_values=True))
            if refused := refusal(Request(self.command, url.path, query, self.headers, body)):
                status, code = refused
                content = f"<Error><Code>{code}</Code></Error>".encode()
                self.answer(status, [("Content-Length", len(content)), ("Connection", "close")], content)
                return
            headers = {name: value for name, value in self.headers.items() if name.lower() != "expect"}
            with closing(http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)) as behind:
                behind.request(self.command, self.path, body, headers)
                answer = behind.getresponse()
                self.answer(answer.status, answer.getheaders(), answer.read())

        def answer(self, status, headers, content):
            self.send_response_only(status)
            for name, value in headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(content)

        def log_message(self, *arguments):
            pass

    for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
        setattr(Handler, f"do_{method}", Handler.serve)
    certificate, key = certify(folder)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as listener:
        listener.socket = context.wrap_socket(listener.socket, server_side=True)
        thread = threading.Thread(target=listener.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"https://127.0.0.1:{listener.server_port}", certificate
        finally:
            listener.shutdown()
            thread.join()
