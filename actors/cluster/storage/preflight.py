"""Checks that run before a cluster starts: data directory lock, disk space, binaries and host address."""

import fcntl
import os
import shutil
from pathlib import Path

from flashblocks.actors.cluster.plan import ClusterOptions, OptionsError
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.run_directory import running_clusters
from flashblocks.actors.external.programs import executable_in_spec
from flashblocks.wire.mappings import NO_SHARED_MAPPINGS, lacks_shared_mappings

FREE_BYTES_MIN = 500 * 1000 * 1000
"""Minimum free disk space. Five groups use half of it in their first minutes."""


class DirectoryInUse(Exception):
    """Another running cluster has locked the data directory."""


def lock_data_directory(data_dir: Path) -> int | None:
    """Lock *data_dir* for exclusive use by one cluster.

    The lock (flock) is on the directory itself, so no file is written and a crash releases it.

    Returns:
        A descriptor that holds the lock until it is closed, or None if the directory does not exist yet.

    Raises:
        DirectoryInUse: If another cluster holds the lock.
        OptionsError: If the path is not a writable directory, or its file system cannot hold a database.
    """
    try:
        descriptor = os.open(data_dir, os.O_RDONLY | os.O_DIRECTORY)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise OptionsError(f"--data-dir {data_dir}: {error.strerror}") from None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        raise DirectoryInUse(f"{data_dir} is in use by {_describe_lock_holder(data_dir)}") from None
    except OSError:  # the file system does not support locks
        pass
    if not os.access(data_dir, os.W_OK | os.X_OK):
        os.close(descriptor)
        raise OptionsError(f"--data-dir {data_dir}: the directory is not writable")
    if lacks_shared_mappings(data_dir):
        os.close(descriptor)
        raise OptionsError(f"--data-dir {data_dir}: {NO_SHARED_MAPPINGS}")
    return descriptor


def _describe_lock_holder(data_dir: Path) -> str:
    for name, run in running_clusters().items():
        state = run.read_state()
        if state is not None and os.path.realpath(state.data_dir) == os.path.realpath(data_dir):
            return f"the cluster {name}; stop it with: flashblocks down --name {name}"
    return "a cluster of another user or run root"


def check_disk_space(*directories: Path) -> None:
    """Raise `OptionsError` if any of *directories* is on a disk with less than `FREE_BYTES_MIN` free."""
    for directory in directories:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        free = shutil.disk_usage(existing).free
        if free < FREE_BYTES_MIN:
            megabytes = f"{free / 1e6:.0f} MB are free, {FREE_BYTES_MIN / 1e6:.0f} MB are needed"
            raise OptionsError(f"not enough disk space for {directory}: {megabytes}")


def check_external_binaries(options: ClusterOptions) -> None:
    """Raise `OptionsError` if an external binary named in *options* is missing or not executable."""
    for component, choices in options.seats.items():
        for choice in choices:
            try:
                program = executable_in_spec(choice)
            except ValueError as error:
                raise OptionsError(f"--{component} {choice}: {error}") from None
            if program and shutil.which(program) is None:
                raise OptionsError(f"--{component} {program}: program not found or not executable")


def check_host(host: str) -> None:
    """Raise `OptionsError` if *host* is not an address of this machine."""
    if not can_listen(host, 0):
        raise OptionsError(f"--host {host}: this machine has no such address")
