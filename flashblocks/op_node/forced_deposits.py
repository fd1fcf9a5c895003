"""Deposits that a developer forces into the next block, used for impersonation and for setting balances.

They come from no L1 block, so they are only possible on a chain without a real L1. Every op-node receives them. The one
that starts the next block includes them, and each op-node removes those that it sees in a block.
"""

from __future__ import annotations

from typing import Final

from flashblocks.op_node.deposits import (
    BYTES_PER_BLOCK_MAX,
    GAS_PER_BLOCK_MAX,
    L1_INFO_TRANSACTION_TYPE,
    DepositRejected,
    read_user_deposit,
)
from flashblocks.wire.base_time import read_millis_part
from flashblocks.wire.keccak import keccak256

WAITING_BYTES_MAX: Final = 4 * 1024 * 1024
SEEN_MAX: Final = 65_536
L1_INFO_PREFIX: Final = bytes((L1_INFO_TRANSACTION_TYPE,))


class ForcedDeposits:
    """FIFO queue of forced deposits that are not yet in a block."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, int] = {}  # raw transaction → gas limit
        self._seen: dict[bytes, None] = {}

    def add(self, transaction: bytes) -> None:
        """Queue a deposit for the next block, unless it was already included. Raises DepositRejected."""
        gas = read_user_deposit(transaction).gas_limit
        if sum(map(len, self._waiting)) + len(transaction) > WAITING_BYTES_MAX:
            raise DepositRejected(
                f"the forced deposit queue is full ({WAITING_BYTES_MAX} bytes); retry after the next block"
            )
        if keccak256(transaction) not in self._seen:
            self._waiting[transaction] = gas

    def clear(self) -> None:
        """Drop all queued deposits."""
        self._waiting.clear()

    def for_next_block(self) -> tuple[bytes, ...]:
        """Return the oldest queued deposits that fit within one block's gas and size limits."""
        selected = []
        gas_left = GAS_PER_BLOCK_MAX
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
            if len(self._seen) > SEEN_MAX:
                del self._seen[next(iter(self._seen))]
