"""The link connection class, which uses private names of `websockets`, against the installed version."""

import websockets

from flashblocks.actors.links.websocket.connections import LinkClientConnection


async def test_link_closes_cleanly():
    async with websockets.serve(lambda peer: peer.wait_closed(), "127.0.0.1", 0) as server:
        url = f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        link = await websockets.connect(url, create_connection=LinkClientConnection, proxy=None)
        await link.close()
    assert link.close_code == websockets.CloseCode.NORMAL_CLOSURE
