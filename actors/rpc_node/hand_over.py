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


async def hand_over(standby: Standby, ingresses: Ingresses) -> None:
    """Hand over whenever that is due, until cancelled."""
    while await ingresses.hand_over_due.wait():
        ingresses.hand_over_due.clear()
        for ingress, link in ingresses.links.items():
            if link.connected and not ingress.is_silent:
                with suppress(RpcNoResponse, TimeoutError):
                    await _move(standby, link)


async def _move(standby: Standby, link: ForwardingClient) -> None:
    """Release each transaction as soon as the ingress has stored it. A second copy could outlive a drop."""
    queued = (each for each in standby.transactions() if standby.service.get_queued(each.hash))
    era = standby.chain.era
    while batch := list(islice(queued, BATCH_TRANSACTIONS_MAX)):
        outgoing = [ForwardedTransaction(0, each.raw, each.sender, era=era, is_accepted=True) for each in batch]
        async with asyncio.timeout(RESPONSE_S_MAX):
            outcomes = await link.forward(outgoing)
        for transaction, outcome in zip(batch, outcomes, strict=True):
            if outcome.code == CODE_ACCEPTED or outcome.message == ALREADY_KNOWN.message:
                standby.service.release(transaction.hash)
