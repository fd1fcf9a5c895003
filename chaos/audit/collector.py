"""Feed an audit from a network's flashblock stream and from its sealed blocks, polled over JSON-RPC."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.audit.auditor import Audit
from flashblocks.chaos.clients.subscribers import to_seen_event
from flashblocks.chaos.history import parse_sealed_block
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError, quantity

POLL_S = 0.25
"""Poll interval for the latest block, and therefore the resolution of the time-to-seal measurement."""
BACKOFF_S_MAX = 10.0
"""Longest backoff after the RPC endpoint fails to respond or rate-limits the audit."""


async def collect(stream_url: str, rpc_url: str, audit: Audit) -> None:
    """Read the stream and poll sealed blocks into `audit` until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_read_stream(stream_url, audit))
        tasks.create_task(_poll_sealed_blocks(rpc_url, audit))


async def _read_stream(url: str, audit: Audit) -> None:
    def on_link(up: bool) -> None:
        audit.on_connection_change(time.time(), up)

    async with aclosing(stream_messages([url], frames=False, on_link=on_link)) as messages:
        async for message in messages:
            at = time.time()
            try:
                if isinstance(message, WireError):
                    raise message
                if isinstance(message, ExternalFlashblock | FlashblockFrame):
                    audit.on_flashblock(to_seen_event(at, audit.source, message, True))
            except WireError as error:
                audit.on_unreadable_message(at, str(error))


async def _poll_sealed_blocks(url: str, audit: Audit) -> None:
    client = RpcClient(url)
    newest = ("", -1)
    pause_s = POLL_S
    try:
        while True:
            try:
                latest = parse_sealed_block(url, await client.call("eth_getBlockByNumber", "latest", False))
                # Also while the head is unchanged, because the stream may deliver a block after it was sealed.
                for number in audit.missing_blocks(latest.number - 1):
                    older = await client.call("eth_getBlockByNumber", quantity(number), False)
                    audit.on_sealed_block(time.time(), parse_sealed_block(url, older), fresh=False)
                if (latest.block_hash, latest.number) != newest:
                    newest = latest.block_hash, latest.number
                    audit.on_sealed_block(time.time(), latest)
                pause_s = POLL_S
            except (RpcRejected, RpcNoResponse, WireError) as error:
                audit.on_rpc_error(str(error))
                pause_s = min(2 * pause_s, BACKOFF_S_MAX)
            await asyncio.sleep(pause_s)
    finally:
        await client.close()
