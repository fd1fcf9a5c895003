"""The ingress's view of the chain: streamed balances, which rewinds take effect, and the rewound transactions."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.ingress.chain_tracker import ChainTracker
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.ingress.validation import AccountState, decode_with_sender
from flashblocks.wire.flashblock import Flashblock, FlashblockDiff, FlashblockMetadata, encode_body
from flashblocks.wire.frames import OUTVOTED_REASON, Frame, RewindFrame, SealedFrame, build_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.ingress_harness import IngressHarness, hash_of
from tests.actors.ingress.simulated import client_of, spawn_ingress, spawn_pools, url_of
from tests.support.virtual_clock import World, on_virtual_clock


class Listener:
    def __init__(self) -> None:
        self.calls: list[str] = []

    def get_queued(self, tx_hash: bytes) -> None:
        pass

    def on_streamed(self, epoch: int, payload_id: bytes) -> None:
        pass

    def on_preconfirmed(self, context: str, number: int, index: int, hashes: Sequence[bytes]) -> None:
        self.calls.append(f"block {number}")

    def on_sealed(self, number: int, hashes: Sequence[bytes]) -> None:
        self.calls.append(f"sealed {number}")

    def on_rewind(self, number: int, *, clear: bool) -> None:
        self.calls.append(f"rewind {number}")


def flashblock(number: int, *, epoch: int, balances: dict[bytes, int] | None = None) -> Frame:
    diff = FlashblockDiff(bytes(32), bytes(32), bytes(256), 0, bytes(32), (), bytes(32))
    created = Flashblock(bytes(8), 1, None, diff, FlashblockMetadata(number, balances or {}, {}))
    return build_frame(created, encode_body(created), bytes(32), epoch=epoch)


def rewind(number: int, *, epoch: int) -> Frame:
    return RewindFrame(epoch, number, bytes(32), 1, "test")


@pytest.mark.parametrize(
    ("frames", "expected"),
    [
        ([flashblock(9, epoch=2), rewind(5, epoch=3), rewind(5, epoch=3)], ["block 9", "rewind 5"]),
        ([rewind(2, epoch=2), rewind(5, epoch=3), flashblock(9, epoch=3)], ["block 9"]),
        ([flashblock(9, epoch=3), rewind(2, epoch=2), rewind(5, epoch=3)], ["block 9"]),
        ([flashblock(9, epoch=2), rewind(5, epoch=3), flashblock(10, epoch=2)], ["block 9", "rewind 5"]),
    ],
    ids=["new", "replayed before the stream", "replayed after the stream", "lagging proxy"],
)
@on_virtual_clock
async def test_only_a_new_rewind_takes_effect(world: World, frames: list[Frame], expected: list[str]) -> None:
    stream = await world.start(world.platform.frame_server("127.0.0.1", 0, greet=lambda query: frames))
    listener = Listener()
    urls = [f"ws://127.0.0.1:{stream.port}"]
    tracker = ChainTracker(urls, [], structlog.get_logger(), world.platform)
    tracker.listener = listener
    await world.start(tracker)
    await asyncio.sleep(1)
    assert listener.calls == expected
    assert tracker.rewind_epoch == 3


@on_virtual_clock
async def test_streamed_funding_counts_while_the_execution_client_is_a_few_blocks_behind(world: World) -> None:
    stream = await world.start(world.platform.frame_server("127.0.0.1", 0))
    urls = [f"ws://127.0.0.1:{stream.port}"], [url_of(pool) for pool in spawn_pools(world, 1)]
    tracker = ChainTracker(*urls, structlog.get_logger(), world.platform)
    tracker.listener = Listener()
    await world.start(tracker)
    await asyncio.sleep(1)
    funded = b"\x77" * 20
    for number in range(1, 16):
        stream.publish(flashblock(number, epoch=1, balances={funded: 10**18} if number == 1 else None))
    await asyncio.sleep(0.1)
    assert await tracker.fetch_account(funded) == AccountState(0, 10**18)


@on_virtual_clock
async def test_funds_from_a_block_without_flashblocks_can_be_spent_at_once(world: World) -> None:
    stream = await world.start(world.platform.frame_server("127.0.0.1", 0))
    (pool,) = spawn_pools(world, 1)
    wallet = client_of(world, await spawn_ingress(world, [pool], stream_urls=(f"ws://127.0.0.1:{stream.port}",)))
    stream.publish(flashblock(1, epoch=1, balances={TEST_ACCOUNTS[0].address: 7}))
    await asyncio.sleep(0.1)
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await wallet.call("eth_sendRawTransaction", signed_transfer_hex())
    pool.component.blocks += [[], []]  # the client's state has the funds
    assert to_bytes(await wallet.call("eth_sendRawTransaction", signed_transfer_hex())) in pool.component.pool


@pytest.mark.parametrize("rewindable", [False, True])
@pytest.mark.parametrize("client_lag_s", [0, 2])
@on_virtual_clock
async def test_rewound_sealed_transactions_are_forwarded_again_unless_reverted(
    world: World, tmp_path: Path, client_lag_s: float, rewindable: bool
) -> None:
    stream = await world.start(world.platform.frame_server("127.0.0.1", 0))
    (pool,) = spawn_pools(world, 1)
    stream_urls = (f"ws://127.0.0.1:{stream.port}",)
    ingress = await spawn_ingress(world, [pool], stream_urls=stream_urls, data_dir=str(tmp_path), rewindable=rewindable)
    raws = [signed_transfer_hex(nonce) for nonce in range(3)]
    blocks = pool.component.blocks
    blocks += [[await client_of(world, ingress).call("eth_sendRawTransaction", raw)] for raw in raws]
    stream.publish(flashblock(4, epoch=1))
    await asyncio.sleep(1)
    assert ingress.component.status()["held"] == 0

    stream.publish(rewind(1, epoch=2))
    if client_lag_s:
        await asyncio.sleep(client_lag_s)
    blocks[2:] = [[], []]
    await asyncio.sleep(1)
    for restart in (ingress, pool):
        restart.kill()
        restart.start()
        await asyncio.sleep(1)
    restored = sorted(pool.component.pool.transactions(), key=lambda transaction: transaction.nonce)
    assert [data(transaction.raw) for transaction in restored] == ([] if rewindable else raws[1:])


@pytest.mark.parametrize(("rewindable", "expected"), [(False, "0x3"), (True, "0x0")])
@on_virtual_clock
async def test_nonces_stay_used_while_a_client_still_serves_the_rewound_blocks(
    world: World, rewindable: bool, expected: str
) -> None:
    stream = await world.start(world.platform.frame_server("127.0.0.1", 0))
    (pool,) = spawn_pools(world, 1)
    ingress = await spawn_ingress(world, [pool], stream_urls=(f"ws://127.0.0.1:{stream.port}",), rewindable=rewindable)
    client = client_of(world, ingress)
    raws = [signed_transfer_hex(nonce) for nonce in range(3)]
    hashes = [await client.call("eth_sendRawTransaction", raw) for raw in raws]
    pool.component.blocks.append(hashes)
    stream.publish(flashblock(2, epoch=1))
    await asyncio.sleep(1)

    stream.publish(rewind(0, epoch=2))
    await asyncio.sleep(1)
    for tx_hash in hashes:
        await pool.component.drop(tx_hash)
    assert ingress.component.status()["held"] == (0 if rewindable else 3), "the client's block is not taken as sealed"
    sender = data(decode_with_sender(to_bytes(raws[0])).sender)
    assert await client.call("ingress_nextNonce", sender, "0x0") == expected


@pytest.mark.parametrize(("change", "queued"), [("none", []), ("rewind", [1]), ("reorg", [0])])
@on_virtual_clock
async def test_block_is_not_taken_as_sealed_if_the_chain_has_changed_below_it(
    world: World, tmp_path: Path, change: str, queued: list[int]
) -> None:
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    await harness.seal(0)

    async def read_during_rewind(tag: str, full: bool) -> object:
        block = await harness.pools[0].component.block(tag, full)
        if tag == "0x2":
            await harness.rewind(1)
        return block

    if change == "reorg":
        harness.blocks[1] = []
    elif change == "rewind":
        for pool in harness.pools:
            pool.component.server.methods["eth_getBlockByNumber"] = read_during_rewind
    harness.blocks.append([data(hash_of(1))])
    await harness.seal()
    assert await harness.queued() == queued


@pytest.mark.parametrize("rewindable", [False, True])
@pytest.mark.parametrize("delay_s", [0, 2])
@pytest.mark.parametrize("quorum_epoch", [1, 2])
@on_virtual_clock
async def test_transactions_of_an_override_survive_a_rewind_that_follows_the_quorums_head(
    world: World, tmp_path: Path, quorum_epoch: int, delay_s: float, rewindable: bool
) -> None:
    harness = await IngressHarness.start(world, tmp_path, rewindable=rewindable)
    base = (0, await harness.block_hash())
    await harness.send(0, 1)
    harness.blocks.append([data(hash_of(0))])
    harness.stream.publish(SealedFrame(1, await harness.block_hash(), 1, base))
    await asyncio.sleep(1)
    await harness.empty_pools()
    assert await harness.queued() == [1]

    harness.blocks[1:] = [[], [data(bytes(32))]]
    harness.stream.publish(SealedFrame(2, await harness.block_hash(), quorum_epoch))
    await asyncio.sleep(delay_s)
    harness.stream.publish(RewindFrame(quorum_epoch, *base, 0, OUTVOTED_REASON))
    await asyncio.sleep(1)
    assert await harness.queued() == [0, 1]
    assert all(0 in pooled for pooled in harness.pooled())
