"""TCP relay to a binary that runs outside the cluster, or to the head's Jaeger.

Usage: `python -m flashblocks.actors.external.relay HOST:PORT=HOST:PORT …`

Connections to the left address are forwarded to the right one. While the target is unreachable they are aborted, as if
the binary were down.
"""

import asyncio
import sys
from collections.abc import Callable

from flashblocks.wire.host_port import WILDCARDS, is_dual_stack, split_host_port

CHUNK_BYTES = 65_536
CONNECT_S_MAX = 5.0


async def serve(listen: str, target: str, *, is_allowed: Callable[[str], bool] = lambda _: True) -> asyncio.Server:
    """Forward every connection to `listen` to `target`, both `HOST:PORT`; raise OSError if the port is in use.

    Args:
        is_allowed: Takes a client's address. An open connection ends at its first data after the result turns False.
    """
    waiting = set[asyncio.StreamReader]()  # after a client's EOF, asyncio itself would let its task be collected

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        peer = writer.get_extra_info("peername")  # None if the client has left already
        if peer is None or not is_allowed(peer[0]):
            writer.transport.abort()
            return
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                target_reader, target_writer = await asyncio.open_connection(*split_host_port(target))
        except OSError, TimeoutError:
            writer.transport.abort()
            return
        readers = {reader, target_reader}
        waiting.update(readers)
        try:
            await asyncio.gather(
                _copy(reader, target_writer, lambda: is_allowed(peer[0])), _copy(target_reader, writer)
            )
        finally:
            waiting.difference_update(readers)
            target_writer.close()
            writer.close()

    host, port = split_host_port(listen)
    return await asyncio.start_server(relay, WILDCARDS if is_dual_stack(host) else host, port)


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_allowed: Callable[[], bool] = lambda: True
) -> None:
    """Copy one direction until EOF. On an error, abort the connection, which also ends the other direction."""
    try:
        while chunk := await reader.read(CHUNK_BYTES):
            if not is_allowed():
                raise ConnectionAbortedError
            writer.write(chunk)
            await writer.drain()
        writer.write_eof()
    except OSError:
        writer.transport.abort()


async def _main(pairs: list[str]) -> None:
    servers = [await serve(*pair.split("=")) for pair in pairs]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
