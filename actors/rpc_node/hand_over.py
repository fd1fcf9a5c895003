"""Copies the standby's transactions to an ingress that is back, where other rpc-nodes and operators can reach them."""

import asyncio
from contextlib import suppress

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient, OutgoingTransaction
from flashblocks.actors.rpc_node.ingresses import RESPONSE_S_MAX, Ingresses
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.ingress.rejections import ALREADY_KNOWN
from flashblocks.wire.transactions import CODE_ACCEPTED


class HandOver:
    """The standby keeps its copy until it is sealed, or until that ingress drops the transaction."""

    def __init__(self, standby: Standby, ingresses: Ingresses) -> None:
        self._standby = standby
        self._ingresses = ingresses
        self._copied: set[bytes] = set()

    async def run(self) -> None:
        """Copy whenever that is due, until cancelled."""
        while True:
            await self._ingresses.hand_over_due.wait()
            self._ingresses.hand_over_due.clear()
            for ingress, link in self._ingresses.links.items():
                if link.connected and not ingress.is_silent:
                    with suppress(RpcNoResponse, TimeoutError):
                        await self._copy_to(link)

    def on_dropped(self, tx_hash: bytes, reason: str) -> None:
        """Follow an ingress's drop. One from before the copy was made concerns an earlier send of the same bytes."""
        if tx_hash in self._copied:
            self._copied.remove(tx_hash)
            self._standby.service.drop(tx_hash, reason)

    async def _copy_to(self, link: ForwardingClient) -> None:
        transactions = self._standby.transactions()
        era = self._standby.chain.era
        self._copied.intersection_update(transaction.hash for transaction in transactions)
        for transaction in transactions:
            if transaction.hash not in self._copied and self._standby.service.get_queued(transaction.hash):
                outgoing = OutgoingTransaction(transaction.raw, transaction.sender, era=era, is_accepted=True)
                async with asyncio.timeout(RESPONSE_S_MAX):
                    (outcome,) = await link.forward([outgoing])
                if outcome.code == CODE_ACCEPTED or outcome.message == ALREADY_KNOWN.message:
                    self._copied.add(transaction.hash)
