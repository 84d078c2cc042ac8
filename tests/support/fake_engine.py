"""A socket that answers a few requests of the Docker API as Docker 28, podman 4.3.1 and podman 5.8.2 did."""

from __future__ import annotations

import json
import platform
import re
import socketserver
import threading
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

ENGINES = {
    "docker": ("Engine", "28.5.2", "1.51"),
    "podman4": ("Podman Engine", "4.3.1", "1.41"),
    "podman5": ("Podman Engine", "5.8.2", "1.44"),
}


class FakeEngine(socketserver.ThreadingUnixStreamServer):
    """`answers` has the JSON for each pattern of a path, or a function that returns it. `asked` lists the paths."""

    daemon_threads = True

    def __init__(self, path: Path, kind: str, **info: Any) -> None:
        super().__init__(str(path), _Handler)
        name, version, api = ENGINES[kind]
        self.host = f"unix://{path}"
        self.asked: list[str] = []
        facts = {"KernelVersion": platform.release(), "CgroupVersion": "2", **info}
        self.answers: dict[str, Any] = {
            "/version": {
                "Components": [{"Name": name, "Version": version}],
                "Version": version,
                "ApiVersion": api,
            },
            "/info": {"SecurityOptions": ["name=seccomp,profile=default"], **facts},
            "/images/json": [{"Id": "sha256:1"}],
            "/images/.*/json": {"Id": "sha256:1"},
        }
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    server: FakeEngine
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        path = re.sub(r"^/v[\d.]+", "", self.path).partition("?")[0]
        self.server.asked.append(path)
        found = next((one for key, one in self.server.answers.items() if re.fullmatch(key, path)), None)
        body = json.dumps(found() if callable(found) else found or {"message": "no such object"}).encode()
        self.send_response(404 if found is None else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *words: Any) -> None:
        """Print nothing."""
