"""A single sequencer that announces its heads and rewinds, and waiting for an rpc-node to follow it."""

from flashblocks.actors.links.websocket.connections import Query
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.execution.block.open_block import BuiltBlock
from flashblocks.wire.frames import Frame, RewindFrame, SealedFrame, merge_rewind
from tests.actors.op_node.single_sequencer import SingleSequencer
from tests.support.waiting import until


class RewindingSequencer(SingleSequencer):
    """A sequencer whose stream announces its head, and replays its rewinds to new subscribers, as a proxy does."""

    rewinds: tuple[RewindFrame, ...] = ()

    def _greet(self, query: Query) -> list[Frame]:
        return [*self.rewinds, *map(self._head_frame, self.sealed_blocks[-1:]), *super()._greet(query)]

    def _head_frame(self, block: BuiltBlock) -> SealedFrame:
        return SealedFrame(block.header.number, block.header.hash, self.epoch)

    async def build(self, blocks: int) -> BuiltBlock:
        """Seal blocks that differ from those of other epochs. Return the last, once a client calls it finalized."""
        for _ in range(blocks):
            self.start_block(randao=self.epoch)
            sealed = await self.seal()
            self.proxy.publish(self._head_frame(sealed))
        self.el.client.live.set_head(*[sealed.header.hash] * 3)
        return sealed

    def rewind_to(self, target: BuiltBlock) -> None:
        self.epoch += 1
        rewind = RewindFrame(self.epoch, target.header.number, target.header.hash, 1, "a revert")
        self.rewinds = merge_rewind(self.rewinds, rewind)
        self.el.client.live.set_head(*[target.header.hash] * 3)
        self.sealed_blocks = [target]
        self.frames.clear()
        self.proxy.publish(rewind)


async def wait_for_head(node: RpcNode, block: BuiltBlock) -> None:
    chain = node.driver.chain
    await until(lambda: chain.head.hash == chain.finalized_hash == block.header.hash, "the node has the head")
