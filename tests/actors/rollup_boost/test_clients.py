"""Tests that a flashblock and its execution result always fit into one frame."""

import msgpack
import pytest

from flashblocks.actors.rollup_boost.clients import ApplyResult, UpstreamClient
from flashblocks.rollup_boost.events import ApplyStatus, EngineTarget
from flashblocks.wire.flashblock import body_digest
from flashblocks.wire.frames import FRAME_SIZE_BYTES_MAX, CommittedFrame, FlashblockFrame, decode_frame


class RecordingClient:
    """A fake execution client that records the frame it receives and responds VALID."""

    async def post_binary(self, path, body):
        self.frame = decode_frame(body)
        return msgpack.packb({"status": "VALID", "expected_index": 5})


@pytest.mark.parametrize(("body_bytes", "is_included"), [(1_000, True), (FRAME_SIZE_BYTES_MAX - 100_000, False)])
async def test_execution_result_is_omitted_when_frame_would_be_too_large(body_bytes, is_included):
    body = bytes(body_bytes)
    execution_result = bytes(200_000)
    frame = FlashblockFrame(3, 7, 4, bytes(8), bytes(32), bytes(32), body_digest(body), "", body)
    client = RecordingClient()
    result = await UpstreamClient(EngineTarget.BUILDER, client).apply(frame, lambda: None, execution_result)
    assert result == ApplyResult(ApplyStatus.VALID, 5)
    assert client.frame == (CommittedFrame(frame, execution_result) if is_included else frame)
