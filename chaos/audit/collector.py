"""Feed an audit from a network's flashblock stream and from its sealed blocks, polled over JSON-RPC."""

import asyncio
import time

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.clients.node import NodeClient
from flashblocks.chaos.clients.receipts import with_receipts
from flashblocks.chaos.clients.subscribers import Subscriber
from flashblocks.chaos.history import ObservedBlock, RecordingEnded, parse_sealed_block
from flashblocks.wire.hexadecimal import WireError, quantity

NODE = "the node"
POLL_S = 0.25
"""Poll interval for the latest block, and therefore the resolution of the time-to-seal measurement."""
BACKOFF_S_MAX = 5.0
"""Longest backoff after the RPC endpoint fails to respond or rate-limits the audit."""
STALL_S_MAX = 10.0
"""At the end, the audit waits for the last block until the node's head has stood still for this long."""
SEAL_S_MAX = 60.0


async def collect(stream_url: str, rpc_url: str, audit: Audit) -> None:
    """Read the stream and poll sealed blocks into `audit` until cancelled. Raises NotAStream."""

    def on_error(text: str) -> None:
        audit.stream_error = text

    subscriber = Subscriber(audit.source, [stream_url], audit.record, frames=False, resumes=False, on_error=on_error)
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(subscriber.run())
            tasks.create_task(_poll_sealed_blocks(rpc_url, audit))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


async def finish(audit: Audit) -> None:
    """End the run, and wait until the node has served every streamed block and the stream has gone on.

    `collect` must still be running.
    """
    audit.record(RecordingEnded(time.time()))
    started_at = advanced_at = time.monotonic()
    head = audit.head
    while audit.last is not None and time.monotonic() < min(started_at + SEAL_S_MAX, advanced_at + STALL_S_MAX):
        if audit.head is not None and audit.checker.is_complete(audit.head):
            return
        if audit.head is not None and head != audit.head and audit.head <= audit.last.number:
            head, advanced_at = audit.head, time.monotonic()  # a lagging node is catching up
        await asyncio.sleep(POLL_S / 5)


async def _poll_sealed_blocks(url: str, audit: Audit) -> None:
    client = NodeClient(url)
    newest = None
    pause_s = POLL_S
    try:
        while True:
            try:
                latest = parse_sealed_block(NODE, await client.call("eth_getBlockByNumber", "latest", False))
                if (head := (latest, audit.has_streamed_receipts)) != newest:
                    audit.on_head(time.time(), await _add_receipts(client, latest, audit))
                    newest = head
                # Also while the head is unchanged, because the stream may deliver a block after it was sealed.
                for number in audit.checker.missing_blocks(latest.number):
                    older = await client.call("eth_getBlockByNumber", quantity(number), False)
                    audit.record(await _add_receipts(client, parse_sealed_block(NODE, older), audit))
                pause_s = POLL_S
            except (RpcRejected, RpcNoResponse, WireError) as error:
                audit.on_rpc_error(str(error))
                pause_s = min(2 * pause_s, BACKOFF_S_MAX)
            await asyncio.sleep(pause_s)
    finally:
        await client.close()


async def _add_receipts(client: NodeClient, block: ObservedBlock, audit: Audit) -> ObservedBlock:
    """Read a block's receipts if the stream has any. If the node does not serve them, only the root is compared."""
    if audit.has_streamed_receipts:
        try:
            return await with_receipts(client, block)
        except (RpcRejected, RpcNoResponse, WireError) as error:
            audit.on_rpc_error(f"only the receipts root of block {block.number} is checked: {error}")
    return block
