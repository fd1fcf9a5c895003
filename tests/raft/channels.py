"""Both ends of an encrypted channel, connected in memory."""

from functools import cache

from flashblocks.raft.certificates import Credentials
from flashblocks.raft.channel import Channel
from flashblocks.wire.keys import keys_of


@cache
def credentials(member: str, password: bytes = b"s" * 32, context: bytes = b"c") -> Credentials:
    return Credentials(member, keys_of(password), context)


def channel_pair(dialling: Credentials | None = None) -> tuple[Channel, Channel]:
    dialler = Channel(dialling or credentials("dialler"), initiator=True)
    listener = Channel(credentials("listener"), initiator=False)
    for sender, receiver in ((dialler, listener), (listener, dialler), (dialler, listener)):
        assert receiver.feed(sender.take_output()) == []
    return dialler, listener


def encrypted(channel: Channel, message: bytes) -> bytes:
    return b"".join(channel.encrypt(message))
