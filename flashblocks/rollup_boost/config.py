"""Operator configuration of the rollup-boost core."""

import msgspec

from flashblocks.rollup_boost.selection import BlockSelectionPolicy, ExecutionMode

MAX_UNSAFE_INTERVAL_S_DEFAULT = 10.0
FLASHBLOCK_TIME_S_DEFAULT = 0.2


class CoreConfig(msgspec.Struct, frozen=True):
    """Operator configuration of the rollup-boost core.

    Attributes:
        commit_required: Whether a flashblock must be committed before it is published.
        mode: The execution mode at startup.
        max_unsafe_interval_s: Age at which a client's head is stale; 0 disables the check.
        flashblock_time_s: Interval between flashblocks when the fallback EL builds them.
    """

    commit_required: bool = True
    mode: ExecutionMode = ExecutionMode.ENABLED
    policy: BlockSelectionPolicy = BlockSelectionPolicy.BUILDER
    ignore_unhealthy_builders: bool = False
    max_unsafe_interval_s: float = MAX_UNSAFE_INTERVAL_S_DEFAULT
    flashblock_time_s: float = FLASHBLOCK_TIME_S_DEFAULT
