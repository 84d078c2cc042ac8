"""How the lab and the lock service reach an API server: its certificate, a proxy, and answers that say "later"."""

import datetime
import json
import select
import socket
import ssl
import threading
from contextlib import ExitStack, closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from laila.errors import BadConfig, LabError, LockRefused
from laila.lab.drivers.kubernetes.cluster import Cluster, open_stream
from laila.locks import connect

NAME = "api.cluster.test"
PEM = serialization.Encoding.PEM


def without_key_identifiers(folder):
    """Write an authority and a server's certificate as Kubernetes 1.16 made them."""
    authority, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    today, day = datetime.datetime.now(datetime.UTC), datetime.timedelta(days=1)

    def signed(subject, owner, extension):
        issuer, name = (x509.Name.from_rfc4514_string(f"CN={one}") for one in ("kubernetes", subject))
        draft = x509.CertificateBuilder(issuer, name, owner.public_key(), 7, today - day, today + day)
        return (
            draft.add_extension(extension, critical=False).sign(authority, hashes.SHA256()).public_bytes(PEM)
        )

    folder.mkdir(exist_ok=True)
    (folder / "ca.pem").write_bytes(signed("kubernetes", authority, x509.BasicConstraints(True, None)))
    private = key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    own = signed("apiserver", key, x509.SubjectAlternativeName([x509.DNSName(NAME)]))
    (folder / "server.pem").write_bytes(own + private)


@pytest.fixture
def api(tmp_path, monkeypatch):
    """An API server that gives its `statuses` and then 403, and a proxy that leads to it."""
    seen = SimpleNamespace(requests=[], tunnels=[], statuses=[])

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers["Content-Length"] or 0))
            seen.requests.append(self.headers)
            status = seen.statuses.pop(0) if seen.statuses else 403
            body = json.dumps({"message": "the answer", "spec": {}, "status": {"allowed": True}}).encode()
            self.send_response(status)
            for name, value in (("Content-Type", "application/json"), ("Content-Length", len(body))):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_POST = do_GET

        def do_CONNECT(self):
            seen.tunnels.append(self.headers["Proxy-Authorization"])
            self.send_response(200)
            self.end_headers()
            with socket.create_connection(server.server_address) as far, suppress(OSError):
                other = {self.connection: far, far: self.connection}
                while data := (source := select.select(other, [], [])[0][0]).recv(65536):
                    other[source].sendall(data)

        def log_message(self, *arguments):
            pass

    def configure(user=None, **cluster):
        settings = {"server": f"https://127.0.0.1:{server.server_port}", "tls-server-name": NAME}
        settings |= {"certificate-authority": str(tmp_path / "ca.pem"), **cluster}
        config = {
            "current-context": "one",
            "contexts": [{"name": "one", "context": {"cluster": "one", "user": "me"}}],
            "clusters": [{"name": "one", "cluster": settings}],
            "users": [{"name": "me", "user": {"token": "mine", **(user or {})}}],
        }
        (tmp_path / "kubeconfig").write_text(json.dumps(config))

    without_key_identifiers(tmp_path)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.pem")
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    monkeypatch.setattr("laila.lab.drivers.kubernetes.cluster.FIRST_BUSY_PAUSE", 0.001)
    for name in ("HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ExitStack() as stack:
        server, proxy = (
            stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler)) for _ in range(2)
        )
        server.socket = context.wrap_socket(server.socket, server_side=True)
        for one in (server, proxy):
            threading.Thread(target=one.serve_forever, args=(0.01,)).start()
            stack.callback(one.shutdown)
        seen.configure = configure
        seen.proxy = f"http://127.0.0.1:{proxy.server_port}"
        configure()
        yield seen


def take_lock():
    with connect("kubernetes://default") as service:
        service.lock("report").acquire(0)


def ask_version():
    with closing(Cluster()) as cluster:
        cluster.version()


def run_program():
    with closing(Cluster()) as cluster:
        open_stream(cluster, "default", "pod/exec", "run it")


every_request = pytest.mark.parametrize("request_", [take_lock, ask_version, run_program])


@every_request
def test_an_authority_without_key_identifiers_is_accepted(api, request_):
    with pytest.raises((LabError, LockRefused), match="the answer"):
        request_()
    assert {one["Authorization"] for one in api.requests} == {"Bearer mine"}


@every_request
@pytest.mark.parametrize("wrong", ["name", "authority"])
def test_the_name_and_the_chain_are_still_verified(api, request_, wrong, tmp_path):
    without_key_identifiers(tmp_path / "other")
    other = {"certificate-authority": str(tmp_path / "other/ca.pem")}
    api.configure(**({"tls-server-name": "other.test"} if wrong == "name" else other))
    with pytest.raises((LabError, LockRefused), match="(?i)certificate"):
        request_()
    assert api.requests == []


def test_an_error_that_the_program_is_handling_is_not_given_as_the_reason(api):
    api.configure(**{"tls-server-name": "other.test"})
    try:
        raise KeyError("the program's own")
    except KeyError:
        with pytest.raises(LockRefused, match="certificate is not valid for"):
            take_lock()


@every_request
def test_the_proxy_and_the_impersonation_of_a_kubeconfig_hold_for_every_request(api, request_):
    api.configure({"as": "tester", "as-groups": ["lab"]}, **{"proxy-url": api.proxy})
    with pytest.raises((LabError, LockRefused), match="the answer"):
        request_()
    assert len(api.tunnels) == len(api.requests)
    roles = {(one["Impersonate-User"], one["Impersonate-Group"]) for one in api.requests}
    assert roles == {("tester", "lab")}


@every_request
def test_the_login_of_a_proxy_reaches_only_the_proxy(api, request_):
    api.configure(**{"proxy-url": api.proxy.replace("//", "//me:p%40ss@")})
    with pytest.raises((LabError, LockRefused), match="the answer"):
        request_()
    assert set(api.tunnels) == {"Basic bWU6cEBzcw=="}
    assert not any("Proxy-Authorization" in one for one in api.requests)


def test_a_proxy_without_a_scheme_is_refused(api):
    api.configure(**{"proxy-url": api.proxy.removeprefix("http://")})
    with pytest.raises(BadConfig, match="must begin with http://"):
        take_lock()


def test_a_busy_server_is_asked_again_and_denies_no_right(api):
    with closing(Cluster()) as cluster:
        api.statuses += [429, 503, 201]
        assert cluster.denied([("list", "", "pods")]) == ""
        api.statuses += [429] * 20
        with pytest.raises(LabError, match="is busy") as caught:
            cluster.denied([("list", "", "pods")])
    assert "ask for" not in str(caught.value)
