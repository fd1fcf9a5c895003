"""Fetches payloads that have left the replicated state from any execution client."""

from functools import partial

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.execution_peers import ExecutionPeers
from flashblocks.tracing.logs import Logger
from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import WireError, data
from flashblocks.wire.keys import Secret


class PayloadBackfill:
    """A source of payloads. They are not validated here; the engine that imports them does that."""

    def __init__(
        self, urls: list[str], log: Logger, chain: ChainIdentity = UNKNOWN_CHAIN, jwt_secret: Secret | None = None
    ) -> None:
        self._peers = ExecutionPeers(urls, partial(RpcClient, chain=chain, jwt_secret=jwt_secret))
        self._log = log

    async def set_urls(self, urls: list[str]) -> None:
        """Replace the execution clients."""
        await self._peers.set_urls(urls)

    async def fetch(self, name: int | bytes) -> Envelope | None:
        """Return the payload of the block with this number or hash, or None if no peer can currently provide it."""
        # Imported lazily: a conductor backfills only in disaster recovery, and should not load the execution code
        # before then.
        from flashblocks.actors.links.jsonrpc.block_fetcher import BlockFetcher
        from flashblocks.execution.block.payloads import envelope_from_block
        from flashblocks.execution.errors import InvalidBlock, InvalidEncoding

        try:
            return envelope_from_block(await BlockFetcher(self._peers).block(name))
        except (RpcRejected, RpcNoResponse, WireError, InvalidEncoding, InvalidBlock) as error:
            self._log.info(
                "block backfill failed", block=name if isinstance(name, int) else data(name), error=str(error)
            )
            return None

    async def close(self) -> None:
        """Close the connections."""
        await self._peers.close()
