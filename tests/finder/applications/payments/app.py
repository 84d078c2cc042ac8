"""An API that charges orders at a provider, among many reads on the same connections.

TRANSPORT is `http`, `tls` or `grpc`. The bug on `http`: the status of the provider's reply is ignored. On the others: a
retry has a new idempotency key.
"""

import os
import ssl
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from urllib.error import HTTPError
from urllib.request import urlopen

from service import BUG, serve

TRANSPORT = os.environ.get("TRANSPORT", "http")
READS = ("quote", "limits", "rates")
ORDERS = {}


def charge(order, key):
    ORDERS[key] = order


def charges(prefix):
    return [order for order in ORDERS.copy().values() if order.startswith(prefix)]


def provider():
    methods = {"charge": charge, **dict.fromkeys(READS, lambda item: None)}
    if TRANSPORT == "grpc":
        import grpc

        handlers = {
            name: grpc.unary_unary_rpc_method_handler(
                lambda request, _, method=method: method(*request.decode().split("/")) or b"done"
            )
            for name, method in methods.items()
        }
        server = grpc.server(
            ThreadPoolExecutor(8), [grpc.method_handlers_generic_handler("Provider", handlers)]
        )
        server.add_insecure_port("0.0.0.0:9000")
        server.start()
    else:
        tls = None
        if TRANSPORT == "tls":
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            tls.load_cert_chain("/tls/certificate.pem", "/tls/key.pem")
        threading.Thread(target=serve, kwargs={"port": 9000, "tls": tls, **methods}, daemon=True).start()
    serve(charges)


def grpc_client():
    import grpc

    channel = grpc.insecure_channel("provider:9000", [("grpc.max_reconnect_backoff_ms", 200)])

    def call(method, path):
        try:
            channel.unary_unary(f"/Provider/{method}")(path.encode(), timeout=1, wait_for_ready=True)
        except grpc.RpcError as error:
            raise ConnectionError(error.code()) from None

    return call


def http_client():
    tls = ssl.create_default_context(cafile="/tls/certificate.pem") if TRANSPORT == "tls" else None

    def call(method, path):
        try:
            urlopen(
                f"{'https' if tls else 'http'}://provider:9000/{method}/{path}", b"", 1, context=tls
            ).close()
        except HTTPError:
            if tls or not BUG:
                raise

    return call


def api():
    call = grpc_client() if TRANSPORT == "grpc" else http_client()

    def browse(item):
        for method in READS:
            call(method, item)

    def order(name):
        def attempt():
            call("charge", f"{name}/{uuid.uuid4() if BUG and TRANSPORT != 'http' else name}")

        with suppress(OSError):
            return attempt()
        return attempt()

    serve(browse, order)


{"api": api, "provider": provider}[sys.argv[1]]()
