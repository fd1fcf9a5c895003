"""Build replicated states for the conductor tests, using the real state machine."""

import msgspec

from flashblocks.replicated_state.commands import Accepted, Append, Claim, Seal, SealWithPayload
from flashblocks.replicated_state.state_machine import StateMachine
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, envelope_to_bytes
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    body_digest,
    encode_body,
)

NODE = "sequencer-0"
GENESIS = b"\xaa" * 32


def flashblock(number: int, index: int, parent_hash: bytes) -> Flashblock:
    base = FlashblockBase(
        b"\1" * 32, parent_hash, b"\2" * 20, b"\3" * 32, number, 10**8, 1000 + 2 * number, b"\0" * 9, 7
    )
    position = number.to_bytes(1 if number < 256 else 2, "big") + bytes((index,))
    block_hash = position.rjust(32, b"\x0b")
    diff = FlashblockDiff(b"\4" * 32, b"\5" * 32, b"\0" * 256, index, block_hash, (position,), b"\6" * 32)
    return Flashblock(
        b"\4" + number.to_bytes(7, "big"), index, base if index == 0 else None, diff, FlashblockMetadata(number)
    )


class ChainBuilder:
    """Grow a chain in a state machine, block by block, within one epoch."""

    def __init__(self, epoch: int = 1) -> None:
        self.state_machine = StateMachine(0, GENESIS)
        self.epoch = epoch
        self.envelopes: dict[int, Envelope] = {}
        self._apply(Claim(epoch, NODE))

    def add_flashblocks(self, count: int) -> None:
        """Open the next block with `count` flashblocks."""
        number = self.state_machine.head[0] + 1
        parent = self.state_machine.head[1]
        flashblocks_built = [flashblock(number, index, parent) for index in range(count)]
        for one in flashblocks_built:
            body = encode_body(one)
            self._apply(
                Append(
                    self.epoch,
                    NODE,
                    one.payload_id,
                    number,
                    one.index,
                    parent,
                    one.diff.block_hash,
                    body_digest(body),
                    body,
                    f"00-{number:032x}-{one.index + 1:016x}-01",
                )
            )
        self.envelopes[number] = assemble(flashblocks_built)

    def seal(self) -> None:
        """Seal the open block."""
        block = self.state_machine.open_block
        self._apply(Seal(self.epoch, NODE, block.number, block.payload_id, block.last_index, block.block_hash))

    def add_fallback_block(self, *transactions: bytes) -> None:
        """Seal a block without flashblocks. By default it contains one user transaction."""
        number = self.state_machine.head[0] + 1
        parent = self.state_machine.head[1]
        envelope = assemble([flashblock(number, 0, parent)])
        if transactions:
            payload = msgspec.structs.replace(envelope.payload, transactions=transactions)
            envelope = msgspec.structs.replace(envelope, payload=payload)
        payload = envelope.payload
        self._apply(SealWithPayload(self.epoch, NODE, number, parent, payload.block_hash, envelope_to_bytes(envelope)))
        self.envelopes[number] = envelope

    def add_blocks(self, count: int, flashblocks: int = 3) -> None:
        for _ in range(count):
            self.add_flashblocks(flashblocks)
            self.seal()

    def _apply(self, command) -> None:
        result, _ = self.state_machine.apply(command)
        assert isinstance(result, Accepted), result
