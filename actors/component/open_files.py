"""Raises the process's open file limit (RLIMIT_NOFILE) as far as the host allows, and fits connection limits to it.

A login shell's soft limit is 1,024, which a proxy with a thousand subscribers reaches. The hard limit is left to the
operator.
"""

from __future__ import annotations

import os
import resource
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from flashblocks.tracing.logs import Logger

OPEN_FILES_MAX = 1 << 20  # more is never needed, and some programs iterate over all possible descriptors
RESERVED_FILES = 256
"""No client gets these descriptors, which are for the process's own files and outgoing connections."""
RESERVED_SHARE_MAX = 0.25
ADDRESS_SHARE_MAX = 0.75  # of a lowered limit, so that one address still cannot take every connection
ADVICE = "raise the hard limit on open files: ulimit -Hn, or LimitNOFILE in a systemd unit"


class _Process:
    """Holds the logger of the component that has this process to itself, if any."""

    log: Logger | None = None


def raise_open_files_limit() -> int:
    """Raise the soft limit on open files to the hard limit and return it. Child processes inherit the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted


def manage_open_files(log: Logger) -> None:
    """Raise the limit on open files, and have `fit_connection_limits` apply it and report to `log`."""
    raise_open_files_limit()
    _Process.log = log


def first_reserved_descriptor() -> int:
    """Return the lowest descriptor number that no accepted connection may have."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit - min(RESERVED_FILES, int(limit * RESERVED_SHARE_MAX))


def fit_connection_limits(server: str, total: int, per_ip: int) -> tuple[int, int]:
    """Return a server's connection limits, which are lowered with a warning if too few files may be open."""
    if _Process.log is None:
        return total, per_ip
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    unreserved = first_reserved_descriptor()
    # A full server must still reject clients, and leave capacity for the cluster's components and the other ports.
    headroom = (limit - unreserved) // 2
    capacity = max(1, unreserved - headroom - len(os.listdir("/dev/fd")))
    if total <= capacity:
        return total, per_ip
    if per_ip < total:
        per_ip = min(per_ip, max(1, int(capacity * ADDRESS_SHARE_MAX)))
    _Process.log.warning(
        "connection limit lowered",
        server=server,
        configured=total,
        connections_max=capacity,
        connections_per_ip_max=min(per_ip or capacity, capacity),
        open_files_max=limit,
        advice=ADVICE,
    )
    return capacity, per_ip
