"""Reading a cluster's streams across connections."""

from contextlib import aclosing

from websockets.asyncio.server import serve

from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.wire.frames import RewindFrame, encode_frame
from tests.actors.links.websocket.helpers import SUBPROTOCOL, flashblock_frame


async def test_new_connection_resumes_after_the_last_flashblock_or_rewind():
    rewind = RewindFrame(4, 6, bytes(32), 1, "test")
    script = iter([[flashblock_frame(7, 3)], [rewind], [rewind, flashblock_frame(7, 0)], [rewind]])
    paths = []

    async def send_and_close(connection):
        paths.append(connection.request.path)
        for frame in next(script):
            await connection.send(encode_frame(frame))

    async with serve(send_and_close, "127.0.0.1", 0, subprotocols=[SUBPROTOCOL]) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/ws"
        async with aclosing(stream_messages([url], resume=True)) as messages:
            for _ in range(5):
                await anext(messages)
    assert paths == ["/ws", *(f"/ws?from=7.{index}&rewind_epoch={epoch}" for index, epoch in ((4, 0), (0, 4), (1, 4)))]
