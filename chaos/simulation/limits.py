"""Small depths and intervals, with which a run of seconds crosses checkpoint, pruning and sync boundaries.

The components read them as constants, because no operator should change them, and all members must agree on some.
"""

from typing import Final

from flashblocks.actors.execution.rpc import view
from flashblocks.actors.execution.sync import state_sync
from flashblocks.actors.links.jsonrpc import block_fetcher
from flashblocks.builder import announcements
from flashblocks.chaos.simulation.kernel import Override
from flashblocks.conductor import op_node_sync
from flashblocks.execution.chain import chain, checkpoints, persistence, pruning, recovery, sync_pivot
from flashblocks.op_node import core, engine_sync, safety_labels

STATES_IN_MEMORY: Final = 4
"""The depth that is 128 in production. The others keep about their proportion to it."""
KEEP_BLOCKS: Final = 2 * STATES_IN_MEMORY
FINALIZED_DEPTH_L1_BLOCKS: Final = 2
ENGINE_SYNC_STALL_S: Final = 2.0
"""Ten seconds in production. The chain stands still for this long if every client has lost the same blocks."""

_MODULES: Final = (
    announcements,
    view,
    state_sync,
    block_fetcher,
    op_node_sync,
    core,
    engine_sync,
    chain,
    checkpoints,
    persistence,
    pruning,
    recovery,
    sync_pivot,
)
_LIMITS: Final = {
    "ANNOUNCE_EVERY_GAS": 21_000,
    "STATES_IN_MEMORY_MAX": STATES_IN_MEMORY,
    "BLOCKS_IN_MEMORY_MAX": 2 * STATES_IN_MEMORY + 1,
    "RECENT_BLOCKS_MIN": STATES_IN_MEMORY + 1,
    "CHECKPOINT_EVERY_BLOCKS": STATES_IN_MEMORY,
    "PRUNE_EVERY_BLOCKS_MIN": STATES_IN_MEMORY - 1,
    "RETAIN_EVERY_BLOCKS": 4 * STATES_IN_MEMORY,
    "SEGMENT_SIZE_BYTES_MIN": 2_000,
    "PIVOT_DEPTH_BLOCKS_MIN": STATES_IN_MEMORY,
    "FAR_BLOCKS_MIN": 2 * STATES_IN_MEMORY,
    "WALK_BACK_BLOCKS_MAX": STATES_IN_MEMORY,
    "ENGINE_SYNC_GAP_BLOCKS": 2 * STATES_IN_MEMORY,
}


def small_limits(*, is_pruned: bool) -> list[Override]:
    """Return the overrides of every module's copy of each limit. A chain is pruned only below its finalized block."""
    found: list[Override] = [
        (module, name, value) for name, value in _LIMITS.items() for module in _MODULES if hasattr(module, name)
    ]
    assert {name for _, name, _ in found} == _LIMITS.keys(), "a limit has been renamed or moved"
    found.append((engine_sync, "STALL_S_MAX", ENGINE_SYNC_STALL_S))
    return [*found, (safety_labels, "FINALIZED_DEPTH_L1_BLOCKS", FINALIZED_DEPTH_L1_BLOCKS)] if is_pruned else found
