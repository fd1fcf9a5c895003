"""Tests of the ingress over real sockets, against minimal execution clients that use the real transaction pool."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.ingress.actor import Ingress, Settings
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.links.websocket.transaction_link import ForwardingClient
from flashblocks.actors.outbox import admission
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockDiff,
    FlashblockMetadata,
    FlashblockReceipt,
    encode_body,
)
from flashblocks.wire.frames import build_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.transactions import ForwardedTransaction
from tests.actors.execution.fake_client import FakeExecutionClient, signed_transfer_hex
from tests.support.waiting import until

LOG = structlog.get_logger()


@pytest.fixture(params=[True, False], ids=["linked", "plain"])
def linked(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.fixture
async def clients(linked: bool) -> AsyncIterator[list[FakeExecutionClient]]:
    started = [FakeExecutionClient(linked=linked), FakeExecutionClient(linked=linked)]
    for client in started:
        await client.server.start()
    yield started
    for client in started:
        await client.server.close()


@pytest.fixture
async def stream() -> AsyncIterator[FrameServer]:
    server = FrameServer("127.0.0.1", 0, "/ws")
    await server.start()
    yield server
    await server.close()


@pytest.fixture
async def ingress(clients: list[FakeExecutionClient], stream: FrameServer, linked: bool) -> AsyncIterator[Ingress]:
    urls = [client.server.url for client in clients]
    settings = Settings(
        name="ingress-0",
        port=0,
        target_urls=urls,
        stream_urls=[f"ws://127.0.0.1:{stream.port}/ws"],
        execution_urls=urls,
        resend_after_ms=300,
    )
    component = Ingress(settings, LOG)
    await component.start()
    running = asyncio.create_task(component.run())
    await until(lambda: stream.peers, "the ingress follows the stream")
    if linked:
        await until(
            lambda: all(target["up"] for target in component.status()["targets"].values()), "all targets are linked"
        )
    yield component
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await component.close()


@pytest.fixture
async def wallet(ingress: Ingress) -> AsyncIterator[RpcClient]:
    client = RpcClient(ingress.server.url, timeout_s=5)
    yield client
    await client.close()


async def test_transaction_reaches_every_pool(wallet: RpcClient, clients: list[FakeExecutionClient]) -> None:
    tx_hash = await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    await until(lambda: all(to_bytes(tx_hash) in client.pool for client in clients), "every pool has it")
    assert await wallet.call("eth_chainId") == "0x385"
    assert await wallet.call("net_version") == "901"
    assert await wallet.call("ingress_nextNonce", data(TEST_ACCOUNTS[0].address), "0x0") == "0x1"
    assert await wallet.call("ingress_getTransaction", tx_hash) == signed_transfer_hex()


@pytest.mark.parametrize(
    ("encoded", "code", "text"),
    [
        ("0x02", -32000, "rlp"),
        ("rubbish", -32602, ""),
        (signed_transfer_hex(chainId=1), -32000, "invalid chain id for signer: have 1 want 901"),
        (signed_transfer_hex(value=10**30), -32000, "insufficient funds for gas * price + value: balance"),
        (signed_transfer_hex(nonce=5_000), -32000, "nonce too high"),
        (
            signed_transfer_hex(maxFeePerGas=1, maxPriorityFeePerGas=1),
            -32000,
            "max fee per gas less than block base fee",
        ),
        (signed_transfer_hex(gas=20_000), -32000, "intrinsic gas too low: gas 20000, minimum needed 21000"),
    ],
)
async def test_invalid_transaction_is_rejected_with_geth_message(
    wallet: RpcClient, clients: list[FakeExecutionClient], encoded: str, code: int, text: str
) -> None:
    with pytest.raises(RpcRejected) as rejected:
        await wallet.call("eth_sendRawTransaction", encoded)
    assert rejected.value.code == code
    assert text in rejected.value.message
    assert all(len(client.pool) == 0 for client in clients)


async def test_duplicate_is_rejected_as_already_known(wallet: RpcClient) -> None:
    await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    with pytest.raises(RpcRejected, match="already known"):
        await wallet.call("eth_sendRawTransaction", signed_transfer_hex())


async def test_restarted_pool_receives_all_transactions_again(
    wallet: RpcClient, ingress: Ingress, clients: list[FakeExecutionClient], linked: bool
) -> None:
    hashes = [await wallet.call("eth_sendRawTransaction", signed_transfer_hex(nonce)) for nonce in range(5)]
    port = clients[0].server.port
    await clients[0].server.close()
    await until(
        lambda: not ingress.status()["targets"][f"http://127.0.0.1:{port}"]["up"], "the target is reported down"
    )
    clients[0] = FakeExecutionClient(port, linked=linked)
    await clients[0].server.start()
    await until(lambda: all(to_bytes(tx_hash) in clients[0].pool for tx_hash in hashes), "the new pool has all five")


@pytest.mark.extended
async def test_flashblock_updates_account_and_sealed_block_removes_transaction(
    wallet: RpcClient, ingress: Ingress, clients: list[FakeExecutionClient], stream: FrameServer
) -> None:
    tx_hash = await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    diff = FlashblockDiff(
        bytes(32), bytes(32), bytes(256), 21_000, bytes(32), (to_bytes(signed_transfer_hex()),), bytes(32)
    )
    metadata = FlashblockMetadata(
        1, {TEST_ACCOUNTS[0].address: 7}, {to_bytes(tx_hash): FlashblockReceipt(2, 1, 21_000)}
    )
    flashblock = Flashblock(bytes(8), 1, None, diff, metadata)
    stream.publish(build_frame(flashblock, encode_body(flashblock), bytes(32), epoch=1))
    await until(lambda: ingress.status()["number"] == 1, "the flashblock is seen")
    with pytest.raises(RpcRejected, match="nonce too low: next nonce 1, tx nonce 0"):
        await wallet.call("eth_sendRawTransaction", signed_transfer_hex(value=6))
    with pytest.raises(RpcRejected, match="insufficient funds for gas \\* price \\+ value: balance 7"):
        await wallet.call("eth_sendRawTransaction", signed_transfer_hex(1))
    for client in clients:
        client.blocks.append([tx_hash])
    await until(lambda: ingress.status()["held"] == 0, "the sealed transaction leaves the outbox")


async def test_unincluded_transaction_is_resent(
    wallet: RpcClient, ingress: Ingress, clients: list[FakeExecutionClient]
) -> None:
    tx_hash = to_bytes(await wallet.call("eth_sendRawTransaction", signed_transfer_hex()))
    await until(lambda: all(tx_hash in client.pool for client in clients), "the pools have it")
    for client in clients:
        client.pool.remove(tx_hash)
    await until(lambda: all(tx_hash in client.pool for client in clients), "the pools have it again")


async def test_ready_only_with_a_target(
    wallet: RpcClient, ingress: Ingress, clients: list[FakeExecutionClient]
) -> None:
    await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    await until(lambda: ingress.status()["health"] == "ready", "ready")
    assert (await wallet.get("/readyz"))[0] == 200
    for client in clients:
        await client.server.close()
    await until(lambda: ingress.status()["health"] == "not ready", "not ready")
    assert (await wallet.get("/readyz"))[0] == 503


async def test_ip_rate_limit_applies_per_wallet_over_a_link(clients: list[FakeExecutionClient]) -> None:
    settings = Settings(
        name="ingress-0",
        port=0,
        target_urls=[client.server.url for client in clients],
        per_ip_rate=0.001,
        per_ip_burst=1,
    )
    ingress = Ingress(settings, LOG)
    await ingress.start()
    running = asyncio.create_task(ingress.run())
    up = asyncio.Event()
    link = ForwardingClient(ingress.server.url, lambda _: up.set())
    link.start()
    await asyncio.wait_for(up.wait(), 10)
    wallets = ["10.0.0.1", "10.0.0.2", "10.0.0.1"]
    response = link.forward(
        [
            ForwardedTransaction(0, to_bytes(signed_transfer_hex(nonce)), b"", wallet, True)
            for nonce, wallet in enumerate(wallets)
        ]
    )
    outcomes = await asyncio.wait_for(response, 20)
    assert [outcome.code for outcome in outcomes] == [0, 0, -32005]
    assert "too many transactions from this address" in outcomes[2].message
    await link.close()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await ingress.close()


@pytest.mark.parametrize("believed", [True, False])
async def test_claimed_sender_is_trusted_only_with_jwt_secret(
    clients: list[FakeExecutionClient], tmp_path: Path, believed: bool
) -> None:
    (tmp_path / "jwt").write_text("11" * 32)
    urls = [client.server.url for client in clients]
    ingress = Ingress(Settings(name="ingress-0", port=0, target_urls=urls, jwt_secret_path=str(tmp_path / "jwt")), LOG)
    await ingress.start()
    running = asyncio.create_task(ingress.run())
    link = ForwardingClient(ingress.server.url, lambda _: None, secret=b"\x11" * 32 if believed else None)
    link.start()
    await until(lambda: link.connected, "the rpc-node link is connected")
    signer, claimed = (account.address for account in TEST_ACCOUNTS[:2])
    await asyncio.wait_for(
        link.forward([ForwardedTransaction(0, to_bytes(signed_transfer_hex()), claimed, "", True)]), 20
    )
    assert ingress._outbox.table.next_nonce(claimed if believed else signer, 0) == 1
    assert ingress._outbox.table.next_nonce(signer if believed else claimed, 0) == 0
    await link.close()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await ingress.close()


@pytest.mark.parametrize(("has_secret", "is_executable"), [(True, True), (True, False), (False, True)])
async def test_account_is_fetched_unless_a_trusted_rpc_node_has_checked_it(
    clients: list[FakeExecutionClient],
    tmp_path: Path,
    has_secret: bool,
    is_executable: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "FIRST_RESPONSE_S_MAX", 60.0)  # after that, the ingress accepts without a pool
    (tmp_path / "jwt").write_text("11" * 32)
    urls = [client.server.url for client in clients]
    ingress = Ingress(Settings(name="ingress-0", port=0, target_urls=urls, jwt_secret_path=str(tmp_path / "jwt")), LOG)
    await ingress.start()
    running = asyncio.create_task(ingress.run())
    link = ForwardingClient(ingress.server.url, lambda _: None, secret=b"\x11" * 32 if has_secret else None)
    link.start()
    await until(lambda: link.connected and ingress._chain.block_parameters, "the ingress is linked and knows the chain")
    sender = TEST_ACCOUNTS[0].address
    too_costly = to_bytes(signed_transfer_hex(value=10**30))
    (outcome,) = await link.forward([ForwardedTransaction(0, too_costly, sender, "", True, is_executable)])
    assert "insufficient funds" in outcome.message, "the pool refuses what the ingress has not checked"
    assert (ingress._chain.cached_account(sender) is None) == (has_secret and is_executable)
    await link.close()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    await ingress.close()


async def test_unincludable_transaction_is_dropped_everywhere_and_reported(
    wallet: RpcClient, ingress: Ingress, clients: list[FakeExecutionClient], linked: bool
) -> None:
    clients[0].server.methods["admin_dropTransaction"] = clients[0].drop
    drop_reasons: list[dict[bytes, str]] = [{}, {}]
    links = [ForwardingClient(ingress.server.url, lambda _: None, on_dropped=each.__setitem__) for each in drop_reasons]
    links[0].start()
    await until(lambda: links[0].connected, "the rpc-node link is connected")
    tx_hash = to_bytes(await wallet.call("eth_sendRawTransaction", signed_transfer_hex()))
    await until(lambda: all(tx_hash in client.pool for client in clients), "every pool has it")
    clients[1].pool.drop_permanently(tx_hash, "its result has 900000 bytes")
    await until(lambda: tx_hash not in clients[0].pool, "the other pool drops it")
    await until(lambda: drop_reasons[0], "the rpc-node is notified")
    links[1].start()
    await until(lambda: drop_reasons[1], "an rpc-node that connects later is notified too")
    assert drop_reasons == [{tx_hash: "transaction dropped: its result has 900000 bytes"}] * 2
    assert await wallet.call("ingress_nextNonce", data(TEST_ACCOUNTS[0].address), "0x0") == "0x0"
    with pytest.raises(RpcRejected, match="transaction dropped: its result has 900000 bytes"):
        await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    await asyncio.gather(*(link.close() for link in links))
