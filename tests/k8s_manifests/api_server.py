"""As much of Kubernetes' API as a dry run of Helm and the chart's `lookup` calls need."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

KINDS = {
    "/api/v1": ["ConfigMap", "PersistentVolumeClaim", "Pod", "Secret", "Service", "ServiceAccount"],
    "/apis/apps/v1": ["StatefulSet"],
    "/apis/monitoring.coreos.com/v1": ["PrometheusRule", "ServiceMonitor"],
    "/apis/networking.k8s.io/v1": ["NetworkPolicy"],
    "/apis/policy/v1": ["PodDisruptionBudget"],
    "/apis/rbac.authorization.k8s.io/v1": ["Role", "RoleBinding"],
}
GROUPS = [path.split("/")[2] for path in KINDS if path.startswith("/apis/")]
DISCOVERY: dict[str, dict[str, Any]] = {
    "/version": {"major": "1", "minor": "27", "gitVersion": "v1.27.0"},
    "/api": {"versions": ["v1"]},
    "/apis": {
        "groups": [
            {"name": one, "versions": [{"groupVersion": f"{one}/v1", "version": "v1"}]} for one in GROUPS
        ]
    },
}


class ApiServer(ThreadingHTTPServer):
    """A cluster that contains only `secrets`: the `data` of each Secret, by its name."""

    def __init__(self, kubeconfig: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.secrets: dict[str, dict[str, str]] = {}
        self.kubeconfig = kubeconfig
        config = {
            "clusters": [{"name": "test", "cluster": {"server": f"http://127.0.0.1:{self.server_port}"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test"}}],
            "current-context": "test",
        }
        kubeconfig.touch(0o600)
        kubeconfig.write_text(json.dumps(config))
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def get(self, path: str) -> dict[str, Any] | None:
        if path in DISCOVERY:
            return DISCOVERY[path]
        *_, resource, name = path.split("/")
        if path in KINDS:
            resources = [
                {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True} for kind in KINDS[path]
            ]
            return {"kind": "APIResourceList", "apiVersion": "v1", "resources": resources}
        if name == "statefulsets":
            return {"kind": "StatefulSetList", "apiVersion": "apps/v1", "items": []}
        if resource == "secrets" and name in self.secrets:
            return {"kind": "Secret", "apiVersion": "v1", "data": self.secrets[name]}
        return None


class Handler(BaseHTTPRequestHandler):
    server: ApiServer

    def do_GET(self) -> None:
        found = self.server.get(self.path.partition("?")[0])
        self.send_response(404 if found is None else 200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(b"" if found is None else json.dumps(found).encode())
