"""How the commands that messages advise name a storage, so that they can be pasted into a shell."""

from __future__ import annotations

import shlex
from typing import NamedTuple

from laila.servers.server_address import has_password


class StoreArgument(NamedTuple):
    """The value of `--store` for one storage. It never has a password.

    Attributes:
        where: A path or an address.
        login: The password or key that `where` lacks, and the variable from which a command takes it.
        locks: The address of a directory's lock service; None if there is one, but that cannot be shown.
    """

    where: str
    login: str = ""
    locks: str | None = ""

    def with_locks(self, locks: object) -> StoreArgument:
        """Return the argument for a directory that was opened with `locks=`."""
        if locks is None:
            return self
        return self._replace(locks=locks if isinstance(locks, str) and not has_password(locks) else None)

    def command(self, name: str, *arguments: str) -> str:
        """Return `laila NAME ARGUMENTS --store WHERE` in backticks, followed by what else it needs."""
        words = ["laila", *name.split(), *arguments, "--store", self.where]
        if self.locks:
            words += ["--locks", self.locks]
        command = f"`{shlex.join(words)}`"
        if self.locks is None:
            return f"{command} (with the address of the lock service in --locks)"
        return f"{command} (with {self.login})" if self.login else command
