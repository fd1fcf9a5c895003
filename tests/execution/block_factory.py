"""A deterministic test sequencer that builds blocks and flashblocks on any parent."""

from collections.abc import Sequence
from typing import Any

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.chain import Chain
from flashblocks.execution.chain.flashblock_executor import build_flashblock
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.engine import PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.payload_id import payload_id

DEPOSITOR = bytes.fromhex("deaddeaddeaddeaddeaddeaddeaddeaddead0001")
L1_BLOCK = bytes.fromhex("4200000000000000000000000000000000000015")
# Initcode that hashes `times` times, writes two slots, emits a log and deploys a one-byte contract.
LONG_RUNNING_CODE = (
    "{times} again: 32 push0 keccak256 pop 1 swap1 sub dup1 @again jumpi "
    "7 1 sstore 9 2 sstore 5 push0 push0 log1 0x5b push0 mstore8 1 push0 return"
)
GAS_PER_ITERATION = 69
EIP1559_PARAMS = (250).to_bytes(4, "big") + (6).to_bytes(4, "big")


class BlockFactory:
    """Builds test blocks using only the block execution rules, independently of the code under test."""

    def __init__(self, genesis: dict[str, Any] | None = None) -> None:
        self.genesis = default_genesis() if genesis is None else genesis
        self.spec, self.block, self.state = load_genesis(self.genesis)

    def chain(self) -> Chain:
        """Return a chain that contains only the genesis block."""
        return Chain(self.spec, ChainBlock(self.block.header, (), (), self.state))

    def deposit(self, number: int) -> bytes:
        """Return a deposit that differs from block to block, like the L1-attributes deposit."""
        return encode_deposit(
            source_hash=number.to_bytes(32, "big"),
            sender=DEPOSITOR,
            to=L1_BLOCK,
            mint=0,
            value=0,
            gas_limit=1_000_000,
            data=b"",
        )

    def attributes(self, parent: Header, *, seconds: int = 2, randao: int = 7) -> PayloadAttributes:
        """Return the payload attributes that op-node would send for the child of `parent`."""
        return self.attributes_at(parent.number + 1, parent.timestamp + seconds, randao=randao)

    def attributes_at(
        self, number: int, timestamp: int, *, randao: int = 7, no_tx_pool: bool = False
    ) -> PayloadAttributes:
        """Return the payload attributes that op-node would send for this block number and timestamp."""
        return PayloadAttributes(
            timestamp=timestamp,
            prev_randao=randao.to_bytes(32, "big"),
            fee_recipient=bytes.fromhex("4200000000000000000000000000000000000011"),
            parent_beacon_block_root=bytes(32),
            transactions=(self.deposit(number),),
            no_tx_pool=no_tx_pool,
            gas_limit=self.block.header.gas_limit,
            eip1559_params=EIP1559_PARAMS,
        )

    def transfer(self, account: int, nonce: int, *, to: int = 9, value: int = 1, tip: int = 10**6) -> bytes:
        """Return a signed transfer between two of the funded accounts."""
        return sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            chain_id=self.spec.chain_id,
            nonce=nonce,
            to=TEST_ACCOUNTS[to].address,
            value=value,
            max_fee_per_gas=10**10,
            max_priority_fee_per_gas=tip,
        )

    def long_transaction(self, account: int, nonce: int, *, gas: int = 1_000_000) -> bytes:
        """Return a signed contract creation that uses slightly more than `gas`."""
        return sign_transaction(
            TEST_ACCOUNTS[account].private_key,
            chain_id=self.spec.chain_id,
            nonce=nonce,
            data=assemble(LONG_RUNNING_CODE.format(times=gas // GAS_PER_ITERATION)),
            gas_limit=gas + 200_000,
            max_fee_per_gas=10**10,
        )

    def seal(
        self,
        parent: Header,
        state: WorldState,
        transactions: Sequence[bytes] = (),
        *,
        seconds: int = 2,
        randao: int = 7,
    ) -> BuiltBlock:
        """Build the child of `parent` with its deposit and these transactions."""
        attributes = self.attributes(parent, seconds=seconds, randao=randao)
        working = OpenBlock.start(self.spec, parent, state, attributes)
        for raw in (*attributes.transactions, *transactions):
            working.append(raw)
        return working.assemble()

    def blocks(self, count: int, *, randao: int = 7) -> list[Block]:
        """Build `count` consecutive blocks after genesis, with one transfer in each."""
        header = self.block.header
        state = self.state
        built = []
        for number in range(count):
            sealed = self.seal(header, state, [self.transfer(0, number)], randao=randao)
            built.append(sealed.block)
            header = sealed.header
            state = sealed.state
        return built

    def flashblocks(
        self, parent: Header, state: WorldState, pieces: Sequence[Sequence[bytes]], *, randao: int = 7
    ) -> list[Flashblock]:
        """Build a block's flashblocks: index 0 with the deposit, then one for each piece."""
        attributes = self.attributes(parent, randao=randao)
        name = payload_id(parent.hash, attributes)
        working = OpenBlock.start(self.spec, parent, state, attributes)
        built = []
        for index, piece in enumerate((attributes.transactions, *pieces)):
            before = working.transaction_count
            for raw in piece:
                working.append(raw)
            built.append(build_flashblock(name, index, working.assemble(), working.new_account_balances(), before))
        return built
