"""Keep the simulated L1's checkpoints current, so that neither a start nor a call hashes L1 from its first block.

The file is only a cache. Without it, the checkpoints come from a peer or are computed in the background.
"""

import asyncio
import zlib
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import make_directory, write_file
from flashblocks.wire.hexadecimal import WireError, data, to_bytes

CHECKPOINTS_FILE: Final = "l1_checkpoints.bin"  # a CRC-32, then the hashes
CHECKPOINTS_METHOD: Final = "flashblocks_l1Checkpoints"
CRC_BYTES: Final = 4
PEER_CALL_S_MAX: Final = 1.0
COMPUTED_BLOCKS_MAX: Final = 7_200
"""A day of L1 blocks, which takes about 0.15 s to hash. Peers are asked if more is missing."""


class L1Checkpoints:
    """Loads, extends and stores the checkpoints of `l1`. An empty `data_dir` stores nothing."""

    def __init__(
        self, l1: SimulatedL1, peers: Collection[RpcClient], data_dir: str, clock: Callable[[], float], log: Logger
    ) -> None:
        self._l1 = l1
        self._peers = peers
        self._clock = clock
        self._log = log
        self._path = Path(data_dir) / CHECKPOINTS_FILE if data_dir else None
        self._stored_number = l1.hashed_number

    def load(self) -> None:
        """Load the file, unless it is missing, damaged or from another L1."""
        with suppress(OSError):
            content = b"" if self._path is None else self._path.read_bytes()
            if content[:CRC_BYTES] == _crc(content[CRC_BYTES:]):
                self._l1.restore_checkpoints(content[CRC_BYTES:])
        self._stored_number = self._l1.hashed_number

    async def serve(self) -> str:
        """flashblocks_l1Checkpoints: return the concatenated hashes, for a peer that lacks them."""
        return data(self._l1.checkpoints())

    async def update(self) -> None:
        """Extend the checkpoints to the current time, yielding after each one, and store them."""
        l1 = self._l1
        for peer in self._peers:
            if l1.head_number(self._clock()) - l1.hashed_number > COMPUTED_BLOCKS_MAX:
                with suppress(RpcRejected, RpcNoResponse, WireError):
                    l1.restore_checkpoints(to_bytes(await peer.call(CHECKPOINTS_METHOD, timeout_s=PEER_CALL_S_MAX)))
        while l1.hashed_number < l1.head_number(self._clock()):
            l1.add_checkpoint()
            await asyncio.sleep(0)
        if self._path is None or l1.hashed_number == self._stored_number:
            return
        number = l1.hashed_number
        try:
            await asyncio.to_thread(_write, self._path, l1.checkpoints())
        except OSError as error:
            self._log.warning("failed to store the L1 checkpoints", error=str(error))
        else:
            self._stored_number = number


def _write(path: Path, hashes: bytes) -> None:
    make_directory(path.parent)
    write_file(path, _crc(hashes) + hashes)


def _crc(content: bytes) -> bytes:
    return zlib.crc32(content).to_bytes(CRC_BYTES, "big")
