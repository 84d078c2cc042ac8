"""The `files` client: it works on the files and artifacts in a directory of a node.

The program reads, copies, damages and forges files, and carries out the steps of a volume check. It
needs no link to its node: it works as the node's user, with the node's identity and secret. The text of each version
that it publishes is unique, and its fingerprint (`print`) shows whether a reader got all of one version.
"""

from __future__ import annotations

import hashlib
import os
import random
import re
import uuid
import warnings
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from laila.artifacts import Signer, UnsignedWarning, create_maif, default_identity, layout, load_maif
from laila.errors import ArtifactNotFound, BadConfig, BadValue
from laila.locks.volumecheck.steps import ProbeRunner
from laila.promises.clients.base import ClientBase, Request, option, string_field
from laila.stores.shared import SharedArtifactStore
from laila.system.files.durable_files import replace_durably
from laila.trust.keyring import cluster_keyring

FILLER = 2048
"""The average size of a version's text, in bytes."""


class FilesClient(ClientBase):
    """A client for the files under the option `directory`. Paths outside it are rejected."""

    ops = (
        *("stat", "names", "copy", "search", "flip", "cut", "remove"),
        *("create", "load", "find", "forget", "forge", "sections", "probe"),
    )
    parallel = 1

    def open(self, options: Mapping[str, str]) -> None:
        self.root = Path(option(options, "directory"))
        if not self.root.is_dir():
            raise BadConfig(f"{self.root} is not a directory")
        self._stores: dict[str, SharedArtifactStore] = {}
        self._steps = self.resources.enter_context(closing(ProbeRunner()))

    def path(self, request: Request, key: str = "path") -> Path:
        """The path of a file in the directory. Raises BadValue for a path outside."""
        relative = request.get(key)
        if not isinstance(relative, str) or relative.startswith("/") or ".." in relative.split("/"):
            raise BadValue(f"{relative!r} is not inside the volume")
        return self.root / relative

    # -- files

    def stat(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return a file's size and SHA-256 as this node reads it. The size is null if the file does not exist."""
        return _stat(self.path(request))

    def names(self, request: Request, timeout: float) -> dict[str, Any]:
        """The names in a directory, sorted; empty when it does not exist."""
        path = self.path(request)
        return {"names": sorted(item.name for item in path.iterdir()) if path.is_dir() else []}

    def copy(self, request: Request, timeout: float) -> dict[str, Any]:
        """Copy one file over another with a rename, as `cp` and `mv` would, without a lock."""
        source = self.path(request)
        target = self.path(request, "to")
        target.parent.mkdir(parents=True, exist_ok=True)
        replace_durably(target, source.read_bytes(), mode=None)
        return _stat(target)

    def search(self, request: Request, timeout: float) -> dict[str, Any]:
        """Return the `offsets` of all occurrences of `text` in a file."""
        pattern = re.escape(string_field(request, "text").encode())
        return {"offsets": [match.start() for match in re.finditer(pattern, self.path(request).read_bytes())]}

    def flip(self, request: Request, timeout: float) -> dict[str, Any]:
        """Flip one bit in place. `at` is a byte offset; a negative one counts from the end."""
        path = self.path(request)
        at = int(_number(request, "at"))
        with path.open("r+b") as file:
            size = os.fstat(file.fileno()).st_size
            place = at if at >= 0 else size + at
            if not 0 <= place < size:
                raise BadValue(f"offset {at} is not in a file of {size} bytes")
            byte = os.pread(file.fileno(), 1, place)[0]
            os.pwrite(file.fileno(), bytes([byte ^ (1 << int(_number(request, "bit", 0)))]), place)
            os.fsync(file.fileno())
        return _stat(path)

    def cut(self, request: Request, timeout: float) -> dict[str, Any]:
        """Truncate to `size` bytes, in place."""
        path = self.path(request)
        os.truncate(path, int(_number(request, "size")))
        return _stat(path)

    def remove(self, request: Request, timeout: float) -> dict[str, Any]:
        self.path(request).unlink(missing_ok=True)
        return {}

    # -- artifacts

    def create(self, request: Request, timeout: float) -> dict[str, Any]:
        """Publish a version with a new text item of up to 4 KiB through `store.create`. Returns its fingerprint."""
        rng = random.Random(_number(request, "seed"))  # noqa: S311  repeatable on purpose
        piece = f"{uuid.uuid4().hex} {rng.getrandbits(64):016x} "
        content = piece * rng.randint(1, 2 * FILLER // len(piece))
        path = self._store(request).create(string_field(request, "name"), content)
        return {"print": _fingerprint(content), "path": os.path.relpath(path, self.root)}

    def load(self, request: Request, timeout: float) -> dict[str, Any]:
        """Load an artifact with `store.load` or `store.load_cached` (`how`), and describe it."""
        store = self._store(request)
        how = string_field(request, "how")
        if how not in ("load", "load_cached"):
            raise BadValue(f"`how` must be load or load_cached, not {how!r}")
        artifact = getattr(store, how)(string_field(request, "name"))
        content = artifact.get_content_list()[0]["text"]
        return {"print": _fingerprint(content), "sequence": artifact.sequence, "signer": artifact.signer}

    def find(self, request: Request, timeout: float) -> dict[str, Any]:
        """Whether the store has the artifact, according to its method `how`. Raises BadValue."""
        store = self._store(request)
        how = string_field(request, "how")
        name = string_field(request, "name")
        if how == "exists":
            return {"found": store.exists(name)}
        if how == "names":
            return {"found": name in store.names()}
        if how not in ("load", "load_cached"):
            raise BadValue(f"`how` must be exists, names, load or load_cached, not {how!r}")
        try:
            getattr(store, how)(name)
        except ArtifactNotFound:
            return {"found": False}
        return {"found": True}

    def forget(self, request: Request, timeout: float) -> dict[str, Any]:
        """Remove an artifact with `store.remove`."""
        self._store(request).remove(string_field(request, "name"))
        return {}

    def _store(self, request: Request) -> SharedArtifactStore:
        """The store in a directory of the volume, opened once."""
        place = str(self.path(request, "store"))
        if place not in self._stores:
            self._stores[place] = self.resources.enter_context(SharedArtifactStore(place))
        return self._stores[place]

    def forge(self, request: Request, timeout: float) -> dict[str, Any]:
        """Write a forged version, which readers must refuse, to the file `to`. `kind` is

        `stranger`: the next version, well-formed, signed with an unknown key; `resigned`: the current version, signed
        again with an unknown key; `unsigned`: the next version without a signature; `other`: a version of another name.
        """
        from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

        current = load_maif(self.path(request))
        target = self.path(request, "to")
        kind = string_field(request, "kind")
        if kind not in ("stranger", "resigned", "unsigned", "other"):
            raise BadValue(f"unknown forgery {kind!r}; choose from stranger, resigned, unsigned, other")
        forgery = current
        if kind != "resigned":
            name = f"{current.name or ''}{'-other' if kind == 'other' else ''}"
            forgery = create_maif("lab-check")
            forgery.add_text("a forgery")
            forgery.name_as(name, sequence=current.sequence + 1, parent=current.root, fence=current.fence + 1)
        target.parent.mkdir(parents=True, exist_ok=True)
        if kind == "unsigned":
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", UnsignedWarning)  # an unsigned file is wanted here
                forgery.save(target, sign=False)
        else:
            own = Signer.of(default_identity(), cluster_keyring())
            forgery.save(target, key=own if kind == "other" else Ed25519PrivateKey.generate())
        return {"signer": load_maif(target).signer}

    def sections(self, request: Request, timeout: float) -> dict[str, Any]:
        """The positions of the parts of an artifact's file, in order: `[name, from, to]`, in bytes."""
        data = self.path(request).read_bytes()
        header = layout.unpack_file_header(data)
        block = layout.FILE_HEADER
        size = layout.unpack_block(block, data[block : block + layout.BLOCK_HEADER]).size
        content = block + layout.BLOCK_HEADER
        end = block + size
        sections = [
            ("the magic number", 0, len(layout.MAGIC)),
            ("the header", 8, layout.SIGNED_PART),
            ("the file's signature", layout.SIGNED_PART, layout.FILE_HEADER - 4),
            ("a block's header", block, content),
            ("the content", content, end),
            ("the lineage", end, header.provenance_at),
            ("the provenance", header.provenance_at, header.security_at),
            ("the signer's key", header.security_at, header.index_at),
            ("the index", header.index_at, len(data) - layout.FOOTER),
            ("the footer", len(data) - layout.FOOTER, len(data)),
        ]
        return {"sections": sections, "size": len(data)}

    def probe(self, request: Request, timeout: float) -> dict[str, Any]:
        """Run one step of a volume check, as `laila volume probe` does."""
        return dict(self._steps.run(request["step"]))


def _stat(path: Path) -> dict[str, Any]:
    try:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
            return {"size": file.tell(), "digest": digest}
    except FileNotFoundError:
        return {"size": None, "digest": ""}


def _number(request: Request, key: str, default: float | None = None) -> float:
    """Return a numeric field of the request, or its default. Raises BadValue."""
    value = request.get(key, default)
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise BadValue(f"`{key}` must be a number, not {value!r}")
    return value


def _fingerprint(content: str) -> str:
    return hashlib.sha256(content.encode()).hexdigest()[:24]
