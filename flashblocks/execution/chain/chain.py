"""The block tree of one execution client: known blocks, the canonical chain, and each block's state.

Blocks arrive already executed (`insert`) or still to be executed (`import_block`). Only forkchoice decides which are
canonical. Recent blocks and their states are in memory. Older blocks are reloaded from storage, which can also rebuild
the states that a reorg needs.
"""

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Protocol

import msgspec

from flashblocks.execution.block.import_block import execute_block
from flashblocks.execution.chain.block import ChainBlock, EncodedBody
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import ExecutionError, InvalidBlock, InvalidTransaction
from flashblocks.execution.primitives.header import ZERO_HASH, Block, Header
from flashblocks.execution.primitives.receipt import Receipt
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.bounded_dict import BoundedDict

BLOCKS_IN_MEMORY_MAX = 300  # per branch, counted from the head; exceeds the 256 that BLOCKHASH can reach
STATES_IN_MEMORY_MAX = 128  # per branch, counted from the head: how deep an eth_call can reach
INVALID_BLOCKS_CACHED_MAX = 64
TRANSACTIONS_IN_MEMORY_MAX = 50_000  # hashes and senders: about 3 MB with storage
STATE_BYTES_MAX = 8 << 20
"""With storage, older states are released once those above them take this much memory. They are rebuilt on demand."""
STATES_IN_MEMORY_MIN = 4
BLOCK_NUMBERS_CACHED_MAX = 8
DECODED_TRANSACTIONS_MAX = 1_024
"""Blocks stay decoded, from the head down, up to this many transactions. Older ones are reloaded on demand."""
DECODED_BYTES_MAX = 32 << 20
RELOADED_BYTES_MAX = 20 << 20
"""Evicted bodies that reads have loaded again stay up to this encoded size. Decoded, they take about twice as much."""
RELOADED_BLOCKS_MIN = 2
EVICTIONS_PER_LIMIT = 32
"""An eviction visits every block in memory, so it waits until new blocks amount to this fraction of a limit."""
GAS_PER_DECODED_BYTE = 8  # no transaction, call data or log takes much more memory for its gas


class ChainStorage(Protocol):
    """Persistent storage that receives inserted blocks and returns those pruned from memory."""

    @property
    def earliest_number(self) -> int:
        """The number of the oldest block that was not pruned. The genesis block is always available."""

    def store_block(self, block: ChainBlock, parent_state: WorldState) -> int:
        """Persist the block, and return roughly how many bytes of memory its state adds to its parent's.

        On StoreError the block must not become part of the chain.
        """

    def store_forkchoice(self, head: bytes, safe: bytes, finalized: bytes) -> None:
        """Persist the forkchoice state. Raises StoreError."""

    def load_block(self, block_hash: bytes) -> ChainBlock | None:
        """Return the stored block without its state, or None if it is unknown."""

    def load_body(self, block_hash: bytes) -> EncodedBody:
        """Return the encoded body of a stored block. Raises StoreError."""

    def rebuild_state(self, chain: Chain, block: ChainBlock) -> WorldState | None:
        """Rebuild the state after a stored block, or return None if that is not possible."""

    def oldest_state_number(self, chain: Chain) -> int:
        """Return the number of the oldest canonical block whose state can be rebuilt."""

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the canonical hash of a block number that the chain no longer has in memory."""

    def find_transaction(self, tx_hash: bytes) -> Iterable[int]:
        """Return the numbers of the blocks that may contain the transaction."""

    def heights_with_logs(self, chain: Chain, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""


class ImportResult(msgspec.Struct, frozen=True):
    """The result of importing a block: the Engine API's status and latestValidHash."""

    status: str  # VALID | INVALID | SYNCING
    latest_valid_hash: bytes | None = None
    error: str | None = None


class HeadChange(msgspec.Struct, frozen=True):
    """The blocks that left and joined the canonical chain when the head moved."""

    removed: tuple[ChainBlock, ...]  # newest first
    added: tuple[ChainBlock, ...]  # oldest first


class UnknownBlock(ExecutionError):
    """The block hash is unknown, or the block's state has been pruned."""


class Chain:
    """The block tree of one client. It starts with a trusted first block as its head: genesis, or the stored head."""

    def __init__(
        self, spec: ChainSpec, first: ChainBlock, storage: ChainStorage | None = None, genesis_number: int | None = None
    ) -> None:
        self.spec = spec
        self.storage = storage
        self.genesis_number = first.number if genesis_number is None else genesis_number
        """The number of the genesis block: 0, except on a forked chain."""
        self.head = first
        self.decoded_transactions_max = DECODED_TRANSACTIONS_MAX
        self.safe_hash = ZERO_HASH
        self.finalized_hash = ZERO_HASH
        self._blocks: dict[bytes, ChainBlock] = {first.hash: first}
        self._by_number: dict[int, list[bytes]] = {first.number: [first.hash]}
        self.release_listeners: list[Callable[[], None]] = []
        """Called after `release_states`, because whatever was built on those states may lose its trie nodes too."""
        self.recent_hashes = {first.number: first.hash}
        """Canonical hashes by number, up to the head. Storage removes the older ones once it has written them."""
        self.restored_states = 0
        self._state_bytes: dict[bytes, int] = {}  # by block hash
        self._discarded: dict[bytes, None] = {}  # hashes of the blocks in memory that were canonical, oldest first
        # Block hashes and sizes, newest last. The list is replaced, never changed, because any thread may reload.
        self._reloaded: list[tuple[bytes, int]] = []
        self._growth = 0.0  # since the last eviction, as a fraction of the memory limits
        # Without storage: transaction hash → number of its canonical block, oldest first.
        self._transactions = BoundedDict[bytes, int](TRANSACTIONS_IN_MEMORY_MAX)
        self._invalid = BoundedDict[bytes, ImportResult](INVALID_BLOCKS_CACHED_MAX)
        # Caches the numbers of old blocks that are queried repeatedly, such as the finalized one.
        self._numbers = BoundedDict[bytes, int](BLOCK_NUMBERS_CACHED_MAX)

    # Lookups

    def __contains__(self, block_hash: bytes) -> bool:
        return self.block(block_hash) is not None

    def block(self, block_hash: bytes) -> ChainBlock | None:
        """Return the block with this hash on any branch, or None."""
        known = self._blocks.get(block_hash)
        if known is None and self.storage is not None:
            return self.storage.load_block(block_hash)
        return known

    def number_of(self, block_hash: bytes) -> int | None:
        """Return the number of a block on any branch, or None. Recent lookups are cached to avoid disk reads."""
        known = self._blocks.get(block_hash)
        if known is not None:
            return known.number
        if block_hash not in self._numbers:
            block = self.block(block_hash)
            if block is None:
                return None
            self._numbers[block_hash] = block.number
        return self._numbers[block_hash]

    def state(self, block_hash: bytes) -> WorldState | None:
        """Return the state after the block, or None if the block is unknown or too far behind the head."""
        known = self._blocks.get(block_hash)
        if known is not None and known.state is not None:
            return known.state
        block = self.block(block_hash)
        if block is None or self.storage is None or not self.is_within_reach(block):
            return None
        state = self.storage.rebuild_state(self, block)
        if state is not None:
            self.restore_state(block, state)
        return state

    def is_within_reach(self, block: ChainBlock) -> bool:
        """Return whether the block is recent enough for its state to be rebuilt on any request."""
        return block.number >= self.head.number - STATES_IN_MEMORY_MAX

    @property
    def earliest_number(self) -> int:
        """The number of the oldest block that was not pruned. The genesis block is always available."""
        return self.genesis_number if self.storage is None else self.storage.earliest_number

    def oldest_state_number(self) -> int:
        """Return the number of the oldest block that the head can be rewound to. Raises StoreError."""
        if self.storage is not None:
            return self.storage.oldest_state_number(self)
        oldest = self.head
        while (parent := self._blocks.get(oldest.header.parent_hash)) is not None and parent.state is not None:
            oldest = parent
        return oldest.number

    def canonical_hash(self, number: int) -> bytes | None:
        """Return the hash of the canonical block with this number, or None."""
        found = self.recent_hashes.get(number)
        if found is None and self.storage is not None and self.genesis_number <= number < self.head.number:
            return self.storage.canonical_hash(number)
        return found

    def by_number(self, number: int) -> ChainBlock | None:
        """Return the canonical block with this number, or None."""
        block_hash = self.canonical_hash(number)
        return None if block_hash is None else self.block(block_hash)

    def is_canonical(self, block: ChainBlock) -> bool:
        """Return whether the block is on the canonical chain."""
        return self.canonical_hash(block.number) == block.hash

    def find_transaction(self, tx_hash: bytes) -> tuple[ChainBlock, int] | None:
        """Return the canonical block that contains the transaction and its index in that block, or None."""
        if self.storage is not None:
            numbers = self.storage.find_transaction(tx_hash)
        else:
            numbers = [self._transactions[tx_hash]] if tx_hash in self._transactions else []
        for number in numbers:
            block = self.by_number(number)
            if block is not None and (position := block.position_of(tx_hash)) is not None:
                return block, position
        return None

    def heights_with_logs(self, emitters: Collection[bytes], first: int, last: int) -> Iterator[int]:
        """Yield the block numbers in `first..last` that may have logs of `emitters` (any address if empty)."""
        everywhere = iter(range(first, last + 1))
        return everywhere if self.storage is None else self.storage.heights_with_logs(self, emitters, first, last)

    def ancestor_hashes(self, block_hash: bytes) -> Callable[[int], bytes | None]:
        """Return the BLOCKHASH lookup (number → hash) for a child of this block, along the block's own branch.

        The lookup walks back only until it meets the canonical chain, whose hashes are indexed by number.
        """
        known: dict[int, bytes] = {}
        walked = self.block(block_hash)

        def lookup(number: int) -> bytes | None:
            nonlocal walked
            while walked is not None and number not in known and walked.number >= number:
                if self.is_canonical(walked):
                    return self.canonical_hash(number)
                known[walked.number] = walked.hash
                walked = self.block(walked.header.parent_hash)
            return known.get(number)

        return lookup

    # Blocks

    def import_block(self, block: Block, decoded: tuple[Transaction, ...] | None = None) -> ImportResult:
        """Validate and execute a block on its parent, on any branch, without moving the head.

        Args:
            decoded: The block's transactions, if they are already decoded with their senders recovered.

        Raises:
            StoreError: If the block cannot be persisted.
        """
        header = block.header
        known = self.known_status(header)
        if known is not None:
            return known
        parent = self._blocks[header.parent_hash]
        assert parent.state is not None
        try:
            if decoded is None:
                decoded = tuple(decode_transaction(raw) for raw in block.transactions)
            lookup = self.ancestor_hashes(parent.hash)
            state, receipts = execute_block(
                self.spec, parent.header, parent.state, block, block_hashes=lookup, decoded=decoded
            )
        except (InvalidBlock, InvalidTransaction) as error:
            return self.reject(header, str(error))
        self.insert(header, decoded, receipts, state)
        return ImportResult("VALID", header.hash)

    def known_status(self, header: Header) -> ImportResult | None:
        """Return the block's import result if it is known without executing the block.

        Returns:
            VALID, INVALID, SYNCING (the parent has no state here), or None if the block must be executed.
        """
        if header.hash in self:
            return ImportResult("VALID", header.hash)
        bad = self._invalid.get(header.hash)
        if bad is not None:
            return bad
        bad_parent = self._invalid.get(header.parent_hash)
        if bad_parent is not None:
            return self._cache_invalid(header.hash, bad_parent.latest_valid_hash, "links to previously rejected block")
        return ImportResult("SYNCING") if self.state(header.parent_hash) is None else None

    def reject(self, header: Header, error: str) -> ImportResult:
        """Record the block as invalid, with its parent as the latest valid block."""
        return self._cache_invalid(header.hash, header.parent_hash, error)

    def insert(
        self, header: Header, transactions: Iterable[Transaction], receipts: Iterable[Receipt], state: WorldState
    ) -> ChainBlock:
        """Add a block that was executed locally. Raises StoreError, adding nothing, if it cannot be persisted."""
        return self.add(ChainBlock(header, tuple(transactions), tuple(receipts), state))

    def add(self, block: ChainBlock) -> ChainBlock:
        """Add an assembled `ChainBlock`, like `insert`. Raises UnknownBlock if the parent's state is missing."""
        header = block.header
        known = self._blocks.get(header.hash)
        if known is not None:
            return known
        parent_state = self.state(header.parent_hash)
        if parent_state is None:
            raise UnknownBlock(f"the state of parent block 0x{header.parent_hash.hex()} is not available")
        if self.storage is not None:
            self._state_bytes[block.hash] = self.storage.store_block(block, parent_state)
        self._add_to_memory(block)
        return block

    def block_in_memory(self, block_hash: bytes) -> ChainBlock | None:
        """Return the block if it is in memory, without reading storage."""
        return self._blocks.get(block_hash)

    def restore_state(self, block: ChainBlock, state: WorldState) -> None:
        """Attach a rebuilt state to an old block, so that new blocks can be built on it again."""
        known = self._blocks.get(block.hash)
        if known is None:
            self._add_to_memory(block)
        (known or block).state = state
        self.restored_states += 1

    def release_states(self, number: int, block_hash: bytes) -> None:
        """Release the states that do not descend from a canonical block."""
        kept = {block_hash}
        for block in sorted(self._blocks.values(), key=lambda block: block.number):
            if block.header.parent_hash in kept or (block.number >= number and self.is_canonical(block)):
                kept.add(block.hash)
            else:
                block.state = None
        for listener in self.release_listeners:
            listener()

    def _add_to_memory(self, block: ChainBlock) -> None:
        self._blocks[block.hash] = block
        self._by_number.setdefault(block.number, []).append(block.hash)

    def _cache_invalid(self, block_hash: bytes, latest_valid: bytes | None, error: str) -> ImportResult:
        result = self._invalid[block_hash] = ImportResult("INVALID", latest_valid, error)
        return result

    def cached_rejection(self, block_hash: bytes) -> ImportResult | None:
        """Return the INVALID result of a recently rejected block, or None."""
        return self._invalid.get(block_hash)

    # Forkchoice

    def set_head(self, head: bytes, safe: bytes = ZERO_HASH, finalized: bytes = ZERO_HASH) -> HeadChange:
        """Make `head` the canonical head.

        Raises:
            UnknownBlock: If the block is unknown or its state is not available.
            StoreError: If the forkchoice cannot be persisted.
        """
        if self.state(head) is None:
            raise UnknownBlock(f"unknown head block 0x{head.hex()}, or one too old to build on")
        block = self._blocks[head]
        change = self._head_change_to(block)
        if change.removed or change.added or (safe, finalized) != (self.safe_hash, self.finalized_hash):
            if self.storage is not None:
                self.storage.store_forkchoice(head, safe, finalized)
            self._apply_head_change(change, block)
            self.safe_hash = safe
            self.finalized_hash = finalized
        return change

    def restart_at(self, block: ChainBlock) -> None:
        """Drop everything in memory and continue from a block that storage has made its head, after a state sync."""
        self._blocks = {block.hash: block}
        self._by_number = {block.number: [block.hash]}
        self.recent_hashes = {block.number: block.hash}
        self.head = block
        self.safe_hash = self.finalized_hash = ZERO_HASH
        self._state_bytes = {}
        self._numbers.clear()
        self._discarded.clear()

    def _head_change_to(self, new: ChainBlock) -> HeadChange:
        added: list[ChainBlock] = []
        step: ChainBlock | None = new
        while step is not None and not self.is_canonical(step):
            added.append(step)
            step = self.block(step.header.parent_hash)
        if step is None:
            raise UnknownBlock(f"block 0x{new.hash.hex()} does not descend from a block of this chain")
        removed = []
        for number in range(self.head.number, step.number, -1):
            gone = self.by_number(number)
            if gone is not None:
                removed.append(gone)
        return HeadChange(tuple(removed), tuple(reversed(added)))

    def _apply_head_change(self, change: HeadChange, head: ChainBlock) -> None:
        # Other threads may be reading, so that no number up to the head may be missing at any moment.
        self.recent_hashes[head.number] = head.hash
        self.recent_hashes.update({block.number: block.hash for block in change.added})
        self.head = head
        for block in change.removed:
            if block.number > head.number:
                self.recent_hashes.pop(block.number, None)
        self._prune_discarded_blocks(change)
        if self.storage is None:
            self._index_transactions(change)
        else:
            self._growth += sum(map(self._fraction_of_limits, change.added or (head,)))  # its state may be rebuilt
            if self._growth * EVICTIONS_PER_LIMIT >= 1:
                self._growth = 0.0
                self._evict_stored()
        self._prune_old_blocks()

    def _fraction_of_limits(self, block: ChainBlock) -> float:
        return max(
            block.transaction_count / min(self.decoded_transactions_max, TRANSACTIONS_IN_MEMORY_MAX),
            block.header.gas_used / (GAS_PER_DECODED_BYTE * DECODED_BYTES_MAX),
            self._state_bytes.get(block.hash, 0) / (STATE_BYTES_MAX or 1),
        )

    def _reload_body(self, block_hash: bytes) -> EncodedBody:
        """Load an evicted body, and evict those reloaded earlier, so that a read of a range does not keep them all."""
        assert self.storage is not None
        body = self.storage.load_body(block_hash)
        reloaded = [(each, size_bytes) for each, size_bytes in self._reloaded if each != block_hash]
        reloaded.append((block_hash, sum(map(len, body.transactions)) + sum(map(len, body.receipts))))
        total_bytes = sum(size_bytes for _, size_bytes in reloaded)
        while len(reloaded) > BLOCKS_IN_MEMORY_MAX or (
            total_bytes > RELOADED_BYTES_MAX and len(reloaded) > RELOADED_BLOCKS_MIN
        ):
            oldest, size_bytes = reloaded.pop(0)
            total_bytes -= size_bytes
            if (block := self._blocks.get(oldest)) is not None:
                block.evict_body(self._reload_body)
        self._reloaded = reloaded
        return body

    def _index_transactions(self, change: HeadChange) -> None:
        for block in change.removed:
            for tx_hash in block.transaction_hashes():
                self._transactions.pop(tx_hash, None)
        for block in change.added:
            self._transactions.update(dict.fromkeys(block.transaction_hashes(), block.number))

    def _prune_old_blocks(self) -> None:
        """Prune blocks and states that are too far behind the head to be built on."""
        oldest_state = self.head.number - STATES_IN_MEMORY_MAX
        oldest_block = self.head.number - BLOCKS_IN_MEMORY_MAX
        for number in [n for n in self._by_number if n < oldest_state]:
            if number < oldest_block:
                self._remove_blocks(number)
                continue
            for block_hash in self._by_number[number]:
                self._blocks[block_hash].state = None

    def _prune_discarded_blocks(self, change: HeadChange) -> None:
        """Keep only the last blocks that left the canonical chain. Under repeated rewinds, none becomes old."""
        for block in change.added:
            self._discarded.pop(block.hash, None)
        self._discarded.update((block.hash, None) for block in change.removed if block.hash in self._blocks)
        for block_hash in list(self._discarded)[:-STATES_IN_MEMORY_MAX]:
            self._remove_block(self._blocks[block_hash])

    def _remove_blocks(self, number: int) -> None:
        for block_hash in list(self._by_number[number]):
            self._remove_block(self._blocks[block_hash])

    def _remove_block(self, block: ChainBlock) -> None:
        del self._blocks[block.hash]
        self._state_bytes.pop(block.hash, None)
        self._discarded.pop(block.hash, None)
        self._by_number[block.number].remove(block.hash)
        if not self._by_number[block.number]:
            del self._by_number[block.number]

    def _evict_stored(self) -> None:
        """Release the bodies, states and blocks that exceed their memory limits, from the head down."""
        head = self.head
        transactions = gas = state_bytes = 0
        for number in sorted(self._by_number, key=lambda number: abs(head.number - number)):
            is_near = abs(head.number - number) < STATES_IN_MEMORY_MIN
            for block_hash in self._by_number[number]:
                block = self._blocks[block_hash]
                transactions += block.transaction_count
                gas += block.header.gas_used
                state_bytes += self._state_bytes.get(block_hash, 0)
                is_over = transactions > self.decoded_transactions_max or gas > GAS_PER_DECODED_BYTE * DECODED_BYTES_MAX
                if is_over and block is not head:
                    block.evict_body(self._reload_body)
                if state_bytes > STATE_BYTES_MAX and (not is_near or block_hash in self._discarded):
                    block.state = None
            if transactions > TRANSACTIONS_IN_MEMORY_MAX and not is_near:
                self._remove_blocks(number)
