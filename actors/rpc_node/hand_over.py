"""Moves the standby's transactions to an ingress that is back, where other rpc-nodes and operators can reach them."""

import asyncio
from contextlib import suppress
from itertools import islice

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.actors.rpc_node.ingresses import RESPONSE_S_MAX, Ingresses
from flashblocks.actors.rpc_node.standby import Standby
from flashblocks.ingress.rejections import ALREADY_KNOWN
from flashblocks.wire.transactions import CODE_ACCEPTED, ForwardedTransaction

BATCH_TRANSACTIONS_MAX = 256  # which share one sync of the ingress's journal


class HandOver:
    """The standby keeps a transaction until an ingress has stored it. A second copy could outlive a drop."""

    def __init__(self, standby: Standby, ingresses: Ingresses) -> None:
        self._standby = standby
        self._ingresses = ingresses

    async def run(self) -> None:
        """Hand over whenever that is due, until cancelled."""
        while True:
            await self._ingresses.hand_over_due.wait()
            self._ingresses.hand_over_due.clear()
            for ingress, link in self._ingresses.links.items():
                if link.connected and not ingress.is_silent:
                    with suppress(RpcNoResponse, TimeoutError):
                        await self._move_to(link)

    async def _move_to(self, link: ForwardingClient) -> None:
        service = self._standby.service
        transactions = self._standby.transactions()
        era = self._standby.chain.era
        queued = (each for each in transactions if service.get_queued(each.hash))
        while batch := list(islice(queued, BATCH_TRANSACTIONS_MAX)):
            outgoing = [ForwardedTransaction(0, each.raw, each.sender, era=era, is_accepted=True) for each in batch]
            async with asyncio.timeout(RESPONSE_S_MAX):
                outcomes = await link.forward(outgoing)
            for transaction, outcome in zip(batch, outcomes, strict=True):
                if outcome.code == CODE_ACCEPTED or outcome.message == ALREADY_KNOWN.message:
                    service.release(transaction.hash)
