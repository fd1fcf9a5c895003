"""A loopback relay with a limited rate and a round trip, for tests on the `idle_clock`."""

import asyncio
import socket
from collections import deque
from contextlib import suppress
from typing import Self

from yarl import URL

PIECE_S = 0.08  # the time for which one connection has the link to itself
PIECE_BYTES_MIN = 4096
BUFFER_BYTES = 128 * 1024
BYTES_PER_MBIT = 125_000


class NarrowLink:
    """A client's link to servers. All connections share its rate from the servers; the other direction has no limit."""

    def __init__(self, mbit_per_s: float, round_trip_s: float = 0.08) -> None:
        self.mbit_per_s = mbit_per_s
        self.received_bytes = 0
        self._delay_s = round_trip_s / 2
        self._free_at = 0.0
        self._servers: list[asyncio.Server] = []
        self._relays: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for server in self._servers:
            server.close()
        await self.disconnect()

    async def to(self, url: str) -> str:
        """Return the URL that reaches the loopback server at `url` over this link."""

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self._relays.add(asyncio.create_task(self._relay(reader, writer, URL(url).port)))

        self._servers.append(await asyncio.start_server(accept, "127.0.0.1", 0))
        return str(URL(url).with_port(self._servers[-1].sockets[0].getsockname()[1]))

    async def disconnect(self) -> None:
        """Break all connections."""
        relays, self._relays = self._relays, set()
        await asyncio.sleep(0)  # a task that has not started would not close its connection
        for relay in relays:
            relay.cancel()
        await asyncio.gather(*relays, return_exceptions=True)

    async def _relay(self, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter, port: int) -> None:
        writers = [to_client]
        upstream = socket.socket(proto=socket.IPPROTO_TCP)  # only then does asyncio disable Nagle's algorithm
        upstream.setblocking(False)
        # Before connecting: a buffer that shrinks later drops segments, and their retransmission takes real time.
        upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
        try:
            await asyncio.sleep(2 * self._delay_s)  # TCP's handshake
            await asyncio.get_running_loop().sock_connect(upstream, ("127.0.0.1", port))
            from_server, to_server = await asyncio.open_connection(sock=upstream)
            writers.append(to_server)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._copy(from_client, to_server, is_limited=False))
                tasks.create_task(self._copy(from_server, to_client, is_limited=True))
        finally:
            for writer in writers:
                writer.transport.abort()
            if len(writers) == 1:
                upstream.close()

    async def _copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, is_limited: bool) -> None:
        """Copy one direction. Raise when it ends, which ends the other too."""
        loop = asyncio.get_running_loop()
        in_flight: deque[bytes] = deque()  # timers that are due at the same time run in any order
        with suppress(ConnectionError):
            while piece := await reader.read(max(PIECE_BYTES_MIN, int(PIECE_S * self.mbit_per_s * BYTES_PER_MBIT))):
                if is_limited:
                    took_s = len(piece) / (self.mbit_per_s * BYTES_PER_MBIT)
                    self._free_at = max(self._free_at, loop.time()) + took_s
                    await asyncio.sleep(self._free_at - loop.time())
                    self.received_bytes += len(piece)
                in_flight.append(piece)
                loop.call_later(self._delay_s, _write_next, writer, in_flight)
                await writer.drain()
        await asyncio.sleep(2 * self._delay_s)
        raise ConnectionError


def _write_next(writer: asyncio.StreamWriter, in_flight: deque[bytes]) -> None:
    if not writer.is_closing():
        writer.write(in_flight.popleft())
