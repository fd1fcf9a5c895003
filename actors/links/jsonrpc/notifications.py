"""The notifications of one subscription for one chain update, as WebSocket frames."""

from collections.abc import Iterator
from typing import NamedTuple

from websockets.frames import Frame, Opcode

from flashblocks.actors.links.memory_budget import SharedReservation
from flashblocks.wire.result_batch import TERMINATOR, ResultBatch


class Notifications(NamedTuple):
    """One message for each result, between `head` and `tail`. Equal subscriptions share `results` and `memory`."""

    head: bytes
    results: ResultBatch
    tail: bytes
    memory: SharedReservation

    def frames(self) -> Iterator[bytes]:
        """Yield the frames of each chunk of the results.

        A result that spans chunks becomes a fragmented message (RFC 6455 §5.4).
        """
        opcode, head = Opcode.TEXT, self.head
        for chunk in self.results.chunks():
            *ended, rest = chunk.split(TERMINATOR)
            frames = []
            for part in ended:
                frames.append(Frame(opcode, head + part + self.tail))
                opcode, head = Opcode.TEXT, self.head
            if rest:
                frames.append(Frame(opcode, head + rest, fin=False))
                opcode, head = Opcode.CONT, b""
            yield b"".join([each.serialize(mask=False) for each in frames])
