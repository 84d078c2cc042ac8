"""Makes the official Kubernetes client reach a cluster as kubectl would. The lock service and the lab both use this.

The authorities of clusters that were created long ago lack key identifiers. kubectl accepts them, but Python's default
context and urllib3's are strict about that. The chain and the name are verified all the same.

The client also lets NO_PROXY override a kubeconfig's `proxy-url`, and ignores its login and its impersonation.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from laila.errors import BadConfig


def context_for(configuration: Any) -> ssl.SSLContext:
    """Return a context for a `Configuration` of the official client. Raises OSError if a file cannot be used."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if not configuration.verify_ssl:
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    elif configuration.ssl_ca_cert:
        context.load_verify_locations(configuration.ssl_ca_cert)
    else:
        context.load_default_certs()
    if configuration.cert_file:
        context.load_cert_chain(configuration.cert_file, configuration.key_file)
    return context


def new_api_client(configuration: Any, file: str = "", context: str = "") -> Any:
    """Return an `ApiClient` for a configuration that was loaded from this kubeconfig, or with "" inside a pod.

    Raises BadConfig.
    """
    from kubernetes.client import ApiClient

    cluster, user = _entries(file, context) if file else ({}, {})
    if cluster.get("proxy-url"):
        _use_proxy(configuration, str(cluster["proxy-url"]))
    try:
        client = ApiClient(configuration)
        if configuration.host.startswith("https:"):  # the client has no setting for a context
            client.rest_client.pool_manager.connection_pool_kw["ssl_context"] = context_for(configuration)
    except ImportError as error:
        raise BadConfig("a SOCKS proxy needs `pip install PySocks python-socks`") from error
    except OSError as error:
        raise BadConfig(f"the certificates for the cluster cannot be used: {error}") from error
    for name, value in _impersonation(user).items():
        client.set_default_header(name, value)
    return client


def _use_proxy(configuration: Any, url: str) -> None:
    from urllib3 import make_headers

    parts = urlsplit(url)
    if "://" not in url or parts.scheme not in ("http", "https", "socks5"):
        raise BadConfig("the kubeconfig's proxy-url must begin with http://, https:// or socks5://")
    configuration.no_proxy = ""
    if parts.username and parts.scheme != "socks5":
        login = f"{unquote(parts.username)}:{unquote(parts.password or '')}"
        configuration.proxy_headers = make_headers(proxy_basic_auth=login)
        configuration.proxy = parts._replace(netloc=parts.netloc.rpartition("@")[2]).geturl()


def _entries(file: str, context: str) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the cluster and the user of a context."""
    from kubernetes.config.kube_config import KubeConfigMerger

    config = KubeConfigMerger(file).config

    def entry(kind: str, name: str | None) -> Mapping[str, Any]:
        found = config[f"{kind}s"].get_with_name(name, safe=True) if f"{kind}s" in config else None
        return (found.value.get(kind) if found else None) or {}

    names = entry("context", context or config.safe_get("current-context"))
    return entry("cluster", names.get("cluster")), entry("user", names.get("user"))


def _impersonation(user: Mapping[str, Any]) -> dict[str, str]:
    """Without these headers, requests would have the rights of the one who impersonates, which are usually more."""
    group, *others = user.get("as-groups") or [None]
    if others or user.get("as-user-extra"):  # they take a header several times, which the client cannot send
        raise BadConfig("the kubeconfig impersonates several groups or extra fields; use at most one group")
    headers = {
        "Impersonate-User": user.get("as"),
        "Impersonate-Uid": user.get("as-uid"),
        "Impersonate-Group": group,
    }
    return {name: str(value) for name, value in headers.items() if value}
