"""A check of who listens at a Raft address, before that address is written to the log."""

import asyncio
from typing import Final

from flashblocks.raft.certificates import Credentials
from flashblocks.raft.channel import HANDSHAKE_BYTES_MAX, Channel, ChannelError
from flashblocks.raft.settings import RaftSettings, split_address
from flashblocks.raft.transport import cluster_context
from flashblocks.wire.keys import keys_of

PROBE_S_MAX: Final = 3.0


async def identify_member(settings: RaftSettings, address: str) -> str:
    """Complete a TLS handshake with *address*, and return the member's name in its certificate.

    Raises:
        OSError: If there is no connection, or no response within `PROBE_S_MAX`.
        RaftSettingsError: If the address is invalid.
        ChannelError: If the other side is no Raft node with this cluster's password and genesis.
    """
    credentials = Credentials(settings.node_id, keys_of(settings.password), cluster_context(settings))
    channel = Channel(credentials, initiator=True)
    async with asyncio.timeout(PROBE_S_MAX):
        reader, writer = await asyncio.open_connection(*split_address(address, label="the server"))
        try:
            while channel.peer is None:
                writer.write(channel.take_output())
                received = await reader.read(HANDSHAKE_BYTES_MAX)
                if not received:
                    raise ChannelError("the connection was closed during the TLS handshake")
                channel.feed(received)
        finally:
            writer.close()
    return channel.peer.member
