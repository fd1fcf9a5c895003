"""200 ms blocks (Base's Denim upgrade): the deposit that carries a block's milliseconds, and the block schedule.

A header timestamp has whole seconds only. The millisecond part is in the block's second transaction, which is identical
in all such blocks except for its source hash and its last two bytes. Rules, selectors and encoding follow Denim.
"""

from collections.abc import Sequence
from typing import Final

import msgspec

from flashblocks.wire.keccak import keccak256
from flashblocks.wire.seal_request import ON_DEMAND_PREFIX

BLOCK_TIME_MS: Final = 200
BLOCKS_IN_TWO_SECONDS: Final = 10
"""Number of 200 ms blocks per 2 s block. Limits that are counted in blocks scale by it to cover the same time."""
MILLIS_PARTS: Final = range(0, 1000, BLOCK_TIME_MS)
"""Valid millisecond parts of a block timestamp."""
GAS_LIMIT_DIVISOR: Final = 10
"""The first 200 ms block divides its parent's gas limit by this factor and multiplies the EIP-1559 denominator by it.
"""

BASE_TIME_PREDEPLOY: Final = bytes.fromhex("4200000000000000000000000000000000000030")
SET_MILLIS_PART_SELECTOR: Final = bytes.fromhex("86bdf394")  # setTimestampMillisPart(uint16)
SOURCE_DOMAIN: Final = 3

DEPOSIT_PREFIX: Final = b"\x7e"
_DEPOSIT_HEAD: Final = bytes.fromhex("7ef877a0")
_DEPOSIT_TAIL: Final = b"".join(
    (
        bytes.fromhex("94deaddeaddeaddeaddeaddeaddeaddeaddead0001"),  # from
        b"\x94" + BASE_TIME_PREDEPLOY,
        bytes.fromhex("8080830f424080"),  # mint 0, value 0, 1,000,000 gas, not a system transaction
        b"\xa4" + SET_MILLIS_PART_SELECTOR + bytes(30),
    )
)
_SOURCE_HASH_END: Final = len(_DEPOSIT_HEAD) + 32
_DEPOSIT_LENGTH: Final = _SOURCE_HASH_END + len(_DEPOSIT_TAIL) + 2


def encode_base_time(number: int, part_ms: int) -> bytes:
    """Encode the timestamp deposit (second transaction) of block `number`, due `part_ms` after a full second."""
    inner = keccak256(number.to_bytes(32, "big"))
    return (
        _DEPOSIT_HEAD
        + keccak256(SOURCE_DOMAIN.to_bytes(32, "big") + inner)
        + _DEPOSIT_TAIL
        + part_ms.to_bytes(2, "big")
    )


def read_millis_part(transactions: Sequence[bytes]) -> int | None:
    """Return the millisecond part of a block's timestamp, or None if it is not a 200 ms block.

    The executor, not this function, checks that the deposit matches the block number and the schedule.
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
    """Return a block's Unix time in milliseconds, from its header timestamp and its transactions."""
    return timestamp * 1000 + (read_millis_part(transactions) or 0)


def is_muted_empty_block(number: int, transactions: Sequence[bytes], beacon_root: bytes = b"") -> bool:
    """Return whether logs and traces skip this block, given its parent beacon block root if it may be on demand.

    Of the single-flashblock blocks without user transactions, only one in ten is logged and traced.
    """
    is_single_flashblock = beacon_root.startswith(ON_DEMAND_PREFIX) or read_millis_part(transactions) is not None
    if not number % BLOCKS_IN_TWO_SECONDS or not is_single_flashblock:
        return False
    return all(raw[:1] == DEPOSIT_PREFIX for raw in transactions)


class BlockSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """The time at which each block of a chain is due.

    Fields are in Unix seconds; `denim_time` is None if Denim never activates. No slot is skipped, so a block's time
    follows from its number.
    """

    genesis_time: int
    block_time_s: int
    denim_time: int | None
    genesis_number: int = 0

    @property
    def first_denim_number(self) -> int | None:
        """The first block whose successor follows after 200 ms (possibly genesis), or None without Denim."""
        if self.denim_time is None:
            return None
        return self.genesis_number + max(0, -((self.genesis_time - self.denim_time) // self.block_time_s))

    def time_ms(self, number: int) -> int:
        """Return the Unix time in milliseconds at which block `number` is due."""
        first = self.first_denim_number
        last_full_second_number = number if first is None else min(number, first)
        start_ms = 1000 * (self.genesis_time + (last_full_second_number - self.genesis_number) * self.block_time_s)
        return start_ms + BLOCK_TIME_MS * (number - last_full_second_number)
