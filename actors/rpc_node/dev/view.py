"""A development chain's view, in which `pending` has the requested time and a read never waits for a slot."""

from typing import Any

from flashblocks.actors.rpc_node.dev.sealer import Sealer
from flashblocks.actors.rpc_node.view import PreconfView
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.execution.rpc.arguments import LATEST, PENDING, BlockId, parse_block_id
from flashblocks.execution.rpc.serialization import RpcBlock


class _UnopenedBlock(ChainBlock):
    """The next block, before the leader has opened it."""

    __slots__ = ()

    @property
    def hash(self) -> bytes:
        return ZERO_HASH


class DevChainView(PreconfView):
    """The view of a development chain. The other arguments are those of `PreconfView`."""

    def __init__(self, sealer: Sealer, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._sealer = sealer

    async def block(self, value: Any, default: BlockId = LATEST) -> RpcBlock | None:
        """Return a block. `pending` is always the next one, from which test frameworks read the time."""
        found = await super().block(value, default)
        if found is None or parse_block_id(value, default) != PENDING:
            return found
        header = self._next_header(found)
        return found if header == found.header else _UnopenedBlock(header, (), (), found.state)

    def _next_header(self, newest: RpcBlock) -> Header:
        return self._sealer.next_header(newest)

    async def _wait_for_seal(self, number: int, seconds: float) -> None:
        self._sealer.seal_for_read(number)
        await super()._wait_for_seal(number, seconds)
