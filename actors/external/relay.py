"""TCP relay to a binary that runs outside the cluster.

Usage: `python -m flashblocks.actors.external.relay HOST:PORT=HOST:PORT …`

Connections to the left address are forwarded to the right one. While the target is unreachable they are aborted, as if
the binary were down.
"""

from __future__ import annotations

import asyncio
import sys

CHUNK_BYTES = 65_536
CONNECT_S_MAX = 5.0


async def serve(listen: str, target: str) -> asyncio.Server:
    """Forward every connection to `listen` to `target`, both `HOST:PORT`; raise OSError if the port is in use."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(CONNECT_S_MAX):
                target_reader, target_writer = await asyncio.open_connection(*_address(target))
        except (OSError, TimeoutError):
            writer.transport.abort()
            return
        await asyncio.gather(_copy(reader, target_writer), _copy(target_reader, writer))
        target_writer.close()
        writer.close()

    return await asyncio.start_server(relay, *_address(listen))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy one direction until EOF. On an error, abort the connection, which also ends the other direction."""
    try:
        while chunk := await reader.read(CHUNK_BYTES):
            writer.write(chunk)
            await writer.drain()
        writer.write_eof()
    except OSError:
        writer.transport.abort()


def _address(text: str) -> tuple[str, int]:
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)


async def _main(pairs: list[str]) -> None:
    servers = [await serve(*pair.split("=")) for pair in pairs]
    await asyncio.gather(*(server.serve_forever() for server in servers))


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
