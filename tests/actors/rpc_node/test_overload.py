"""An rpc-node in front of a chain that includes fewer transactions than arrive, on the virtual clock."""

import asyncio
from collections import deque
from pathlib import Path

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.rpc_node import sender
from flashblocks.actors.rpc_node.send_pacer import SendPacer
from flashblocks.admission import overload
from flashblocks.admission.core import HOLD_S
from flashblocks.execution.pool.validation import decode_for_pool
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED
from tests.actors.rpc_node.following_node import start_node
from tests.support.virtual_clock import World, on_virtual_clock

INCLUDED_PER_FLASHBLOCK = 8
OFFERED_PER_FLASHBLOCK = 16
FLASHBLOCK_S = 0.2
BUSY_MESSAGE = "the chain is busy: transactions are arriving faster than it can include them; try again"
NONCE_GAP_MESSAGE = "the chain is busy: an earlier nonce of this sender is missing; send it first, then try again"


@on_virtual_clock
async def test_overload_is_rejected_before_decoding_and_strands_nothing(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    decoded = []
    monkeypatch.setattr(sender, "decode_for_pool", lambda raw: decoded.append(raw) or decode_for_pool(raw))
    sequencer, _, client = await start_node(world, tmp_path)
    queue = deque[tuple[float, bytes]]()
    waits_s = []

    async def send(nonce: int) -> str | None:
        raw = sequencer.forge.transfer(0, nonce)
        try:
            await client.call("eth_sendRawTransaction", data(raw))
        except RpcRejected as error:
            assert error.code == LIMIT_EXCEEDED
            return error.message
        queue.append((world.time(), raw))
        return None

    outcomes: list[str | None] = []
    started_at = world.time()
    for _ in range(25):
        for _ in range(OFFERED_PER_FLASHBLOCK):
            await world.sleep_until(started_at + len(outcomes) * FLASHBLOCK_S / OFFERED_PER_FLASHBLOCK)
            outcomes.append(await send(outcomes.count(None)))
        included = [queue.popleft() for _ in range(min(len(queue), INCLUDED_PER_FLASHBLOCK))]
        sequencer.publish_flashblock(*(raw for _, raw in included), from_pool=False)
        waits_s += [world.time() - sent_at for sent_at, _ in included]
    assert len(waits_s) == 25 * INCLUDED_PER_FLASHBLOCK
    assert max(waits_s) < 2.1
    assert set(outcomes) == {None, BUSY_MESSAGE}
    assert len(decoded) - outcomes.count(None) < outcomes.count(BUSY_MESSAGE) / 5

    missing = outcomes.count(None)
    while await send(missing) is None:
        missing += 1
    await asyncio.sleep(6.0)  # shedding ends
    assert [await send(missing + step) for step in (1, 2)] == [NONCE_GAP_MESSAGE] * 2
    overtaking = [asyncio.create_task(send(missing + step)) for step in (2, 1)]
    await asyncio.sleep(HOLD_S / 2)
    assert [await send(missing), *await asyncio.gather(*overtaking)] == [None] * 3


@pytest.mark.parametrize("is_streamed", [True, False], ids=["in a flashblock", "sealed only"])
@on_virtual_clock
async def test_delay_includes_the_wait_before_decoding(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_streamed: bool
) -> None:
    waits_s = []
    monkeypatch.setattr(SendPacer, "wait", lambda self, goes_first: asyncio.sleep(0.7))
    monkeypatch.setattr(
        overload.Overload, "on_included", lambda _, now, included: waits_s.extend(now - each.since for each in included)
    )
    sequencer, _, client = await start_node(world, tmp_path)
    raw = sequencer.forge.transfer(0, 0)
    await client.call("eth_sendRawTransaction", data(raw))
    if not is_streamed:
        sequencer.withheld.add((1, 1))
        sequencer.resendable = False
    sequencer.publish_flashblock(raw, from_pool=False)
    await sequencer.seal()
    sequencer.start_block()
    await asyncio.sleep(0.1)
    assert waits_s == [pytest.approx(0.7, abs=0.1)]
