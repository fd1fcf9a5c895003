"""Fetches headers and blocks from execution clients, with `debug_getRawHeader` and `debug_getRawBlock`."""

from bisect import bisect_right
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from itertools import accumulate
from types import MappingProxyType

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes

WALK_BACK_BLOCKS_MAX = 64
"""The longest branch that is followed by parent hash. A deeper gap is filled by number."""
BATCH_GAS_MAX = 30_000_000
"""Keeps a batch of several blocks below 3 MB. Servers limit the size of a response, and the time to read it."""
ACCEPT_GZIP = {"Accept-Encoding": "gzip"}
"""Hex doubles a block, and both clients of a group fetch it. Uncompressed, that may exceed the link's spare rate."""


class BlockFetcher:
    """Reads blocks from any of the peers, or only from the one at `url`. It executes nothing.

    Every method raises RpcRejected or RpcNoResponse if no peer has the data, and WireError or ExecutionError if the
    data is malformed.

    Args:
        at_hand: Blocks by hash that need not be fetched.
    """

    def __init__(
        self, peers: ExecutionPeers, url: str | None = None, at_hand: Mapping[bytes, Block] = MappingProxyType({})
    ) -> None:
        self._peers = peers
        self._url = url
        self._at_hand = at_hand

    async def headers(self, *names: int | str) -> list[Header]:
        """Return the headers with these numbers or tags, all from one peer."""
        params = [name if isinstance(name, str) else quantity(name) for name in names]
        return list(map(Header.from_rlp, await self._fetch("debug_getRawHeader", params)))

    async def block(self, name: int | bytes) -> Block:
        """Return the block with this number or hash."""
        if isinstance(name, bytes) and name in self._at_hand:
            return self._at_hand[name]
        (raw,) = await self._fetch("debug_getRawBlock", [data(name) if isinstance(name, bytes) else quantity(name)])
        block = Block.from_rlp(raw)
        if isinstance(name, bytes) and block.hash != name:
            raise WireError(f"requested block {data(name)} from a peer, but received {data(block.hash)}")
        return block

    async def batches(self, numbers: range, size: int, timeout_s: float | None = None) -> AsyncIterator[list[Block]]:
        """Yield the canonical blocks with these numbers in order, up to the first that no peer has.

        A batch has at most `size` blocks, and fewer if their headers show that they may be large.
        """
        gas_used: list[int] = []  # by the first blocks of `numbers`
        while numbers:
            names = list(map(quantity, numbers[:size]))
            try:
                if not gas_used and len(names) > 1:
                    raws = await self._fetch("debug_getRawHeader", names, timeout_s)
                    gas_used = [Header.from_rlp(raw).gas_used for raw in raws]
                count = max(1, bisect_right(list(accumulate(gas_used[:size])), BATCH_GAS_MAX))
                raws = await self._fetch("debug_getRawBlock", names[:count], timeout_s)
            except RpcRejected:
                size = min(size, len(numbers)) // 2
                if not size:
                    raise
                continue
            yield list(map(Block.from_rlp, raws))
            numbers = numbers[count:]
            gas_used = gas_used[count:]

    async def branch(self, tip: Block, is_known: Callable[[bytes], Awaitable[bool]]) -> list[Block]:
        """Return `tip` and its ancestors after a known one, oldest first; at most `WALK_BACK_BLOCKS_MAX` blocks."""
        blocks = [tip]
        while len(blocks) < WALK_BACK_BLOCKS_MAX and not await is_known(blocks[-1].header.parent_hash):
            blocks.append(await self.block(blocks[-1].header.parent_hash))
        return blocks[::-1]

    async def _fetch(self, method: str, names: list[str], timeout_s: float | None = None) -> list[bytes]:
        calls = [(method, (name,)) for name in names]
        results = await self._peers.call_many(calls, self._url, timeout_s, ACCEPT_GZIP)
        return [to_bytes(result, None, method) for result in results]
