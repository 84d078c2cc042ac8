"""Finds the container engine that the `docker` command uses.

`docker` uses DOCKER_HOST, then the context in DOCKER_CONTEXT, then the current context in its `config.json`. The lab
reads these itself, because the Docker SDK ignores contexts before 7.2, and 7.2 falls back to the local engine when a
context is missing. `docker compose` would then create containers on one engine while the lab looked on another.
"""

from __future__ import annotations

import hashlib
import json
import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from laila.errors import LabError

DEFAULT_HOST = "unix:///var/run/docker.sock"
_REMEDY = "choose a context from `docker context ls` with `docker context use NAME`, or set DOCKER_HOST"


@dataclass(frozen=True, slots=True)
class EngineEndpoint:
    """The address of an engine, such as `unix:///var/run/docker.sock` or `tcp://host:2376`, and its TLS settings."""

    host: str
    context: str = ""
    """The name of the docker context; empty for the default one."""
    tls: str = ""
    """The directory of `ca.pem`, `cert.pem` and `key.pem`, each of which may be missing; empty without TLS."""
    verify: bool = True

    @classmethod
    def current(cls) -> EngineEndpoint:
        """Return the endpoint that `docker` would use now. Raises LabError if its context is missing or corrupt."""
        default = os.path.expanduser("~/.docker")  # noqa: PTH111  # without a home there is no such file, and no error
        directory = Path(os.environ.get("DOCKER_CONFIG") or default)
        host = os.environ.get("DOCKER_HOST")
        name = (
            ""
            if host
            else os.environ.get("DOCKER_CONTEXT") or _read(directory / "config.json", "currentContext")
        )
        if name and name != "default":
            return cls._of_context(directory / "contexts", str(name))
        verify = bool(os.environ.get("DOCKER_TLS_VERIFY"))
        certificates = os.environ.get("DOCKER_CERT_PATH") or str(directory)
        return cls(
            host or DEFAULT_HOST, "", certificates if verify or os.environ.get("DOCKER_TLS") else "", verify
        )

    @classmethod
    def _of_context(cls, contexts: Path, name: str) -> EngineEndpoint:
        key = hashlib.sha256(os.fsencode(name)).hexdigest()
        file = contexts / "meta" / key / "meta.json"
        tls = contexts / "tls" / key / "docker"
        if not (host := _read(file, "Endpoints", "docker", "Host")):
            raise LabError(f"the docker context {name!r} is not in {contexts}; {_REMEDY}")
        verify = not _read(file, "Endpoints", "docker", "SkipTLSVerify")
        return cls(str(host), name, str(tls) if tls.is_dir() or not verify else "", verify)

    @property
    def socket(self) -> str:
        """The path of the engine's socket; empty when the engine is reached over a network."""
        return self.host.removeprefix("unix://") if self.host.startswith("unix://") else ""

    @property
    def over_ssh(self) -> bool:
        return self.host.startswith("ssh://")

    @property
    def machine(self) -> str:
        """The host name or address of the engine's machine; empty for this machine."""
        name = "" if self.socket else urlsplit(self.host if "://" in self.host else f"//{self.host}").hostname
        return "" if name in (None, "localhost", "127.0.0.1", "::1") else str(name)

    def tls_options(self) -> dict[str, Any]:
        """The arguments of the SDK's `TLSConfig`; empty without TLS."""
        if not self.tls or self.socket or self.over_ssh:
            return {}
        ca, cert, key = (Path(self.tls, f"{name}.pem") for name in ("ca", "cert", "key"))
        return {
            "ca_cert": str(ca) if ca.exists() else None,
            "client_cert": (str(cert), str(key)) if cert.exists() else None,
            "verify": self.verify,
        }

    def __str__(self) -> str:
        return f"{self.host} of the docker context {self.context!r}" if self.context else self.host


def _read(file: Path, *keys: str) -> Any:
    """A value of one of docker's JSON files; None when the file or the value is missing. Raises LabError."""
    try:
        content = json.loads(file.read_bytes().strip() or b"{}")
        for key in keys:
            content = (content or {}).get(key)
    except FileNotFoundError, NotADirectoryError:
        return None
    except (OSError, ValueError, AttributeError) as error:
        raise LabError(
            f"the docker context is unknown, because {file} cannot be read ({error}); repair it, or set DOCKER_HOST"
        ) from error
    return content
