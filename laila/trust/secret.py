"""The shared secret: random, and refused when it could be guessed.

The rules are strict because every client of a listener sees a certificate that is derived from the secret. It can test
candidates against it offline, as fast as its machines allow. A random secret of 128 bits cannot be found that way; a
sentence can. The secret is the first line of a file, and is never part of a message. Further lines are secrets that
are also accepted during a rotation. Wherever a program only dials, a credential may stand in for the secret.
"""

from __future__ import annotations

import functools
import hashlib
import math
import os
import re
import secrets
import shlex
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from laila.errors import BadConfig, WeakSecret
from laila.system.files.privacy import is_open_to_all
from laila.system.files.text_files import read_text

if TYPE_CHECKING:
    from laila.trust.grants import NamedCredential

SECRETS_DIR = Path("/run/secrets")
"""The directory where container engines put secrets."""
CONTAINER_SECRET = SECRETS_DIR / "laila_secret"
"""The path where container engines put the secret; used when no other file is given."""
MAX_FILE_BYTES = 16 << 10
MIN_LENGTH = 22
"""The length of the shortest secret: 22 characters of base64 are 132 bits."""
MIN_BITS = 80
NAMED_PREFIX = "laila-named."
CREDENTIAL_PREFIXES = ("laila-read.", "laila-write.", NAMED_PREFIX)
_CREDENTIAL = re.compile(r"laila-(read|write)(\.[0-9a-f]{64}){3}")
_NAMED = re.compile(r"laila-named\.((?:[^.]+\.){4}[^.]+)((?:\.[0-9a-f]{64})+)\.[0-9a-f]{8}")
_MENTIONS_CREDENTIAL = re.compile(r"laila-(read|write|named)\.\S*[0-9a-f]{64}")
_KEYS_BESIDE_GRANTS = 4
_ADVICE = "make one with `laila secret new` (or uuid.uuid4().hex) and give it to all nodes as a file"
_NOT_AS_PRINTED = (
    "the credential is cut short, altered or has extra characters; give one line as laila has printed it, without "
    "white space, quotes or comments"
)
_COMMON_WORDS = re.compile(
    r"pass(word|wort|phrase)|secret|letmein|qwert|asdf|admin|welcome|changeme|change-me|example|laila|hunter2|"
    r"dragon|monkey|master|summer|winter|default|123456|abcdef|correct.?horse|hello|test(ing)?[^0-9a-f]",
    re.IGNORECASE,
)


def new_secret() -> str:
    """Return a new random secret of 256 bits: 43 characters that need no quoting in shells, files or addresses."""
    while True:
        secret = secrets.token_urlsafe(32)
        if weakness(secret) is None and not secret.startswith("-"):
            return secret


def weakness(secret: str) -> str | None:
    """Return why this secret could be guessed, or None. A heuristic: it catches typical human choices only."""
    if len(secret) < MIN_LENGTH:
        return f"it has {len(secret)} characters; at least {MIN_LENGTH} are needed"
    counts = Counter(secret)
    total = len(secret)
    bits = -sum(count * math.log2(count / total) for count in counts.values())
    if bits < MIN_BITS or len(counts) < 8:
        return "it repeats itself"
    if re.search(r"\s", secret):
        return "it contains white space, so it looks like a phrase"
    word = _COMMON_WORDS.search(secret)
    if word is not None and total < 64:
        return "it contains a common password word"
    if total < 64 and not re.search(r"[0-9]", secret):
        return "it has no digit, so it looks like words"
    return None


def check_secret(secret: object) -> str:
    """Return the secret if it is strong. Raises WeakSecret, which never shows the secret."""
    if not isinstance(secret, str) or not secret:
        raise WeakSecret(f"no shared secret was given; {_ADVICE}")
    if secret.strip().startswith(CREDENTIAL_PREFIXES) or _MENTIONS_CREDENTIAL.search(secret):
        if not (_CREDENTIAL.fullmatch(secret) or named_in(secret)):
            raise WeakSecret(_NOT_AS_PRINTED)
        return secret
    reason = weakness(secret)
    if reason is not None and weakness(secret.strip()) is None:
        raise WeakSecret(f"the shared secret is too weak: {reason}; remove that with .strip()")
    if reason is not None:
        raise WeakSecret(f"the shared secret is too weak: {reason}; {_ADVICE}")
    return secret


def with_checksum(line: str) -> str:
    """Complete a named credential. No node would notice a mistyped key that it only signs artifacts with."""
    return f"{line}.{hashlib.sha256(line.encode()).hexdigest()[:8]}"


@functools.lru_cache(maxsize=64)
def named_in(secret: str) -> NamedCredential | None:
    """Return the name and the grants of a valid named credential, and None for anything else."""
    match = _NAMED.fullmatch(secret)
    if match is None or not secret.isascii() or secret != with_checksum(secret.rpartition(".")[0]):
        return None
    from laila.trust import grants  # short commands with the secret do not load it

    try:
        named = grants.parse(match[1])
    except BadConfig:
        return None
    return named if match[2].count(".") == _KEYS_BESIDE_GRANTS + len(named.applications) else None


def read_secret(path: Path) -> str:
    """Read the secret, the first line of `path`. Raises BadConfig, which says what to do."""
    return read_secrets(path)[0]


def read_secrets(path: Path, *, optional: bool = False) -> list[str]:
    """Read one secret from each line of `path`, which may be empty only if it is `optional`. Raises BadConfig."""
    text = read_text(path, "name a file made by `laila secret new > FILE`", MAX_FILE_BYTES)
    try:
        secrets = [check_secret(line.strip()) for line in text.splitlines() if line.strip()]
    except WeakSecret as error:
        raise BadConfig(
            f"{path}: {_NOT_AS_PRINTED if _MENTIONS_CREDENTIAL.search(text) else error}"
        ) from None
    if not secrets and not optional:
        raise BadConfig(
            f"{path} is empty; fill it with a credential or the cluster's secret, or for a new cluster with "
            f"`laila secret new > {shlex.quote(str(path))}`"
        )
    return secrets


def is_known(flag: str | None) -> bool:
    """Whether a secret file was given to a command, or exists where container engines put it."""
    return bool(flag or os.environ.get("LAILA_SECRET_FILE")) or CONTAINER_SECRET.exists()


def require_private(path: Path) -> None:
    """Raise BadConfig if every user of this machine can read or write a file that has a secret or a password."""
    if path.absolute().is_relative_to(SECRETS_DIR) or path.resolve().is_relative_to(SECRETS_DIR):
        return
    try:
        is_open = is_open_to_all(path)
    except OSError:  # whoever reads the file reports that
        return
    if is_open:
        raise BadConfig(
            f"every user of this machine can read or change {path}; run `chmod 600 {shlex.quote(str(path))}`, or if a "
            "container must read it, `chmod 700` on its folder"
        )
