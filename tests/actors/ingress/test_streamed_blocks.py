"""What the ingress takes from a JSON stream, from the stream of a development chain, and from a rewind."""

import asyncio

import msgspec
import pytest
import structlog
from msgspec.structs import replace

from flashblocks.actors.ingress.actor import Ingress, Settings
from flashblocks.actors.ingress.chain_tracker import ChainTracker
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse
from flashblocks.execution.block.state_edits import StateEdit
from flashblocks.execution.state.journal import EDITOR_ADDRESS
from flashblocks.ingress.outbox import RESEND_AFTER_S
from flashblocks.ingress.validation import AccountState, BlockParameters, decode_with_sender
from flashblocks.op_node.deposits import UserDeposit, encode_deposit
from flashblocks.tracing import names
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import RewindFrame, SealedFrame, build_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX
from flashblocks.wire.transactions import UNKNOWN_ERA
from tests.actors.ingress.ingress_harness import IngressHarness, transfer
from tests.conductor.chain_builder import GENESIS, flashblock
from tests.support.stubs import responding
from tests.support.virtual_clock import on_virtual_clock
from tests.tracing.tracer_harness import TracerHarness

SENDER = b"\x77" * 20
OTHER_HASH = b"\x99" * 32
NONCE_QUERY_S = 0.5


class Harness:
    """An ingress's tracker with one stream, and with an execution client whose `head` is the genesis block."""

    @classmethod
    async def start(cls, world, *, is_dev_chain=False):
        self = cls()
        log = structlog.get_logger()
        self.read_blocks = []
        self.head = {"number": "0x0", "hash": data(GENESIS), "gasLimit": "0x1", "baseFeePerGas": "0x1"}
        results = {
            "eth_chainId": "0x1",
            "eth_blockNumber": "0x0",
            "eth_getBalance": "0x9",
            "eth_getBlockByNumber": self.head,
            "eth_getTransactionReceipt": None,
        }
        methods = {name: responding(result) for name, result in results.items()}
        methods["eth_getTransactionCount"] = self._nonce
        client = await world.start(world.platform.rpc_server("127.0.0.1", 0, methods, name="client", log=log))
        self._stream = await world.start(world.platform.frame_server("127.0.0.1", 0))
        settings = Settings(name="ingress", port=0, target_urls=[client.url], rewindable=is_dev_chain)
        self.tracker = ChainTracker([], [], log, world.platform, is_dev_chain=is_dev_chain)
        self.tracker.listener = Ingress(settings, log, world.platform).service
        await world.start(self.tracker)
        await self.tracker.set_urls([f"ws://127.0.0.1:{self._stream.port}"], [client.url])
        await asyncio.sleep(1)
        return self

    async def _nonce(self, address, block):
        self.read_blocks.append(block)
        await asyncio.sleep(NONCE_QUERY_S)
        return "0x1"

    async def publish(self, *messages):
        for message in messages:
            self._stream.peers[0].to_client(message)
        await asyncio.sleep(0.05)


def frame_of(built):
    return build_frame(built, encode_body(built), built.base.parent_hash, epoch=1)


def on_demand(number, parent_hash):
    built = flashblock(number, 0, parent_hash)
    return replace(built, base=replace(built.base, parent_beacon_block_root=ON_DEMAND_PREFIX.ljust(32, b"\0")))


@on_virtual_clock
async def test_newest_block_of_a_json_stream_sets_the_fee_despite_a_malformed_message(world):
    harness = await Harness.start(world)
    newest = flashblock(2, 0, OTHER_HASH)
    late = flashblock(1, 0, GENESIS)
    late = replace(late, base=replace(late.base, base_fee_per_gas=99))
    await harness.publish("{", encode_json(newest).decode())
    await harness.publish(encode_json(late).decode())
    await asyncio.sleep(1)
    assert harness.tracker.block_parameters == BlockParameters(1, newest.base.gas_limit, newest.base.base_fee_per_gas)


@pytest.mark.parametrize(
    ("is_dev_chain", "built", "sealed"),
    [
        (True, on_demand(1, GENESIS), 1),
        (False, on_demand(1, GENESIS), 0),
        (True, on_demand(1, OTHER_HASH), 0),
        (True, flashblock(1, 0, GENESIS), 0),
    ],
)
@on_virtual_clock
async def test_flashblock_seals_only_a_development_chains_next_block_on_demand(world, is_dev_chain, built, sealed):
    harness = await Harness.start(world, is_dev_chain=is_dev_chain)
    await harness.publish(frame_of(built), encode_json(built).decode())
    assert harness.tracker.sealed_number == sealed


@pytest.mark.parametrize(("is_dev_chain", "nonce"), [(False, 1), (True, 5)])
@on_virtual_clock
async def test_state_edit_raises_a_nonce_only_on_a_development_chain(world, is_dev_chain, nonce):
    harness = await Harness.start(world, is_dev_chain=is_dev_chain)
    edits = map(msgspec.msgpack.encode, [StateEdit(SENDER, code=b"\0"), StateEdit(SENDER, nonce=5)])
    deposits = tuple(
        encode_deposit(bytes(32), UserDeposit(sender=EDITOR_ADDRESS, to=SENDER, data=each)) for each in edits
    )
    built = flashblock(1, 0, GENESIS)
    await harness.publish(frame_of(replace(built, diff=replace(built.diff, transactions=deposits))))
    assert await harness.tracker.fetch_account(SENDER) == AccountState(nonce, 9)


@pytest.mark.parametrize("is_dev_chain", [False, True])
@on_virtual_clock
async def test_only_a_development_chain_has_an_era_and_only_once_its_head_is_known(world, is_dev_chain):
    harness = await Harness.start(world, is_dev_chain=is_dev_chain)
    tracker = harness.tracker
    await harness.publish(RewindFrame(2, 0, GENESIS, 1, "revert"))
    assert (tracker.era, tracker.lineage, tracker.dev_chain_position()) == (UNKNOWN_ERA, None, None)
    await harness.publish(SealedFrame(1, OTHER_HASH, 2))
    assert tracker.era == (1 if is_dev_chain else UNKNOWN_ERA)


@on_virtual_clock
async def test_revert_discards_the_later_blocks_once_and_accounts_are_read_at_a_committed_block(world):
    harness = await Harness.start(world, is_dev_chain=True)
    discarded = on_demand(1, GENESIS)
    revert = RewindFrame(2, 0, GENESIS, 1, "revert")
    await harness.publish(frame_of(discarded), revert, SealedFrame(1, OTHER_HASH, 2), revert)
    position = harness.tracker.dev_chain_position()
    assert position.is_committed(1, OTHER_HASH) and not position.is_committed(1, discarded.diff.block_hash)
    assert harness.tracker.stream_number == 0
    await harness.tracker.fetch_account(SENDER)
    assert harness.read_blocks == [{"blockHash": data(GENESIS)}]


@on_virtual_clock
async def test_reads_that_a_rewind_overtakes_prove_no_nonce_used(world):
    harness = await Harness.start(world)
    transaction = decode_with_sender(to_bytes(transfer(0)))
    assert await harness.tracker.find_block_number(transaction) is None
    account = asyncio.create_task(harness.tracker.fetch_account(SENDER))
    lookup = asyncio.create_task(harness.tracker.find_block_number(transaction))
    await harness.publish(SealedFrame(1, OTHER_HASH, 1))
    await harness.publish(RewindFrame(2, 0, GENESIS, 1, "why"))
    with pytest.raises(RpcNoResponse, match="no sealed block"):
        await lookup
    assert await account is None


@on_virtual_clock
async def test_era_is_unknown_without_a_stream_that_would_announce_the_next_revert(world):
    harness = await Harness.start(world, is_dev_chain=True)
    await harness.publish(RewindFrame(2, 0, GENESIS, 1, "revert"), SealedFrame(1, OTHER_HASH, 2))
    await harness.tracker.set_urls([], [])
    assert harness.tracker.era == UNKNOWN_ERA


@on_virtual_clock
async def test_sealed_block_sets_the_fee_unless_the_stream_is_ahead(world):
    harness = await Harness.start(world)
    await harness.publish(frame_of(flashblock(1, 0, GENESIS)))
    harness.head.update(number="0x1", hash=data(OTHER_HASH), parentHash=data(GENESIS), baseFeePerGas="0x5")
    await asyncio.sleep(1)
    assert harness.tracker.block_parameters == BlockParameters(1, 1, 5)


@on_virtual_clock
async def test_flashblock_may_arrive_before_any_execution_client_has_responded(world):
    harness = await Harness.start(world)
    harness.tracker.block_parameters = None
    await harness.publish(frame_of(flashblock(1, 0, GENESIS)))
    assert harness.tracker.stream_number == 1
    assert await harness.tracker.get_block_parameters() == BlockParameters(1, 1, 1)


@on_virtual_clock
async def test_accounts_are_read_at_the_newest_sealed_block_that_a_revert_keeps(world):
    harness = await Harness.start(world, is_dev_chain=True)
    kept = on_demand(1, GENESIS)
    target = kept.diff.block_hash
    await harness.publish(frame_of(kept), frame_of(on_demand(2, target)))
    await harness.publish(RewindFrame(2, 1, target, 1, "revert"), SealedFrame(2, OTHER_HASH, 2))
    await harness.tracker.fetch_account(SENDER)
    assert harness.read_blocks == [{"blockHash": data(target)}]


@on_virtual_clock
async def test_rewinds_target_and_a_later_flashblocks_parent_count_as_committed(world):
    harness = await Harness.start(world, is_dev_chain=True)
    target = b"\x55" * 32
    frame = replace(frame_of(flashblock(8, 0, OTHER_HASH)), epoch=2)
    await harness.publish(RewindFrame(2, 5, target, 1, "revert"), frame, frame)
    position = harness.tracker.dev_chain_position()
    assert position.is_committed(5, target) and position.is_committed(7, OTHER_HASH)


@on_virtual_clock
async def test_transaction_that_a_json_stream_has_preconfirmed_is_not_resent(world, tmp_path):
    harness = await IngressHarness.start(world, tmp_path)
    await harness.send(0, 1)
    built = flashblock(1, 0, await harness.block_hash())
    built = replace(built, diff=replace(built.diff, transactions=(to_bytes(transfer(0)),)))
    harness.stream.publish(encode_json(built).decode())
    await harness.empty_pools()
    await asyncio.sleep(RESEND_AFTER_S + 1)
    assert harness.pooled() == [[1], [1]]


@on_virtual_clock
async def test_trace_of_a_transaction_shows_the_failover_that_it_waited_for(world, tmp_path, monkeypatch):
    tracing = TracerHarness()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", tracing.stages)
    harness = await IngressHarness.start(world, tmp_path)
    await harness.preconfirm()
    await harness.send(0)
    built = replace(flashblock(1, 0, await harness.block_hash()), payload_id=bytes(8))
    harness.stream.publish(replace(frame_of(built), epoch=2))
    await harness.seal(0)
    assert [each.name for each in tracing.spans()].count(names.FAILOVER_WAIT) == 1
