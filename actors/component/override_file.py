"""The file that says which group has built blocks under a leader override, until a quorum has decided on them.

That group's conductor writes it into its own directory. ``flashblocks up`` copies it to the other conductors, which
then wait for that group. It is beside the Raft log, because it describes the blocks that follow this log.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.wire.durable import write_file

OVERRIDE_FILE = "override.json"


class StoredOverride(msgspec.Struct, frozen=True):
    """The conductor `node` has led without a quorum in `epoch`."""

    node: str
    epoch: int


def read_override(raft_directory: Path) -> StoredOverride | None:
    """Return the content of the file, or None if it is missing or damaged."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode((raft_directory / OVERRIDE_FILE).read_bytes(), type=StoredOverride)
    return None


def write_override(raft_directory: Path, override: StoredOverride | None) -> None:
    """Write the file, or remove it if *override* is None. Raises OSError."""
    if override is None:
        (raft_directory / OVERRIDE_FILE).unlink(missing_ok=True)
    else:
        write_file(raft_directory / OVERRIDE_FILE, msgspec.json.encode(override) + b"\n")
