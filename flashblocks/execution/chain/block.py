"""An executed block whose transactions and receipts are decoded lazily.

Most blocks are never decoded: a follower's builder only stores them, and most queries for an old block need only its
header. A decoded transaction with its receipt takes over a kilobyte, so older blocks evict their bodies.
"""

import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from flashblocks.execution.chain.store import StoreCorrupt, StoredBlock
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import Block, Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import (
    LogTotals,
    Receipt,
    log_addresses,
    pack_receipt,
    packed_log_count,
    unpack_receipt,
)
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction, set_trusted_sender
from flashblocks.execution.state.world import StateDiff, WorldState
from flashblocks.wire.base_time import read_millis_part

HASH_BYTES = 32
ADDRESS_BYTES = 20


class EncodedBody(NamedTuple):
    """The encoded transactions and receipts of a block, for storage or transfer."""

    transactions: tuple[bytes, ...]
    receipts: tuple[bytes, ...]  # encoded with `pack_receipt`


class BlockSummary(NamedTuple):
    """The data, besides the header, needed to serve a block with transaction hashes only."""

    joined_hashes: bytes
    size_bytes: int
    subsecond_ms: int | None  # offset within the timestamp's second; None unless blocks are shorter than 1 s

    @staticmethod
    def from_transactions(header: Header, transactions: Sequence[Transaction]) -> BlockSummary:
        """Summarize a block whose transactions are already decoded."""
        return _summarize(Block(header, tuple([tx.raw for tx in transactions])), [tx.hash for tx in transactions])


class _DecodedBody(NamedTuple):
    transactions: tuple[Transaction, ...]
    receipts: tuple[Receipt, ...]


class ChainBlock:
    """An executed block. `state` is None once the block's state has been pruned.

    Accessors that reload the body from the store may raise StoreCorrupt. One thread may read while another calls
    `evict_body`.
    """

    __slots__ = (
        "_decoded",
        "_decodes_slices",
        "_emitters",
        "_listing",
        "_log_counts",
        "_log_totals",
        "_read",
        "_senders",
        "diff",
        "header",
        "state",
        "transaction_count",
    )

    def __init__(
        self,
        header: Header,
        transactions: tuple[Transaction, ...],
        receipts: tuple[Receipt, ...],
        state: WorldState | None,
    ) -> None:
        self.header = header
        self.state = state
        self.diff: StateDiff | None = None
        """The changes since the parent block, if they are known without comparing the states."""
        self.transaction_count = len(transactions)
        self._decoded: _DecodedBody | None = _DecodedBody(transactions, receipts)
        self._read: Callable[[bytes], EncodedBody]  # loads the body by block hash when it is not decoded
        self._decodes_slices = False  # a block that stays in memory instead decodes all, and only once
        self._senders = b""  # concatenated addresses, if known: sender recovery costs more than decoding
        self._listing: BlockSummary | None = None
        self._log_counts: list[int] | None = None
        self._log_totals: LogTotals | None = None
        self._emitters: Collection[bytes] | None = None

    @staticmethod
    def from_encoded(
        header: Header,
        body: EncodedBody,
        state: WorldState | None,
        senders: Sequence[bytes] = (),
        emitters: Collection[bytes] | None = None,
    ) -> ChainBlock:
        """Create a block from its encoded body without decoding it.

        Args:
            senders: The transactions' senders, if known. Avoids signature recovery later.
            emitters: The addresses that emitted logs, if known.
        """
        block = ChainBlock(header, (), (), state)
        block.transaction_count = len(body.transactions)
        block._decoded = None
        block._read = lambda _: body
        block._senders = b"".join(senders)
        block._emitters = emitters
        return block

    @staticmethod
    def from_stored(stored: StoredBlock, state: WorldState | None = None) -> ChainBlock:
        """Decode a record of the block log. Raises StoreCorrupt if it is malformed or does not match its hash."""
        try:
            block = Block.from_rlp(stored.block)
        except (ExecutionError, ValueError) as error:
            raise StoreCorrupt(f"stored block {stored.number} does not decode: {error}") from error
        if block.hash != stored.hash:
            raise StoreCorrupt(f"stored block {stored.number} does not match its stored hash")
        loaded = ChainBlock.from_encoded(block.header, EncodedBody(block.transactions, stored.receipts), state)
        loaded._decodes_slices = True
        return loaded

    def to_stored(self, diff: StateDiff) -> StoredBlock:
        """Return the block as a record of the block log."""
        raws, receipts = self.body()
        encoded = Block(self.header, raws).rlp()
        return StoredBlock(self.number, self.hash, self.header.parent_hash, encoded, receipts, diff)

    @property
    def hash(self) -> bytes:
        """The block hash."""
        return self.header.hash

    @property
    def number(self) -> int:
        """The block number."""
        return self.header.number

    @property
    def transactions(self) -> tuple[Transaction, ...]:
        """The block's transactions, decoded on first access."""
        return (self._decoded or self._decode()).transactions

    @property
    def receipts(self) -> tuple[Receipt, ...]:
        """The block's receipts, one per transaction, decoded on first access."""
        return (self._decoded or self._decode()).receipts

    @property
    def log_counts(self) -> list[int]:
        """The number of logs of each transaction."""
        counts = self._log_counts
        if counts is None and self._decoded is None and self._decodes_slices:
            counts = self._log_counts = list(map(packed_log_count, self.body().receipts))
        elif counts is None:
            counts = self._log_counts = [len(receipt.logs) for receipt in self.receipts]
        return counts

    def body_slice(self, first: int, end: int | None) -> tuple[tuple[Transaction, ...], tuple[Receipt, ...]]:
        """Return the transactions and receipts from `first` to `end` (exclusive).

        A block that is loaded for one receipt thus does not decode its thousands of others.
        """
        if self._decoded is None and self._decodes_slices and end is not None:
            return self._decode_slice(first, end)
        transactions, receipts = self._decoded or self._decode()
        return transactions[first:end], receipts[first:end]

    @property
    def log_totals(self) -> LogTotals:
        """The number and approximate size of the logs. The body is not decoded for this."""
        if self._log_totals is None:
            decoded = self._decoded
            self._log_totals = (
                LogTotals.of_receipts(decoded.receipts) if decoded else LogTotals.of_packed(self.body().receipts)
            )
        return self._log_totals

    @property
    def listing(self) -> BlockSummary:
        """The block's summary, which stays in memory after the body is evicted."""
        if self._listing is None:
            if (decoded := self._decoded) is not None:
                self._listing = BlockSummary.from_transactions(self.header, decoded.transactions)
            else:
                block = self.block()
                self._listing = _summarize(block, map(keccak256, block.transactions))
        return self._listing

    def transaction_hashes(self) -> list[bytes]:
        """Return the hashes of the block's transactions, in order."""
        return _split_fixed(self.listing.joined_hashes, HASH_BYTES)

    def position_of(self, tx_hash: bytes) -> int | None:
        """Return the index of a transaction in the block, or None."""
        joined = self.listing.joined_hashes
        at = joined.find(tx_hash)
        while at > 0 and at % HASH_BYTES:
            at = joined.find(tx_hash, at + 1)
        return None if at < 0 else at // HASH_BYTES

    def log_addresses(self) -> Collection[bytes]:
        """Return the addresses of the contracts that emitted logs in this block."""
        if self._emitters is None:
            decoded = self._decoded
            if decoded is None:
                self._emitters = tuple(log_addresses(self.body().receipts))
            else:
                self._emitters = tuple({log.address for receipt in decoded.receipts for log in receipt.logs})
        return self._emitters

    def block(self) -> Block:
        """Return the header with the encoded transactions."""
        decoded = self._decoded
        raws = tuple([tx.raw for tx in decoded.transactions]) if decoded else self.body().transactions
        return Block(self.header, raws)

    def body(self) -> EncodedBody:
        """Return the encoded transactions and receipts."""
        decoded = self._decoded
        if decoded is None:
            return self._read(self.hash)
        return EncodedBody(tuple([tx.raw for tx in decoded.transactions]), tuple(map(pack_receipt, decoded.receipts)))

    def evict_body(self, read: Callable[[bytes], EncodedBody]) -> None:
        """Release the transactions and receipts from memory. `read` reloads them by block hash."""
        decoded = self._decoded
        if decoded is not None:
            self.log_addresses()
            if not self._senders and not any([tx.sender_unknown for tx in decoded.transactions]):
                self._senders = b"".join([tx.sender for tx in decoded.transactions])
        self._decodes_slices = False
        self._read = read
        self._decoded = self._log_counts = None

    def _decode(self) -> _DecodedBody:
        decoded = self._decoded = self._decode_slice(0, sys.maxsize)
        return decoded

    def _decode_slice(self, first: int, end: int) -> _DecodedBody:
        body = self._read(self.hash)
        try:
            transactions = tuple(map(decode_transaction, body.transactions[first:end]))
            pairs = zip(body.receipts[first:end], transactions, strict=True)
            receipts = tuple([unpack_receipt(packed, tx.hash) for packed, tx in pairs])
        except (ExecutionError, ValueError) as error:
            raise StoreCorrupt(f"stored block {self.number} does not decode: {error}") from error
        senders = _split_fixed(self._senders[first * ADDRESS_BYTES : end * ADDRESS_BYTES], ADDRESS_BYTES)
        for tx, sender in zip(transactions, senders, strict=False):
            set_trusted_sender(tx, sender)
        return _DecodedBody(transactions, receipts)


def _summarize(block: Block, hashes: Iterable[bytes]) -> BlockSummary:
    return BlockSummary(b"".join(hashes), len(block.rlp()), read_millis_part(block.transactions))


def _split_fixed(joined: bytes, size: int) -> list[bytes]:
    return [joined[at : at + size] for at in range(0, len(joined), size)]
