"""A transaction's trace marks the inclusion in a flashblock that its builder never saw committed."""

from dataclasses import replace
from pathlib import Path

import pytest

from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.tracing import names
from flashblocks.tracing.context import transaction_root
from flashblocks.wire.assembly import assemble
from flashblocks.wire.flashblock import decode_body, encode_body
from flashblocks.wire.frames import build_frame
from tests.actors.builder.builder_driver import Driver, running_builder
from tests.support.virtual_clock import World, on_virtual_clock
from tests.tracing.tracer_harness import TracerHarness


async def send_traced(driver: Driver, account: int) -> bytes:
    """Send a transfer as the ingress does, and wait for its flashblock."""
    raw = driver.transfer(account)
    headers = {"traceparent": transaction_root(decode_transaction(raw).hash).traceparent}
    await driver.rpc.call("eth_sendRawTransaction", "0x" + raw.hex(), headers=headers)
    await driver.streamed(len(driver.frames) + 1)
    assert driver.frames[-1].diff.transactions == (raw,)
    return raw


@pytest.mark.parametrize(
    ("ending", "marked"), [("sealed whole", []), ("sealed early", [2]), ("leader lost", [2]), ("handed over", [2])]
)
@on_virtual_clock
async def test_only_an_inclusion_without_a_commit_is_marked(
    world: World, tmp_path: Path, ending: str, marked: list[int]
) -> None:
    harness = TracerHarness()
    async with running_builder(tmp_path, replace(world.platform, stages=lambda *_: harness.stages)) as driver:
        attributes = await driver.on_time_attributes()
        identifier = await driver.build(attributes)
        await driver.streamed(1)
        first = await send_traced(driver, 0)
        second = await send_traced(driver, 1)
        if ending == "sealed whole":  # behind upstream's rollup-boost, which reports no commits
            await driver.finish_block(identifier)
        elif ending == "sealed early":
            await driver.set_head(assemble(driver.frames[:2]))
        else:
            committed = driver.frames[1]
            await driver.apply(build_frame(committed, encode_body(committed), driver.head.hash, epoch=2))
            successors = driver.foreign_frames(attributes, [first], [second, driver.transfer(2)])
            if ending == "handed over":
                await driver.apply(successors[2])
            await driver.set_head(assemble([decode_body(frame.body) for frame in successors]))
        spans = harness.spans()
    includes = {span.span_id: span.attributes[names.FLASHBLOCK_INDEX] for span in spans if span.name == names.INCLUDE}
    assert sorted(includes.values()) == [1, 2]
    marks = [span for span in spans if span.name == "commit not seen 0"]
    assert [includes[span.parent_id] for span in marks] == marked
