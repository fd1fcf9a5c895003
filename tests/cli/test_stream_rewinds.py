from collections.abc import AsyncIterator

import pytest

from flashblocks.cli import stream
from flashblocks.wire.frames import Frame, RewindFrame
from tests.cli.stream_frames import frame


async def test_replayed_rewinds_are_not_reported_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    flashblock = frame(7, 0)
    old = RewindFrame(flashblock.epoch, 3, bytes(32), 1, "before the subscription")
    new = RewindFrame(flashblock.epoch + 1, 5, bytes(32), 2, "while subscribed")

    async def messages(urls: list[str], resume, on_error) -> AsyncIterator[Frame]:
        for message in (old, flashblock, new, old, new):  # the last two are replayed after a reconnect
            yield message

    monkeypatch.setattr(stream, "stream_messages", messages)
    seen = [(type(event), event.number) async for event in stream.follow_stream([])]
    assert seen == [(stream.SeenFlashblock, 7), (stream.SeenRewind, 5)]
