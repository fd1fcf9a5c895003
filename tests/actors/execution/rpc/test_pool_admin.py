"""Dropping stuck transactions at an execution client, at an ingress with all its pools, and through an rpc-node."""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from typing import Any

import pytest
import structlog

from flashblocks.actors.ingress.actor import Ingress, Settings
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.actor import Settings as RpcNodeSettings
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jwt import bearer_header
from tests.actors.execution.execution_driver import SECRET, running_fallback_el
from tests.actors.execution.fake_client import FakeExecutionClient
from tests.execution.block_factory import BlockFactory
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import until

FORGE = BlockFactory()
LOG = structlog.get_logger()
ALICE = data(TEST_ACCOUNTS[0].address)


@asynccontextmanager
async def operator_client(url: str) -> AsyncIterator[RpcClient]:
    client = RpcClient(url, jwt_secret=SECRET, timeout_s=20)
    yield client
    await client.close()


async def test_execution_client_drops_only_with_operator_token(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        pool = component.client.live.pool
        first, second, other = await driver.send(FORGE.transfer(0, 0), FORGE.transfer(0, 1), FORGE.transfer(1, 0))
        for method, parameter in (("admin_dropTransaction", first), ("admin_dropSenderTransactions", ALICE)):
            with pytest.raises(RpcRejected, match=f"{method} is for operators: missing token"):
                await driver.rpc.call(method, parameter)
        assert len(pool) == 3
        async with operator_client(component.client.rpc_server.url) as operator:
            with pytest.raises(RpcRejected, match="wrong number of arguments for admin_clearTxpool"):
                await operator.call("admin_clearTxpool", 1)
            assert await operator.call("admin_dropTransaction", second) is True
            assert await operator.call("admin_dropTransaction", second) is False
        assert await driver.engine.call("admin_dropSenderTransactions", ALICE) == [first]
        assert await driver.engine.call("admin_clearTxpool") == 1
        assert len(pool) == 0 and other is not None
        with pytest.raises(RpcRejected) as rejected:
            await driver.engine.call("admin_dropTransaction", "0x12")
        assert rejected.value.code == -32602


async def test_preconfirmed_transaction_is_not_dropped(tmp_path: Path) -> None:
    preconfirmed = FORGE.transfer(0, 0)
    waiting = FORGE.transfer(0, 1)
    created = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[preconfirmed]])
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        hashes = await driver.send(preconfirmed, waiting)
        await driver.apply_all(created, FORGE.block.hash)
        assert await driver.engine.call("admin_dropTransaction", hashes[0]) is False
        assert await driver.engine.call("admin_dropSenderTransactions", ALICE) == [hashes[1]]
        assert await driver.engine.call("admin_clearTxpool") == 0
        assert await driver.rpc.call("eth_getTransactionByHash", hashes[0]) is not None


async def test_pending_nonce_counts_flashblocks_whose_transactions_the_pool_never_had(tmp_path: Path) -> None:
    created = FORGE.flashblocks(FORGE.block.header, FORGE.state, [[FORGE.transfer(0, 0)], [FORGE.transfer(0, 1)]])
    async with running_fallback_el(tmp_path, FORGE) as (_, driver):
        await driver.apply_all(created, FORGE.block.hash)
        assert await driver.rpc.call("eth_getTransactionCount", ALICE, "latest") == "0x0"
        assert await driver.rpc.call("eth_getTransactionCount", ALICE, "pending") == "0x2"
        await driver.send(FORGE.transfer(0, 2))
        assert await driver.rpc.call("eth_getTransactionCount", ALICE, "pending") == "0x3"
        assert await driver.rpc.call("txpool_status") == {"pending": "0x1", "queued": "0x0"}
        assert list((await driver.rpc.call("txpool_contentFrom", ALICE))["pending"]) == ["2"]


@asynccontextmanager
async def running_ingress(
    directory: Path, *urls: str, secret: bool = True, name: str = "ingress-0"
) -> AsyncIterator[Ingress]:
    settings = Settings(
        name=name,
        port=0,
        data_dir=str(directory / name),
        target_urls=list(urls),
        execution_urls=list(urls[:1]),
        jwt_secret_path=str(directory / "jwt.hex") if secret else "",
        resend_after_ms=100,
    )
    created = Ingress(settings, LOG)
    await created.start()
    task = asyncio.create_task(created.run())
    try:
        yield created
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await created.close()


async def test_drop_at_the_ingress_reaches_every_pool_and_survives_restart(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, driver):
        pool = component.client.live.pool
        url = component.client.rpc_server.url
        async with running_ingress(tmp_path, url) as ingress, operator_client(ingress.server.url) as operator:
            raws = [data(FORGE.transfer(account, nonce)) for account, nonce in ((0, 0), (0, 1), (1, 0), (2, 0))]
            hashes = [await operator.call("eth_sendRawTransaction", raw) for raw in raws]
            assert await operator.call("admin_queuedTransactions") == raws
            pool_only = (await driver.send(FORGE.transfer(0, 2)))[0]  # bypasses the ingress
            assert await operator.call("admin_dropTransaction", hashes[0]) is True
            assert await operator.call("admin_dropTransaction", hashes[0]) is False
            assert await operator.call("admin_dropSenderTransactions", ALICE) == [hashes[1], pool_only]
            assert await operator.call("ingress_nextNonce", ALICE, "0x0") == "0x0"
            untrusted = RpcClient(ingress.server.url)
            with pytest.raises(RpcRejected, match="admin_clearTxpool is for operators: missing token"):
                await untrusted.call("admin_clearTxpool")
            await untrusted.close()
            await driver.engine.call("admin_dropTransaction", hashes[2])
            await until(
                lambda: to_bytes(hashes[2]) in pool, "the ingress resends a transaction dropped only in the pool"
            )
        assert {data(tx.hash) for tx in pool.transactions()} == set(hashes[2:])
        async with running_ingress(tmp_path, url) as again, operator_client(again.server.url) as operator:
            assert again.status()["held"] == 2, "dropped transactions stay dropped after a restart"
            assert await operator.call("admin_clearTxpool") == 2
            assert again.status()["held"] == len(pool) == 0
        async with running_ingress(tmp_path, url) as again:
            assert again.status()["held"] == 0


async def test_error_names_the_pool_that_cannot_drop(tmp_path: Path) -> None:
    foreign = FakeExecutionClient()
    await foreign.server.start()
    async with (
        running_fallback_el(tmp_path, FORGE) as (component, _),
        running_ingress(tmp_path, component.client.rpc_server.url, foreign.server.url) as ingress,
        operator_client(ingress.server.url) as operator,
    ):
        tx_hash = await operator.call("eth_sendRawTransaction", data(FORGE.transfer(0, 0)))
        with pytest.raises(RpcRejected, match=f"dropped here and in 1 of 2 pools; not in {foreign.server.url}"):
            await operator.call("admin_dropTransaction", tx_hash)
        assert ingress.status()["held"] == len(component.client.live.pool) == 0
    await foreign.server.close()


async def test_ingress_without_secret_has_no_admin_methods(tmp_path: Path) -> None:
    async with running_ingress(tmp_path, f"http://{CLOSED_ADDRESS}", secret=False) as ingress:
        wallet = RpcClient(ingress.server.url)
        with pytest.raises(RpcRejected, match="does not exist"):
            await wallet.call("admin_clearTxpool")
        await wallet.close()


@asynccontextmanager
async def running_rpc_node(
    directory: Path, execution_url: str, *ingress_urls: str, secret: bool = True
) -> AsyncIterator[RpcNode]:
    settings: dict[str, Any] = {"execution_urls": [execution_url], "ingress_urls": list(ingress_urls)}
    settings["jwt_secret_path"] = str(directory / "jwt.hex") if secret else ""
    node = RpcNode(
        RpcNodeSettings(name="rpc-0", port=0, genesis_path=str(directory / "genesis.json"), stream_urls=[], **settings),
        LOG,
    )
    await node.start()
    task = asyncio.create_task(node.run())
    try:
        yield node
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await node.close()


@pytest.mark.parametrize("through", ["an ingress", "the clients"])
async def test_drop_through_rpc_node_frees_the_nonce(tmp_path: Path, through: str) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, _):
        url = component.client.rpc_server.url
        # An ingress that the node did not know would take over the pool's transactions, and send them again.
        async with running_ingress(tmp_path, url) if through == "an ingress" else nullcontext() as ingress:
            front_urls = [ingress.server.url] if ingress else []
            async with (
                running_rpc_node(tmp_path, url, *front_urls) as node,
                operator_client(node.server.url) as operator,
            ):
                raws = [data(FORGE.transfer(0, nonce)) for nonce in range(3)]
                hashes = [await operator.call("eth_sendRawTransaction", raw) for raw in raws]
                untrusted = RpcClient(node.server.url)
                with pytest.raises(RpcRejected, match="is for operators"):
                    await untrusted.call("admin_dropTransaction", hashes[0])
                assert await untrusted.call("eth_getTransactionCount", ALICE, "pending") == "0x3"
                assert (await untrusted.call("eth_getTransactionByHash", hashes[0]))["hash"] == hashes[0]
                assert await operator.call("admin_dropTransaction", hashes[2]) is True
                assert await untrusted.call("eth_getTransactionCount", ALICE, "pending") == "0x2"
                assert await untrusted.call("eth_getTransactionByHash", hashes[2]) is None
                assert await operator.call("admin_dropSenderTransactions", ALICE) == hashes[:2]
                assert await untrusted.call("eth_getTransactionCount", ALICE, "pending") == "0x0"
                await operator.call("eth_sendRawTransaction", raws[0])
                assert await operator.call("admin_clearTxpool") == 1
                assert await untrusted.call("eth_getTransactionCount", ALICE, "pending") == "0x0"
                await untrusted.close()
        assert len(component.client.live.pool) == 0


async def test_queued_transaction_is_visible_at_every_rpc_node(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, _):
        url = component.client.rpc_server.url
        async with (
            running_ingress(tmp_path, url) as ingress,
            running_rpc_node(tmp_path, url, ingress.server.url) as one,
            running_rpc_node(tmp_path, url, ingress.server.url) as other,
        ):
            raw = data(FORGE.transfer(0, 0))
            here = RpcClient(one.server.url)
            there = RpcClient(other.server.url)
            tx_hash = await here.call("eth_sendRawTransaction", raw)
            known = await there.call("eth_getTransactionByHash", tx_hash)
            assert (known["hash"], known["blockNumber"]) == (tx_hash, None)
            assert await there.call("eth_getRawTransactionByHash", tx_hash) == raw
            assert await there.call("eth_getTransactionByHash", "0x" + "11" * 32) is None
            assert await there.call("base_transactionStatus", tx_hash) == {"status": "Known"}
            await asyncio.gather(here.close(), there.close())


async def test_pending_nonce_counts_transactions_at_all_ingresses(tmp_path: Path) -> None:
    async with running_fallback_el(tmp_path, FORGE) as (component, _):
        url = component.client.rpc_server.url
        async with (
            running_ingress(tmp_path, url) as first,
            running_ingress(tmp_path, url, name="ingress-1") as second,
            running_rpc_node(tmp_path, url, f"http://{CLOSED_ADDRESS}", first.server.url, second.server.url) as node,
        ):
            for nonce, ingress in enumerate((first, first, second)):
                sender = RpcClient(ingress.server.url)
                await sender.call("eth_sendRawTransaction", data(FORGE.transfer(0, nonce)))
                await sender.close()
            wallet = RpcClient(node.server.url)
            assert await wallet.call("eth_getTransactionCount", ALICE, "pending") == "0x3"
            last = await wallet.call("eth_getTransactionByHash", data(keccak256(FORGE.transfer(0, 2))))
            assert last["nonce"] == "0x2"
            await wallet.close()


async def test_rpc_node_without_a_secret_forwards_only_a_plain_token(tmp_path: Path) -> None:
    async with (
        running_fallback_el(tmp_path, FORGE) as (component, _),
        running_rpc_node(tmp_path, component.client.rpc_server.url, secret=False) as node,
        operator_client(node.server.url) as operator,
    ):
        user = RpcClient(node.server.url, timeout_s=20)
        with pytest.raises(RpcRejected, match="is for operators: missing token"):
            await user.call("admin_clearTxpool")
        assert await user.call("admin_clearTxpool", headers=bearer_header(SECRET, time.time())) == 0
        await user.close()
        with pytest.raises(RpcRejected, match="an rpc-node needs the secret"):
            await operator.call("admin_clearTxpool")
