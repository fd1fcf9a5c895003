"""Serve state sync to peers: a pivot, chunks of its state, and the blocks before it.

One request is served at a time, in slices of about a millisecond. A sequencing client sleeps between the slices.
"""

import asyncio
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.history_download import read_blocks
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.state_download import StateRequest, read_chunk
from flashblocks.execution.chain.store import RECORD_SIZE_BYTES_MAX, StoreError
from flashblocks.execution.chain.sync_pivot import offer_pivot
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

INFO_METHOD = "flashblocks_syncInfo"
PIVOT_METHOD = "flashblocks_syncPivot"
STATE_METHOD = "flashblocks_syncState"
BLOCKS_METHOD = "flashblocks_syncBlocks"
WHILE_SERVING_STATE = "while-serving-state"

SLICE_NODES = 64
SLICE_BLOCKS = 4
SEQUENCING_PAUSE_S = 0.005
HOLD_S = 15.0  # checkpoints do not expire for this long after a request for their state
ANCHOR_WAIT_S_MAX = 2.0  # a follower imports short blocks in batches
ANCHOR_POLL_S = 0.1
REQUEST_BYTES_MAX = 1 << 20


class PeerInfo(msgspec.Struct, frozen=True):
    """The range of blocks that a peer has, and whether it is building blocks."""

    earliest: int
    head: int
    sequencing: bool


def pack(value: Any) -> str:
    """Encode a message of the sync methods. The compression has a checksum, for the parts that have no hash."""
    return data(zlib.compress(msgspec.msgpack.encode(value), 1))


def unpack[T](packed: Any, kind: type[T], size_bytes_max: int = RECORD_SIZE_BYTES_MAX) -> T:
    """Decode the output of `pack`. Raises WireError."""
    stream = zlib.decompressobj()
    try:
        encoded = stream.decompress(to_bytes(packed, None, "sync message"), size_bytes_max)
        if not stream.eof:
            raise WireError("sync message: truncated or too large")
        return msgspec.msgpack.decode(encoded, type=kind)
    except (zlib.error, msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WireError(f"sync message: {error}") from None


class SyncServer:
    """The handlers of the `flashblocks_sync…` methods of one execution client."""

    def __init__(
        self, chain: Chain, persistence: ChainPersistence, is_sequencing: Callable[[], bool], platform: Platform
    ) -> None:
        self._chain = chain
        self._persistence = persistence
        self._files = persistence.files
        self._is_sequencing = is_sequencing
        self._platform = platform
        self._lock = asyncio.Lock()
        self._held_until_s = float("-inf")
        persistence.is_serving_state = lambda: platform.monotonic() < self._held_until_s

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {INFO_METHOD: self.info, PIVOT_METHOD: self.pivot, STATE_METHOD: self.state, BLOCKS_METHOD: self.blocks}

    async def info(self) -> str:
        """flashblocks_syncInfo: return a `PeerInfo`."""
        return pack(PeerInfo(self._chain.earliest_number, self._chain.head.number, self._is_sequencing()))

    def hold_checkpoints(self) -> None:
        """Keep every checkpoint from expiring for the next HOLD_S."""
        self._held_until_s = self._platform.monotonic() + HOLD_S

    async def pivot(self, anchor: Any) -> str:
        """flashblocks_syncPivot: return a list with a `PivotOffer` below the block with this hash, or an empty one."""
        anchor_hash = to_bytes(anchor, 32, "block hash")
        for _ in range(round(ANCHOR_WAIT_S_MAX / ANCHOR_POLL_S)):
            if anchor_hash in self._chain:
                break
            await asyncio.sleep(ANCHOR_POLL_S)
        self.hold_checkpoints()
        return await self._respond(offer_pivot(self._chain, self._files, anchor_hash), SLICE_BLOCKS)

    async def state(self, request: Any) -> str:
        """flashblocks_syncState: return the chunk for a `StateRequest`. It is empty if the state has expired."""
        items: StateRequest = unpack(request, StateRequest, REQUEST_BYTES_MAX)  # type: ignore[arg-type]
        if items and items[0][0].path:  # the download is past the root
            self._persistence.on_step(WHILE_SERVING_STATE)
        self.hold_checkpoints()
        return await self._respond(read_chunk(self._files, items), SLICE_NODES)

    async def blocks(self, newest: Any, count: Any) -> str:
        """flashblocks_syncBlocks: return the stored block with this hash and its ancestors, up to `count` blocks."""
        found = read_blocks(self._files, to_bytes(newest, 32, "block hash"), to_int(count, "count"))
        return await self._respond(found, SLICE_BLOCKS)

    async def _respond(self, steps: Iterator[object], slice_steps: int) -> str:
        """Return the packed list of the values, other than None, that the steps yield."""
        values = []
        async with self._lock:
            try:
                for count, value in enumerate(steps, 1):
                    if value is not None:
                        values.append(value)
                    if count % slice_steps == 0:
                        await asyncio.sleep(SEQUENCING_PAUSE_S if self._is_sequencing() else 0)
            except StoreError as error:
                raise RpcError(SERVER_ERROR, f"chain store: {error}") from error
            return await asyncio.to_thread(pack, values)
