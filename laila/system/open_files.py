"""The limit of open files of this process."""

from __future__ import annotations

import contextlib
import resource

_RESERVED_FILES = 512


def raise_file_limit(wanted: int = 1 << 20) -> None:
    """Raise the soft limit of open files to `wanted`, or as far as the hard limit allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    limit = wanted if hard == resource.RLIM_INFINITY else min(wanted, hard)
    if soft != resource.RLIM_INFINITY and soft < limit:
        with contextlib.suppress(OSError, ValueError):  # macOS or a sandbox may refuse it
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))


def leaves_spare_descriptors(descriptor: int) -> bool:
    """Whether a new link may keep this descriptor. The highest ones stay free, so that the node can still write.

    The system gives out the lowest free descriptor, so all below this one are in use.
    """
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return soft == resource.RLIM_INFINITY or descriptor < soft - min(soft // 4, _RESERVED_FILES)
