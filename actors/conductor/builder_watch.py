"""Watch an external builder, and send it the blocks that it has missed.

rollup-boost forwards each block once, and op-rbuilder keeps its newest blocks only in memory. Without peers it never
catches up after a restart. Upstream's rollup-boost reports that, or a dead builder, up to a minute late.
"""

import asyncio
from typing import Final

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.op_node_repair import CALL_ERRORS, ZERO_HASH, block_hash_at
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.platform import Platform
from flashblocks.conductor.events import BuilderState, BuilderStateEvent
from flashblocks.replicated_state.state import ReplicatedState
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import ForkchoiceState
from flashblocks.wire.hexadecimal import WireError, to_int
from flashblocks.wire.keys import Secret
from flashblocks.wire.urls import redact_secrets

POLL_S: Final = 0.5
QUERY_S_MAX: Final = 2.0
LATE_BLOCKS_MAX: Final = 2
"""A builder that lacks no more blocks than this may only be slower than the execution client."""
BATCH_BLOCKS: Final = 64


class BuilderWatch:
    """Keeps the builder at `url`, which is its engine port, at the op-node's head.

    Attributes:
        problem: Why the builder cannot build the next block, or an empty string.
    """

    def __init__(self, url: str, secret: Secret | None, control: ControlLoop, platform: Platform, log: Logger) -> None:
        self.problem = ""
        self._client = platform.rpc_client(url, jwt_secret=secret, timeout_s=QUERY_S_MAX)
        self._engine = EngineClient(self._client)
        self._lifeline = platform.lifeline(url, self._on_connection)
        self._control = control
        self._log = log

    async def run(self) -> None:
        """Check the builder until cancelled."""
        self._lifeline.start()
        while True:
            await asyncio.sleep(POLL_S)
            head = self._control.core.op_node_head
            try:
                if not self._lifeline.up:
                    self._on_connection(False)
                elif head is not None and self._state.is_canonical(*head) and await self._catch_up(*head):
                    self._report(BuilderState.IN_SYNC, "")
            except CALL_ERRORS as error:
                if self._lifeline.up:
                    self._report(BuilderState.BEHIND, f"the builder does not follow the chain: {error}")

    async def close(self) -> None:
        """Close the connections."""
        await self._lifeline.close()
        await self._client.close()

    @property
    def _state(self) -> ReplicatedState:
        return self._control.core.context.raft_status.replicated_state

    def _on_connection(self, up: bool) -> None:
        if not up:
            self._report(BuilderState.DOWN, f"the builder at {redact_secrets(self._client.url)} refuses connections")

    def _report(self, state: BuilderState, problem: str) -> None:
        self.problem = problem
        if state is not self._control.core.builder_state:
            (self._log.warning if problem else self._log.info)("builder", state=state.name.lower(), problem=problem)
            self._control.dispatch(BuilderStateEvent(state))

    async def _catch_up(self, number: int, block_hash: bytes) -> bool:
        """Send a batch of the blocks up to this one that the builder lacks, and return whether it has them all now."""
        if await block_hash_at(self._client, number) == block_hash:
            return self._lifeline.up
        common = await self._common_ancestor(number)
        if number - common > LATE_BLOCKS_MAX:
            self._report(BuilderState.BEHIND, f"the builder is catching up from block {common} to block {number}")
        last = min(number, common + BATCH_BLOCKS)
        for each in range(common + 1, last + 1):
            if (block := await self._control.read_block(each)) is None:
                raise WireError(f"block {each} cannot be read; add debug to the execution client's --http.api")
            await self._engine.new_payload(block)
            block_hash = block.payload.block_hash
        if await block_hash_at(self._client, last) != block_hash:  # rollup-boost may have moved the head meanwhile
            await self._engine.set_head(ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH))
        return last == number and await block_hash_at(self._client, last) == block_hash and self._lifeline.up

    async def _common_ancestor(self, below: int) -> int:
        """Return the number of a committed block on the builder's chain. One that is too old to compare counts."""
        number, step = min(below - 1, to_int(await self._client.call("eth_blockNumber"))), 1
        oldest = self._state.head_number + 1 - len(self._state.recent_hashes)
        while number > 0 and self._state.hash_at(number) not in (None, await block_hash_at(self._client, number)):
            # The oldest known block is never skipped, because the chain may begin there.
            number = max(oldest if number > oldest else 0, number - step)
            step *= 2
        return number
