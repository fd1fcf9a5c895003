"""The drill of an override waits for the handover, which is asynchronous, and then requires its blocks."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.chaos.faults.operator_actions import REJOIN_S_MAX, wait_for_rejoin
from flashblocks.chaos.target import DrillError
from tests.support.virtual_clock import on_virtual_clock


@pytest.mark.parametrize(
    ("ends_after_s", "block_status", "error"),
    [(2.0, "committed", None), (REJOIN_S_MAX + 1, "committed", "still leads"), (0.0, "unknown", "block 7")],
)
@on_virtual_clock
async def test_override_must_end_in_time_with_its_blocks_committed(world, ends_after_s, block_status, error):
    now = asyncio.get_running_loop().time
    ends_at = now() + ends_after_s

    async def status(url):
        return Status(role="overridden" if now() < ends_at else "leader")

    async def call(*arguments, timeout_s):
        return block_status

    target = SimpleNamespace(status=status, client=lambda url: SimpleNamespace(call=call))
    group = SimpleNamespace(name="a", conductor=SimpleNamespace(rpc="a/conductor"))
    with pytest.raises(DrillError, match=error) if error else nullcontext():
        await wait_for_rejoin(target, group, (7, "0x07"))
    assert error or now() >= ends_at
