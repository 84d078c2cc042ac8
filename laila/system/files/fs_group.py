"""Undoes what Kubernetes does to a private directory on a volume of a pod with `fsGroup`.

By default, the kubelet gives everything on such a volume to that group at each mount, lets the group write it, and sets
the setgid bit of every directory. So what one pod has created with mode 0700 has mode 2770 in the next.

That gives the group no new power in a state directory which it may write anyway: it could replace the signing key
there. Anywhere else, a directory that a group can write stays suspect.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

_ADDED_BITS = stat.S_ISGID | stat.S_IRWXG


def has_marks(status: os.stat_result) -> bool:
    """Return whether a directory has the mode that the kubelet gives it, and a group of this process."""
    return status.st_mode & _ADDED_BITS == _ADDED_BITS and status.st_gid in (os.getegid(), *os.getgroups())


def restore_privacy(directory: Path, state: Path) -> None:
    """Take the group's access to a directory in `state` away, if the kubelet has given it. Raises OSError.

    Nothing changes if another user has put something there.
    """
    status = directory.stat()
    if not has_marks(status) or not directory.resolve().is_relative_to(state.resolve()):
        return
    state_status = state.stat()
    if not has_marks(state_status) or state_status.st_gid != status.st_gid or directory.samefile(state):
        return
    tree = _tree(directory)
    if not all(map(_is_own, tree.values())):
        return
    for path, entry in tree.items():
        with contextlib.suppress(FileNotFoundError):
            path.chmod(stat.S_IMODE(entry.st_mode) & ~stat.S_IRWXG)


def _tree(directory: Path) -> dict[Path, os.stat_result]:
    """Return all that is in a directory, and last the directory itself: once that is closed, so is the rest."""
    tree = {}
    for parent, _, files in directory.resolve().walk(top_down=False):
        for path in (*(parent / name for name in files), parent):
            with contextlib.suppress(FileNotFoundError):  # another process is using the cache
                tree[path] = path.lstat()
    return tree


def _is_own(status: os.stat_result) -> bool:
    """Whether only this user can have made an entry, and nobody outside the group can have changed it."""
    is_plain = stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)
    return is_plain and status.st_uid == os.geteuid() and not status.st_mode & stat.S_IWOTH
