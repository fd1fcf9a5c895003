"""What the operator chose for a rollup-boost."""

import msgspec

from flashblocks.rollup_boost.selection import BlockSelectionPolicy, ExecutionMode

MAX_UNSAFE_INTERVAL_S_DEFAULT = 10.0
FLASHBLOCK_TIME_S_DEFAULT = 0.2


class CoreConfig(msgspec.Struct, frozen=True):
    """What the operator chose: commit before stream or not, mode at start, selection, staleness limit (0: none).

    ``flashblock_time_s``: how often the execution client makes a flashblock where the builder does not.
    """

    commit_required: bool = True
    mode: ExecutionMode = ExecutionMode.ENABLED
    policy: BlockSelectionPolicy = BlockSelectionPolicy.BUILDER
    ignore_unhealthy_builders: bool = False
    max_unsafe_interval_s: float = MAX_UNSAFE_INTERVAL_S_DEFAULT
    flashblock_time_s: float = FLASHBLOCK_TIME_S_DEFAULT
