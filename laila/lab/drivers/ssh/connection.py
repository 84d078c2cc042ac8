"""SSH connections to hosts with known keys. A connection fails quickly when its host stops responding.

Host keys are checked against one OpenSSH known_hosts file, and are never added to it. Unknown keys, changed keys and
`@revoked` keys are refused. Host certificates are not supported, so a host that only `@cert-authority` would allow is
refused too. Logins use the configured key, or else those of the SSH agent and in ~/.ssh (see `identities`).
"""

from __future__ import annotations

import base64
import functools
import hashlib
import importlib
import logging
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from laila.errors import BadConfig, LabError
from laila.lab.drivers.ssh.known_hosts import KnownKeys, parse
from laila.lab.topology import HostSpec
from laila.system.files.paths import expanded
from laila.system.host_port import format_address

CONNECT_TIMEOUT = 10.0
"""The timeout in seconds for each step: the TCP connection, the banner, the login, and opening a channel."""
KEEPALIVE = 2.0
ACK_TIMEOUT = 10.0
"""Seconds without an acknowledgement after which a connection is dropped."""
DEFAULT_KNOWN_HOSTS = "~/.ssh/known_hosts"
_LOG_CHANNEL = "laila.lab.ssh"
"""Where paramiko logs for our connections. Its own logger belongs to the program."""


@functools.cache
def library() -> Any:
    """Import and return paramiko. Raises LabError with installation instructions if it is missing."""
    try:
        module = importlib.import_module("paramiko")
    except ImportError as error:
        raise LabError("the ssh driver needs paramiko: pip install 'laila-kit[lab]'") from error
    logging.getLogger(_LOG_CHANNEL).addHandler(logging.NullHandler())  # its messages are raised as errors too
    return module


def where(spec: HostSpec) -> str:
    """The name of a host in messages: `root@10.0.0.5`, with the port when it is not 22."""
    host = spec.address if spec.port == 22 else format_address(spec.address, spec.port)
    return f"{spec.user}@{host}"


def name_of(spec: HostSpec) -> str:
    """The name of a host in known_hosts."""
    return spec.address if spec.port == 22 else f"[{spec.address}]:{spec.port}"


def known_hosts(spec: HostSpec) -> Path:
    return expanded(spec.known_hosts or DEFAULT_KNOWN_HOSTS, "give the host a known_hosts without ~")


class Connector:
    """Opens connections to one host. Not thread-safe."""

    def __init__(self, spec: HostSpec) -> None:
        self._spec = spec
        self._accepted = b""
        """The public key of the last login. It is tried first, because hosts count failed attempts."""

    def connect(self) -> Any:
        """Connect and log in. Returns paramiko's transport. Raises LabError."""
        known = _known_keys(self._spec)
        try:
            with ExitStack() as stack:
                keys = _login_keys(
                    self._spec, lambda: stack.enter_context(closing(library().Agent())).get_keys()
                )
                transport = self._log_in(known, sorted(keys, key=lambda key: key.asbytes() != self._accepted))
        except LabError, BadConfig:
            raise
        except Exception as error:  # errors of paramiko and of sockets
            raise _unreachable(self._spec, error) from error
        transport.set_keepalive(KEEPALIVE)
        return transport

    def _log_in(self, known: KnownKeys, keys: list[Any]) -> Any:
        """Offer each key once. sshd disconnects after a few failed keys, so the rest are tried on a new connection."""
        spec = self._spec
        transport = _handshake(self._spec, known)
        problem = f"there is no key for {where(spec)}: name one, or load one into your SSH agent"
        offered = f"the key {spec.key}" if spec.key else "the keys of your SSH agent and ~/.ssh"
        try:
            for key in keys:
                if not transport.is_active():
                    transport.close()
                    transport = _handshake(spec, known)
                try:
                    other_methods = transport.auth_publickey(spec.user, key)
                except library().BadAuthenticationType as error:
                    allowed = ", ".join(error.allowed_types)
                    raise LabError(f"{where(spec)} does not accept keys, only: {allowed}") from error
                except library().AuthenticationException as error:
                    problem = f"{where(spec)} refuses {offered}: {error}"
                    continue
                if other_methods:
                    raise LabError(f"{where(spec)} asks for more than a key: {', '.join(other_methods)}")
                self._accepted = key.asbytes()
                return transport
            raise LabError(problem)
        except BaseException:
            transport.close()
            raise


def _handshake(spec: HostSpec, known: KnownKeys) -> Any:
    """Open an encrypted connection, and verify the host key. Does not log in."""
    from laila.lab.drivers.ssh.packetizer import (
        OrderedPacketizer,  # it imports paramiko, which may be missing
    )

    sock = socket.create_connection((spec.address, spec.port), CONNECT_TIMEOUT)
    transport = library().Transport(sock, packetizer_class=OrderedPacketizer)
    transport.set_log_channel(_LOG_CHANNEL)
    try:
        _enable_keepalive(sock)
        # Otherwise the second of two small messages waits for a delayed ACK, which takes 40 ms.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        transport.banner_timeout = CONNECT_TIMEOUT
        transport.auth_timeout = CONNECT_TIMEOUT
        transport.channel_timeout = CONNECT_TIMEOUT
        # A host has keys of several types, and shows the one that the client prefers.
        options = transport.get_security_options()
        wanted = set(known.trusted.values())
        wanted |= {"rsa-sha2-512", "rsa-sha2-256"} if "ssh-rsa" in wanted else set()
        options.key_types = sorted(options.key_types, key=lambda name: name not in wanted)
        transport.start_client(timeout=CONNECT_TIMEOUT)
        _verify(spec, known, transport.get_remote_server_key())
    except BaseException:
        transport.close()
        sock.close()
        raise
    return transport


def _enable_keepalive(sock: socket.socket) -> None:
    """Make the kernel drop a connection whose peer is silent, instead of retrying for a quarter of an hour."""
    options = (
        ("TCP_USER_TIMEOUT", ACK_TIMEOUT * 1000),
        ("TCP_KEEPIDLE", 5),
        ("TCP_KEEPALIVE", 5),  # the same on macOS
        ("TCP_KEEPINTVL", 2),
        ("TCP_KEEPCNT", 3),
    )
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in options:
        if (number := getattr(socket, option, None)) is not None:  # not every system has all of them
            sock.setsockopt(socket.IPPROTO_TCP, number, int(value))


def _known_keys(spec: HostSpec) -> KnownKeys:
    path = known_hosts(spec)
    try:
        return parse(path.read_text(encoding="utf-8", errors="replace"), name_of(spec))
    except OSError as error:
        if not spec.known_hosts and isinstance(error, FileNotFoundError):
            return KnownKeys()
        why = error.strerror or error
        raise LabError(f"cannot read the known_hosts file for {where(spec)}: {path}: {why}") from error


def _verify(spec: HostSpec, known: KnownKeys, key: Any) -> None:
    """Raise LabError with a remedy unless the host's key is trusted."""
    name = name_of(spec)
    file = known_hosts(spec)
    fingerprint = _fingerprint(key.get_name(), key.asbytes())
    if key.asbytes() in known.revoked:
        raise LabError(f"the host key of {name} is revoked in {file}: {fingerprint}; give the host a new key")
    if key.asbytes() in known.trusted:
        return
    if known.trusted:
        expected = " and ".join(_fingerprint(key_type, blob) for blob, key_type in known.trusted.items())
        raise LabError(
            f"the host key of {name} has CHANGED: {file} has {expected}, it shows {fingerprint}. Either it was "
            "reinstalled, or the connection is intercepted. If it was reinstalled, remove the old key "
            f"(ssh-keygen -f {file} -R '{name}') and add the new one"
        )
    problem = f"the host key of {name} is not in {file}"
    if known.authorities:
        problem = (
            f"{file} trusts {name} only through @cert-authority, and the lab does not check host certificates"
        )
    port = "" if spec.port == 22 else f"-p {spec.port} "
    raise LabError(
        f"{problem}; it shows {fingerprint}. Run `ssh-keygen -lf /etc/ssh/ssh_host_…_key.pub` on the machine "
        f"itself, and if the fingerprints match, add the key: ssh-keyscan {port}{spec.address} >> {file}"
    )


def _login_keys(spec: HostSpec, agent_keys: Callable[[], Sequence[Any]]) -> list[Any]:
    """The keys to offer, in order. The SSH agent is asked only if it is needed."""
    from laila.lab.drivers.ssh import identities  # it imports paramiko, which may be missing

    if not spec.key:
        directory = os.path.expanduser("~/.ssh")  # noqa: PTH111  without a home there are no files, and no error
        return identities.defaults(Path(directory), agent_keys())
    path = expanded(spec.key)
    try:
        return [identities.named(path, agent_keys)]
    except OSError as error:
        raise LabError(f"cannot read the key {path} for {where(spec)}: {error.strerror or error}") from error


def _unreachable(spec: HostSpec, error: Exception) -> LabError:
    if isinstance(error, TimeoutError):
        return LabError(f"cannot reach {where(spec)}: no answer within {CONNECT_TIMEOUT:g} s")
    if "protocol banner" in str(error):
        return LabError(
            f"cannot reach {where(spec)}: it sent no SSH greeting. Check the port; if that is right, wait a minute, "
            "because sshd drops connections for a while after failed logins"
        )
    return LabError(f"cannot reach {where(spec)}: {getattr(error, 'strerror', None) or error}")


def _fingerprint(key_type: str, blob: bytes) -> str:
    """A key as `ssh-keygen -l` shows it."""
    return f"{key_type} SHA256:{base64.b64encode(hashlib.sha256(blob).digest()).decode().rstrip('=')}"
