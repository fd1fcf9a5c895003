"""L1 origin selection for the next L2 block (OP specs, protocol/derivation; op-node's origin selector)."""

from typing import Final

import msgspec

from flashblocks.op_node.l1 import L1Block, SimulatedL1
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import RollupConfig

L1_CONFIRMATIONS: Final = 0
"""The simulated L1 has no reorgs, so its newest block is used immediately. Upstream op-node's default is 4."""
JUMP_L1_BLOCKS_MAX: Final = 4_096
"""How far the origin moves in one L2 block after skipped slots. Hashing that many L1 blocks takes about 80 ms."""


class NextOriginRequired(Exception):
    """The sequencer drift is exhausted and the next L1 block does not exist yet. Retry later."""


class Origin(msgspec.Struct, frozen=True):
    """The L1 origin of the next block.

    `no_tx_pool` is set beyond the sequencer drift, where only deposits are allowed.
    """

    block: L1Block
    sequence_number: int
    no_tx_pool: bool


def select_origin(
    config: RollupConfig,
    l1: SimulatedL1,
    head: L2BlockRef,
    now: float,
    time_ms: int | None = None,
    synced_number: int | None = None,
    due_ms: int | None = None,
) -> Origin:
    """Select the origin of the block after `head`: the next L1 block once L2 time reaches it, else the current one.

    Blocks within the same second share an origin. `time_ms` overrides the block's time when slots are skipped. An
    L1 block above `synced_number` may have unknown deposits, and is treated as if it did not exist yet.
    L1 stays on the wall clock, so if a development chain's clock is shifted, L1 is compared with the block's `due_ms`.

    Raises:
        NextOriginRequired: If L2 time is past the drift and the next L1 block does not exist at `now`.
    """
    timestamp = (config.next_time_ms(head) if time_ms is None else time_ms) // 1000
    is_new_second = timestamp != head.timestamp
    due_s = timestamp if due_ms is None else due_ms // 1000
    current = l1.block(head.l1_origin.number)
    following = l1.block(current.number + 1)
    is_available = following.number <= _last_available(l1, now, synced_number)
    if is_available and due_s >= following.timestamp and is_new_second:
        return _origin(config, following, 0, due_s)
    if due_s > current.timestamp + config.max_drift_s(due_s) and is_new_second:
        raise NextOriginRequired(f"block at {timestamp} needs L1 block {following.number}")
    return _origin(config, current, head.sequence_number + 1, due_s)


def catch_up_origin(
    l1: SimulatedL1, selected: Origin, now: float, timestamp: int, synced_number: int | None = None
) -> Origin:
    """Move an origin that skipped slots have left far behind toward `timestamp`, passing only empty L1 blocks.

    At one L1 block per L2 block, a night's gap would hold back new deposits, and exclude the pool, for over an hour.
    """
    first = selected.block.number
    last = min(l1.number_at(timestamp), _last_available(l1, now, synced_number), first + JUMP_L1_BLOCKS_MAX)
    if last <= first:
        return selected
    if selected.sequence_number:  # blocks within the same second share an origin
        return msgspec.structs.replace(selected, no_tx_pool=False)
    return Origin(l1.block(l1.first_with_deposits(first, last) or last), 0, no_tx_pool=False)


def _last_available(l1: SimulatedL1, now: float, synced_number: int | None) -> int:
    confirmed = l1.head_number(now) - L1_CONFIRMATIONS
    return confirmed if synced_number is None else min(confirmed, synced_number)


def _origin(config: RollupConfig, block: L1Block, sequence_number: int, timestamp: int) -> Origin:
    return Origin(block, sequence_number, timestamp > block.timestamp + config.max_drift_s(timestamp))
