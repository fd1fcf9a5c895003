"""Blocks every 200 ms, several to a second: the deposit that tells a block its milliseconds, and when each one is due.

A header has whole seconds only. The rest is in the second transaction, the same in every such block but for its source
hash and its last two bytes. Rules, selectors and encoding are those of Base's Denim upgrade.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from flashblocks.wire.keccak import keccak256

BLOCK_TIME_MS: Final = 200
BLOCKS_IN_TWO_SECONDS: Final = 10
"""What is kept, or waited for, by the number of blocks means their time: of these blocks there are so many more."""
MILLIS_PARTS: Final = range(0, 1000, BLOCK_TIME_MS)
"""What may follow the second."""
GAS_LIMIT_DIVISOR: Final = 10
"""The first of these blocks has a tenth of its parent's gas limit, and ten times its EIP-1559 denominator."""

BASE_TIME_PREDEPLOY: Final = bytes.fromhex("4200000000000000000000000000000000000030")
SET_MILLIS_PART_SELECTOR: Final = bytes.fromhex("86bdf394")  # setTimestampMillisPart(uint16)
SOURCE_DOMAIN: Final = 3

DEPOSIT_PREFIX: Final = b"\x7e"
_DEPOSIT_HEAD: Final = bytes.fromhex("7ef877a0")
_DEPOSIT_TAIL: Final = b"".join(
    (
        bytes.fromhex("94deaddeaddeaddeaddeaddeaddeaddeaddead0001"),  # from
        b"\x94" + BASE_TIME_PREDEPLOY,
        bytes.fromhex("8080830f424080"),  # no mint, no value, 1,000,000 gas, no system transaction
        b"\xa4" + SET_MILLIS_PART_SELECTOR + bytes(30),
    )
)
_SOURCE_HASH_END: Final = len(_DEPOSIT_HEAD) + 32
_DEPOSIT_LENGTH: Final = _SOURCE_HASH_END + len(_DEPOSIT_TAIL) + 2


def encode_base_time(number: int, part_ms: int) -> bytes:
    """The second transaction of block `number`, whose time is `part_ms` after a full second."""
    inner = keccak256(number.to_bytes(32, "big"))
    return (
        _DEPOSIT_HEAD
        + keccak256(SOURCE_DOMAIN.to_bytes(32, "big") + inner)
        + _DEPOSIT_TAIL
        + part_ms.to_bytes(2, "big")
    )


def read_millis_part(transactions: Sequence[bytes]) -> int | None:
    """The milliseconds that a block's transactions tell; None for a block of whole seconds.

    Whether they are those of this block's number and of the schedule is for whoever executes it to say.
    """
    if len(transactions) < 2:
        return None
    second = transactions[1]
    if (
        len(second) != _DEPOSIT_LENGTH
        or second[: len(_DEPOSIT_HEAD)] != _DEPOSIT_HEAD
        or second[_SOURCE_HASH_END:-2] != _DEPOSIT_TAIL
    ):
        return None
    return int.from_bytes(second[-2:], "big")


def block_timestamp_ms(timestamp: int, transactions: Sequence[bytes]) -> int:
    """A block's time in milliseconds since 1970, from its header's second and its transactions."""
    return timestamp * 1000 + (read_millis_part(transactions) or 0)


def is_muted_empty_block(number: int, transactions: Sequence[bytes]) -> bool:
    """Whether logs and traces pass over this block: it holds nothing of users, and one in two seconds is told."""
    if not number % BLOCKS_IN_TWO_SECONDS or read_millis_part(transactions) is None:
        return False
    return all(raw[:1] == DEPOSIT_PREFIX for raw in transactions)


class BlockSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """When every block of a chain is due; times in seconds since 1970, `denim_time` None for never.

    No slot is ever skipped, so a block's time follows from its number.
    """

    genesis_time: int
    block_time_s: int
    denim_time: int | None
    genesis_number: int = 0

    @property
    def first_denim_number(self) -> int | None:
        """The first block that is followed after 200 ms; genesis itself where it is one. None where there is none."""
        if self.denim_time is None:
            return None
        return self.genesis_number + max(0, -((self.genesis_time - self.denim_time) // self.block_time_s))

    def time_ms(self, number: int) -> int:
        """When block `number` is due, in milliseconds since 1970."""
        first = self.first_denim_number
        last_full_second_number = number if first is None else min(number, first)
        start_ms = 1000 * (self.genesis_time + (last_full_second_number - self.genesis_number) * self.block_time_s)
        return start_ms + BLOCK_TIME_MS * (number - last_full_second_number)
