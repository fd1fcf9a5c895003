"""Tests of the rpc-node's transaction forwarding.

When an ingress drops a transaction, the rpc-node frees its nonce and fails the calls that wait for it. An ingress that
is back is handed what the standby has accepted.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence

import pytest
import structlog

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.jsonrpc.server import ExtraPaths, RpcServer
from flashblocks.actors.links.websocket.transaction_link import ForwardingEndpoint
from flashblocks.actors.rpc_node.sender import SYNC_NOT_READY
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import PATH, ForwardedTransaction, ForwardResult
from tests.actors.op_node.single_sequencer import SingleSequencer, following_rpc_node
from tests.support.waiting import until

ALICE = data(TEST_ACCOUNTS[0].address)


class FakeIngress:
    """A fake ingress that accepts every transaction and drops them all on request."""

    def __init__(self) -> None:
        self.received: list[bytes] = []
        self.port = ForwardingEndpoint(self._on_forwarded)
        links = {PATH: self.port}
        self.server = RpcServer(
            "127.0.0.1", 0, {}, name="ingress", log=structlog.get_logger(), paths=ExtraPaths(links=links)
        )

    async def _on_forwarded(
        self,
        forwarded: tuple[ForwardedTransaction, ...],
        _trusted: bool,
        answer: Callable[[Sequence[ForwardResult]], None],
    ) -> None:
        self.received += [keccak256(each.raw) for each in forwarded]
        answer([ForwardResult(each.number) for each in forwarded])

    def drop_all(self, reason: str) -> None:
        for tx_hash in self.received:
            self.port.notify_dropped(tx_hash, reason)


@pytest.fixture
async def ingress() -> AsyncIterator[FakeIngress]:
    fake = FakeIngress()
    await fake.server.start()
    yield fake
    await fake.server.close()


async def test_ingress_drop_fails_sync_call_and_frees_nonce(sequencer: SingleSequencer, ingress: FakeIngress) -> None:
    async with following_rpc_node(sequencer, ingress_urls=[ingress.server.url], stale_after_ms=60_000) as node:
        wallet = RpcClient(node.server.url, timeout_s=30)
        raw = data(sequencer.forge.transfer(0, 0))
        sequencer.start_block()
        await until(node.driver.pending, "the node has a flashblock")
        (link,) = node._sender.ingresses.links.values()
        await until(lambda: link.connected, "the link is connected")
        waiting = asyncio.create_task(wallet.call("eth_sendRawTransactionSync", raw))
        await until(lambda: ingress.received, "the ingress receives the transaction")
        assert await wallet.call("eth_getTransactionCount", ALICE, "pending") == "0x1"
        ingress.drop_all("another transaction has used nonce 0")
        with pytest.raises(RpcRejected, match="dropped: another transaction has used nonce 0") as rejected:
            await waiting
        assert rejected.value.code == SYNC_NOT_READY
        assert await wallet.call("eth_getTransactionCount", ALICE, "pending") == "0x0"
        assert await wallet.call("eth_getTransactionByHash", data(ingress.received[0])) is None
        await wallet.call("eth_sendRawTransaction", raw)
        assert await wallet.call("eth_getTransactionCount", ALICE, "pending") == "0x1", (
            "a dropped transaction can be resent"
        )
        await wallet.close()


async def test_recovered_ingress_receives_the_standbys_transactions(sequencer: SingleSequencer) -> None:
    late = FakeIngress()
    await late.server.start()
    port = late.server.port
    await late.server.close()
    async with following_rpc_node(sequencer, ingress_urls=[f"http://127.0.0.1:{port}"]) as node:
        wallet = RpcClient(node.server.url, timeout_s=30)
        tx_hash = await wallet.call("eth_sendRawTransaction", data(sequencer.forge.transfer(0, 0)))
        links = {PATH: late.port}
        server = RpcServer(
            "127.0.0.1", port, {}, name="ingress", log=structlog.get_logger(), paths=ExtraPaths(links=links)
        )
        await server.start()
        await until(lambda: late.received, "the ingress receives the standby's transaction")
        assert data(late.received[0]) == tx_hash
        await wallet.close()
        await server.close()


async def test_tip_is_suggested_beside_an_ingress_that_knows_none(
    sequencer: SingleSequencer, ingress: FakeIngress
) -> None:
    async with following_rpc_node(sequencer, ingress_urls=[ingress.server.url], stale_after_ms=60_000) as node:
        wallet = RpcClient(node.server.url, timeout_s=30)
        assert await wallet.call("eth_maxPriorityFeePerGas") == hex(1_000_000)
        await wallet.close()
