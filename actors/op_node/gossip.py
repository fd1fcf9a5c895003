"""Send committed blocks to the other op-nodes. Needed with upstream's op-conductor, which does not distribute them."""

import asyncio
from collections.abc import Collection
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import Envelope

PEER_CALL_S_MAX = 5.0


class Gossip:
    """Sends each block to each peer once. A peer that misses a block fetches it when the next one arrives."""

    def __init__(self, peers: Collection[RpcClient], log: Logger) -> None:
        self._peers = peers
        self._log = log

    @property
    def has_peers(self) -> bool:
        """Whether there is any peer to send blocks to."""
        return bool(self._peers)

    async def send(self, envelope: Envelope) -> None:
        """Send a committed block to all peers concurrently."""
        await asyncio.gather(*(self._send_to_peer(peer, envelope.to_json()) for peer in self._peers))

    async def _send_to_peer(self, peer: RpcClient, payload: dict[str, Any]) -> None:
        try:
            await peer.call("admin_postUnsafePayload", payload, timeout_s=PEER_CALL_S_MAX)
        except (RpcRejected, RpcNoResponse) as error:
            self._log.debug("failed to send block to peer", peer=peer.url, error=str(error))
