"""The simulated L1 chain: one block per block time, containing the transactions submitted before it was due.

Empty blocks depend only on the genesis time, so the chain is stored as the transactions of its non-empty blocks. Only
the deposit portal is simulated: every other transaction succeeds, balances are ignored, and the state never changes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

import msgspec

from flashblocks.execution.chain.block import BlockSummary
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import EMPTY_ROOT, Header
from flashblocks.execution.primitives.receipt import Log, Receipt, bloom_bits
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, recover_sender
from flashblocks.execution.state.ordered_trie import ordered_root
from flashblocks.execution.state.world import WorldState
from flashblocks.l1.contracts import DEPOSITS_GAS_MAX, deposit_gas_limit, deposit_log, genesis_state
from flashblocks.l1.headers import (
    BALANCE_WEI,
    BLOCK_TIME_S,
    CHAIN_ID,
    DEPOSIT_CONTRACT,
    GAS_FIXED,
    GAS_LIMIT,
    GAS_PER_BYTE,
    SEED,
    base_fee,
    build_header,
)

PENDING_MAX: Final = 1_024
TRANSACTION_BYTES_MAX: Final = 128 * 1024
FINALIZED_AFTER_BLOCKS: Final = 2


class L1TransactionRejected(ValueError):
    """The simulated L1 rejected a transaction. The message matches geth's where geth has one."""


class L1Block(msgspec.Struct, frozen=True):
    """An L1 block with its receipts, in the form that `flashblocks.execution.rpc.serialization` renders."""

    header: Header
    transactions: tuple[Transaction, ...] = ()
    receipts: tuple[Receipt, ...] = ()
    state: WorldState | None = None

    @property
    def hash(self) -> bytes:
        """The block hash."""
        return self.header.hash

    @property
    def transaction_count(self) -> int:
        """The number of transactions in the block."""
        return len(self.transactions)

    @property
    def listing(self) -> BlockSummary:
        """The block summary that RPC responses need when full transactions are not requested."""
        return BlockSummary.from_transactions(self.header, self.transactions)

    @property
    def number(self) -> int:
        """The block number."""
        return self.header.number


class L1Chain:
    """The simulated L1 chain. `stored` maps block numbers to the raw transactions of earlier runs."""

    def __init__(
        self,
        genesis_time: int,
        block_time_s: int = BLOCK_TIME_S,
        seed: str = SEED,
        stored: Mapping[int, Sequence[bytes]] | None = None,
    ) -> None:
        self.state = genesis_state()
        self._seed = seed.encode()
        self._block_time_s = block_time_s
        self._stored = dict(stored or {})
        self.blocks = [self._build_block(bytes(32), 0, genesis_time, ())]
        self.pending: list[Transaction] = []
        self.nonces: dict[bytes, int] = {}
        self._numbers = {self.blocks[0].hash: 0}
        self._tx_locations: dict[bytes, tuple[int, int]] = {}

    @property
    def head(self) -> L1Block:
        """The newest block."""
        return self.blocks[-1]

    def advance(self, now: float) -> list[L1Block]:
        """Produce every block that is due at `now` (Unix seconds). Return those that contain new transactions."""
        new_blocks = []
        while (timestamp := self.head.header.timestamp + self._block_time_s) <= now:
            number = self.head.number + 1
            restored = tuple(read_transaction(raw) for raw in self._stored.pop(number, ()))
            fresh = () if restored else self._select_pending()
            del self.pending[: len(fresh)]
            block = self._build_block(self.head.hash, number, timestamp, restored or fresh)
            self.blocks.append(block)
            self._numbers[block.hash] = number
            for index, transaction in enumerate(block.transactions):
                self._tx_locations[transaction.hash] = number, index
                self.nonces[transaction.sender] = transaction.nonce + 1
            if fresh:
                new_blocks.append(block)
        return new_blocks

    def _select_pending(self) -> tuple[Transaction, ...]:
        """Select pending transactions up to the block gas limit, so that a block fits into one RPC response."""
        gas = accumulate(one.gas_limit for one in self.pending)
        return tuple(one for one, used in zip(self.pending, gas, strict=True) if used <= GAS_LIMIT)

    def submit(self, raw: bytes) -> bytes:
        """Queue a signed transaction for the next block and return its hash. Raises L1TransactionRejected."""
        if len(raw) > TRANSACTION_BYTES_MAX:
            raise L1TransactionRejected("oversized data")
        if len(self.pending) >= PENDING_MAX:
            raise L1TransactionRejected("txpool is full")
        transaction = read_transaction(raw)
        least = max(transaction.intrinsic_gas, transaction.floor_gas)
        if transaction.gas_limit < least:
            raise L1TransactionRejected(f"intrinsic gas too low: have {transaction.gas_limit}, want {least}")
        if transaction.gas_limit > GAS_LIMIT:
            raise L1TransactionRejected("exceeds block gas limit")
        if transaction.value > BALANCE_WEI:
            raise L1TransactionRejected("insufficient funds for gas * price + value")
        if transaction.chain_id not in (None, CHAIN_ID):
            raise L1TransactionRejected(f"invalid chain id for signer: have {transaction.chain_id} want {CHAIN_ID}")
        if any(transaction.hash == known.hash for known in self.pending):
            raise L1TransactionRejected("already known")
        expected = self.nonce(transaction.sender, pending=True)
        if transaction.nonce != expected:
            low = "too low" if transaction.nonce < expected else "too high"
            raise L1TransactionRejected(f"nonce {low}: next nonce {expected}, tx nonce {transaction.nonce}")
        self.pending.append(transaction)
        return transaction.hash

    def nonce(self, address: bytes, *, pending: bool) -> int:
        """Return an account's transaction count, optionally including pending transactions."""
        waiting = sum(one.sender == address for one in self.pending) if pending else 0
        return self.nonces.get(address, 0) + waiting

    def by_hash(self, block_hash: bytes) -> L1Block | None:
        """Return the block with this hash, or None."""
        number = self._numbers.get(block_hash)
        return None if number is None else self.blocks[number]

    def locate_transaction(self, transaction_hash: bytes) -> tuple[L1Block, int] | None:
        """Return the block that contains a transaction and the transaction's index in it, or None."""
        found = self._tx_locations.get(transaction_hash)
        return None if found is None else (self.blocks[found[0]], found[1])

    def by_tag(self, tag: str) -> L1Block | None:
        """Return the block for the tag latest, pending, safe, finalized or earliest; None for any other tag."""
        behind = {
            "latest": 0,
            "pending": 0,
            "safe": 1,
            "finalized": FINALIZED_AFTER_BLOCKS,
            "earliest": self.head.number,
        }
        return None if tag not in behind else self.blocks[max(0, self.head.number - behind[tag])]

    def _build_block(
        self, parent: bytes, number: int, timestamp: int, transactions: tuple[Transaction, ...]
    ) -> L1Block:
        receipts: list[Receipt] = []
        deposits_gas_left = DEPOSITS_GAS_MAX
        for transaction in transactions:
            log = deposit_log(transaction, deposits_gas_left) if transaction.to == DEPOSIT_CONTRACT else None
            deposits_gas_left -= 0 if log is None else deposit_gas_limit(log)
            gas_before = receipts[-1].cumulative_gas_used if receipts else 0
            receipts.append(_receipt(transaction, log, gas_before, base_fee(parent)))
        bloom = bloom_bits(tuple(log for receipt in receipts for log in receipt.logs))
        block_header = build_header(
            parent,
            number,
            timestamp,
            self._seed,
            transactions_root=ordered_root([each.raw for each in transactions]) if transactions else EMPTY_ROOT,
            receipts_root=ordered_root([each.consensus_rlp() for each in receipts]) if receipts else EMPTY_ROOT,
            logs_bloom=bloom.to_bytes(256, "big"),
            gas_used=receipts[-1].cumulative_gas_used if receipts else 0,
        )
        return L1Block(block_header, transactions, tuple(receipts), self.state)


def read_transaction(raw: bytes) -> Transaction:
    """Decode a signed transaction and recover its sender. Raises L1TransactionRejected."""
    try:
        transaction = decode_transaction(raw)
        recover_sender(transaction)
    except ExecutionError as error:
        raise L1TransactionRejected(str(error)) from error
    return transaction


def _receipt(transaction: Transaction, log: Log | None, gas_before: int, base_fee_wei: int) -> Receipt:
    logs = () if log is None else (log,)
    gas_used = min(transaction.gas_limit, GAS_FIXED + GAS_PER_BYTE * len(transaction.data))
    return Receipt(
        type=transaction.type,
        status=int(transaction.to != DEPOSIT_CONTRACT or log is not None),
        cumulative_gas_used=gas_before + gas_used,
        gas_used=gas_used,
        logs=logs,
        bloom=bloom_bits(logs).to_bytes(256, "big"),
        tx_hash=transaction.hash,
        effective_gas_price=transaction.effective_gas_price(base_fee_wei),
    )
