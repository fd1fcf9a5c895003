"""Whatever produces a flashblock, members of an earlier release can decode what is submitted."""

import pytest

from flashblocks.rollup_boost.events import ClientPayloadsEvent, FallbackBuildResultEvent, FlashblockReceivedEvent
from flashblocks.rollup_boost.older_members import event_for_protocol
from flashblocks.wire.frames import frame_for_protocol
from tests.wire.additions import frame_with_additions


@pytest.mark.parametrize(
    "event_with",
    [
        FlashblockReceivedEvent,
        lambda *built: FallbackBuildResultEvent(bytes(8), 0, *built),
        lambda *built: FallbackBuildResultEvent(bytes(8), 0, error="failed"),
        lambda *built: ClientPayloadsEvent(1, bytes(8), None, None, (built, built)),
    ],
    ids=["builder", "fallback flashblock", "failed build", "fallback payload"],
)
def test_newer_fields_are_removed(samples, event_with):
    flashblock = samples.flashblock(0)
    frame = frame_with_additions(samples.frame(flashblock))
    assert event_for_protocol(event_with(frame, flashblock), 1) == event_with(frame_for_protocol(frame, 1), flashblock)
