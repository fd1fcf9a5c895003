"""The Engine API calls of the commit path, at this group's rollup-boost. Each returns the event with its result."""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.op_node_repair import ZERO_HASH
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.conductor.actions import EngineAction, GetPayloadAction, StartBuildAction, ValidatePayloadAction
from flashblocks.conductor.events import (
    EngineFailure,
    EngineResultEvent,
    FailureKind,
    GetPayloadResultEvent,
    StartBuildResultEvent,
    ValidatePayloadResultEvent,
)
from flashblocks.conductor.external_build import prefix_attributes
from flashblocks.conductor.proposals import to_payload
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import INVALID_PAYLOAD_ATTRIBUTES, UNKNOWN_PAYLOAD, ForkchoiceState, envelope_from_bytes
from flashblocks.wire.hexadecimal import WireError
from flashblocks.wire.jsonrpc import INVALID_PARAMS

BUILD_REFUSAL_CODES: Final = (INVALID_PAYLOAD_ATTRIBUTES, UNKNOWN_PAYLOAD, INVALID_PARAMS)
"""The errors with which an execution client refuses to build a block from forced transactions."""


class EngineCalls:
    """Execute the core's `EngineAction`s. `block_clock` returns the current time on the clock of block timestamps."""

    def __init__(
        self, engine: EngineClient, op_node: OpNodeClient, block_clock: Callable[[], float], log: Logger
    ) -> None:
        self._engine = engine
        self._op_node = op_node
        self._block_clock = block_clock
        self._log = log

    async def execute(self, request: EngineAction) -> EngineResultEvent:
        """Make the call, and return its result."""
        match request:
            case StartBuildAction():
                return await self._start_build(request)
            case GetPayloadAction():
                return await self._get_payload(request)
            case ValidatePayloadAction():
                return await self._validate(request)

    async def _start_build(self, request: StartBuildAction) -> StartBuildResultEvent:
        block = request.block
        event = "sealing only the published transactions" if request.no_tx_pool else "finishing the open block"
        if request.unpublished:
            self._log.warning("the streamed block is too large; sealing its first transactions", block=block.number)
        else:
            self._log.info(event, block=block.number, flashblocks=len(block.entries))
        try:
            attributes = prefix_attributes(block, no_tx_pool=request.no_tx_pool)
            attributes = replace(attributes, transactions=attributes.transactions + request.unpublished)
            forkchoice = ForkchoiceState(block.parent_hash, ZERO_HASH, ZERO_HASH)
            payload_id = await self._engine.start_build(forkchoice, attributes)
        except (EngineRejected, EngineNoResponse, WireError) as error:
            return StartBuildResultEvent(request, self._build_failure(error))
        due_at = asyncio.get_running_loop().time() + attributes.time_s - self._block_clock()
        return StartBuildResultEvent(request, None, payload_id, attributes.timestamp, due_at)

    async def _get_payload(self, request: GetPayloadAction) -> GetPayloadResultEvent:
        version = self._op_node.payload_version(request.timestamp)
        try:
            envelope = await self._engine.get_payload(request.payload_id, version=version)
        except (EngineRejected, EngineNoResponse) as error:
            return GetPayloadResultEvent(request, self._build_failure(error))
        return GetPayloadResultEvent(request, None, to_payload(envelope, None))

    async def _validate(self, request: ValidatePayloadAction) -> ValidatePayloadResultEvent:
        try:
            await self._engine.new_payload(envelope_from_bytes(request.payload.body))
        except (EngineRejected, EngineNoResponse) as error:
            self._log.warning("payload validation failed", block=request.payload.number, error=str(error))
            is_invalid = isinstance(error, EngineRejected) and error.invalid
            return ValidatePayloadResultEvent(request, _failure(error, is_invalid))
        return ValidatePayloadResultEvent(request, None)

    def _build_failure(self, error: Exception) -> EngineFailure:
        self._log.warning("failed to build on the open block", error=str(error))
        is_refused = isinstance(error, EngineRejected) and error.code in BUILD_REFUSAL_CODES
        return _failure(error, is_refused or isinstance(error, WireError))


def _failure(error: Exception, is_invalid: bool) -> EngineFailure:
    if is_invalid:
        return EngineFailure(FailureKind.INVALID, str(error))
    is_syncing = isinstance(error, EngineRejected) and error.syncing
    return EngineFailure(FailureKind.SYNCING if is_syncing else FailureKind.UNKNOWN, str(error))
