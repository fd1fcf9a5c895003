"""Seals blocks, so that every sealed block begins with the flashblocks that were published at its height.

Our rollup-boost returns exactly the committed flashblocks, and resumes the open block after a failover. Upstream's does
neither, so with it the conductor does both:

- A payload that continues the open block is sealed, after what it adds has been committed as a last flashblock. If
  nothing was streamed at its height, that flashblock is the whole block.
- For any other payload, the conductor has the committed transactions built as a block, and seals that instead.
- A new leader has its builder continue from the committed transactions, seals the block when it is due, and only then
  starts the sequencer.

Flashblocks from upstream's rollup-boost are committed before anything has executed them. If they cannot be executed,
a rewind to the head withdraws them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec

from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.external_stream import ExternalStream
from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.op_node_repair import ZERO_HASH
from flashblocks.actors.conductor.rewinds import RewindRpc
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.conductor.external_build import from_payload, next_frame, prefix_attributes
from flashblocks.conductor.operations import ENGINE_BEHIND
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, commit_error_message, is_sealed, seal_command
from flashblocks.replicated_state.commands import ProposalOutcome, Rejected, Seal
from flashblocks.replicated_state.state import OpenBlock
from flashblocks.tracing.logs import Logger
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.engine import INVALID_PAYLOAD_ATTRIBUTES, UNKNOWN_PAYLOAD, Envelope, ForkchoiceState
from flashblocks.wire.hexadecimal import WireError, quantity
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

SEALING_S: Final = 0.08
"""How long before its timestamp a resumed block is sealed. The op-node must import it and start by then."""
POLL_S: Final = 0.02
PREFIX_ATTEMPTS: Final = 2  # a client that restarts between two calls also reports an unknown payload
REFUSAL_CODES: Final = (INVALID_PAYLOAD_ATTRIBUTES, UNKNOWN_PAYLOAD, INVALID_PARAMS)
WITHDRAWAL_REASON: Final = "the flashblocks of the open block cannot be executed"


class _Unfit(RpcError):
    """A payload is invalid, or lacks committed transactions."""

    def __init__(self, text: str) -> None:
        super().__init__(SERVER_ERROR, text)


class BlockSealer:
    """Commits the op-node's payloads, and completes an open block that rollup-boost cannot resume.

    Args:
        engine: The Engine API of this group's rollup-boost.
        block_clock: Returns the current time on the clock of block timestamps.
    """

    def __init__(
        self,
        settings: Settings,
        state_selector: StateSelector,
        control: ControlLoop,
        stream: ExternalStream,
        rewinds: RewindRpc,
        op_node: OpNodeClient,
        engine: EngineClient,
        block_clock: Callable[[], float],
        trace: ConductorTrace,
        log: Logger,
    ) -> None:
        self.is_external = False
        """Whether rollup-boost streamed plain JSON when it was last connected."""
        self._settings = settings
        self._state_selector = state_selector
        self._control = control
        self._core = control.core
        self._stream = stream
        self._rewinds = rewinds
        self._op_node = op_node
        self._engine = engine
        self._block_clock = block_clock
        self._trace = trace
        self._log = log

    async def commit_unsafe_payload(self, obj: object) -> None:
        """Commit a payload. An error that starts with `prefix mismatch` asks the op-node to seal the block again."""
        envelope = Envelope.from_json(obj)
        if self.is_external:
            await self._stream.wait_for_tail(envelope.payload)
        try:
            await self._seal(envelope, may_extend=self.is_external)
        except (EngineRejected, EngineNoResponse) as error:
            raise RpcError(SERVER_ERROR, f"payload validation failed: {error}") from None
        except _Unfit as unfit:
            block = self._state_selector.replicated_state.open_block
            if block is None or block.parent_hash != envelope.payload.parent_hash:
                raise
            if not self.is_external and block.block_hash != envelope.payload.block_hash:
                raise  # our rollup-boost returns the committed flashblocks when it is asked again
            self._log.warning("sealing the published transactions instead", block=block.number, error=unfit.message)
            with suppress(EngineRejected, EngineNoResponse):
                if (sealed := await self._seal_prefix()) is not None:
                    # Not awaited: upstream's op-node imports nothing while it waits for this response.
                    self._control.tasks.spawn(self._op_node.push_block(sealed), "push block")
            raise

    async def finish_open_block(self) -> str | None:
        """Seal an open block that rollup-boost cannot resume, and give it to the op-node. Return the error, if any."""
        block = self._state_selector.replicated_state.open_block
        if block is None or not (self.is_external or block.block_hash == OMITTED_HASH):
            return None
        self._log.info("finishing the open block", block=block.number, flashblocks=len(block.entries))
        try:
            sealed = await self._resume(block) if self.is_external else None
            sealed = sealed or await self._seal_prefix()
        except (EngineRejected, EngineNoResponse, RpcError) as error:
            if isinstance(error, EngineRejected) and error.syncing:
                return ENGINE_BEHIND
            self._log.warning("failed to finish the open block", block=block.number, error=str(error))
            return str(error)
        if sealed is not None:
            await self._op_node.push_block(sealed)
        return None

    # Building

    async def _resume(self, block: OpenBlock) -> Envelope | None:
        """Have the builder continue the block until it is due. Return the sealed block, or None if that failed."""
        try:
            envelope = await self._build(block, no_tx_pool=False)
            await self._stream.wait_for_tail(envelope.payload)
            await self._seal(envelope, may_extend=True)
        except _Unfit:
            return None
        return envelope

    async def _seal_prefix(self) -> Envelope | None:
        """Seal a block of only the committed transactions and return it. If there can be none, withdraw them."""
        for _ in range(PREFIX_ATTEMPTS):
            block = self._state_selector.replicated_state.open_block
            if block is None:
                return None
            try:
                envelope = await self._build(block, no_tx_pool=True)
                await self._seal(envelope, may_extend=True)
            except _Unfit as unfit:
                self._log.error("the published transactions form no block", block=block.number, error=unfit.message)
                refused = block
            else:
                return envelope
        if self._state_selector.replicated_state.open_block == refused:
            await self._rewinds.rewind(quantity(refused.number - 1), None, WITHDRAWAL_REASON)
        return None

    async def _build(self, block: OpenBlock, *, no_tx_pool: bool) -> Envelope:
        """Build on the open block's transactions. Raises `_Unfit` if the execution client refuses them."""
        epoch = self._require_epoch()
        try:
            attributes = prefix_attributes(block, no_tx_pool=no_tx_pool)
            forkchoice = ForkchoiceState(block.parent_hash, ZERO_HASH, ZERO_HASH)
            payload_id = await self._engine.start_build(forkchoice, attributes)
            if not no_tx_pool:
                await self._wait_until_due(attributes.time_s, epoch)
            return await self._engine.get_payload(
                payload_id, version=self._op_node.payload_version(attributes.timestamp)
            )
        except (EngineRejected, WireError) as error:
            if isinstance(error, WireError) or error.code in REFUSAL_CODES:
                raise _Unfit(str(error)) from None
            raise

    async def _wait_until_due(self, time_s: float, epoch: int) -> None:
        """Wait until it is time to seal. A group that fails meanwhile does not wait, so that it can hand over."""
        now = asyncio.get_running_loop().time
        seal_at = now() + min(time_s - self._block_clock(), self._settings.block_time_s) - SEALING_S
        while now() < seal_at and self._core.control.health.healthy and self._core.epoch == epoch:  # noqa: ASYNC110
            await asyncio.sleep(min(POLL_S, max(seal_at - now(), POLL_S / 20)))
        if self._core.epoch != epoch:
            raise RpcError(SERVER_ERROR, NOT_LEADER)

    # Committing

    async def _seal(self, envelope: Envelope, *, may_extend: bool) -> None:
        """Commit a payload. With `may_extend`, it need only begin with the committed transactions.

        Raises:
            RpcError: If it is not known to be sealed.
            EngineRejected: If the engine could not validate it; also EngineNoResponse.
        """
        epoch = self._require_epoch()
        payload = envelope.payload
        state = self._state_selector.replicated_state
        if is_sealed(state, envelope):
            return
        block = state.open_block
        is_open = block is not None and block.number == payload.block_number
        # Our rollup-boost validates what it submits, but an earlier leader's may be upstream's.
        is_inherited = block is not None and block.entries[0].epoch != epoch and block.block_hash == payload.block_hash
        if may_extend or not is_open or is_inherited:
            await self._validate(envelope)
        async with self._stream.lock:
            state = self._state_selector.replicated_state
            command = seal_command(state, epoch, self._settings.name, envelope)
            if may_extend and not isinstance(command, Seal):
                frame = next_frame(state, from_payload(envelope))
                if frame is not None:
                    self._require_accepted(await self._stream.append(epoch, frame), payload.block_number)
                    command = seal_command(self._state_selector.replicated_state, epoch, self._settings.name, envelope)
            if command is None:
                assert state.open_block is not None
                committed = f"flashblocks 0..{state.open_block.last_index}"
                raise _Unfit(f"prefix mismatch: block {state.open_block.number} must consist of {committed}")
            due_s = time.time() if self._settings.rewindable else payload.timestamp
            self._trace.on_seal_requested(payload.block_number, due_s - self._settings.block_time_s)
            command = msgspec.structs.replace(command, final=self._core.finalized_number)
            self._require_accepted(await self._state_selector.propose(command, COMMIT_S_MAX), payload.block_number)

    async def _validate(self, envelope: Envelope) -> None:
        """Require the engine to report a payload as VALID, for any caller. An invalid block would halt the chain."""
        try:
            await self._engine.new_payload(envelope)
        except (EngineRejected, EngineNoResponse) as error:
            self._log.warning("payload validation failed", block=envelope.payload.block_number, error=str(error))
            if isinstance(error, EngineRejected) and error.invalid:
                raise _Unfit(f"payload validation failed: {error}") from None
            raise

    def _require_epoch(self) -> int:
        epoch = self._core.sealing_epoch
        if epoch is None:
            raise RpcError(SERVER_ERROR, NOT_LEADER)
        return epoch

    def _require_accepted(self, outcome: ProposalOutcome, number: int) -> None:
        if isinstance(outcome, Rejected):
            traceparent = CALLER.get().traceparent
            self._log.warning("payload rejected", block=number, reason=outcome.reason.value, traceparent=traceparent)
        if (message := commit_error_message(outcome)) is not None:
            raise RpcError(SERVER_ERROR, message)
