"""The operations that were started on a cluster and not finished, for ``up`` and ``status``."""

import shlex
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.plan import OptionsError
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import read_stored_size
from flashblocks.actors.cluster.storage.stored_secrets import SECRET_NAMES, SUFFIXES
from flashblocks.wire.durable import write_file


class OperationRecord:
    """Keeps this process's command line in the run directory, from an operation's first change until it succeeds."""

    def __init__(self, directory: RunDirectory, operation: str) -> None:
        self._path = directory.unfinished / operation
        self._command = shlex.join(["flashblocks", *sys.argv[1:]])
        self.has_begun = False

    def begin(self) -> None:
        """Record the operation as unfinished, if this host has a run directory with space."""
        self.has_begun = True
        with suppress(OSError):
            self._path.parent.mkdir(exist_ok=True)
            write_file(self._path, self._command.encode(), durable=False)

    def finish(self) -> None:
        """Remove the record, unless another command wrote it and this one has changed nothing."""
        with suppress(OSError):
            if self.has_begun or self._path.read_text() == self._command:
                self._path.unlink()


def find_unfinished(directory: RunDirectory, endpoints: Endpoints) -> dict[str, str]:
    """Return the commands that finish the unfinished operations, by operation. They may still be running.

    A change of the groups and a rotation leave their state in the data directory, and so outlast ``down``.
    """
    found: dict[str, str] = {}
    with suppress(OSError):
        found = {path.name: path.read_text() for path in directory.unfinished.glob("[!.]*")}
    data_dir = Path(endpoints.data_dir)
    with suppress(OptionsError, OSError):
        if (stored := read_stored_size(data_dir)) is not None and (size := stored.size).joining_groups:
            found.setdefault("scale", f"flashblocks scale --groups {size.groups} (or --groups {size.voters})")
        if any((data_dir / (name + suffix)).exists() for name in SECRET_NAMES for suffix in SUFFIXES if suffix):
            found.setdefault("rotate-secrets", "flashblocks rotate-secrets")
    return found


def describe_unfinished(unfinished: Mapping[str, str]) -> list[str]:
    """Return a line for each result of `find_unfinished`."""
    return [
        f"`{operation}` is unfinished; unless it is still running, finish it with: {command}"
        for operation, command in unfinished.items()
    ]
