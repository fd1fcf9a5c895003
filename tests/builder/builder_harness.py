"""A flashblock builder on a fake clock."""

from itertools import count

from flashblocks.builder.budget import BlockLimits, FlashblockBudget, flashblock_budget
from flashblocks.builder.bundles import BundlePool
from flashblocks.builder.flashblock_builder import BuiltFlashblock, FlashblockBuilder
from flashblocks.execution.pool.pool import TransactionPool

FULL_BUDGET = flashblock_budget(BlockLimits(gas_limit=140_000_000), 1, 1)
NEVER = float("inf")


class SteppingClock:
    """A fake clock that advances by `step_s` each time it is read."""

    def __init__(self, step_s: float = 0.0) -> None:
        self.ticks = count()
        self.step_s = step_s

    def __call__(self) -> float:
        return next(self.ticks) * self.step_s


def new_builder(
    after: BuiltFlashblock,
    pool: TransactionPool,
    index: int = 1,
    bundles: BundlePool | None = None,
    share: FlashblockBudget = FULL_BUDGET,
    step_s: float = 0.0,
) -> FlashblockBuilder:
    assert after.working is not None
    block = after.working.copy()
    return FlashblockBuilder(
        after.flashblock.payload_id, index, block, pool, bundles or BundlePool(), share, SteppingClock(step_s)
    )


def fill_and_seal(builder: FlashblockBuilder) -> BuiltFlashblock:
    builder.refresh_transactions()
    assert builder.run(NEVER, NEVER)
    return builder.assemble()
