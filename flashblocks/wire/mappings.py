"""Detect a file system without shared memory mappings, such as many shared folders and FUSE mounts. LMDB needs them."""

import errno
import mmap
import tempfile
from pathlib import Path

UNSUPPORTED_ERRORS = frozenset({errno.ENODEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP})
NO_SHARED_MAPPINGS = (
    "the file system does not support shared memory mappings, which the chain's database needs; use a local disk"
)


def lacks_shared_mappings(directory: Path) -> bool:
    """Return whether files in *directory* cannot be mapped. Other faults, such as a full disk, do not count."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.truncate(mmap.PAGESIZE)
            mmap.mmap(file.fileno(), 0).close()
    except OSError as error:
        return error.errno in UNSUPPORTED_ERRORS
    return False
