"""Tells an audit what a network says: its stream of flashblocks, and its sealed blocks over JSON-RPC."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.audit.judging import Audit
from flashblocks.chaos.history import sealed_block
from flashblocks.chaos.subscribers import received, seen
from flashblocks.wire.external_stream import ExternalFlashblock
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.hexadecimal import WireError, quantity

POLL_S = 0.25
"""How often the newest block is asked for: the time until a block is sealed is known to this."""
PAUSE_S_MAX = 10.0
"""The longest pause after an RPC that does not answer, or says that this is too often."""


async def follow(stream_url: str, rpc_url: str, audit: Audit) -> None:
    """Listen and ask until cancelled."""
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_listen(stream_url, audit))
        tasks.create_task(_ask(rpc_url, audit))


async def _listen(url: str, audit: Audit) -> None:
    def on_link(up: bool) -> None:
        audit.linked(time.time(), up)

    async with aclosing(received([url], frames=False, on_link=on_link)) as messages:
        async for message in messages:
            at = time.time()
            try:
                if isinstance(message, WireError):
                    raise message
                if isinstance(message, ExternalFlashblock | FlashblockFrame):
                    audit.saw(seen(at, audit.source, message, True))
            except WireError as error:
                audit.unreadable(at, str(error))


async def _ask(url: str, audit: Audit) -> None:
    client = RpcClient(url)
    newest, pause_s = ("", -1), POLL_S
    try:
        while True:
            try:
                latest = sealed_block(url, await client.call("eth_getBlockByNumber", "latest", False))
                if (latest.block_hash, latest.number) != newest:
                    for number in audit.wanted(latest.number - 1):
                        older = await client.call("eth_getBlockByNumber", quantity(number), False)
                        audit.sealed(time.time(), sealed_block(url, older), fresh=False)
                    newest = latest.block_hash, latest.number
                    audit.sealed(time.time(), latest)
                pause_s = POLL_S
            except (RpcRejected, RpcNoResponse, WireError) as error:
                audit.unanswered(str(error))
                pause_s = min(2 * pause_s, PAUSE_S_MAX)
            await asyncio.sleep(pause_s)
    finally:
        await client.close()
