"""A third-party server without a lifeline endpoint counts as up for as long as it accepts connections."""

import asyncio

from flashblocks.actors.links.websocket.lifeline import Lifeline


class ForeignServer:
    """A third-party server that responds 404 to every request and exposes its connections for the test to close."""

    def __init__(self) -> None:
        self.idle: list[asyncio.StreamWriter] = []
        self.opened = asyncio.Condition()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.idle.append(writer)
        async with self.opened:
            self.opened.notify_all()
        if await reader.read(65536):
            writer.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        writer.close()

    async def until_opened(self, count: int) -> None:
        async with asyncio.timeout(20), self.opened:
            await self.opened.wait_for(lambda: len(self.idle) >= count)


async def test_falls_back_to_tcp_and_tolerates_idle_disconnects() -> None:
    foreign = ForeignServer()
    changes = []
    down = asyncio.Event()

    def on_change(up: bool) -> None:
        changes.append(up)
        if not up:
            down.set()

    server = await asyncio.start_server(foreign.serve, "127.0.0.1", 0)
    lifeline = Lifeline(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", on_change)
    lifeline.start()
    await foreign.until_opened(2)  # the rejected WebSocket handshake, then the idle TCP connection
    foreign.idle[-1].close()
    await foreign.until_opened(3)
    assert changes == [True]
    server.close()
    foreign.idle[-1].close()
    async with asyncio.timeout(20):
        await down.wait()
    assert changes == [True, False]
    await lifeline.close()
