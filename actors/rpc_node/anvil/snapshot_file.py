"""The file in which the snapshots of `evm_snapshot` survive a restart of the rpc-node, but not a power loss."""

import asyncio
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.rpc_node.evm_snapshots import EvmSnapshots
from flashblocks.wire.durable import write_file

SNAPSHOTS_FILE = "evm-snapshots.json"


def read_snapshots(data_dir: str) -> EvmSnapshots:
    """Return the stored snapshots. There are none without a data directory, or if the file is missing or damaged."""
    if data_dir:
        with suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode(Path(data_dir, SNAPSHOTS_FILE).read_bytes(), type=EvmSnapshots)
    return EvmSnapshots()


async def write_snapshots(data_dir: str, snapshots: EvmSnapshots) -> None:
    """Store the snapshots. On a full disk, they last until the node restarts."""
    if data_dir:
        content = msgspec.json.encode(snapshots)
        with suppress(OSError):
            await asyncio.to_thread(write_file, Path(data_dir, SNAPSHOTS_FILE), content, durable=False)
