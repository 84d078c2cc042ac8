"""Finds the keys with which the ssh driver logs in, the way OpenSSH does.

A configured file is a private key in any format that `cryptography` reads. If it has a passphrase, or is a public key,
it selects the matching key of the SSH agent. Without a configured key, the order is: the agent's keys that are also in
~/.ssh, the agent's other keys, and then the other files in ~/.ssh.
"""

from __future__ import annotations

import base64
import contextlib
import io
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import paramiko
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from laila.errors import LabError

DEFAULT_FILES = ("id_rsa", "id_ecdsa", "id_ed25519")
_CERTIFICATE = "-cert.pub"
_OPENSSH_HEADER = b"-----BEGIN OPENSSH PRIVATE KEY-----"
_OPENSSH_MAGIC = b"openssh-key-v1\0"
_CLASSES = {
    rsa.RSAPrivateKey: paramiko.RSAKey,
    ec.EllipticCurvePrivateKey: paramiko.ECDSAKey,
    ed25519.Ed25519PrivateKey: paramiko.Ed25519Key,
}


def named(path: Path, agent_keys: Callable[[], Sequence[Any]]) -> Any:
    """Load the key that a file identifies. Raises LabError, or OSError if the file cannot be read."""
    if not path.name.endswith(".pub"):
        return _private(path) or _from_agent(path, agent_keys(), "has a passphrase")
    path.stat()  # a missing file must not be reported as a key that the agent lacks
    private = path.with_name(path.name.removesuffix(_CERTIFICATE).removesuffix(".pub"))
    return (private.exists() and _private(private)) or _from_agent(path, agent_keys(), "is a public key")


def defaults(directory: Path, agent_keys: Sequence[Any]) -> list[Any]:
    """Return the keys to try, in order, when none is configured. Unusable files are skipped."""
    paths = [directory / name for name in DEFAULT_FILES]
    preferred = {_public(path) for path in paths}
    keys = sorted(agent_keys, key=lambda key: key.blob not in preferred)
    in_agent = {key.blob for key in agent_keys}
    for path in paths:
        with contextlib.suppress(OSError, LabError):
            if (key := _private(path)) and (key.public_blob or key.asbytes() not in in_agent):
                keys.append(key)
    return keys


def _from_agent(path: Path, agent_keys: Sequence[Any], reason: str) -> Any:
    public = _public(path)
    for key in agent_keys:
        if key.blob == public:
            return key
    if not public:
        raise LabError(f"{path} {reason}, and its public key cannot be read: name the key's .pub file")
    raise LabError(f"{path} {reason}, and your SSH agent does not have that key: load it with ssh-add")


def _private(path: Path) -> Any | None:
    """Load a private key, with its certificate if there is one. Returns None if it has a passphrase."""
    data = path.read_bytes()
    is_openssh = _OPENSSH_HEADER in data
    load = serialization.load_ssh_private_key if is_openssh else serialization.load_pem_private_key
    try:
        loaded = load(data, None)
    except TypeError:
        return None
    except (ValueError, UnsupportedAlgorithm) as error:
        raise LabError(f"{path} is not a private key that the lab can read: {error}") from error
    key_class = next((candidate for kind, candidate in _CLASSES.items() if isinstance(loaded, kind)), None)
    if key_class is None:
        raise LabError(f"{path} is not an RSA, ECDSA or Ed25519 key")
    # paramiko does not read PKCS#8, so every key reaches it in OpenSSH's own format.
    text = loaded.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.OpenSSH, serialization.NoEncryption()
    )
    key = key_class.from_private_key(io.StringIO(text.decode("ascii")))
    if (certificate := path.with_name(path.name + _CERTIFICATE)).exists():
        try:
            key.load_certificate(str(certificate))
        except ValueError as error:
            raise LabError(f"{certificate} is not a certificate of that key: {error}") from error
    return key


def _public(path: Path) -> bytes:
    """The public key for a key file, in SSH's wire format; empty if reading it would need the passphrase."""
    public = path if path.name.endswith(".pub") else path.with_name(f"{path.name}.pub")
    with contextlib.suppress(OSError, ValueError, IndexError):
        return base64.b64decode(public.read_bytes().split()[1])
    with contextlib.suppress(OSError, ValueError):
        # OpenSSH's PROTOCOL.key: the public key is not encrypted. It follows three strings and the number of keys.
        body = base64.b64decode(path.read_bytes().partition(_OPENSSH_HEADER)[2].partition(b"-----")[0])
        if body.startswith(_OPENSSH_MAGIC):
            fields = paramiko.Message(body.removeprefix(_OPENSSH_MAGIC))
            for _ in ("cipher", "key derivation", "its options"):
                fields.get_binary()
            fields.get_int()
            return bytes(fields.get_binary())
    return b""
