"""A block under construction, which can be assembled after any transaction and then extended further."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from copy import copy

import msgspec

from flashblocks.execution.block.base_time import (
    ExpectedBlockTime,
    check_millis_stored,
    install_implementation,
    is_base_time_deposit,
)
from flashblocks.execution.block.fees import (
    MESSAGE_PASSER,
    L1Parameters,
    calldata_gas,
    da_footprint,
    encode_extra_data,
    l1_gas_used,
    next_base_fee,
    read_l1_parameters,
)
from flashblocks.execution.block.state_edits import StateEdit, apply_state_edit, read_state_edit
from flashblocks.execution.block.system_calls import run_system_calls
from flashblocks.execution.block.transact import TransactionOutcome, apply_transaction, precompile_addresses
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidAttributes, InvalidTransaction, StateNotFetched
from flashblocks.execution.primitives.header import EMPTY_REQUESTS_HASH, EMPTY_ROOT, ZERO_BLOOM, Block, Header
from flashblocks.execution.primitives.post_exec import POST_EXEC_TYPE, block_refunds, decode_post_exec
from flashblocks.execution.primitives.receipt import DEPOSIT_RECEIPT_VERSION, Receipt, bloom_bits
from flashblocks.execution.primitives.transaction import Transaction, decode_transaction
from flashblocks.execution.state.block_state import BlockHashes, BlockState, Environment
from flashblocks.execution.state.fork_import import decode_import_deposit, is_import_deposit, with_fetched_state
from flashblocks.execution.state.ordered_trie import OrderedTrie
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.engine import PayloadAttributes

GAS_LIMIT_END = 1 << 63

NO_L1_PARAMETERS = L1Parameters(0, 0, 0, 0, 0, 0, 0)


class BuiltBlock(msgspec.Struct, frozen=True):
    """A valid block of the transactions appended so far, with its post-state. `transactions` are raw bytes."""

    header: Header
    state: WorldState
    receipts: tuple[Receipt, ...]
    transactions: tuple[bytes, ...]

    @property
    def block(self) -> Block:
        """The header and transactions as a `Block`."""
        return Block(self.header, self.transactions)


class BlockCheckpoint(msgspec.Struct, frozen=True):
    """A point to which an open block can be rolled back. Valid only for that block, and only backwards."""

    _state: BlockState
    _undo_length: int
    _transaction_count: int
    _totals: _RunningTotals
    _tries: tuple[OrderedTrie, OrderedTrie]


class _RunningTotals(msgspec.Struct):
    """Per-block totals that grow with each transaction."""

    gas_used: int = 0
    gas_refunded: int = 0  # sequencer refunds (Lagoon); the block gas limit applies to gas before refunds
    closed: bool = False  # a post-exec transaction has been appended
    bloom: int = 0
    da_size: int = 0
    da_footprint: int = 0
    l1: L1Parameters | None = None  # read once per block, at the first transaction that is not a deposit


class OpenBlock:
    """A block being built on a parent. Each flashblock appends transactions, and assembles a valid block.

    Each assembly hashes only what changed since the previous one. Not thread-safe, but two copies of a block are
    independent.
    """

    def __init__(
        self,
        spec: ChainSpec,
        header: Header,
        state: BlockState,
        *,
        only_deposits: bool,
        expected_time: ExpectedBlockTime | None,
    ) -> None:
        """Initialize the block. Use `start` or `from_header` instead of calling this directly."""
        self.spec = spec
        self.parent_hash = header.parent_hash
        self.base_fee = header.base_fee_per_gas
        self.number = header.number
        self.attributes: PayloadAttributes | None = None
        self.seconds_since_parent = 0
        self.is_dry_run = False
        """Whether the block is never published.

        A deposit that reads unfetched fork state then raises StateNotFetched, as other transactions do.
        """
        self._header = header
        self._state = state
        self._expected_time = expected_time  # set only under Denim
        self._warm = precompile_addresses(state.environment.rules) | {header.fee_recipient}
        self._only_deposits = only_deposits
        self._refunds: Mapping[int, int] = {}  # gas by transaction index
        self._transactions: list[bytes] = []
        self._receipts: list[Receipt] = []
        self._totals = _RunningTotals()
        self._tries = OrderedTrie(), OrderedTrie()  # transactions and receipts, as of the last assembly

    @staticmethod
    def start(
        spec: ChainSpec,
        parent: Header,
        state: WorldState,
        attributes: PayloadAttributes,
        *,
        block_hashes: BlockHashes | None = None,
    ) -> OpenBlock:
        """Open the child of `parent` on its post-state `state`, and run the system calls (EIP-4788, EIP-2935).

        The transactions in `attributes` are not executed; the caller appends them first. `block_hashes` supplies older
        ancestor hashes to BLOCKHASH (see `BlockHashes`).

        Raises:
            InvalidAttributes: If no valid block can be built from `attributes`.
        """
        if not spec.is_valid_child_timestamp(parent.timestamp, attributes.timestamp):
            raise InvalidAttributes(f"timestamp {attributes.timestamp} is not after the parent's {parent.timestamp}")
        if not 0 < attributes.gas_limit < GAS_LIMIT_END:
            raise InvalidAttributes(f"invalid gas limit {attributes.gas_limit}")
        header = Header(
            parent_hash=parent.hash,
            fee_recipient=attributes.fee_recipient,
            state_root=parent.state_root,
            number=parent.number + 1,
            gas_limit=attributes.gas_limit,
            timestamp=attributes.timestamp,
            extra_data=encode_extra_data(
                spec, attributes.timestamp, attributes.eip1559_params, attributes.min_base_fee
            ),
            prev_randao=attributes.prev_randao,
            base_fee_per_gas=next_base_fee(spec, parent),
            parent_beacon_root=attributes.parent_beacon_block_root,
            requests_hash=EMPTY_REQUESTS_HASH if spec.is_isthmus(attributes.timestamp) else None,
        )
        block = OpenBlock.from_header(spec, parent, header, state, block_hashes=block_hashes)
        block.attributes = attributes
        block.expect_refunds(block_refunds(attributes.transactions))
        return block

    @staticmethod
    def from_header(
        spec: ChainSpec,
        parent: Header,
        header: Header,
        state: WorldState,
        *,
        block_hashes: BlockHashes | None = None,
    ) -> OpenBlock:
        """Open a block with the environment of `header` on the parent's `state`; roots and totals are ignored."""
        working = BlockState(state, Environment.from_header(spec, header, block_hashes))
        run_system_calls(working, header.parent_hash, header.parent_beacon_root)
        expected_time = ExpectedBlockTime.for_child(spec, parent, state, header.timestamp)
        is_first = parent.number == spec.genesis_number and not state.is_forked  # a fork begins with the contract
        if expected_time is not None and (is_first or not spec.is_denim(parent.timestamp)):
            install_implementation(working)
        only_deposits = spec.is_deposits_only(parent.timestamp, header.timestamp)
        block = OpenBlock(spec, header, working, only_deposits=only_deposits, expected_time=expected_time)
        block.seconds_since_parent = header.timestamp - parent.timestamp
        return block

    @property
    def header(self) -> Header:
        """The header that the block was opened with. Its roots and totals are not those of this block."""
        return self._header

    @property
    def gas_used(self) -> int:
        """Gas used by all appended transactions."""
        return self._totals.gas_used

    @property
    def gas_limit(self) -> int:
        """The block's gas limit."""
        return self._header.gas_limit

    @property
    def timestamp(self) -> int:
        """The block's timestamp, in Unix seconds."""
        return self._header.timestamp

    @property
    def transactions(self) -> tuple[bytes, ...]:
        """The raw transactions so far."""
        return tuple(self._transactions)

    @property
    def receipts(self) -> tuple[Receipt, ...]:
        """The receipts of the transactions so far."""
        return tuple(self._receipts)

    @property
    def transaction_count(self) -> int:
        """The number of transactions so far."""
        return len(self._transactions)

    @property
    def needs_base_time_deposit(self) -> bool:
        """Whether this is a Denim block whose BaseTime deposit has not been appended yet."""
        return self._expected_time is not None and len(self._transactions) < 2

    @property
    def da_size(self) -> int:
        """Estimated size of the non-deposit transactions in an L1 batch, in bytes."""
        return self._totals.da_size

    @property
    def da_footprint(self) -> int:
        """DA footprint used so far, in gas; 0 before Jovian."""
        return self._totals.da_footprint

    @property
    def last_revm_result(self) -> bytes | None:
        """Encoded revm result of the last transaction; None if it ran no code or ran on the interpreter."""
        return self._state.last_revm_result

    @property
    def state(self) -> BlockState:
        """The block's current state. Callers must not write to it."""
        return self._state

    def expect_refunds(self, refunds: Mapping[int, int]) -> None:
        """Set the refunds (gas by transaction index) that the post-exec transaction will declare.

        Each refund is applied within the transaction that it belongs to.

        Raises:
            InvalidTransaction: If a transaction has already been executed with a different refund, or with none.
        """
        if refunds or self._refunds:
            settled = [(index, receipt.gas_refund or 0) for index, receipt in enumerate(self._receipts)]
            if any(refunds.get(index, 0) != gas for index, gas in settled):
                raise InvalidTransaction("refund declared too late: its transaction has already been executed")
        self._refunds = refunds

    def append(
        self,
        transaction: Transaction | bytes,
        *,
        deadline: float | None = None,
        clock: Callable[[], float] | None = None,
        precomputed: bytes | None = None,
    ) -> Receipt:
        """Execute one transaction at the end of the block and return its receipt.

        Args:
            transaction: The transaction, decoded or raw.
            deadline: The time, as measured by `clock`, at which to abort execution.
            clock: Returns the current time in seconds.
            precomputed: `last_revm_result` from another node that executed this transaction at the same position. The
                result is applied without running the code.

        Raises:
            InvalidTransaction: If the transaction cannot be included. The block is unchanged.
            OutOfTime: If the deadline passed. The block is unchanged, and the transaction may be retried.
        """
        tx = transaction if isinstance(transaction, Transaction) else decode_transaction(transaction)
        state = self._state
        totals = self._totals
        if totals.closed:
            raise InvalidTransaction("no transaction may follow the post-exec transaction")
        if tx.type == POST_EXEC_TYPE:
            return self._append_post_exec(tx)
        sets_base_time = (tx.is_deposit or self._expected_time is not None) and self._check_base_time_deposit(tx)
        if state.base.is_forked and is_import_deposit(tx):
            return self._import_fork_state(tx)
        if tx.is_deposit and self.spec.is_dev_chain and (edit := read_state_edit(tx)) is not None:
            return self._edit_state(tx, edit)
        l1 = totals.l1
        if l1 is None and not tx.is_deposit:
            l1 = read_l1_parameters(state, state.environment.rules)
        footprint = 0
        if not tx.is_deposit:
            if self._only_deposits:
                raise InvalidTransaction("the first block of a fork may contain deposits only")
            assert l1 is not None
            footprint = da_footprint(tx.fee_size, l1) if l1.da_footprint_gas_scalar else 0
            if footprint and totals.da_footprint + footprint > self._header.gas_limit:
                raise InvalidTransaction("DA footprint limit reached")
        checkpoint = state.snapshot()
        state.deadline = deadline
        state.clock = clock
        state.precomputed_result = precomputed
        state.last_revm_result = None
        try:
            outcome = apply_transaction(
                state,
                self._warm,
                tx,
                l1 or NO_L1_PARAMETERS,
                self._header.gas_limit - totals.gas_used - totals.gas_refunded,
                gas_refund=self._refunds.get(len(self._transactions), 0),
            )
            if sets_base_time:
                check_millis_stored(state, tx, succeeded=outcome.success)
        except BaseException as error:
            state.revert(checkpoint)
            if self.is_dry_run or not (isinstance(error, StateNotFetched) and tx.is_deposit):
                raise
            # Every node lacks the same fork state. The deposit must still be included, so it fails entirely.
            outcome = TransactionOutcome(False, tx.gas_limit, (), b"", str(error), None, 0, 0, 0)
        state.end_transaction()
        return self._record_receipt(tx, outcome, l1, footprint)

    def _import_fork_state(self, tx: Transaction) -> Receipt:
        """Apply a deposit that imports fetched fork state, which later transactions may then access."""
        fetched = decode_import_deposit(tx)
        self._state = self._state.copy(lambda state: with_fetched_state(state, fetched))
        return self._record_receipt(tx, TransactionOutcome(True, 0, (), b"", None, None, 0, 0, 0), None, 0)

    def _edit_state(self, tx: Transaction, edit: StateEdit) -> Receipt:
        """Apply a development chain's state edit. Like any deposit, it is included even if it fails."""
        error = None
        try:
            self._state = self._state.copy(lambda state: apply_state_edit(state, edit, tx.source_hash), [edit.address])
        except (InvalidTransaction, StateNotFetched) as failure:
            error = str(failure)
        return self._record_receipt(tx, TransactionOutcome(not error, 0, (), b"", error, None, 0, 0, 0), None, 0)

    def _check_base_time_deposit(self, tx: Transaction) -> bool:
        """Return whether `tx` is the block's BaseTime deposit, which under Denim must be exactly the second
        transaction.

        Raises InvalidTransaction if that deposit is wrong or appears anywhere else.
        """
        if self.is_dry_run:
            return False
        if self._expected_time is None or len(self._transactions) != 1:
            if tx.is_deposit and is_base_time_deposit(tx):
                raise InvalidTransaction(
                    "a BaseTime deposit is allowed only as the second transaction of a Denim block"
                )
            return False
        error = self._expected_time.find_error(self.timestamp, (self._transactions[0], tx.raw))
        if error is not None:
            raise InvalidTransaction(error)
        return True

    def _append_post_exec(self, tx: Transaction) -> Receipt:
        """Append the post-exec transaction, which ends the block. Its refunds must match those applied."""
        if not self._state.environment.rules.lagoon:
            raise InvalidTransaction("transaction type not supported")
        settled = {index: receipt.gas_refund for index, receipt in enumerate(self._receipts) if receipt.gas_refund}
        if decode_post_exec(tx.raw) != (self.number, settled):
            raise InvalidTransaction("post-exec transaction: block number or refunds do not match this block")
        totals = self._totals
        totals.closed = True
        receipt = Receipt(
            type=tx.type,
            status=1,
            cumulative_gas_used=totals.gas_used,
            gas_used=0,
            logs=(),
            bloom=ZERO_BLOOM,
            tx_hash=tx.hash,
            blob_gas_used=0,
        )
        self._transactions.append(tx.raw)
        self._receipts.append(receipt)
        return receipt

    def _record_receipt(
        self, tx: Transaction, outcome: TransactionOutcome, l1: L1Parameters | None, footprint: int
    ) -> Receipt:
        totals = self._totals
        totals.gas_used += outcome.gas_used
        totals.gas_refunded += outcome.gas_refund
        bloom = ZERO_BLOOM
        if outcome.logs:
            bits = bloom_bits(outcome.logs)
            totals.bloom |= bits
            bloom = bits.to_bytes(256, "big")
        receipt = build_receipt(
            tx,
            outcome,
            cumulative_gas_used=totals.gas_used,
            bloom=bloom,
            l1=l1,
            footprint=footprint,
            environment=self._state.environment,
        )
        if not tx.is_deposit:
            totals.l1 = l1
            totals.da_size += l1_gas_used(tx.fee_size) // 16
            totals.da_footprint += footprint
        self._transactions.append(tx.raw)
        self._receipts.append(receipt)
        return receipt

    def assemble(self) -> BuiltBlock:
        """Return a valid block of all transactions so far, with its post-state. Appending may continue afterwards."""
        self._extend_tries()
        state = self._state.world_state()
        totals = self._totals
        rules = self._state.environment.rules
        header = msgspec.structs.replace(
            self._header,
            state_root=state.root,
            transactions_root=self._tries[0].root,
            receipts_root=self._tries[1].root,
            logs_bloom=totals.bloom.to_bytes(256, "big"),
            gas_used=totals.gas_used,
            withdrawals_root=state.storage_root(MESSAGE_PASSER) if rules.isthmus else EMPTY_ROOT,
            blob_gas_used=totals.da_footprint,
        )
        return BuiltBlock(header, state, tuple(self._receipts), tuple(self._transactions))

    def _extend_tries(self) -> None:
        transactions, receipts = self._tries
        self._tries = (
            transactions.extended(self._transactions[transactions.count :]),
            receipts.extended([receipt.consensus_rlp() for receipt in self._receipts[receipts.count :]]),
        )

    def checkpoint(self) -> BlockCheckpoint:
        """Return a checkpoint for `rollback`, in constant time."""
        totals = copy(self._totals)
        return BlockCheckpoint(self._state, self._state.snapshot(), len(self._transactions), totals, self._tries)

    def rollback(self, checkpoint: BlockCheckpoint) -> None:
        """Discard everything appended after `checkpoint`. Later checkpoints become invalid."""
        if checkpoint._transaction_count > len(self._transactions):
            raise ValueError("the checkpoint is ahead of the block")
        self._state = checkpoint._state  # importing fork state may have replaced the object
        self._state.revert(checkpoint._undo_length)
        self._totals = copy(checkpoint._totals)
        if self._tries[0].count > checkpoint._transaction_count:
            # An ordered trie cannot be truncated cheaply, so restore the tries saved in the checkpoint.
            self._tries = checkpoint._tries
        del self._transactions[checkpoint._transaction_count :]
        del self._receipts[checkpoint._transaction_count :]

    def new_account_balances(self) -> dict[bytes, int]:
        """Return the current balance, in wei, of every account written since the block started."""
        return self._state.touched_balances()

    def copy(self) -> OpenBlock:
        """Return an independent copy of the block. This costs an assembly of the changes since the last assembly."""
        self._extend_tries()
        other = copy(self)
        other._state = self._state.copy()
        other._transactions, other._receipts = list(self._transactions), list(self._receipts)
        other._totals = copy(self._totals)
        return other

    def resume_from(
        self, assembled: BuiltBlock, transactions: Sequence[Transaction], touched: Iterable[bytes]
    ) -> OpenBlock:
        """Return a copy of this newly opened block advanced to `assembled`, without executing anything.

        Args:
            assembled: The same block, as assembled by another node.
            transactions: The decoded transactions of `assembled`, without a post-exec transaction.
            touched: Every account that those transactions wrote.
        """
        count = len(transactions)
        other = copy(self)
        other._state = self._state.copy(lambda _: assembled.state, touched)
        other._transactions, other._receipts = list(assembled.transactions[:count]), list(assembled.receipts[:count])
        paid = [tx for tx in transactions if not tx.is_deposit]
        other._totals = _RunningTotals(
            gas_used=assembled.header.gas_used,
            gas_refunded=sum(receipt.gas_refund or 0 for receipt in other._receipts),
            bloom=int.from_bytes(assembled.header.logs_bloom, "big"),
            da_size=sum(l1_gas_used(tx.fee_size) // 16 for tx in paid),
            da_footprint=assembled.header.blob_gas_used,
        )
        return other


def build_receipt(
    tx: Transaction,
    outcome: TransactionOutcome,
    *,
    cumulative_gas_used: int,
    bloom: bytes,
    l1: L1Parameters | None,
    footprint: int,
    environment: Environment,
) -> Receipt:
    """Build the receipt with the fields of the block's fork (specs, exec-engine.md; op-geth core/types/receipt.go)."""
    if tx.is_deposit or l1 is None:
        return Receipt(
            type=tx.type,
            status=int(outcome.success),
            cumulative_gas_used=cumulative_gas_used,
            gas_used=outcome.gas_used,
            logs=outcome.logs,
            bloom=bloom,
            tx_hash=tx.hash,
            contract_address=outcome.contract_address,
            deposit_nonce=outcome.deposit_nonce,
            deposit_receipt_version=DEPOSIT_RECEIPT_VERSION,
        )
    rules = environment.rules
    return Receipt(  # positional: this many keyword arguments would cost more than the rest of the function
        tx.type,
        int(outcome.success),
        cumulative_gas_used,
        outcome.gas_used,
        outcome.logs,
        bloom,
        tx.hash,
        outcome.contract_address,
        outcome.effective_gas_price,
        None,  # deposit_nonce
        None,  # deposit_receipt_version
        l1.base_fee,
        l1_gas_used(tx.fee_size) if rules.fjord else calldata_gas(tx.raw),
        outcome.l1_fee,
        l1.base_fee_scalar,
        l1.blob_base_fee,
        l1.blob_base_fee_scalar,
        l1.operator_fee_scalar if rules.isthmus else None,
        l1.operator_fee_constant if rules.isthmus else None,
        l1.da_footprint_gas_scalar if rules.jovian else None,
        footprint if rules.jovian else None,
        outcome.gas_refund or None,
    )
