"""Deposits that a developer forces into the next block, used for impersonation and for setting balances.

They come from no L1 block, so they are only possible on a chain without a real L1. Every op-node receives them. The one
that starts the next block includes them, and each op-node removes those that it sees in a block.
"""

from typing import Final

from flashblocks.execution.state.fork_import import is_import_deposit
from flashblocks.op_node.deposits import (
    BYTES_PER_BLOCK_MAX,
    GAS_PER_BLOCK_MAX,
    L1_INFO_TRANSACTION_TYPE,
    DepositRejected,
    read_user_deposit,
)
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.keccak import keccak256

WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
SYSTEM_GAS_MAX: Final = 250_000
"""The gas kept free in a block for what its L1 attributes and BaseTime deposits use."""
SEEN_MAX: Final = 65_536
L1_INFO_PREFIX: Final = bytes((L1_INFO_TRANSACTION_TYPE,))


class ForcedDeposits:
    """FIFO queue of forced deposits that are not yet in a block."""

    def __init__(self, *, is_forked: bool = False) -> None:
        self._is_forked = is_forked
        self._waiting: dict[bytes, int] = {}  # raw transaction → gas limit
        self._seen = BoundedDict[bytes, None](SEEN_MAX)

    def add(self, transaction: bytes, block_gas_limit: int | None = None) -> None:
        """Queue a deposit for the next block, unless it was already included. Raises DepositRejected."""
        deposit = read_user_deposit(transaction)
        gas = 0 if self._is_forked and is_import_deposit(deposit) else deposit.gas_limit
        if gas > (gas_max := _gas_for_deposits(block_gas_limit)):
            raise DepositRejected(f"exceeds block gas limit: gas {gas}, but a block has room for {gas_max}")
        if sum(map(len, self._waiting)) + len(transaction) > WAITING_BYTES_MAX:
            raise DepositRejected(
                f"the forced deposit queue is full ({WAITING_BYTES_MAX} bytes); retry after the next block"
            )
        if keccak256(transaction) not in self._seen:
            self._waiting[transaction] = gas

    def clear(self) -> None:
        """Drop all queued deposits."""
        self._waiting.clear()

    def for_next_block(self, block_gas_limit: int | None = None) -> tuple[bytes, ...]:
        """Return the oldest queued deposits that fit within one block's gas and size limits."""
        selected = []
        gas_left = _gas_for_deposits(block_gas_limit)
        bytes_left = BYTES_PER_BLOCK_MAX
        for transaction, gas in self._waiting.items():
            gas_left = gas_left - gas
            bytes_left = bytes_left - len(transaction)
            if gas_left < 0 or bytes_left < 0:
                break
            selected.append(transaction)
        return tuple(selected)

    def mark_included(self, transactions: tuple[bytes, ...]) -> None:
        """Remove the deposits that appear among the transactions of a canonical block."""
        for transaction in transactions[1 if read_millis_part(transactions) is None else 2 :]:
            if transaction[:1] != L1_INFO_PREFIX:
                break  # deposits come first
            self._waiting.pop(transaction, None)
            self._seen[keccak256(transaction)] = None


def _gas_for_deposits(block_gas_limit: int | None) -> int:
    """Return the total gas limit of a block's forced deposits. More would make the block impossible to build."""
    return GAS_PER_BLOCK_MAX if block_gas_limit is None else min(GAS_PER_BLOCK_MAX, block_gas_limit - SYSTEM_GAS_MAX)
