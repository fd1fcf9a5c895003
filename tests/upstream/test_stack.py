"""The check of preconfirmations on which the other tests rely."""

import asyncio

import pytest

from tests.upstream.runner import DOUBLES, on_stacks

pytestmark = pytest.mark.extended


@on_stacks(DOUBLES, client="op-geth", groups="a")
async def test_rewind_during_the_check_excuses_its_blocks_only_because_it_is_announced(stack, monkeypatch):
    monkeypatch.setattr("tests.upstream.stack.VERIFIER", "a")  # without op-batcher, the verifier follows no rewind
    await stack.start_conductors()
    number = await stack.wait_for_open_block("a")
    checking = asyncio.create_task(stack.assert_nothing_lost())
    await asyncio.sleep(0.1)
    await stack.set_recover_mode(True)  # the blocks are rebuilt without their transactions
    await stack.call("a/conductor", "conductor_rewind", hex(number - 2), None, "test")
    await checking
    await stack.wait_until_steady()
    stack.rewinds.clear()
    _, broken = await stack.broken_preconfirmations()
    assert broken
