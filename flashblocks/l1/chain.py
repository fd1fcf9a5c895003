"""The simulated L1 chain: one block per block time, containing the transactions submitted before it was due.

Empty blocks depend only on the genesis time, so the chain is stored as the transactions of its non-empty blocks. Only
the deposit portal is simulated: every other transaction succeeds, balances are ignored, and the state never changes.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final, Protocol

import msgspec

from flashblocks.execution.chain.block import BlockSummary
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import EMPTY_ROOT, Header
from flashblocks.execution.primitives.receipt import Log, LogTotals, Receipt, bloom_bits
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
from flashblocks.wire.bounded_dict import BoundedDict

PENDING_MAX: Final = 1_024
TRANSACTION_BYTES_MAX: Final = 128 * 1024
FINALIZED_AFTER_BLOCKS: Final = 2
CACHED_BLOCKS_MAX: Final = 64

# The prefixes of the index's keys.
HEAD: Final = b"H"  # → number
HASHES: Final = b"c"  # block number → hash
NUMBERS: Final = b"b"  # block hash → number
BODIES: Final = b"r"  # block number → raw transactions, if it has any
LOCATIONS: Final = b"t"  # transaction hash → block number
NONCES: Final = b"a"  # sender → nonce


class L1Index(Protocol):
    """Where the chain records its blocks. A `dict` will do."""

    def get(self, key: bytes, /) -> bytes | None:
        """Return the value of a key, or None."""

    def __setitem__(self, key: bytes, value: bytes, /) -> None: ...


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

    def body_slice(self, first: int, end: int | None) -> tuple[tuple[Transaction, ...], tuple[Receipt, ...]]:
        """Return the transactions and receipts from `first` to `end` (exclusive)."""
        return self.transactions[first:end], self.receipts[first:end]

    @property
    def log_counts(self) -> list[int]:
        """The number of logs of each transaction."""
        return [len(receipt.logs) for receipt in self.receipts]

    @property
    def log_totals(self) -> LogTotals:
        """The number and size of the logs."""
        return LogTotals.of_receipts(self.receipts)

    @property
    def listing(self) -> BlockSummary:
        """The block summary that RPC responses need when full transactions are not requested."""
        return BlockSummary.from_transactions(self.header, self.transactions)

    @property
    def number(self) -> int:
        """The block number."""
        return self.header.number


class L1Chain:
    """The simulated L1 chain. Old blocks are built again on demand.

    Args:
        stored: The raw transactions of earlier runs, by block number.
        index: The index of an earlier run, from whose head the chain continues.
    """

    def __init__(
        self,
        genesis_time: int,
        block_time_s: int = BLOCK_TIME_S,
        seed: str = SEED,
        stored: Mapping[int, Sequence[bytes]] | None = None,
        index: L1Index | None = None,
    ) -> None:
        self.state = genesis_state()
        self._seed = seed.encode()
        self._block_time_s = block_time_s
        self._genesis_time = genesis_time
        self._index: L1Index = {} if index is None else index
        self._cache = BoundedDict[int, L1Block](CACHED_BLOCKS_MAX)
        self.pending: list[Transaction] = []
        self._set_head(self.block(self._read_number(HEAD) or 0))
        self.stored = {number: raws for number, raws in (stored or {}).items() if number > self.head.number}
        """The stored transactions of the blocks after the head."""

    def block(self, number: int) -> L1Block:
        """Return a block up to the head."""
        block = self._cache.get(number)
        if block is None:
            parent = self._index.get(HASHES + (number - 1).to_bytes(8)) if number else bytes(32)
            assert parent is not None, "the index has every block up to the head"
            body = self._index.get(BODIES + number.to_bytes(8))
            raws = () if body is None else msgspec.msgpack.decode(body)
            block = self._build_block(parent, number, tuple(map(read_transaction, raws)))
            self._cache[number] = block
        return block

    def _set_head(self, block: L1Block) -> None:
        self.head = block
        self._cache[block.number] = block
        index = self._index
        index[HEAD] = index[NUMBERS + block.hash] = number = block.number.to_bytes(8)
        index[HASHES + number] = block.hash
        if block.transactions:
            index[BODIES + number] = msgspec.msgpack.encode([each.raw for each in block.transactions])
        for transaction in block.transactions:
            index[LOCATIONS + transaction.hash] = number
            index[NONCES + transaction.sender] = (transaction.nonce + 1).to_bytes(8)

    def _read_number(self, key: bytes) -> int | None:
        found = self._index.get(key)
        return None if found is None else int.from_bytes(found)

    def advance(self, now: float) -> list[L1Block]:
        """Produce every block that is due at `now` (Unix seconds). Return those that contain new transactions."""
        new_blocks = []
        while self.head.header.timestamp + self._block_time_s <= now:
            number = self.head.number + 1
            restored = tuple(read_transaction(raw) for raw in self.stored.pop(number, ()))
            fresh = () if restored else self._select_pending()
            del self.pending[: len(fresh)]
            self._set_head(self._build_block(self.head.hash, number, restored or fresh))
            if fresh:
                new_blocks.append(self.head)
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
        return (self._read_number(NONCES + address) or 0) + waiting

    def by_hash(self, block_hash: bytes) -> L1Block | None:
        """Return the block with this hash, or None."""
        number = self._read_number(NUMBERS + block_hash)
        return None if number is None else self.block(number)

    def locate_transaction(self, transaction_hash: bytes) -> tuple[L1Block, int] | None:
        """Return the block that contains a transaction and the transaction's index in it, or None."""
        number = self._read_number(LOCATIONS + transaction_hash)
        if number is None:
            return None
        block = self.block(number)
        return block, [each.hash for each in block.transactions].index(transaction_hash)

    def by_tag(self, tag: str) -> L1Block | None:
        """Return the block for the tag latest, pending, safe, finalized or earliest; None for any other tag."""
        behind = {
            "latest": 0,
            "pending": 0,
            "safe": 1,
            "finalized": FINALIZED_AFTER_BLOCKS,
            "earliest": self.head.number,
        }
        return None if tag not in behind else self.block(max(0, self.head.number - behind[tag]))

    def _build_block(self, parent: bytes, number: int, transactions: tuple[Transaction, ...]) -> L1Block:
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
            self._genesis_time + number * self._block_time_s,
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
