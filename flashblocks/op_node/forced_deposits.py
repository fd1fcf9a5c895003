"""Deposits that a developer forces into the next block: what impersonation and balances at will are made of.

They come from no L1 block, so only a chain without an L1 can have them. Every op-node is told; whichever begins the
next block puts them into it, and each forgets what it has seen in a block.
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
    """Those that wait, in the order in which they came."""

    def __init__(self) -> None:
        self._waiting: dict[bytes, int] = {}  # → gas
        self._seen: dict[bytes, None] = {}

    def add(self, transaction: bytes) -> None:
        """Have it in the next block; nothing happens where it was in one. Raises DepositRefused."""
        gas = read_user_deposit(transaction).gas_limit
        if sum(map(len, self._waiting)) + len(transaction) > WAITING_BYTES_MAX:
            raise DepositRejected(f"forced deposits of {WAITING_BYTES_MAX} bytes wait already")
        if keccak256(transaction) not in self._seen:
            self._waiting[transaction] = gas

    def for_next_block(self) -> tuple[bytes, ...]:
        """As many as one block has room for."""
        selected, gas_left, bytes_left = [], GAS_PER_BLOCK_MAX, BYTES_PER_BLOCK_MAX
        for transaction, gas in self._waiting.items():
            gas_left, bytes_left = gas_left - gas, bytes_left - len(transaction)
            if gas_left < 0 or bytes_left < 0:
                break
            selected.append(transaction)
        return tuple(selected)

    def mark_included(self, transactions: tuple[bytes, ...]) -> None:
        """These are in a block that is part of the chain."""
        for transaction in transactions[1 if read_millis_part(transactions) is None else 2 :]:
            if transaction[:1] != L1_INFO_PREFIX:
                break  # deposits come first
            self._waiting.pop(transaction, None)
            self._seen[keccak256(transaction)] = None
            if len(self._seen) > SEEN_MAX:
                del self._seen[next(iter(self._seen))]
