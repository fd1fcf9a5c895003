"""Raises the process's open file limit (RLIMIT_NOFILE) as far as the host allows.

A login shell's soft limit is 1,024, which a proxy with a thousand subscribers reaches. The hard limit is left to the
operator.
"""

from __future__ import annotations

import resource

OPEN_FILES_MAX = 1 << 20  # more is never needed, and some programs iterate over all possible descriptors


def raise_open_files_limit() -> int:
    """Raise the soft limit on open files to the hard limit and return it. Child processes inherit the limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = OPEN_FILES_MAX if hard == resource.RLIM_INFINITY else min(hard, OPEN_FILES_MAX)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return soft
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return wanted
