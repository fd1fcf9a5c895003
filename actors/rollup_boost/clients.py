"""Calls from rollup-boost to its two execution clients, and conversion of their responses into events.

Our own clients execute flashblocks one at a time (`/flashblocks/v1/apply`). A third-party client lacks that path, so it
validates the block so far with `engine_newPayload`, as the Flashblocks specification prescribes.
"""

import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgpack

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.rollup_boost.actions import ApplyFlashblockAction
from flashblocks.rollup_boost.core import RollupBoostCore
from flashblocks.rollup_boost.events import (
    ApplyResultEvent,
    ApplyStatus,
    EngineTarget,
    Event,
    FallbackBuildResultEvent,
    HeadPolledEvent,
)
from flashblocks.tracing import names
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import ACCEPTED, INVALID, SYNCING, VALID, Envelope, PayloadStatus
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import (
    APPLY_PATH,
    FALLBACK_BUILD_PATH,
    PAYLOAD_PATH,
    CommittedFrame,
    FlashblockFrame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.hexadecimal import WireError, data, to_int
from flashblocks.wire.sizes import FRAME_SIZE_BYTES_MAX

UNSUPPORTED_PATH_STATUSES = (404, 405, 415)  # reth ignores the path, and refuses a body that is not JSON
HTTP_IN_PROGRESS = 202
FRAME_OVERHEAD_BYTES_MAX = 4_096  # a frame's size excluding its body
NO_RESPONSE_ERROR_CODE = 13


class ApplyResult(NamedTuple):
    """An execution client's response to a flashblock."""

    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    execution_result: bytes = b""


class UpstreamClient:
    """RPC client for one execution client behind rollup-boost: the builder or the fallback EL."""

    def __init__(self, target: EngineTarget, rpc: RpcClient) -> None:
        self.target = target
        self.rpc = rpc
        self.is_external = False

    async def close(self) -> None:
        """Close the connections."""
        await self.rpc.close()

    async def apply(
        self,
        frame: FlashblockFrame,
        prefix: Callable[[], Envelope | None],
        execution_result: bytes = b"",
        deferred_bodies: tuple[bytes, ...] = (),
    ) -> ApplyResult:
        """Have the client execute a flashblock.

        Args:
            frame: The flashblock to execute.
            prefix: Returns the block up to this flashblock, for a client that only accepts complete blocks.
            execution_result: The other client's result for this flashblock, if available.
            deferred_bodies: Those of the preceding flashblocks that the client lacks. If they do not fit into the
                request, it reports a gap.
        """
        if not self.is_external:
            extra_bytes = len(execution_result) + sum(map(len, deferred_bodies))
            fits = 0 < extra_bytes < FRAME_SIZE_BYTES_MAX - FRAME_OVERHEAD_BYTES_MAX - len(frame.body)
            request = encode_frame(CommittedFrame(frame, execution_result, deferred_bodies) if fits else frame)
            try:
                return _decode_apply_result(await self.rpc.post_binary(APPLY_PATH, request))
            except RpcNoResponse as error:
                return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
            except RpcRejected as error:
                if error.code not in UNSUPPORTED_PATH_STATUSES:
                    return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
                self.is_external = True
        if self.target is EngineTarget.BUILDER:
            return ApplyResult(
                ApplyStatus.VALID
            )  # a third-party builder follows only complete blocks, so nothing is sent
        envelope = prefix()
        if envelope is None:
            return ApplyResult(
                ApplyStatus.UNREACHABLE, error="the flashblock was replaced before it could be validated"
            )
        return await self.validate_block(envelope)

    async def fetch_flashblocks(self, payload_id: bytes) -> tuple[tuple[FlashblockFrame, Flashblock], ...]:
        """Fetch the client's payload as flashblocks. Return () if that is unsupported or the response is invalid."""
        if self.is_external:
            return ()
        try:
            raw = await self.rpc.post_binary(PAYLOAD_PATH, payload_id)
            frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
            flashblocks = tuple(
                (frame, decode_body(frame.body)) for frame in frames if isinstance(frame, FlashblockFrame)
            )
        except RpcRejected, RpcNoResponse, WireError, ValueError, TypeError:
            return ()
        fits = all(
            (frame.payload_id, frame.index) == (payload_id, index) for index, (frame, _) in enumerate(flashblocks)
        )
        return flashblocks if fits else ()

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> tuple[FlashblockFrame, Flashblock]:
        """Have the client build this flashblock.

        Raises:
            RpcRejected: If the client cannot build it, or is still building it (`HTTP_IN_PROGRESS`).
            RpcNoResponse: If the client did not respond.
            WireError: If the response is not the requested flashblock.
        """
        if self.is_external:
            raise RpcRejected(
                UNSUPPORTED_PATH_STATUSES[0], "the execution client does not support building flashblocks"
            )
        frame = decode_frame(await self.rpc.post_binary(FALLBACK_BUILD_PATH, msgpack.packb((payload_id, index))))
        if not isinstance(frame, FlashblockFrame) or (frame.payload_id, frame.index) != (payload_id, index):
            raise WireError("the execution client returned a different flashblock than requested")
        return frame, decode_body(frame.body)

    async def validate_block(self, envelope: Envelope) -> ApplyResult:
        """Validate a complete block with engine_newPayload."""
        try:
            status = PayloadStatus.from_json(await self.new_payload(envelope))
        except (RpcNoResponse, WireError) as error:
            return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
        except RpcRejected as error:
            return ApplyResult(ApplyStatus.INVALID, error=str(error))
        if status.status == VALID:
            return ApplyResult(ApplyStatus.VALID)
        if status.status in (SYNCING, ACCEPTED):
            return ApplyResult(ApplyStatus.UNKNOWN_PARENT, error=status.status)
        return ApplyResult(ApplyStatus.INVALID, error=status.validation_error or INVALID)

    async def new_payload(self, envelope: Envelope) -> Any:
        """Call engine_newPayload in the version for the block's fork: V4 if it has a withdrawals root (Isthmus)."""
        payload = envelope.payload.to_json()
        root = data(envelope.parent_beacon_block_root)
        if envelope.payload.withdrawals_root is None:
            return await self.rpc.call("engine_newPayloadV3", payload, [], root)
        return await self.rpc.call("engine_newPayloadV4", payload, [], root, [])


def _decode_apply_result(raw: bytes) -> ApplyResult:
    try:
        response = msgpack.unpackb(raw)
        expected_index = response.get("expected_index") or 0
        error = response.get("error") or ""
        return ApplyResult(
            ApplyStatus(response["status"]), int(expected_index), str(error), bytes(response.get("found") or b"")
        )
    except Exception as error:  # any decoding error means that the peer sent invalid bytes
        return ApplyResult(ApplyStatus.UNREACHABLE, error=f"malformed response: {error!r}")


class ClientCalls:
    """Executes the core's actions on the execution clients and dispatches each result as an event."""

    def __init__(
        self,
        clients: Mapping[EngineTarget, UpstreamClient],
        core: RollupBoostCore,
        dispatch: Callable[[Event], object],
        stages: StageRecorder,
        metrics: UpstreamMetrics,
        log: Logger,
    ) -> None:
        self._clients = clients
        self._core = core
        self._dispatch = dispatch
        self._stages = stages
        self._metrics = metrics
        self._log = log

    async def apply(self, apply: ApplyFlashblockAction) -> None:
        """Have a client execute a flashblock, and dispatch the result."""
        frame = apply.frame
        client = self._clients[apply.target]
        started = time.perf_counter()
        result = await client.apply(
            frame, lambda: self._assemble_prefix(apply.payload_id, frame), apply.execution_result, apply.deferred_bodies
        )
        took_s = time.perf_counter() - started
        ended = time.time()
        self._metrics.observe("flashblocks_apply_duration_seconds", took_s, target=apply.target.value)
        self._dispatch(
            ApplyResultEvent(
                apply.target,
                apply.payload_id,
                frame.index,
                frame.digest,
                result.status,
                result.expected_index,
                result.error,
                result.execution_result,
            )
        )
        # Recorded last, so as not to delay the submission.
        if apply.target is EngineTarget.FALLBACK_EL and frame.epoch == 0:
            self._stages.record_frame(frame, names.VALIDATE, took_s, result.error, ended=ended)

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> None:
        """Have the fallback EL build a flashblock in place of the builder, and dispatch the result."""
        try:
            frame, flashblock = await self._clients[EngineTarget.FALLBACK_EL].build_fallback_flashblock(
                payload_id, index
            )
        except (RpcRejected, RpcNoResponse, WireError) as error:
            in_progress = isinstance(error, RpcRejected) and error.code == HTTP_IN_PROGRESS
            self._dispatch(FallbackBuildResultEvent(payload_id, index, error=str(error), in_progress=in_progress))
        else:
            self._dispatch(FallbackBuildResultEvent(payload_id, index, frame, flashblock))

    async def stop_builder_job(self, builder_id: bytes, version: int, traceparent: str) -> None:
        """Stop the builder's job by calling engine_getPayload in the version that op-node uses."""
        try:
            method, headers = f"engine_getPayloadV{version}", {"traceparent": traceparent} if traceparent else {}
            await self._clients[EngineTarget.BUILDER].rpc.call(method, data(builder_id), headers=headers)
        except (RpcRejected, RpcNoResponse) as error:
            self._log.debug("failed to stop the builder's job", error=str(error))

    async def poll_head(self, target: EngineTarget) -> HeadPolledEvent:
        """Poll a client's latest block."""
        try:
            block = await self._clients[target].rpc.call("eth_getBlockByNumber", "latest", False)
            number = to_int(block["number"], "number")
            if block.get("transactions") == []:  # only the genesis block lacks L1 attributes
                number = 0
            return HeadPolledEvent(target, to_int(block["timestamp"], "timestamp"), number=number)
        except (RpcRejected, RpcNoResponse, WireError, TypeError, KeyError) as error:
            return HeadPolledEvent(target, failure=f"eth_getBlockByNumber: {error}")

    def _assemble_prefix(self, payload_id: bytes, frame: FlashblockFrame) -> Envelope | None:
        """Assemble the block up to this flashblock. Return None if the flashblock has been replaced."""
        block = self._core.blocks.get(payload_id)
        entries = [] if block is None else block.entries[: frame.index + 1]
        if len(entries) <= frame.index or entries[-1].frame.digest != frame.digest:
            return None
        return assemble([entry.flashblock for entry in entries])
