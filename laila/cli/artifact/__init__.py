"""`laila artifact`: the artifacts in a store (stored.py), and single files (files.py)."""

from laila.cli.artifact import files, stored
from laila.cli.command import group

_ABOUT = """\
Manage the artifacts in a store, which --store or LAILA_STORE names, or inspect a MAIF 2.1 file.

For show, verify and log, a file passes if it is intact, and its signer is trusted: by --trust or
--secret-file, or else by the secret in LAILA_SECRET_FILE or /run/secrets/laila_secret. Without any of
these, or with --any-signer, its signature must only match the key embedded in it.

exit codes: 0 good; 1 bad (damaged, unsigned, signed by an untrusted key, missing); 2 invalid arguments."""

_EXAMPLES = """\
examples:
  laila artifact ls --store laila://laila:7400/cluster/shop
  laila artifact get report report.maif --version 3
  laila artifact verify report.maif --secret-file /run/secrets/laila_secret

Every action has its own --help."""

GROUP = group("artifact", _ABOUT, _EXAMPLES, (*stored.ACTIONS, *files.ACTIONS))
