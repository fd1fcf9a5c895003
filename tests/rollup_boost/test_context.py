from types import SimpleNamespace

import pytest

from flashblocks.rollup_boost.actions import IncrementCounterAction
from flashblocks.rollup_boost.block_state import BlockState
from flashblocks.rollup_boost.config import CoreConfig
from flashblocks.rollup_boost.context import CoreContext
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.selection import ExecutionMode

ENABLED = ExecutionMode.ENABLED
DRY_RUN = ExecutionMode.DRY_RUN


@pytest.mark.parametrize(
    ("mode", "block_mode", "done", "leading", "paused", "commit_required", "expected"),
    [
        (ENABLED, ENABLED, False, True, False, True, True),
        (DRY_RUN, ENABLED, False, True, False, True, False),  # the operator has stopped the stream
        (ENABLED, DRY_RUN, False, True, False, True, False),  # the block started with streaming disabled
        (ENABLED, ENABLED, True, True, False, True, False),  # sealed or superseded
        (ENABLED, ENABLED, False, False, False, True, False),  # another group leads
        (ENABLED, ENABLED, False, True, True, True, False),  # the conductor rejected a submission
        (ENABLED, ENABLED, False, False, True, False, True),  # commits are not required
    ],
)
def test_conditions_for_submitting(
    samples: SimpleNamespace,
    mode: ExecutionMode,
    block_mode: ExecutionMode,
    done: bool,
    leading: bool,
    paused: bool,
    commit_required: bool,
    expected: bool,
) -> None:
    context = CoreContext(CoreConfig(commit_required=commit_required), mode, leading=leading)
    block = BlockState(samples.payload_id, samples.head, mode=block_mode, done=done, submissions_paused=paused)
    assert context.may_submit(block) is expected


def test_violation_is_counted_and_excludes_builder_from_block(samples: SimpleNamespace) -> None:
    context = CoreContext(CoreConfig(), ENABLED, now=5.0)
    block = BlockState(samples.payload_id, samples.head)
    context.record_violation(block, "garbage", "not JSON")
    assert block.distrust_reason == "", "a malformed message does not exclude the builder from the block"
    context.record_violation(block, "invalid", "root")
    assert block.distrust_reason == "invalid"
    assert context.peer(EngineTarget.BUILDER).unhealthy_reason == "garbage: not JSON", (
        "the first violation of a block is kept"
    )
    assert context.actions == [
        IncrementCounterAction("extend_payload_errors", "garbage", "not JSON"),
        IncrementCounterAction("extend_payload_errors", "invalid", "root"),
    ]
