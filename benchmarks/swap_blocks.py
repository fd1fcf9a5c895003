"""The workload of `stages.py`: a genesis with an exchange and its traders, and full blocks of their swaps."""

from collections.abc import Sequence
from itertools import cycle, islice
from typing import Any, NamedTuple

from flashblocks.chaos.clients.exchange import Exchange, deploy_exchange, prepare_traders
from flashblocks.chaos.clients.senders import Sender
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.claimed_results import build_flashblock
from flashblocks.execution.block.fees import SEQUENCER_FEE_VAULT
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID, DEFAULT_GAS_LIMIT, default_genesis, load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.signing import address_of
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.op_node.deposits import L1Info, encode_l1_info
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import encode_body
from flashblocks.wire.frames import FlashblockFrame, build_frame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.payload_id import payload_id

BLOCK_TIME_S = 2
FLASHBLOCKS_PER_BLOCK = 10
TRADERS_IN_BLOCKS = 2
"""A trader swaps once in this many blocks, as under `flashblocks load`."""
TRADER_WEI = 10**18
DEPLOYMENT_GAS = 10**10


class SwapFlashblock(NamedTuple):
    """A flashblock as its builder publishes it, and its swaps."""

    frame: FlashblockFrame
    swaps: list[Transaction]
    gas_used: int


class SwapBlock(NamedTuple):
    """A block whose flashblocks, after the one with the deposit, have equally many swaps."""

    number: int
    hash: bytes
    flashblocks: list[SwapFlashblock]

    @property
    def swaps(self) -> list[Transaction]:
        return [swap for flashblock in self.flashblocks for swap in flashblock.swaps]


class SwapChain(NamedTuple):
    """A genesis and the blocks that follow it."""

    genesis: dict[str, Any]
    genesis_hash: bytes
    blocks: list[SwapBlock]


def block_attributes(number: int, timestamp: int, gas_limit: int = DEFAULT_GAS_LIMIT) -> PayloadAttributes:
    """Return the attributes that op-node would send."""
    l1 = L1Info(
        number=1,
        timestamp=1,
        base_fee=10**9,
        blob_base_fee=1,
        hash=bytes(32),
        sequence_number=number,
        batcher_hash=bytes(32),
        base_fee_scalar=1,
        blob_base_fee_scalar=1,
    )
    return PayloadAttributes(
        timestamp=timestamp,
        prev_randao=bytes(32),
        fee_recipient=SEQUENCER_FEE_VAULT,
        parent_beacon_block_root=bytes(32),
        transactions=(encode_l1_info(l1),),
        gas_limit=gas_limit,
        eip1559_params=bytes(8),
    )


async def create_swap_chain(block_count: int, swaps_per_flashblock: int) -> SwapChain:
    """Sign and execute the swaps of `block_count` blocks."""
    trader_count = TRADERS_IN_BLOCKS * FLASHBLOCKS_PER_BLOCK * swaps_per_flashblock
    traders = [_sender(keccak256(number.to_bytes(4))) for number in range(trader_count)]
    genesis, exchange = await _create_genesis(traders)
    all_swaps = (decode_transaction(exchange.sign_swap(trader)[0]) for trader in cycle(traders))
    spec, first, state = load_genesis(genesis)
    parent = first.header
    blocks = []
    for number in range(1, block_count + 1):
        attributes = block_attributes(number, parent.timestamp + BLOCK_TIME_S)
        identifier = payload_id(parent.hash, attributes)
        block = OpenBlock.start(spec, parent, state, attributes)
        flashblocks = []
        for index in range(FLASHBLOCKS_PER_BLOCK + 1):
            swaps = list(islice(all_swaps, swaps_per_flashblock)) if index else []
            before = block.transaction_count
            receipts = [block.append(each) for each in swaps or attributes.transactions]
            assert all(receipt.status for receipt in receipts)
            built = block.assemble()
            flashblock = build_flashblock(identifier, index, built, block.new_account_balances(), before)
            frame = build_frame(flashblock, encode_body(flashblock), parent.hash)
            flashblocks.append(SwapFlashblock(frame, swaps, sum(receipt.gas_used for receipt in receipts)))
        parent, state = built.header, built.state
        blocks.append(SwapBlock(number, parent.hash, flashblocks))
    return SwapChain(genesis, first.hash, blocks)


async def _create_genesis(traders: Sequence[Sender]) -> tuple[dict[str, Any], Exchange]:
    """Run the load's own preparation in one large block, and move the accounts that it creates into the genesis."""
    genesis = default_genesis()
    spec, first, state = load_genesis(genesis)
    attributes = block_attributes(1, first.header.timestamp + BLOCK_TIME_S, DEPLOYMENT_GAS)
    block = OpenBlock.start(spec, first.header, state, attributes)

    async def confirm(transactions: Sequence[bytes]) -> list[dict[str, Any]]:
        return [{"contractAddress": data(block.append(raw).contract_address or b"")} for raw in transactions]

    owner = _sender(TEST_ACCOUNTS[0].private_key)
    exchange = await deploy_exchange(owner, confirm)
    await prepare_traders(exchange, owner, traders, TRADER_WEI, confirm)
    for address, record in block.state.accounts.items():
        if record is not None and state.account(address) is None:
            nonce, balance, code = record
            slots = block.state.storage.get(address, {})
            genesis["alloc"][address.hex()] = {
                "nonce": hex(nonce),
                "balance": hex(balance),
                "code": data(code.raw),
                "storage": {f"{slot:#066x}": f"{value:#066x}" for slot, value in slots.items() if value},
            }
    return genesis, exchange


def _sender(key: bytes) -> Sender:
    return Sender(DEFAULT_CHAIN_ID, data(address_of(key)), key.hex())
